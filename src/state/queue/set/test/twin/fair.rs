//! Priorities and fair queuing in the reference model. Lengths and turns are found by scanning all messages.

use super::*;

/// The level of the first lane. The random tests use lower priorities.
const FIRST_LANE: u8 = 32;

#[derive(Debug, Default)]
pub(super) struct ModelLanes {
    /// The group of each lane that has been used.
    groups: BTreeMap<u8, u32>,
    last_turn: u8,
    last_assigned: u8,
}

impl ModelLanes {
    pub(super) fn are_used(&self) -> bool {
        !self.groups.is_empty()
    }
}

impl ModelQueue {
    fn default_level(&self) -> u8 {
        self.config
            .default_priority
            .min(self.config.max_priority.unwrap_or(0))
    }

    pub(super) fn priority(&self, message: &Message) -> u8 {
        match message.level >= FIRST_LANE {
            true => self.default_level(),
            false => message.level,
        }
    }

    /// The group that a new message is stored with.
    pub(super) fn stored_group(&self, run: &Enqueue, sixth: bool) -> u32 {
        let max = self.config.max_priority.unwrap_or(0);
        let default = run
            .priority
            .is_none_or(|priority| priority.min(max) == self.default_level());
        let fair = sixth && default && !self.is_stream() && (self.config.fair || run.fair);
        run.group * u32::from(self.config.groups || fair)
    }

    pub(super) fn assign_lane(&mut self, message: &mut Message, seventh: bool) {
        if !std::mem::take(&mut message.is_fair) || self.config.groups {
            return;
        }
        let waits = |m: &&Message| !m.delivered || m.replayed || self.limiter.is_sorted;
        let backlog = |lane: &u8| {
            self.ready
                .iter()
                .filter(waits)
                .filter(|m| m.level == *lane)
                .count()
        };
        let own =
            (FIRST_LANE..=255).find(|lane| self.lanes.groups.get(lane) == Some(&message.group));
        let preference = |lane: &u8| (backlog(lane), *lane <= self.lanes.last_assigned);
        message.level = own
            .or_else(|| (FIRST_LANE..=255).min_by_key(preference))
            .unwrap();
        if own.is_none() {
            self.lanes.last_assigned = message.level;
        }
        self.lanes.groups.insert(message.level, message.group);
        message.group *= u32::from(seventh);
    }

    /// The index of the next message to deliver.
    pub(super) fn top(&self, heads: impl Iterator<Item = usize>) -> Option<usize> {
        let had_turn = |m: &Message| m.level < FIRST_LANE || m.level <= self.lanes.last_turn;
        heads.min_by_key(|at| {
            let m = &self.ready[*at];
            (Reverse(self.priority(m)), had_turn(m), m.level)
        })
    }

    /// The index of the message that a full queue drops.
    pub(super) fn top_regular(&self) -> Option<usize> {
        let own = || self.ready.iter().filter(|m| !m.replayed);
        let length = |level| {
            own()
                .filter(|m| (!m.delivered || self.limiter.is_sorted) && m.level == level)
                .count()
        };
        let next =
            own().min_by_key(|m| (Reverse(self.priority(m)), Reverse(length(m.level)), m.level))?;
        self.first_of(
            (0..self.ready.len())
                .filter(|at| !self.ready[*at].replayed && self.ready[*at].level == next.level),
        )
    }
}

impl ReferenceModel {
    /// Takes a message for delivery, which ends the turn of its lane.
    pub(super) fn take_next(&mut self, queue: QueueId, index: usize) -> Message {
        let message = self.take(queue, index);
        let q = self.queues.get_mut(&queue).unwrap();
        if q.priority(&message) == q.default_level() {
            q.lanes.last_turn = message.level;
        }
        if !self.serves_movers {
            q.take_tokens(message.group);
        }
        message
    }
}
