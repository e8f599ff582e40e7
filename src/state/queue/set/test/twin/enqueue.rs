//! Publishing in the reference model.

use super::*;

impl ReferenceModel {
    pub(super) fn enqueue(&mut self, source: Source, run: Enqueue, key: Option<MessageKey>) {
        for slot in 0..run.count {
            let sealed = self.queues.get(&run.queue).is_some_and(|q| q.sealed);
            let Some(q) = self.queues.get_mut(&run.queue).filter(|_| !sealed) else {
                let may_exist = !self.deleted.contains(&run.queue);
                if sealed || self.moved.contains(&run.queue) || may_exist {
                    let seq = source.seq + u64::from(slot);
                    self.seen
                        .refused
                        .push((Source { seq, ..source }, Refusal::Misrouted));
                }
                continue;
            };
            let ttl = q.config.message_ttl.into_iter().chain(run.ttl).min();
            let ttl = ttl.filter(|_| !q.is_stream());
            let delay = run.delay.map_or(0, |d| d.0);
            let level = run.priority.unwrap_or(q.config.default_priority);
            let mut message = Message {
                position: run.first.plus(slot),
                group: if self.seventh {
                    run.group
                } else {
                    q.stored_group(&run, self.sixth)
                },
                is_fair: q.stored_group(&run, self.sixth) > 0,
                key,
                is_retained: false,
                is_postponed: false,
                send_state: SendState::Sent,
                size: run.size,
                expires: ttl.map(|ttl| self.now + delay + ttl.0),
                level: level.min(q.config.max_priority.unwrap_or(0)),
                acquired: 0,
                is_uncounted: false,
                failed: 0,
                delivered: false,
                offset: 0,
                since: 0,
                replayed: false,
                receives: 0,
                received: 0,
                tracked: None,
                due: None,
                purged: false,
                annotations: Annotations::new(),
            };
            let refuses = q.refuses_when_full() && !self.is_committing;
            if refuses && q.refuses(run.size) {
                let dlx = q.config.overflow == Overflow::RejectPublishDlx;
                let seq = source.seq + u64::from(slot);
                self.seen
                    .refused
                    .push((Source { seq, ..source }, Refusal::Full(run.queue)));
                if dlx {
                    self.dead_letter(run.queue, message, DeathReason::MaxLen);
                }
                continue;
            }
            let alone = q.ready.is_empty();
            if delay == 0 {
                q.assign_lane(&mut message, self.seventh);
                q.retain_message(&mut message, self.now);
            }
            if delay > 0 {
                q.delayed.push((self.now + delay, message));
            } else if alone
                && !q.is_stream()
                && let Some(id) = self.next_consumer(run.queue)
                && !self.is_locked(run.queue, message.group)
                && !self.queues[&run.queue].withholds(&message)
            {
                self.queues
                    .get_mut(&run.queue)
                    .unwrap()
                    .take_tokens(message.group);
                let id = self.recipient(run.queue, id);
                self.deliver(run.queue, id, message);
            } else if alone && ttl == Some(Millis(0)) {
                self.dead_letter(run.queue, message, DeathReason::Expired);
            } else {
                let now = self.now;
                self.queues
                    .get_mut(&run.queue)
                    .unwrap()
                    .make_visible(message, now);
            }
            self.dispatch(run.queue);
        }
        self.check_pools_after_publish(run.queue, run.priority);
    }
}
