//! Releases what a node holds after it has restarted, died or fallen silent.
//!
//! | The node | Its consumers | Its leases | A durable auto-delete queue that loses its last consumer |
//! | --- | --- | --- | --- |
//! | Has restarted or left the cluster | End | End | Stays until it has had another consumer |
//! | Is [dead](NodeFailure::Dead) | End | End | Stays until the node is declared lost |
//! | Is [silent](NodeFailure::Silent) | End if they are exclusive | Stay | The same |
//! | Is declared lost | End | End | Is deleted, because the client had time to use another node |

use super::SetMachine;
use crate::set::machine::parts::Deliveries;
use crate::set::model::{Command, Effect, Effects, NodeFailure, OldRule, Reply, TimedOut};
use crate::set::queue::Abandonment;
use leveret_base::{ConsumerId, PipeId, QueueId, SessionId};

/// When a durable auto-delete queue is deleted after it has lost its last consumer with a node.
#[derive(Clone, Copy)]
enum AutoDeletion {
    Now,
    WhenLost(PipeId),
    AfterNextConsumer,
}

/// Returns the pipe of the node's next incarnation.
fn after(pipe: PipeId) -> PipeId {
    PipeId {
        incarnation: pipe.incarnation.saturating_add(1),
        ..pipe
    }
}

impl SetMachine {
    /// Releases everything held by the older incarnations of a node that has restarted.
    pub(super) fn release_older(&mut self, pipe: PipeId, effects: &mut Effects) {
        let before = pipe.incarnation.saturating_sub(1);
        self.deliveries()
            .stop_waiting(pipe.node, before, false, effects);
        let mut budget = self.context.step_runs();
        for session in self.context.consumers.sessions_before(pipe) {
            self.close_lost_session(
                session,
                AutoDeletion::AfterNextConsumer,
                &mut budget,
                effects,
            );
        }
        self.deliveries().revoke_pools_before(pipe, effects);
    }

    /// See [`Command::CloseNode`].
    pub(super) fn close_node(
        &mut self,
        pipe: PipeId,
        returns: u64,
        effects: &mut Effects,
    ) -> Reply {
        let known = self.pipes.returns(pipe);
        if known > returns {
            return Reply::Returned(known);
        }
        self.drop_staged(pipe);
        // A node of a restored backup counts as one that has left.
        if pipe.incarnation != Command::ALL_INCARNATIONS {
            self.release_node(pipe, AutoDeletion::Now, effects);
            self.delete_queues_of_lost_node(pipe, effects);
            return Reply::Done;
        }
        self.release_node(pipe, AutoDeletion::AfterNextConsumer, effects);
        if !self.context.rules.include(OldRule::LostNodeIsNotFenced) {
            self.pipes.forget(pipe.node);
            self.shared.forget_node(pipe.node);
        }
        Reply::Done
    }

    /// See [`Command::NodeFailed`].
    pub(super) fn handle_node_failure(
        &mut self,
        pipe: PipeId,
        failure: NodeFailure,
        effects: &mut Effects,
    ) {
        match failure {
            NodeFailure::Dead => self.release_node(pipe, AutoDeletion::WhenLost(pipe), effects),
            NodeFailure::Silent => self.deliveries().cancel_exclusive_consumers(pipe, effects),
        }
    }

    /// Releases everything held by the incarnations up to `pipe`. If the node is still alive, its consumers are cancelled.
    fn release_node(&mut self, pipe: PipeId, deletion: AutoDeletion, effects: &mut Effects) {
        let PipeId { node, incarnation } = pipe;
        if !self.context.rules.include(OldRule::LostNodeIsNotFenced) {
            self.pipes.fence(pipe);
        }
        self.deliveries()
            .stop_waiting(node, incarnation, true, effects);
        let end = after(pipe);
        let mut budget = self.context.step_runs();
        for session in self.context.consumers.sessions_before(end) {
            let members = self.context.consumers.members_of(session, None);
            effects.extend(members.into_iter().map(Effect::Cancelled));
            self.close_lost_session(session, deletion, &mut budget, effects);
        }
        self.deliveries().revoke_pools_before(end, effects);
    }

    /// Closes a session whose node could not close it.
    fn close_lost_session(
        &mut self,
        session: SessionId,
        deletion: AutoDeletion,
        budget: &mut usize,
        effects: &mut Effects,
    ) {
        let keeps_queues =
            self.is_durable && !self.context.rules.include(OldRule::OutageCountsAsDisuse);
        for id in self.context.consumers.members_of(session, None) {
            if !self
                .context
                .rules
                .include(OldRule::NoAckDeliveriesMayRepeat)
            {
                self.deliveries().give_up_announced(id, effects);
                self.deliveries().mark_tiered_deliveries(id);
            }
            match deletion {
                AutoDeletion::AfterNextConsumer if keeps_queues => _ = self.deliveries().detach(id),
                AutoDeletion::WhenLost(pipe) if keeps_queues => {
                    self.deliveries().leave_with_node(id, pipe)
                }
                _ => {}
            }
        }
        self.close(session, None, budget, effects);
    }

    fn delete_queues_of_lost_node(&mut self, pipe: PipeId, effects: &mut Effects) {
        let abandoned = self.queues.values().filter(|queue| {
            queue.header().abandonment() == Some(Abandonment::WithNode(pipe))
                && queue.config().auto_delete
        });
        for id in abandoned.map(|queue| queue.id()).collect::<Vec<QueueId>>() {
            self.delete(id, effects);
            effects.push(Effect::QueueDeleted(id));
        }
    }
}

impl Deliveries<'_> {
    fn cancel_exclusive_consumers(&mut self, pipe: PipeId, effects: &mut Effects) {
        let sessions = self.context.consumers.sessions_before(after(pipe));
        let is_on_node = |id: &ConsumerId| {
            self.context.consumers.get(id).is_some_and(|one| {
                one.session
                    .is_some_and(|session| sessions.contains(&session))
            })
        };
        let exclusive = self
            .queues
            .values()
            .filter_map(|queue| queue.header().subscribers().exclusive());
        for consumer in exclusive.filter(is_on_node).collect::<Vec<_>>() {
            effects.push(Effect::TimedOut(TimedOut {
                consumer,
                close: false,
                timeout: None,
            }));
            self.leave_with_node(consumer, pipe);
            self.remove_if_idle(consumer);
        }
    }

    /// Detaches a consumer of a failed node. If that would auto-delete its queue, the deletion waits.
    fn leave_with_node(&mut self, id: ConsumerId, pipe: PipeId) {
        if let Some(queue) = self.leave(id).and_then(|queue| self.queues.get_mut(&queue)) {
            queue.header_mut().abandon(Abandonment::WithNode(pipe));
        }
    }

    /// Marks the tiered messages that the lost node of this consumer may not have sent.
    pub(crate) fn mark_tiered_deliveries(&mut self, id: ConsumerId) {
        let tier = &self.context.tier;
        let Some(consumer) = self
            .context
            .consumers
            .get_mut(&id)
            .filter(|_| !tier.is_empty())
        else {
            return;
        };
        let first = match consumer.unsettled > UNSENT_MESSAGES_MAX {
            true => consumer.next_no.saturating_sub(UNSENT_MESSAGES_MAX),
            false => 0,
        };
        consumer
            .leases
            .change_pieces(first, u64::MAX, |piece| tier.mark_if_tiered(piece));
        for piece in &mut consumer.in_flight.0 {
            tier.mark_if_tiered(piece);
        }
    }
}

/// No prefetch or window lets more messages wait on a node.
const UNSENT_MESSAGES_MAX: u64 = u16::MAX as u64;
