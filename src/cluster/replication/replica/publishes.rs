//! Applies the publishes of an entry. Consecutive ones to the same queue are one step of the state machine.

use leveret_queue::set::Refusal;

use super::*;

impl SetReplica {
    /// Joins a publish to the run before it, or starts a new one.
    pub(super) fn publish(
        &mut self,
        (index, payload): (u64, &Bytes),
        source: Source,
        publish: &PublishItem<'_>,
        run: &mut Option<OpenRun>,
    ) {
        let mut queues = publish.queues();
        let Some(queue) = queues.next() else { return };
        if queue == QueueId::DIRECT_REPLIES && self.set.is_local() {
            self.flush(run);
            return self.pass_on_reply(source, payload, publish.slot);
        }
        let size_of = |counts_whole| {
            if counts_whole {
                publish.whole_size
            } else {
                publish.size
            }
        };
        let counts_whole = match run {
            Some(open) if open.messages.queue == queue => open.counts_whole,
            _ => self.machine.view().counts_whole_messages(queue),
        };
        let enqueue = Enqueue {
            queue,
            first: Position::new(index, publish.slot),
            count: 1,
            size: size_of(counts_whole),
            overhead: publish.whole_size.saturating_sub(size_of(counts_whole)),
            ttl: publish.ttl,
            priority: publish.priority,
            delay: publish.delay,
            group: publish.group,
            fair: publish.fair,
        };
        if publish.queue_count() == 1 && publish.identity.is_empty() {
            if let Some(OpenRun { messages: open, .. }) = run {
                let next = Enqueue {
                    first: open.first.plus(open.count),
                    count: 1,
                    overhead: enqueue.overhead,
                    ..*open
                };
                if next == enqueue {
                    open.count += 1;
                    open.overhead = open.overhead.saturating_add(enqueue.overhead);
                    return;
                }
            }
            self.flush(run);
            *run = Some(OpenRun {
                source,
                messages: enqueue,
                counts_whole,
            });
            return;
        }
        self.flush(run);
        let applied = self.machine.apply(
            source,
            Command::publish(enqueue, publish.identity),
            &mut self.effects,
        );
        if applied == Applied::Done {
            self.report_if_dropped(source, 1, publish.queues());
            for queue in queues {
                let size = size_of(self.machine.view().counts_whole_messages(queue));
                let enqueue = Enqueue {
                    queue,
                    size,
                    overhead: publish.whole_size.saturating_sub(size),
                    ..enqueue
                };
                self.machine
                    .enqueue_also(source, enqueue, publish.identity, &mut self.effects);
            }
        }
    }

    /// Passes a direct reply from another node to its requester. The state machine only counts its sequence number, and so recognises a
    /// batch that is sent again. It holds nothing for replies that a repair or a node's failure could delete.
    fn pass_on_reply(&mut self, source: Source, payload: &Bytes, slot: u32) {
        if self.apply_command(source, Command::Tick) != Applied::Done {
            return;
        }
        match batch::message(payload, slot) {
            Ok(reply) => self.registry.receive_reply(&reply),
            Err(error) => {
                tracing::error!(node = %source.pipe.node, %error, "a direct reply from another node cannot be read")
            }
        }
    }

    pub(super) fn flush(&mut self, run: &mut Option<OpenRun>) {
        if let Some(open) = run.take() {
            self.apply_command(open.source, Command::Enqueue(open.messages));
            self.report_if_dropped(
                open.source,
                open.messages.count,
                std::iter::once(open.messages.queue),
            );
        }
    }

    /// Tells the publisher's node if none of the queues of `count` publishes exists any more.
    fn report_if_dropped(
        &mut self,
        first: Source,
        count: u32,
        mut queues: impl Iterator<Item = QueueId>,
    ) {
        if queues.all(|queue| self.machine.drops_publishes_to(queue)) {
            let sources =
                (first.seq..first.seq + u64::from(count)).map(|seq| Source { seq, ..first });
            self.effects
                .extend(sources.map(|source| Effect::Refused(source, Refusal::Deleted)));
        }
    }
}
