//! Findings about zones that cannot be the home of their queues or quorums.

use std::collections::BTreeMap;

use super::Finding;
use super::layout::{LayoutFacts, warning};
use leveret_base::SetId;
use leveret_topology::{QuorumPlacement, ZoneGoal};

/// The reason why queues stay outside their home zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HomeObstacle {
    Unknown,
    Unreachable,
    Full,
    /// A queue has more partitions than the zone has sets.
    TooSmall,
    /// The controller moves no queues.
    BalancingIsOff,
}

/// The queues of one home zone.
#[derive(Clone, Debug, Default)]
pub struct HomeFacts {
    /// The number of their partitions that cannot move to the zone.
    pub away: usize,
    /// The title of one of these queues, and the reason.
    pub example: Option<(String, HomeObstacle)>,
}

/// Returns the findings about the zones that are too small for a majority, and about the queues of each zone in `homes`.
pub fn home_findings(facts: &LayoutFacts, homes: &BTreeMap<String, HomeFacts>) -> Vec<Finding> {
    let zones = facts.layout.count_by_zone(&facts.storage).into_iter();
    let small =
        zones.filter_map(|(zone, nodes)| too_small(facts, zone, nodes, homes.contains_key(zone)));
    small
        .chain(
            homes
                .iter()
                .filter_map(|(zone, home)| queues_away(zone, home)),
        )
        .collect()
}

fn too_small(facts: &LayoutFacts, zone: &str, nodes: usize, has_queues: bool) -> Option<Finding> {
    let (layout, storage, any_set) = (&facts.layout, &facts.storage, SetId(1));
    let is_wanted = has_queues
        || layout.zones.quorum == QuorumPlacement::Home
        || layout.zones.main_zone.as_deref() == Some(zone);
    if !is_wanted
        || !layout.wants_majority_at_home(any_set, storage)
        || layout.zone_goal(any_set, Some(zone), storage) == ZoneGoal::MajorityIn(zone)
    {
        return None;
    }
    let needed = layout.voters_wanted(any_set, storage) / 2 + 1;
    let problem = format!(
        "it is too small to hold a quorum, which needs {needed} storage nodes, and has {nodes}"
    );
    Some(warning(
        format!("zone {zone}"),
        problem,
        "Add storage nodes in this zone. Until then, the commits of its queues wait for another zone",
    ))
}

fn queues_away(zone: &str, home: &HomeFacts) -> Option<Finding> {
    let (example, obstacle) = home.example.as_ref()?;
    let (cause, action) = match obstacle {
        HomeObstacle::Unknown => (
            "it has no storage node",
            "Add storage nodes in this zone, or give the queues a policy with another home-zone",
        ),
        HomeObstacle::Unreachable => (
            "its broker sets have no quorum",
            "Start or reconnect its nodes. The queues then return by themselves",
        ),
        HomeObstacle::Full => (
            "the disks of its broker sets are too full",
            "Free disk space on the members of these sets, or add nodes",
        ),
        HomeObstacle::TooSmall => (
            "it has too few broker sets for their partitions",
            "Add nodes in this zone, or raise leveret.cluster.sets_per_node",
        ),
        HomeObstacle::BalancingIsOff => (
            "leveret.cluster.balance is not on",
            "Turn it on, or move the queues with `leveret cluster move`",
        ),
    };
    let more = if home.away > 1 {
        format!(" and {} more", home.away - 1)
    } else {
        String::new()
    };
    let problem = format!("other zones serve its queues, because {cause}: {example}{more}");
    Some(warning(
        format!("zone {}", zone.escape_debug()),
        problem,
        action,
    ))
}

#[cfg(test)]
mod test {
    use super::super::layout::test::facts;
    use super::*;

    #[test]
    fn a_small_zone_is_named_only_if_it_should_hold_a_quorum() {
        let mut facts = facts("xs3 xs3 ys3 zs3 zs3");
        let homes = BTreeMap::from([("y".to_owned(), HomeFacts::default())]);
        assert_eq!(home_findings(&facts, &homes), []);
        facts.layout.zones.quorum = QuorumPlacement::Home;
        let [found] = &home_findings(&facts, &homes)[..] else {
            panic!("expected one finding")
        };
        assert_eq!(
            (&*found.subject, &*found.problem),
            (
                "zone y",
                "it is too small to hold a quorum, which needs 2 storage nodes, and has 1"
            )
        );
    }
}
