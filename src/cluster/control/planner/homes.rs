//! Gives each broker set a home zone and a rank.
//!
//! A zone is the home of `sets_per_node` sets for each of its storage nodes. The nodes without a zone have their sets too, which have no
//! home. Within a zone, each rank has one set for each node, and the ranks fill from 0. Only a change of the members or their settings
//! alters a home or a rank. A failure, a drain or a change of leader does not.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Goal;
use super::nodes::Planner;
use leveret_topology::SetRecord;

/// The number of sets with each home zone and rank.
#[derive(Default)]
pub(super) struct HomeCounts(BTreeMap<Option<String>, BTreeMap<usize, usize>>);

impl HomeCounts {
    pub fn add(&mut self, set: &SetRecord, by: isize) {
        let count = self
            .0
            .entry(set.home_zone.clone())
            .or_default()
            .entry(set.rank)
            .or_default();
        *count = count.saturating_add_signed(by);
    }

    fn ranks(&self, zone: Option<&str>) -> impl Iterator<Item = (&usize, &usize)> {
        let found = self.0.iter().find(|(home, _)| home.as_deref() == zone);
        found.into_iter().flat_map(|(_, ranks)| ranks)
    }

    fn total(&self, zone: Option<&str>) -> usize {
        self.ranks(zone).map(|(_, count)| count).sum()
    }

    fn in_rank(&self, zone: Option<&str>, rank: usize) -> usize {
        self.ranks(zone)
            .find(|(one, _)| **one == rank)
            .map_or(0, |(_, count)| *count)
    }
}

impl<'a> Planner<'a> {
    fn nodes_in(&self, zone: Option<&str>) -> usize {
        self.state.layout.count_in(zone, &self.storage)
    }

    /// Returns the number of sets that should have this home zone.
    fn share_of(&self, zone: Option<&str>) -> usize {
        self.nodes_in(zone) * self.state.sets_per_node
    }

    fn shortage_of(&self, zone: Option<&str>) -> usize {
        self.share_of(zone).saturating_sub(self.homes.total(zone))
    }

    /// Returns the zone that lacks the most sets, if any does.
    fn neediest_zone(&self) -> Option<&'a str> {
        let zones = self.state.layout.count_by_zone(&self.storage).into_keys();
        let needy = zones.filter(|zone| self.shortage_of(Some(zone)) > 0);
        needy.min_by_key(|zone| Reverse(self.shortage_of(Some(zone))))
    }

    /// Returns the number of sets that a rank should have in a zone.
    fn size_of_rank(&self, zone: Option<&str>, rank: usize) -> usize {
        let (nodes, sets) = (
            self.nodes_in(zone),
            self.homes.total(zone).max(self.share_of(zone)),
        );
        nodes.min(sets.saturating_sub(rank * nodes))
    }

    /// Returns the ranks that have too few sets in a zone, in ascending order.
    fn ranks_with_room(&self, zone: Option<&str>) -> impl Iterator<Item = usize> {
        let ranks = (0..).take_while(move |rank| self.size_of_rank(zone, *rank) > 0);
        ranks.filter(move |rank| self.homes.in_rank(zone, *rank) < self.size_of_rank(zone, *rank))
    }

    /// Returns the home zone and the rank of the next new set.
    pub fn next_home_and_rank(&self) -> (Option<String>, usize) {
        let zone = self.neediest_zone();
        (
            zone.map(str::to_owned),
            self.ranks_with_room(zone).next().unwrap_or(0),
        )
    }

    /// Returns the sets that the plan does not change yet. Those come first for which a change costs least: the empty and the recent ones.
    fn changeable_sets(&self) -> Vec<&'a SetRecord> {
        let state = self.state;
        let mut sets: Vec<&SetRecord> = state
            .sets
            .iter()
            .filter(|set| !self.is_changed(set.id))
            .collect();
        sets.sort_by_key(|set| {
            (
                state.sets_with_home_queues.contains(&set.id),
                !state.empty_sets.contains(&set.id),
                Reverse(set.id),
            )
        });
        sets
    }

    /// Passes sets from the zones that have too many to those that have too few. Returns true if it passes any.
    pub fn correct_homes(&mut self) -> bool {
        let layout = &self.state.layout;
        // A set whose majority or leader is in a needy zone can stay where it is, so such sets choose first.
        for may_move in [false, true] {
            for set in self.changeable_sets() {
                let home = set.home_zone.as_deref();
                let present = layout
                    .majority_zone(&set.members)
                    .or(layout.zone(set.leader));
                let zone = if may_move {
                    self.neediest_zone()
                } else {
                    present
                };
                if self.shortage_of(zone) > 0 && self.homes.total(home) > self.share_of(home) {
                    let (has, needs) = (self.homes.total(zone), self.share_of(zone));
                    let reason = match zone {
                        Some(zone) => {
                            format!("zone {zone} was the home of {has} sets and needs {needs}")
                        }
                        None => format!("the nodes without a zone had {has} sets and need {needs}"),
                    };
                    self.put(
                        Some(set),
                        SetRecord {
                            home_zone: zone.map(str::to_owned),
                            ..set.clone()
                        },
                        Goal::Zones,
                        reason,
                    );
                }
            }
        }
        !self.changes.is_empty()
    }

    fn is_in_crowded_rank(&self, set: &SetRecord) -> bool {
        let zone = set.home_zone.as_deref();
        self.homes.in_rank(zone, set.rank) > self.size_of_rank(zone, set.rank)
    }

    fn change_rank(&mut self, set: &SetRecord, rank: usize) {
        let zone = set.home_zone.as_deref();
        let shown = if self.is_in_crowded_rank(set) {
            set.rank
        } else {
            rank
        };
        let (count, size) = (
            self.homes.in_rank(zone, shown),
            self.size_of_rank(zone, shown),
        );
        let place = zone
            .map(|zone| format!(" in zone {zone}"))
            .unwrap_or_default();
        let reason = format!("rank {shown}{place} had {count} sets and needs {size}");
        self.put(
            Some(set),
            SetRecord {
                rank,
                ..set.clone()
            },
            Goal::Counts,
            reason,
        );
    }

    /// Takes sets out of the ranks that have too many, as after an upgrade, a restore or the removal of a node. Sets with queues are the
    /// last to leave rank 0, and the first to get a place there. Returns true if it changes any rank.
    pub fn correct_ranks(&mut self) -> bool {
        let sets = self.changeable_sets();
        let misplaced = sets.iter().filter(|set| self.is_in_crowded_rank(set));
        let zones: BTreeSet<_> = misplaced.map(|set| &set.home_zone).collect();
        for set in sets
            .iter()
            .rev()
            .filter(|set| zones.contains(&set.home_zone) && set.rank > 0)
        {
            if !self.state.empty_sets.contains(&set.id)
                && self.ranks_with_room(set.home_zone.as_deref()).next() == Some(0)
            {
                self.change_rank(set, 0);
            }
        }
        for set in self.changeable_sets() {
            if self.is_in_crowded_rank(set)
                && let Some(rank) = self.ranks_with_room(set.home_zone.as_deref()).last()
            {
                self.change_rank(set, rank);
            }
        }
        !self.changes.is_empty()
    }
}
