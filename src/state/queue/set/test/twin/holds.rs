//! The holds of a partition in the reference model.

use super::*;

#[derive(Debug, Default)]
pub(super) struct ModelHolds {
    /// The ID of each hold, and the last entry before it.
    pub all: Vec<(u64, u64)>,

    pub awaited: Option<Vec<u32>>,
}

impl ModelHolds {
    /// The holds that apply to all groups.
    fn general(&self) -> &[(u64, u64)] {
        &self.all[usize::from(self.awaited.is_some())..]
    }
}

impl ModelQueue {
    pub(super) fn is_wholly_held(&self) -> bool {
        self.held && self.holds.all.is_empty()
    }

    pub(super) fn withholds(&self, message: &Message) -> bool {
        let is_newer = self
            .holds
            .general()
            .iter()
            .any(|(_, last)| message.position.index() > *last);
        self.is_wholly_held() || is_newer
    }

    pub(super) fn would_drop_held(&self) -> bool {
        !self.holds.general().is_empty()
            && self
                .top_regular()
                .is_none_or(|at| self.withholds(&self.ready[at]))
    }

    pub(super) fn hold_after(&mut self, id: u64, index: u64) {
        if self.is_wholly_held() {
            self.holds.all.push((0, 0));
        }
        if self.holds.all.iter().all(|(known, _)| *known != id) {
            self.holds.all.push((id, index));
        }
        (self.sealed, self.held, self.moved_in) = (false, true, true);
    }
}

impl ReferenceModel {
    /// The index of the next message to deliver that is not held.
    pub(super) fn next_released(&self, queue: QueueId) -> Option<usize> {
        let (q, next) = (&self.queues[&queue], self.next(queue)?);
        if !q.withholds(&q.ready[next]) {
            return Some(next);
        }
        let heads = (0..=u8::MAX)
            .filter_map(|level| self.oldest(queue, level))
            .filter(|at| !q.withholds(&q.ready[*at]));
        heads.min_by_key(|at| Reverse(q.priority(&q.ready[*at])))
    }

    fn has_released(&self, queue: QueueId) -> bool {
        !self.queues[&queue].is_stream() && self.next_released(queue).is_some()
    }

    /// The part of a survey that does not depend on pages or on earlier moves.
    pub(super) fn survey(&self, queue: QueueId, status: PartStatus) -> PartSurvey {
        let q = &self.queues[&queue];
        PartSurvey {
            status,
            first_hold: q.held.then(|| q.holds.all.first().map_or(0, |(id, _)| *id)),
            has_later_hold: q.holds.all.len() > 1,
            ..PartSurvey::default()
        }
    }

    pub(super) fn awaits_release(&self, queue: QueueId) -> bool {
        let q = &self.queues[&queue];
        (q.is_wholly_held() || !q.holds.general().is_empty())
            && !q.ready.is_empty()
            && !self.has_released(queue)
    }

    pub(super) fn release_holds(
        &mut self,
        queue: QueueId,
        last: u64,
        active: Option<ConsumerChannel>,
    ) {
        let q = self.queues.get_mut(&queue).unwrap();
        if !(q.is_wholly_held() || q.holds.all.iter().any(|(id, _)| *id <= last)) {
            return;
        }
        q.holds.all.retain(|(id, _)| *id > last);
        (q.held, q.holds.awaited) = (!q.holds.all.is_empty(), None);
        q.older = q.older.filter(|_| q.held);
        let is_named = |id: &&ConsumerId| {
            let config = &self.consumers[*id].config;
            Some((config.session, config.channel)) == active
        };
        q.active = q.attached.iter().find(is_named).copied().or(q.active);
    }

    pub(super) fn count_others(&mut self, queue: QueueId, size: (u64, u64)) {
        let drops = self.queues[&queue].config.overflow == Overflow::DropHead;
        while let q = &self.queues[&queue]
            && let Some(index) = q.top_regular().filter(|_| drops && !q.is_stream())
            && q.over(size.0, size.1)
            && !q.would_drop_held()
        {
            let message = self.take(queue, index);
            self.dead_letter(queue, message, DeathReason::MaxLen);
        }
        let q = self.queues.get_mut(&queue).unwrap();
        q.older = (q.held && !drops).then_some(size);
    }
}
