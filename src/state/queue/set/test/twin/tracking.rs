//! Absolute credit, annotations, and a stream's offsets and groups in the reference model.

use super::*;
use crate::set::model::LateReason;

#[derive(Debug, Default)]
pub(super) struct ModelTracking {
    offsets: BTreeMap<String, u64>,
    /// Every join so far: the group, the consumer and the partition index.
    joins: Vec<(String, ConsumerId, u32)>,
    active: BTreeMap<String, ConsumerId>,
}

impl ReferenceModel {
    fn set_window(&mut self, id: ConsumerId, until: u64) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Credit::Window(left) = &mut consumer.config.credit
        {
            *left = (consumer.next_no..=until).count() as u32;
        }
    }

    pub(super) fn set_credit(
        &mut self,
        source: Source,
        consumer: ConsumerId,
        until: u64,
        drain: bool,
    ) {
        let Some(queue) = self
            .consumers
            .get(&consumer)
            .filter(|_| self.sixth)
            .map(|consumer| consumer.queue)
        else {
            return self.seen.replies.push((source, Reply::NoQueue));
        };
        self.set_window(consumer, until);
        self.apply(source, Command::Grant { consumer, add: 0 });
        if drain {
            self.set_window(consumer, 0);
        }
        self.apply(
            source,
            Command::Inspect {
                queue,
                touch: false,
            },
        );
    }

    pub(super) fn delay_requeue(&mut self, consumer: ConsumerId, no: u64, delay: u64) {
        let applies = self.seventh
            && self
                .consumers
                .get(&consumer)
                .is_some_and(|consumer| !(consumer.is_non_destructive() || consumer.getter));
        if let Some(lease) = self
            .leases
            .iter_mut()
            .find(|lease| applies && (lease.consumer, lease.no) == (consumer, no))
        {
            lease.message.due = Some(self.now + delay);
        }
    }

    pub(super) fn annotate(&mut self, consumer: ConsumerId, no: u64, added: Annotations) {
        let applies = self.sixth
            && self
                .consumers
                .get(&consumer)
                .is_some_and(|consumer| !consumer.is_non_destructive());
        if let Some(lease) = self
            .leases
            .iter_mut()
            .find(|lease| applies && (lease.consumer, lease.no) == (consumer, no))
        {
            lease.message.annotations.extend(added);
        }
    }

    pub(super) fn track_stream(
        &mut self,
        queue: QueueId,
        name: String,
        action: TrackingAction,
    ) -> Reply {
        let is_attached = |id: &ConsumerId| {
            self.consumers
                .get(id)
                .is_some_and(|consumer| consumer.attached)
        };
        let tracking = match self
            .queues
            .get_mut(&queue)
            .filter(|queue| queue.is_stream())
        {
            _ if !self.sixth => return Reply::Late(LateReason::LevelTooLow),
            Some(queue) => &mut queue.tracking,
            None => return Reply::NoQueue,
        };
        match action {
            TrackingAction::StoreOffset(offset) => drop(tracking.offsets.insert(name, offset)),
            TrackingAction::QueryOffset => {
                return tracking
                    .offsets
                    .get(&name)
                    .map_or(Reply::GotNothing, |offset| Reply::Count(*offset));
            }
            TrackingAction::DeleteOffset => {
                return tracking
                    .offsets
                    .remove(&name)
                    .map_or(Reply::GotNothing, |_| Reply::Done);
            }
            // The random commands have no stream publishers. `test::tracking` covers them.
            TrackingAction::QuerySequence => return Reply::GotNothing,
            TrackingAction::NamePublisher => {}
            TrackingAction::Join(member, partition) => {
                if tracking.joins.iter().all(|(group, ..)| *group != name) {
                    let live: Vec<_> = tracking
                        .joins
                        .iter()
                        .filter(|(_, id, _)| is_attached(id))
                        .map(|(group, ..)| group.clone())
                        .collect();
                    tracking.joins.retain(|(group, ..)| live.contains(group));
                    tracking.active.retain(|group, _| live.contains(group));
                }
                tracking
                    .joins
                    .retain(|(group, id, _)| *group != name || (*id != member && is_attached(id)));
                tracking.joins.push((name, member, partition));
            }
            TrackingAction::Activate(member) => {
                let joins: Vec<_> = tracking
                    .joins
                    .iter()
                    .filter(|(group, ..)| *group == name)
                    .collect();
                let present: Vec<_> = joins
                    .iter()
                    .map(|(_, id, _)| *id)
                    .filter(is_attached)
                    .collect();
                let chosen = joins
                    .last()
                    .and_then(|(.., partition)| present.iter().cycle().nth(*partition as usize));
                if chosen != Some(&member)
                    || tracking
                        .active
                        .get(&name)
                        .is_some_and(|active| *active != member && is_attached(active))
                {
                    return Reply::InUse;
                }
                tracking.active.insert(name, member);
            }
            TrackingAction::Resign(member) => tracking
                .active
                .retain(|group, active| (group, *active) != (&name, member)),
        }
        Reply::Done
    }
}
