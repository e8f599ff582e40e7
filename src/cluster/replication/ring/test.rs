use super::*;

const PIPE: PipeId = PipeId {
    node: NodeId(9),
    incarnation: 1,
};

fn ring() -> EventRing {
    let ring = EventRing::new(NodeId(1));
    ring.set_remote_nodes([NodeId(9)].into_iter().collect(), 10);
    ring
}

#[test]
fn events_are_buffered_only_for_nodes_without_a_replica() {
    let ring = ring();
    assert!(ring.buffers_for(NodeId(9)));
    assert!(!ring.buffers_for(NodeId(1)) && !ring.buffers_for(NodeId(2)));
    let all = EventRing::for_all(NodeId(1));
    assert!(all.buffers_for(NodeId(2)) && !all.buffers_for(NodeId(1)));
}

#[test]
fn late_event_for_a_node_with_a_new_replica_is_dropped() {
    let ring = ring();
    ring.push(NodeId(9), 11, PipeEvent::Refused(1, Refusal::ByQueue));
    ring.set_remote_nodes(HashSet::default(), 11);
    ring.push(NodeId(9), 12, PipeEvent::Refused(2, Refusal::ByQueue));
    ring.applied(12, Timestamp(0));
    assert_eq!(ring.read(PIPE, 10, 9), Some((vec![], 10)));
}

#[test]
fn events_are_read_per_entry_after_it_is_applied() {
    let ring = ring();
    for seq in 1..=3 {
        ring.push(NodeId(9), 11, PipeEvent::Refused(seq, Refusal::ByQueue));
    }
    assert_eq!(ring.read(PIPE, 10, 2), Some((vec![], 10)));
    ring.applied(11, Timestamp(0));
    ring.push(NodeId(9), 12, PipeEvent::Applied(4));
    ring.push(NodeId(9), 12, PipeEvent::Applied(5));
    ring.applied(12, Timestamp(0));
    let (events, end) = ring.read(PIPE, 10, 2).unwrap();
    assert_eq!((events.len(), end), (3, 11));
    assert_eq!(
        ring.read(PIPE, 11, 2),
        Some((vec![PipeEvent::Applied(5)], 12))
    );
    assert_eq!(ring.read(PIPE, 12, 2), Some((vec![], 12)));
}

#[test]
fn incarnation_receives_only_its_own_command_results() {
    let ring = ring();
    let before = PipeId {
        incarnation: 7,
        ..PIPE
    };
    ring.push_for(before, 11, PipeEvent::Applied(5000));
    ring.push_for(PIPE, 11, PipeEvent::Applied(1));
    ring.push(NodeId(9), 11, PipeEvent::Cancelled(ConsumerId(1)));
    ring.applied(11, Timestamp(0));
    let expected = vec![PipeEvent::Applied(1), PipeEvent::Cancelled(ConsumerId(1))];
    assert_eq!(ring.read(PIPE, 10, 9), Some((expected, 11)));
}

#[test]
fn a_watch_without_events_advances_when_progress_is_announced() {
    let ring = ring();
    ring.applied(15, Timestamp(0));
    assert_eq!(ring.read(PIPE, 10, 9), Some((vec![], 10)));
    ring.push(NodeId(9), 16, PipeEvent::Refused(1, Refusal::ByQueue));
    ring.announce_progress();
    assert_eq!(ring.read(PIPE, 10, 9), Some((vec![], 15)));
    assert!(ring.has_events_after(NodeId(9), 10) && !ring.has_events_after(NodeId(9), 9));
    assert!(!ring.has_events_after(NodeId(2), 15));
}

/// Applies an entry with this many events for the node.
fn apply(ring: &EventRing, index: u64, events: usize, now: Timestamp) {
    for _ in 0..events {
        ring.push(
            PIPE.node,
            index,
            PipeEvent::Refused(index, Refusal::ByQueue),
        );
    }
    ring.applied(index, now);
}

fn count_after(ring: &EventRing, after: u64) -> Option<usize> {
    ring.read(PIPE, after, usize::MAX)
        .map(|(events, _)| events.len())
}

#[test]
fn reading_dropped_events_fails() {
    let ring = ring();
    assert_eq!(ring.read(PIPE, 9, 1), None, "before keeping began");
    for index in 11..=(11 + RECENT_EVENTS as u64) {
        apply(&ring, index, 1, Timestamp(0));
    }
    apply(
        &ring,
        12 + RECENT_EVENTS as u64,
        0,
        Timestamp(BEHIND_MAX.0 + 1),
    );
    assert_eq!(ring.read(PIPE, 10, 1), None);
    assert_eq!(
        ring.read(PIPE, 11, 1),
        Some((vec![PipeEvent::Refused(12, Refusal::ByQueue)], 12))
    );
}

#[test]
fn events_are_kept_until_they_are_acknowledged_and_then_free_their_memory() {
    let ring = ring();
    for index in 11..=15 {
        apply(&ring, index, RECENT_EVENTS, Timestamp(0));
    }
    assert_eq!(count_after(&ring, 10), Some(5 * RECENT_EVENTS));

    ring.acknowledge(PIPE, 12);
    apply(&ring, 16, 0, Timestamp(0));
    assert_eq!(count_after(&ring, 11), None);
    assert_eq!(count_after(&ring, 12), Some(3 * RECENT_EVENTS));

    ring.acknowledge(PIPE, 15);
    apply(&ring, 17, 0, Timestamp(0));
    assert_eq!(
        (count_after(&ring, 14), count_after(&ring, 15)),
        (None, Some(0))
    );
    assert!(ring.nodes.lock()[&PIPE.node].events.capacity() <= 4 * UNACKNOWLEDGED_MAX.get());
}

#[test]
fn acknowledgement_of_an_earlier_incarnation_does_not_end_the_watch_of_a_later_one() {
    let (ring, restarted) = (
        ring(),
        PipeId {
            incarnation: 2,
            ..PIPE
        },
    );
    assert!(ring.read(restarted, 10, 0).is_some());
    apply(&ring, 11, 1, Timestamp(0));
    ring.acknowledge(PIPE, 11);
    apply(&ring, 12, 0, Timestamp(0));
    assert!(ring.read(restarted, 10, 0).is_some());
}

#[test]
fn trickle_of_events_does_not_accumulate() {
    let ring = ring();
    let (outbox, mut acknowledger) = (
        Outbox::new(leveret_base::SetId(1), PIPE),
        Acknowledger::default(),
    );
    for index in 11..20_000 {
        apply(&ring, index, 1, Timestamp(0));
        acknowledger.count(1);
        acknowledger.acknowledge_if_due(&outbox, index);
        if acknowledger.unacknowledged == 0 {
            ring.acknowledge(PIPE, index);
        }
    }
    assert!(ring.nodes.lock()[&PIPE.node].events.len() <= UNACKNOWLEDGED_MAX.get());
}

#[test]
fn node_that_stays_behind_loses_its_events_but_one_that_follows_slowly_does_not() {
    for follows in [false, true] {
        let (ring, step) = (ring(), BEHIND_MAX.0 / 3);
        for index in 11..=20 {
            if follows {
                ring.acknowledge(PIPE, index - 2);
            }
            apply(&ring, index, RECENT_EVENTS, Timestamp(index * step));
            assert!(!follows || count_after(&ring, index.max(12) - 2).is_some());
        }
        assert_eq!(count_after(&ring, 11), None, "follows: {follows}");
    }
}

#[test]
fn large_messages_of_replies_end_a_read() {
    let ring = ring();
    let delivery = Delivery {
        consumer: ConsumerId(1),
        first_no: 1,
        first: leveret_base::Position::new(1, 0),
        count: 1,
        size: 10 * EVENT_BYTES as u32,
        redelivered: false,
        acquired: 0,
        failed: 0,
        read_ahead: false,
        offset: None,
    };
    for index in 11..=20 {
        ring.push(
            PIPE.node,
            index,
            PipeEvent::Reply(index, Reply::Got { delivery, ready: 0 }),
        );
        apply(&ring, index, 0, Timestamp(0));
    }
    assert_eq!(ring.read(PIPE, 10, 20).unwrap().1, 12);
}
