//! The rules for placing a Raft group's voters in zones.
//!
//! By default, no zone holds a majority of a group, so that the group survives the loss of any zone. A group's home zone has at least one
//! voter. It has a bare majority if the operator asks for that, or if the cluster has only two zones, of which one must hold the majority.
//! The topology's home is the main zone.

use std::collections::BTreeMap;

use crate::members::layout::Layout;
use leveret_base::coding::DefaultIsNone;
use leveret_base::{NodeId, SetId, fields, variants};

/// With fewer zones, one of them always holds half of a group's voters or more.
pub const ZONES_MIN: usize = 3;

/// `leveret.cluster.quorum`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuorumPlacement {
    /// No zone holds a majority of a broker set, if there are enough zones.
    #[default]
    Spread,
    /// A broker set's home zone holds a bare majority of it.
    Home,
}

impl QuorumPlacement {
    /// Its name in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Spread => "spread",
            Self::Home => "home",
        }
    }
}

/// The settings for zones that apply to the whole cluster (feature level 8). Each takes effect when all nodes have the same value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneSettings {
    /// `leveret.cluster.quorum`
    pub quorum: QuorumPlacement,
    /// `leveret.cluster.main_zone`
    pub main_zone: Option<String>,
}

/// Where a group's voters should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneGoal<'a> {
    /// No zone holds a majority.
    Spread,
    /// No zone holds a majority, and this zone has a voter.
    VoterIn(&'a str),
    /// This zone holds a bare majority.
    MajorityIn(&'a str),
}

/// Returns the most voters that one zone may hold, so that the others are still a majority of `voters`.
fn zone_limit(voters: usize) -> usize {
    (voters.saturating_sub(1) / 2).max(1)
}

impl Layout {
    /// Returns a node's zone.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.profiles.get(&node)?.zone.as_deref()
    }

    /// Returns whether any node has a zone.
    #[must_use]
    pub fn has_zones(&self) -> bool {
        self.profiles.values().any(|profile| profile.zone.is_some())
    }

    /// Returns how many of `nodes` each zone has. Nodes without a zone are left out.
    #[must_use]
    pub fn count_by_zone(&self, nodes: &[NodeId]) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for zone in nodes.iter().filter_map(|node| self.zone(*node)) {
            *counts.entry(zone).or_default() += 1;
        }
        counts
    }

    /// Returns how many of `nodes` are in a zone, or have no zone.
    #[must_use]
    pub fn count_in(&self, zone: Option<&str>, nodes: &[NodeId]) -> usize {
        let known = nodes.iter().filter(|node| !self.awaits_profile(**node));
        known.filter(|node| self.zone(**node) == zone).count()
    }

    /// Returns the zone that holds a majority of `voters`.
    #[must_use]
    pub fn majority_zone(&self, voters: &[NodeId]) -> Option<&str> {
        let mut counts = self.count_by_zone(voters).into_iter();
        counts.find_map(|(zone, count)| (count * 2 > voters.len()).then_some(zone))
    }

    /// Returns the voters outside the zone that holds their majority, if one does. A commit does not wait for them.
    #[must_use]
    pub fn distant_voters(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let majority = self.majority_zone(voters);
        let is_distant = |node: &NodeId| {
            majority.is_some() && self.zone(*node).is_some_and(|zone| Some(zone) != majority)
        };
        voters.iter().copied().filter(is_distant).collect()
    }

    /// Returns the zones whose loss would leave `voters` without a majority, each with the number of voters that it holds.
    pub fn crowded_zones(&self, voters: &[NodeId]) -> impl Iterator<Item = (&str, usize)> {
        let limit = zone_limit(voters.len());
        let counts = self.count_by_zone(voters).into_iter();
        counts.filter(move |(_, count)| *count > limit)
    }

    /// Returns the number of voters that would have to change zones for a group of `size` voters to survive the loss of any zone.
    /// A node without a zone counts as a zone of its own.
    #[must_use]
    pub fn zone_excess(&self, voters: &[NodeId], size: usize) -> usize {
        let counts = self.count_by_zone(voters).into_values();
        counts
            .map(|count| count.saturating_sub(zone_limit(size)))
            .sum()
    }

    /// Returns whether a group's majority belongs in its home zone, provided that the zone has enough nodes.
    #[must_use]
    pub fn wants_majority_at_home(&self, set: SetId, storage: &[NodeId]) -> bool {
        let zones = self.count_by_zone(storage).len();
        let is_requested = set != SetId::TOPOLOGY && self.zones.quorum == QuorumPlacement::Home;
        (zones == 2 && self.count_in(None, storage) == 0) || (zones >= 2 && is_requested)
    }

    /// Returns where the voters of a group with this home zone should be.
    #[must_use]
    pub fn zone_goal<'a>(
        &self,
        set: SetId,
        home: Option<&'a str>,
        storage: &[NodeId],
    ) -> ZoneGoal<'a> {
        let Some(zone) = home else {
            return ZoneGoal::Spread;
        };
        match self.count_in(home, storage) {
            0 => ZoneGoal::Spread,
            nodes
                if self.wants_majority_at_home(set, storage)
                    && nodes * 2 > self.voters_wanted(set, storage) =>
            {
                ZoneGoal::MajorityIn(zone)
            }
            _ => ZoneGoal::VoterIn(zone),
        }
    }

    /// Returns how many of `voters` keep a group of `size` voters from its goal. `voters` may be only a part of the group.
    #[must_use]
    pub fn misplaced_voters(&self, goal: ZoneGoal<'_>, voters: &[NodeId], size: usize) -> usize {
        let at_home = |zone| self.count_in(Some(zone), voters);
        let too_many_away = |zone, wanted: usize| {
            (voters.len() - at_home(zone) + wanted).saturating_sub(size.max(wanted))
        };
        match goal {
            ZoneGoal::Spread => self.zone_excess(voters, size),
            ZoneGoal::VoterIn(zone) => self.zone_excess(voters, size) + too_many_away(zone, 1),
            ZoneGoal::MajorityIn(zone) => {
                at_home(zone).saturating_sub(size / 2 + 1) + too_many_away(zone, size / 2 + 1)
            }
        }
    }

    /// Returns the settings that a node has stored.
    #[must_use]
    pub fn zone_settings_of(&self, node: NodeId) -> ZoneSettings {
        self.stored_zone_settings
            .get(&node)
            .cloned()
            .unwrap_or_default()
    }

    /// Puts each setting into force on which `nodes` agree.
    pub(super) fn adopt_zone_settings(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let all: Vec<ZoneSettings> = nodes.map(|node| self.zone_settings_of(node)).collect();
        let Some(first) = all.first() else { return };
        if all.iter().all(|one| one.quorum == first.quorum) {
            self.zones.quorum = first.quorum;
        }
        if all.iter().all(|one| one.main_zone == first.main_zone) {
            self.zones.main_zone.clone_from(&first.main_zone);
        }
    }
}

fields!(ZoneSettings { quorum, main_zone as DefaultIsNone });
variants!(QuorumPlacement { 0 => Spread, 1 => Home });
