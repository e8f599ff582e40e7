//! Fair queuing: message groups take turns, so that the backlog of one group does not delay the others.
//!
//! A message that becomes visible joins the *lane* of its group. A lane is a [`PriorityLevel`] from index [`FIRST_LANE`] on, so paging,
//! expiry, requeuing, rewind and snapshots treat it like any other level. All lanes have the queue's default priority. They and the level
//! of that priority, which holds the messages without a group, deliver one message each in turn. Other priorities have no lanes.
//!
//! A group without a lane takes over the shortest one, and waits behind the messages that are still there. That lane is empty unless more
//! than [`LANES_MAX`] groups have messages waiting. A group with a large backlog therefore keeps its lane and delays no other group,
//! however many groups there are. A requeued message returns to its lane.
//!
//! A lane keeps fewer than `3 * LANE_PAGE_RUNS` runs in memory. Choosing a lane costs O(lanes), and a queue has none until its first
//! message that is scheduled fairly.

use std::cmp::Reverse;

use super::Backlog;
use super::BacklogContext;
use super::level::PriorityLevel;
use crate::set::index::{Piece, RUNS_MAX};
use crate::set::model::{OldRule, QueueConfig, Rules};
use leveret_base::{fields, limits};

/// The level index of the first lane. Lower indexes are priorities.
const FIRST_LANE: usize = limits::FAIR_PRIORITY_MAX as usize + 1;
/// Maximum number of lanes. A level index is a `u8`.
const LANES_MAX: usize = u8::MAX as usize + 1 - FIRST_LANE;
/// Number of runs in a page of a lane. It is smaller than for a priority level, because a queue has many lanes.
const LANE_PAGE_RUNS: usize = 1024;

/// The lanes of one queue. Their messages are in [`Backlog::levels`].
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// For each lane, the group whose new messages it receives.
    groups: Vec<u32>,
    /// The index of the level that had the last turn.
    last_turn: u8,
    /// The lane at which the next search for the shortest one starts.
    next_search: u8,
}

fields!(Lanes {
    groups,
    last_turn,
    next_search
});

impl Lanes {
    /// Assigns the shortest lane to a group, and returns it. Equally short lanes are used in rotation, so that a group keeps its lane, and
    /// with it the order of its requeued messages, for as long as possible.
    fn take_over(&mut self, group: u32, backlog: impl Fn(usize) -> u64) -> usize {
        let rotation =
            (0..LANES_MAX).map(|step| (usize::from(self.next_search) + step) % LANES_MAX);
        let lane = rotation.min_by_key(|lane| backlog(*lane)).unwrap_or(0);
        self.groups.resize(self.groups.len().max(lane + 1), 0);
        self.groups[lane] = group;
        self.next_search = (lane + 1) as u8;
        lane
    }
}

impl Backlog {
    pub(crate) fn has_lanes(&self) -> bool {
        self.lanes.is_some()
    }

    fn is_lane(&self, level: u8) -> bool {
        self.lanes.is_some() && usize::from(level) >= FIRST_LANE
    }

    /// The priority of the messages in a level.
    pub(crate) fn priority_of(&self, level: u8, config: &QueueConfig) -> u8 {
        match self.is_lane(level) {
            true => config.level_of(None),
            false => level,
        }
    }

    /// The number of runs in a page of this level.
    pub(super) fn page_runs(&self, level: u8) -> usize {
        match self.is_lane(level) {
            true => LANE_PAGE_RUNS,
            false => RUNS_MAX,
        }
    }

    /// Whether the run must join a lane when it becomes visible.
    pub(crate) fn needs_lane(&self, piece: &Piece) -> bool {
        piece.run.group > 0 && !piece.keeps_level && !self.has_groups()
    }

    /// Moves a run that becomes visible for the first time to the lane of its group.
    pub(crate) fn assign_lane(&mut self, piece: &mut Piece, rules: Rules) {
        if !self.needs_lane(piece) {
            piece.keeps_level = false;
            return;
        }
        let (group, is_sorted) = (piece.run.group, self.is_sorted());
        if rules.include(OldRule::NoDeliveryLimits) {
            piece.run.group = 0;
        }
        let lanes = self.lanes.get_or_insert_default();
        let own = lanes.groups.iter().position(|owner| *owner == group);
        let backlog = |lane: usize| {
            self.levels.get(FIRST_LANE + lane).map_or(0, |level| {
                level.backlog() + u64::from(is_sorted) * level.sorted_len()
            })
        };
        let lane = own.unwrap_or_else(|| lanes.take_over(group, backlog));
        piece.level = (FIRST_LANE + lane) as u8;
    }

    /// The indexes of the levels that take turns, starting with the one after `last`.
    fn turns_after(&self, last: u8, config: &QueueConfig) -> impl Iterator<Item = usize> + use<> {
        let end = self.levels.len().max(FIRST_LANE);
        let next = (usize::from(last) + 1).clamp(FIRST_LANE, end);
        let ungrouped = usize::from(config.level_of(None));
        (next..end).chain([ungrouped]).chain(FIRST_LANE..next)
    }

    /// The highest priority level for which `has_messages` is true. Lanes are not considered.
    fn highest_level(&self, has_messages: impl Fn(&PriorityLevel) -> bool) -> Option<u8> {
        let end = if self.lanes.is_some() {
            FIRST_LANE
        } else {
            usize::MAX
        };
        let mut priorities = self.levels.iter().take(end);
        priorities.rposition(has_messages).map(|at| at as u8)
    }

    /// The lanes, unless a message in level `highest` has precedence over them.
    fn lanes_unless_outranked(&self, highest: Option<u8>, config: &QueueConfig) -> Option<&Lanes> {
        let lanes = self.lanes.as_deref();
        lanes.filter(|_| highest <= Some(config.level_of(None)))
    }

    /// The level that holds the next message to deliver.
    pub(crate) fn next_level(&self, config: &QueueConfig) -> Option<u8> {
        let highest = self.highest_level(|level| !level.is_empty());
        let Some(lanes) = self.lanes_unless_outranked(highest, config) else {
            return highest;
        };
        let has_messages = |at: &usize| self.levels.get(*at).is_some_and(|level| !level.is_empty());
        let next = self.turns_after(lanes.last_turn, config).find(has_messages);
        next.map(|at| at as u8).or(highest)
    }

    /// The next run to deliver, with its level.
    #[inline]
    pub(crate) fn next_head(
        &mut self,
        config: &QueueConfig,
        context: &mut BacklogContext<'_>,
    ) -> Option<(u8, Piece)> {
        let first = self.next_level(config)?;
        if let Some(head) = self.head(first, context) {
            return Some((first, head));
        }
        // All groups of that level are locked, unless the search is unfinished.
        let (default, end) = (usize::from(config.level_of(None)), self.levels.len());
        let turns = self
            .lanes
            .as_ref()
            .map(|lanes| self.turns_after(lanes.last_turn, config));
        let higher = default + 1..if turns.is_some() { FIRST_LANE } else { end };
        higher
            .rev()
            .chain(turns.into_iter().flatten())
            .chain((0..=default).rev())
            .find_map(|at| {
                self.levels.get(at).filter(|level| {
                    at != usize::from(first) && !level.is_empty() && !self.is_skipping(context)
                })?;
                Some((at as u8, self.head(at as u8, context)?))
            })
    }

    /// Takes up to `max` messages for delivery from [`Self::next_head`], but only one if another lane is waiting for its turn.
    pub(crate) fn take_next(
        &mut self,
        level: u8,
        mut max: u64,
        config: &QueueConfig,
        context: &mut BacklogContext<'_>,
    ) -> Option<Piece> {
        if self.lanes.is_some() && self.priority_of(level, config) == config.level_of(None) {
            self.lanes.get_or_insert_default().last_turn = level;
            if max > 1 && self.next_level(config) != Some(level) {
                max = 1;
            }
        }
        let head = self.head(level, context)?;
        let allowed = self.groups.as_ref().map_or(max, |groups| {
            groups.allowance(head.run.group, context.now, context.store.get_mut())
        });
        Some(self.take_head(head, max.min(allowed), context))
    }

    /// The level from which a full queue drops messages, and how many it may drop before it chooses again. Among lanes that is the longest,
    /// so that the group which filled the queue loses its messages first.
    pub(crate) fn level_to_drop(&self, config: &QueueConfig) -> Option<(u8, u64)> {
        let highest = self.highest_level(|level| !level.has_no_regular());
        let whole_level = highest.map(|level| (level, u64::MAX));
        if self.lanes_unless_outranked(highest, config).is_none() {
            return whole_level;
        }
        let lengths = || {
            self.turns_after(u8::MAX, config).filter_map(|at| {
                let level = self
                    .levels
                    .get(at)
                    .filter(|level| !level.has_no_regular())?;
                Some((
                    at,
                    level.ready.live_messages() + u64::from(self.is_sorted()) * level.sorted_len(),
                ))
            })
        };
        let Some((longest, length)) = lengths().min_by_key(|(_, length)| Reverse(*length)) else {
            return whole_level;
        };
        let others = lengths().filter(|(at, _)| *at != longest);
        let second = others.map(|(_, length)| length).max();
        Some((
            longest as u8,
            second.map_or(u64::MAX, |second| (length - second).max(1)),
        ))
    }

    /// The levels with their indexes, highest priority first. The messages without a group precede the lanes.
    pub(crate) fn levels_by_priority(&self, config: &QueueConfig) -> Vec<(u8, &PriorityLevel)> {
        let mut levels: Vec<_> = (0..=u8::MAX).zip(&self.levels).collect();
        levels.sort_by_key(|(at, _)| Reverse(self.priority_of(*at, config)));
        levels
    }
}
