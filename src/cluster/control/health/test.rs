use super::*;

const NODE: NodeId = NodeId(2);
const SERVING: NodeCondition = NodeCondition {
    is_serving: true,
    is_stalled: false,
    last_write: None,
    bucket: leveret_replication::peer::BucketAccess::Working,
};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn health(view: NodeView) -> ClusterHealth {
    ClusterHealth {
        nodes: [(NODE, view)].into(),
        ..ClusterHealth::default()
    }
}

/// A node that has neither answered nor sent a probe for this long.
fn gone_for(count: u64) -> NodeView {
    NodeView {
        is_unreachable: true,
        probes_missed_for: Some(seconds(count)),
        probe_age: Some(seconds(count)),
        ..NodeView::default()
    }
}

#[test]
fn each_kind_of_failure_has_its_answers() {
    let refused = |count| NodeView {
        is_refused: true,
        ..gone_for(count)
    };
    let probing = |view| NodeView {
        probe_age: Some(seconds(0)),
        ..view
    };
    let stalled = |count| NodeView {
        condition: Some(NodeCondition {
            is_stalled: true,
            ..SERVING
        }),
        ..probing(gone_for(count))
    };
    let (dead, silent) = (Some(NodeFailure::Dead), Some(NodeFailure::Silent));
    // The failure; whether the node is reported, may serve behind a partition, and may hold leases.
    for (view, failure, answers) in [
        (NodeView::default(), None, [false, false, false]),
        (
            NodeView {
                is_unreachable: false,
                ..refused(3)
            },
            None,
            [false, false, false],
        ),
        (refused(1), None, [false, true, false]),
        (refused(2), dead, [false, false, false]),
        (refused(5), dead, [true, false, false]),
        (probing(refused(20)), None, [true, true, true]),
        (gone_for(9), None, [true, true, true]),
        (gone_for(10), silent, [true, true, true]),
        (gone_for(60), silent, [true, true, false]),
        (stalled(9), None, [true, true, true]),
        (stalled(10), silent, [true, true, true]),
        (
            NodeView {
                is_excluded: true,
                ..gone_for(1)
            },
            None,
            [false, false, false],
        ),
    ] {
        let health = health(view);
        assert_eq!(
            health.failed().get(&NODE).map(|(_, failure)| *failure),
            failure,
            "{view:?}"
        );
        let found = [
            !health.reported_unreachable().is_empty(),
            !health.cut_off().is_empty(),
            health.has_unreachable_lease_holder(),
        ];
        assert_eq!(found, answers, "{view:?}");
    }
}

#[test]
fn only_a_node_that_serves_or_cannot_say_may_take_over_a_leadership() {
    let conditions = [
        None,
        Some(SERVING),
        Some(NodeCondition::default()),
        Some(NodeCondition {
            is_stalled: true,
            ..SERVING
        }),
    ];
    let may_lead = |condition| {
        health(NodeView {
            condition,
            ..NodeView::default()
        })
        .may_lead(NODE)
    };
    assert_eq!(conditions.map(may_lead), [true, true, false, false]);
}

#[test]
fn after_an_outage_a_node_has_the_full_time_to_return() {
    let mut health = health(NodeView {
        absence: seconds(600),
        ..NodeView::default()
    });
    for (since_outage, is_replaceable) in [(None, true), (Some(599), false), (Some(600), true)] {
        health.since_outage = since_outage.map(seconds);
        assert_eq!(health.replaceable().contains(&NODE), is_replaceable);
    }
}

#[test]
fn absences_begin_afresh_after_a_pause_or_the_loss_of_the_quorum() {
    let (mut absences, begin) = (Absences::default(), Instant::now());
    let fresh = Some(Duration::from_millis(100));
    for (at, quorum_age, is_valid, absence) in [
        (0, fresh, true, 0),
        (1, fresh, true, 1),
        (5, fresh, false, 0),
        (6, fresh, true, 0),
        (7, fresh, true, 1),
        (8, Some(seconds(2)), false, 0),
        (9, None, false, 0),
        (10, fresh, true, 0),
    ] {
        let now = begin + seconds(at);
        assert_eq!(
            absences.observe([(NODE, None)].into_iter(), quorum_age, now),
            is_valid,
            "{at}"
        );
        assert_eq!(absences.absence(NODE, None, now), seconds(absence), "{at}");
    }
    assert_eq!(
        absences.absence(NODE, None, begin + seconds(20)),
        seconds(0),
        "the leader was paused"
    );
}

#[test]
fn disk_has_stalled_only_if_a_quorum_has_stored_quickly_since() {
    let (quick, slow, earlier) = (
        (seconds(1), Duration::from_millis(5)),
        (seconds(2), seconds(1)),
        (seconds(4), seconds(0)),
    );
    for (pending_for, writes, voters, is_stalled) in [
        (3, &[quick, quick][..], 3, true),
        (1, &[(seconds(0), seconds(0)); 2], 3, false),
        (3, &[quick, slow], 3, false),
        (3, &[quick, earlier], 3, false),
        (3, &[quick, quick, quick, earlier], 5, true),
        (3, &[quick], 2, false),
        (3, &[], 1, false),
    ] {
        assert_eq!(
            is_disk_stalled(seconds(pending_for), writes.iter().copied(), voters),
            is_stalled,
            "{writes:?}"
        );
    }
}

#[test]
fn stalled_disk_returns_when_it_is_fast_again_or_needed() {
    let is_slow = |took_ms, other_age| {
        let writes = [0, other_age].map(|age| (seconds(age), Duration::from_millis(5)));
        is_disk_still_slow(Duration::from_millis(took_ms), writes.into_iter(), 3)
    };
    assert_eq!(
        [is_slow(1200, 1), is_slow(100, 1), is_slow(1200, 9)],
        [true, false, false]
    );
}
