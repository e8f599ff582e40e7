//! Tests of fair queuing: turns between groups, its combination with other features, and its memory use.

use super::groups::{delivered_entries, publish, publish_delayed, receive, restart, settle};
use super::script::{Q, TestSet, dead, plain};
use crate::Meta;
use crate::set::*;
use leveret_base::*;

fn at_level(level: ClusterLevel, config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel { level });
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(config),
    });
    set
}

fn fair_queue(config: QueueConfig) -> TestSet {
    at_level(
        ClusterLevel::SIXTH,
        QueueConfig {
            fair: true,
            ..config
        },
    )
}

/// A message for the next entry.
fn message(set: &TestSet, group: u32) -> Enqueue {
    let first = Position::new(set.index + 1, 0);
    Enqueue {
        queue: Q,
        first,
        count: 1,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: None,
        group,
        fair: false,
    }
}

/// Like [`publish`], but without checking the whole state after each message.
fn publish_many(set: &mut TestSet, groups: impl Iterator<Item = u32>) {
    let pipe = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };
    for group in groups {
        let command = Command::Enqueue(message(set, group));
        (set.index, set.seq) = (set.index + 1, set.seq + 1);
        set.machine.begin(
            Meta {
                index: set.index,
                now: Timestamp(set.now),
            },
            &mut Vec::new(),
        );
        set.machine
            .apply(Source { pipe, seq: set.seq }, command, &mut Vec::new());
    }
}

/// Receives up to 10 messages, and returns their entry indexes relative to `first`.
fn order(set: &mut TestSet, first: u64) -> Vec<u64> {
    receive(set, 10)
        .0
        .iter()
        .map(|index| index - first)
        .collect()
}

#[test]
fn groups_and_ungrouped_messages_take_turns_also_after_a_restart() {
    let mut set = fair_queue(plain());
    let at = publish(&mut set, &[1, 1, 1, 1, 0, 0, 2, 2, 3]);
    assert_eq!(receive(&mut set, 2).0, [at, at + 6]);
    restart(&mut set);
    assert_eq!(order(&mut set, at), [8, 4, 1, 7, 5, 2, 3]);
}

#[test]
fn a_publisher_can_request_fair_queuing_from_feature_level_6_on() {
    for (level, fair, expected) in [
        (ClusterLevel::SIXTH, true, [0, 2, 1]),
        (ClusterLevel::SIXTH, false, [0, 1, 2]),
        (ClusterLevel::FIFTH, true, [0, 1, 2]),
    ] {
        let mut set = at_level(level, plain());
        let at = set.index + 1;
        for group in [1, 1, 2] {
            set.run(Command::Enqueue(Enqueue {
                fair,
                ..message(&set, group)
            }));
        }
        assert_eq!(order(&mut set, at), expected);
    }
}

#[test]
fn higher_priorities_precede_the_lanes_and_lower_ones_follow_them() {
    let mut set = fair_queue(QueueConfig {
        max_priority: Some(31),
        default_priority: 4,
        ..plain()
    });
    let at = set.index + 1;
    for (group, priority) in [
        (2, Some(1)),
        (1, None),
        (1, Some(4)),
        (2, None),
        (1, Some(9)),
        (1, Some(9)),
    ] {
        set.run(Command::Enqueue(Enqueue {
            priority,
            ..message(&set, group)
        }));
    }
    let (browsed, _) = set
        .machine
        .view()
        .browse(Q, MessageState::Ready, 0, 9)
        .unwrap()
        .unwrap();
    let browsed: Vec<u64> = browsed.iter().map(|run| run.first.index() - at).collect();
    assert_eq!(browsed, [4, 5, 1, 2, 3, 0]);
    assert_eq!(order(&mut set, at), [4, 5, 1, 3, 2, 0]);
}

#[test]
fn a_full_queue_drops_from_the_longest_group() {
    let mut set = fair_queue(QueueConfig {
        max_length: Some(4),
        ..plain()
    });
    let at = publish(&mut set, &[2, 1, 1, 1]);
    assert_eq!(
        dead(&publish_delayed(&mut set, 3, None)),
        [((at + 1, 0), DeathReason::MaxLen)]
    );
    assert_eq!(order(&mut set, at), [0, 2, 4, 3]);
}

#[test]
fn delayed_and_requeued_messages_wait_only_for_their_group() {
    let mut set = fair_queue(plain());
    let at = publish(&mut set, &[1, 1, 1]);
    publish_delayed(&mut set, 2, Some(Millis(10)));
    let (_, leases) = receive(&mut set, 1);
    restart(&mut set);
    set.tick(10);
    settle(&mut set, &leases[0], Outcome::Requeue { failed: false });
    assert_eq!(order(&mut set, at), [3, 0, 1, 2]);
}

#[test]
fn a_requeued_message_precedes_later_ones_of_its_group() {
    let mut set = fair_queue(plain());
    let at = publish(&mut set, &[1]);
    let (_, leases) = receive(&mut set, 1);
    publish(&mut set, &[2, 1]);
    settle(&mut set, &leases[0], Outcome::Requeue { failed: false });
    assert_eq!(order(&mut set, at), [2, 0, 3]);
}

#[test]
fn a_message_expires_behind_the_backlog_of_another_group() {
    let mut set = fair_queue(plain());
    let at = publish(&mut set, &[1, 1]);
    set.run(Command::Enqueue(Enqueue {
        ttl: Some(Millis(5)),
        ..message(&set, 2)
    }));
    assert_eq!(dead(&set.tick(5)), [((at + 2, 0), DeathReason::Expired)]);
}

#[test]
fn rewound_messages_take_turns_again() {
    let retain = Some(RetainConfig {
        rewind: Millis(60_000),
        retention: None,
    });
    let mut set = fair_queue(QueueConfig { retain, ..plain() });
    let at = publish(&mut set, &[1, 1, 1, 2]);
    assert_eq!(
        delivered_entries(&set.consume(1, 9)),
        [at, at + 3, at + 1, at + 2]
    );
    set.settle(1, 1, 4, Outcome::Ack);
    let replayed = set.run(Command::Rewind {
        queue: Q,
        to: Rewind::Time(Timestamp(0)),
        dry_run: false,
    });
    assert_eq!(delivered_entries(&replayed), [at + 3, at, at + 1, at + 2]);
}

#[test]
fn interleaved_backlogs_are_paged_out_and_do_not_delay_a_new_group() {
    let mut set = fair_queue(plain());
    publish_many(&mut set, (0..200_000).map(|at| 1 + at % 2));
    let snapshot = set.machine.snapshot().len();
    assert!(snapshot < 80_000, "{snapshot} bytes");
    let quiet = publish(&mut set, &[3]);
    assert!(receive(&mut set, 3).0.contains(&quiet));
    set.run(Command::PurgeAll { queue: Q });
    assert_eq!(
        (set.machine.live().total(), set.machine.page_ids().count()),
        (0, 0)
    );
}

#[test]
fn with_more_groups_than_lanes_no_group_waits_behind_a_large_backlog() {
    let mut set = fair_queue(QueueConfig {
        visibility: Millis(60_000),
        ..plain()
    });
    let at = set.index + 1;
    // 1,000 groups have one message each. After half of them, five messages of group 1 follow each one.
    let groups = (2..1002).flat_map(|group| {
        [group, 1, 1, 1, 1, 1]
            .into_iter()
            .take(if group < 502 { 1 } else { 6 })
    });
    let groups: Vec<u32> = groups.collect();
    publish_many(&mut set, groups.iter().copied());
    let first = delivered_entries(&set.consume(1, 1010));
    let quiet = first
        .iter()
        .filter(|index| groups[(*index - at) as usize] != 1);
    assert_eq!(quiet.count(), 1000);
}
