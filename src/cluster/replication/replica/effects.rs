//! Runs the effects of an entry: posts them to this node's connections, or buffers them for the nodes that they concern.

use leveret_queue::set::{DeadLetter, OutgoingList, PageError};

use super::*;

impl SetReplica {
    /// Returns the results that wait for nodes without a replica.
    pub(crate) fn ring(&self) -> &crate::ring::EventRing {
        &self.ring
    }

    /// Returns a future that completes when the next entry has been applied.
    pub fn next_entry(&self) -> impl Future<Output = ()> + use<> {
        Arc::clone(&self.entry_applied).notified_owned()
    }

    /// Returns the time for which the state machine's clock has stood still.
    #[must_use]
    pub fn since_last_entry(&self) -> Duration {
        self.last_applied_at.elapsed()
    }

    /// Applies a node's acknowledgement of its results up to entry `index`.
    pub(super) fn apply_acknowledgement(&mut self, source: Source, index: u64) -> Applied {
        let command = Command::AcknowledgeResults { index };
        let applied = self.machine.apply(source, command, &mut self.effects);
        // After a recovery, a late acknowledgement may name an index that is about to be used again.
        if applied == Applied::Done && index < self.machine.applied_index() {
            self.ring.acknowledge(source.pipe, index);
        }
        applied
    }

    /// Acknowledges the results that this replica has reported to its own node. The local set needs no acknowledgement, because it has
    /// no other replica.
    pub(super) fn acknowledge_own_results(&mut self, index: u64) {
        // An entry may also report the progress of the pipe.
        self.acknowledger.count(1);
        if !self.is_muted && !self.set.is_local() && self.outbox.applied_seq() > 0 {
            self.acknowledger.acknowledge_if_due(&self.outbox, index);
        }
    }

    /// Posts an event to a consumer's connection on this node, or else buffers it for the consumer's node.
    fn notify_consumer(
        &mut self,
        index: u64,
        consumer: ConsumerId,
        event: Event,
        remote_event: PipeEvent,
    ) {
        if let Some(mailbox) = self.mailbox(consumer) {
            mailbox.post(event);
        } else {
            self.buffer_for_node(node_of(consumer), index, remote_event);
        }
    }

    /// Ends the process, because the state machine's output cannot be trusted after it has failed to read a page.
    #[cold]
    fn abort_after(&self, fault: PageError) -> ! {
        // A read error may pass. If it hit most replicas and each were rebuilt, none could start again.
        if matches!(fault, PageError::Unreadable { .. }) || self.set.is_local() {
            tracing::error!(
                set = %self.set,
                %fault,
                "failed to read the broker set's index; aborting. Check the disk, then restart the node"
            );
        } else {
            tracing::error!(
                set = %self.set,
                %fault,
                "failed to read the broker set's index; aborting, and the replica will be rebuilt from its peers at the next start. \
                 If it has no peers, run `leveret rescue --discard-corrupt-data`"
            );
            if let Some(pages) = &self.pages {
                pages.mark_replica_corrupt();
            }
        }
        std::process::abort();
    }

    pub(super) fn run_effects(&mut self, index: u64) {
        if let Some(fault) = self.machine.page_error() {
            self.abort_after(fault);
        }
        let mut effects = std::mem::take(&mut self.effects);
        self.acknowledger.count(effects.len());
        for effect in effects.drain(..) {
            match effect {
                Effect::Deliver(delivery) => self.deliver(index, delivery),
                Effect::Refused(source, why) if self.reports_to(source.pipe) => {
                    self.outbox.report_rejected(source.seq, why)
                }
                Effect::Reply(source, reply) if self.reports_to(source.pipe) => {
                    self.outbox.reply(source.seq, reply);
                }
                Effect::Duplicate(source, first) if self.reports_to(source.pipe) => {
                    self.outbox.report_duplicate(source.seq, first);
                }
                Effect::Duplicate(source, first) => {
                    let duplicate = PipeEvent::Duplicate(source.seq, first);
                    self.buffer_for_pipe(source.pipe, index, duplicate);
                }
                Effect::Refused(source, why) => {
                    self.buffer_for_pipe(source.pipe, index, PipeEvent::Refused(source.seq, why));
                }
                Effect::Reply(source, reply) => {
                    self.buffer_for_pipe(source.pipe, index, PipeEvent::Reply(source.seq, reply));
                }
                Effect::Cancelled(id) => {
                    self.notify_consumer(index, id, Event::Cancelled(id), PipeEvent::Cancelled(id));
                }
                Effect::TimedOut(timed_out) => {
                    let (event, remote_event) =
                        (Event::TimedOut(timed_out), PipeEvent::TimedOut(timed_out));
                    self.notify_consumer(index, timed_out.consumer, event, remote_event);
                }
                Effect::SettledByReceipt(id, no) => {
                    let (event, remote_event) = (
                        Event::SettledByReceipt(id, no),
                        PipeEvent::SettledByReceipt(id, no),
                    );
                    self.notify_consumer(index, id, event, remote_event);
                }
                Effect::Recalled(id) => {
                    self.notify_consumer(index, id, Event::Recalled(id), PipeEvent::Recalled(id));
                }
                Effect::Available(pipe, queue) if self.reports_to(pipe) => {
                    if let Some(mailbox) = self.registry.mailbox(receiver_of(queue)) {
                        mailbox.post(Event::Available(queue));
                    }
                }
                Effect::Available(pipe, queue) => {
                    self.buffer_for_pipe(pipe, index, PipeEvent::Available(queue));
                }
                Effect::DeadLetter(DeadLetter { queue, .. }) if self.leading => {
                    let list = OutgoingList::of(queue);
                    self.leader_effects.outgoing.report(self.set, list);
                }
                Effect::Outgoing(list) if self.leading => {
                    self.leader_effects.outgoing.report(self.set, list)
                }
                Effect::QueueDeleted(queue) if self.leading => {
                    self.leader_effects.deleted.report(self.set, queue)
                }
                Effect::ExpiryDue(queue) if self.leading => {
                    self.leader_effects.overdue.report(self.set, queue)
                }
                Effect::DeadLetter(_)
                | Effect::Outgoing(_)
                | Effect::QueueDeleted(_)
                | Effect::ExpiryDue(_) => {}
            }
        }
        self.effects = effects;
    }

    /// Wakes the connection of the entry's last delivery. This follows the confirms, so that a waiting publisher can send its next message
    /// while the delivery is written.
    pub(super) fn wake_last_consumer(&mut self) {
        if let Some((_, mailbox)) = self.last_mailbox.take() {
            mailbox.notify();
        }
    }
}
