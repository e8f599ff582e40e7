//! Tests of a moving queue's sealed and held partitions, deduplication of refused publishes, and the epochs of pipes.

use super::script::{Q, TestSet, delivered, plain};
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

pub(super) fn at_level(level: ClusterLevel, config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel { level });
    let config = Box::new(config);
    set.run(Command::Configure { queue: Q, config });
    set
}

pub(super) fn newest(config: QueueConfig) -> TestSet {
    at_level(ClusterLevel::NEWEST, config)
}

pub(super) fn reply(effects: &[Effect]) -> Reply {
    let replies = effects.iter().find_map(|effect| match effect {
        Effect::Reply(_, reply) => Some(reply.clone()),
        _ => None,
    });
    replies.expect("a reply")
}

pub(super) fn change(set: &mut TestSet, epoch: u64, change: PartChange) -> Vec<Effect> {
    set.run(Command::ChangePart {
        queue: Q,
        epoch,
        change,
    })
}

pub(super) fn get(set: &mut TestSet) -> Reply {
    reply(&set.run(Command::Get {
        queue: Q,
        holder: ConsumerId(9),
        session: SessionId(9),
        channel: 1,
        no_ack: true,
    }))
}

fn refusal(effects: &[Effect]) -> Option<Refusal> {
    effects.iter().find_map(|effect| match effect {
        Effect::Refused(_, why) => Some(*why),
        _ => None,
    })
}

fn publish_with_id(set: &mut TestSet, name: u128) -> Vec<Effect> {
    publish_numbered(set, name, 0)
}

fn publish_numbered(set: &mut TestSet, name: u128, number: u64) -> Vec<Effect> {
    let run = Enqueue {
        queue: Q,
        first: Position::new(set.index + 1, 0),
        count: 1,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: None,
        group: 0,
        fair: false,
    };
    let key = DeduplicationKey {
        name,
        number,
        first: None,
    };
    set.run(Command::publish(run, key.into()))
}

fn ready(set: &TestSet) -> u64 {
    set.machine.view().queue_stats(Q).unwrap().ready
}

fn deduplicating() -> QueueConfig {
    QueueConfig {
        deduplication: Some(Millis(60_000)),
        ..plain()
    }
}

#[test]
fn the_retry_of_a_refused_publish_is_stored_from_level_six_on() {
    for (level, stored) in [(ClusterLevel::FIFTH, 0), (ClusterLevel::SIXTH, 1)] {
        let config = QueueConfig {
            max_length: Some(1),
            overflow: Overflow::RejectPublish,
            ..deduplicating()
        };
        let mut set = at_level(level, config);
        assert_eq!(refusal(&publish_with_id(&mut set, 1)), None);
        assert_eq!(
            refusal(&publish_with_id(&mut set, 2)),
            Some(Refusal::Full(Q))
        );
        assert_eq!(refusal(&publish_with_id(&mut set, 1)), None, "a duplicate");
        get(&mut set);
        assert_eq!(refusal(&publish_with_id(&mut set, 2)), None);
        assert_eq!(ready(&set), stored, "level {level}");
    }
}

#[test]
fn a_held_part_stores_and_delivers_only_when_it_is_released() {
    let mut set = newest(plain());
    change(&mut set, 1, PartChange::Hold);
    assert_eq!(get(&mut set), Reply::GotNothing);
    set.consume(1, 9);
    assert_eq!(set.publish(3), []);
    assert_eq!(get(&mut set), Reply::Late(LateReason::Withheld));
    let released = change(&mut set, 2, PartChange::Release { active: None });
    assert_eq!(delivered(&released).len(), 1);
    assert_eq!(ready(&set), 0);
    assert_eq!(
        reply(&change(&mut set, 3, PartChange::Hold)),
        Reply::NotEmpty
    );
}

#[test]
fn the_single_active_consumer_of_the_old_part_stays_active() {
    let mut set = newest(QueueConfig {
        single_active: true,
        ..plain()
    });
    change(&mut set, 1, PartChange::Hold);
    set.consume(1, 9);
    set.consume(2, 9);
    set.publish(1);
    let active = Some((SessionId(2), 1));
    let released = change(&mut set, 2, PartChange::Release { active });
    assert_eq!(delivered(&released)[0].0, 2);
}

#[test]
fn a_sealed_part_refuses_publishes_and_only_then_can_be_retired() {
    let mut set = newest(plain());
    let retire = Command::Retire { queue: Q };
    assert_eq!(reply(&set.run(retire.clone())), Reply::NotEmpty);
    change(&mut set, 5, PartChange::Seal);
    assert_eq!(refusal(&set.publish(1)), Some(Refusal::Misrouted));
    assert_eq!(
        reply(&change(&mut set, 4, PartChange::Open)),
        Reply::Late(LateReason::StaleEpoch)
    );
    assert_eq!(
        refusal(&set.publish(1)),
        Some(Refusal::Misrouted),
        "a stale change does nothing"
    );
    assert_eq!(reply(&set.run(retire)), Reply::Count(0));
}

#[test]
fn the_deduplication_window_follows_the_queue() {
    let (mut old, mut new) = (newest(deduplicating()), newest(deduplicating()));
    publish_with_id(&mut old, 1);
    old.tick(59_000);
    new.tick(500_000);
    let export = Command::ExportWindow {
        queue: Q,
        after: None,
    };
    let Reply::Window(entries) = reply(&old.run(export)) else {
        panic!("no window");
    };
    change(&mut new, 1, PartChange::Import(entries));
    publish_with_id(&mut new, 1);
    assert_eq!(ready(&new), 0);
    new.tick(1_000);
    publish_with_id(&mut new, 1);
    assert_eq!(ready(&new), 1, "the window is not extended");
}

#[test]
fn a_set_forgets_a_removed_node_from_level_six_on() {
    for (level, is_known) in [(ClusterLevel::FIFTH, true), (ClusterLevel::SIXTH, false)] {
        let mut set = at_level(level, plain());
        let node = set.machine.known_nodes().pop_first().unwrap();
        set.run(Command::CloseNode {
            node,
            incarnation: Command::ALL_INCARNATIONS,
            returns: u64::MAX,
        });
        assert_eq!(set.machine.known_nodes().contains(&node), is_known);
    }
}

#[test]
fn closing_a_lost_node_advances_its_epoch_from_level_six_on() {
    for (level, epoch) in [(ClusterLevel::FIFTH, 0), (ClusterLevel::SIXTH, 1)] {
        let mut set = at_level(level, plain());
        let (node, incarnation) = (NodeId(2), 3);
        set.run(Command::CloseNode {
            node,
            incarnation,
            returns: 0,
        });
        let pages = Box::new(MemoryPages::default());
        let restored = SetMachine::restore(&set.machine.snapshot(), pages).unwrap();
        assert_eq!(restored.epoch(PipeId { node, incarnation }), epoch);
        let incarnation = incarnation + 1;
        assert_eq!(restored.epoch(PipeId { node, incarnation }), 0);
    }
}

fn survey(set: &mut TestSet, active: &[SetId]) -> PartSurvey {
    match reply(&change(
        set,
        u64::MAX,
        PartChange::Survey {
            set: SetId(1),
            active: active.to_vec(),
        },
    )) {
        Reply::Survey(survey) => *survey,
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_release_delivers_the_messages_up_to_the_next_hold() {
    let mut set = newest(QueueConfig {
        max_priority: Some(2),
        ..plain()
    });
    for hold in [1, 2] {
        set.publish_as(1, Some(hold - 1));
        change(&mut set, hold.into(), PartChange::HoldNew);
    }
    set.publish_as(1, Some(2));
    for hold in [1, 2] {
        assert!(
            survey(&mut set, &[]).has_undelivered && set.machine.view().shows_released_backlog(Q)
        );
        assert!(matches!(get(&mut set), Reply::Got { .. }));
        assert_eq!(get(&mut set), Reply::Late(LateReason::Withheld));
        let part = survey(&mut set, &[]);
        assert_eq!(
            (
                part.first_hold,
                part.has_undelivered,
                set.machine.view().shows_released_backlog(Q)
            ),
            (Some(hold), false, false)
        );
        // The coordinator may repeat a release.
        (0..2).for_each(|_| {
            drop(change(
                &mut set,
                3,
                PartChange::ReleaseUpTo { hold, active: None },
            ))
        });
    }
    assert!(!survey(&mut set, &[]).status.held);
}

#[test]
fn a_survey_lists_the_groups_that_leave_once_all_older_messages_are_indexed() {
    let (mut set, active) = (super::groups::new(plain()), [SetId(1), SetId(2)]);
    set.run(Command::EnableLevel {
        level: ClusterLevel::NEWEST,
    });
    let [staying, leaving] = active.map(|to| {
        (1..)
            .find(|group| partition_of_group(*group, &active) == Some(to))
            .unwrap()
    });
    super::groups::publish(&mut set, &[staying, leaving, leaving]);
    change(&mut set, 1, PartChange::HoldNew);
    assert_eq!(survey(&mut set, &active).leaving_groups, None);
    set.consume(1, 9);
    for no in [2, 3] {
        assert_eq!(
            survey(&mut set, &active).leaving_groups,
            Some(vec![leaving])
        );
        set.settle(1, no, no, Outcome::Delete);
    }
    assert_eq!(survey(&mut set, &active).leaving_groups, Some(Vec::new()));
}

#[test]
fn groups_are_assigned_evenly_and_as_in_earlier_releases() {
    let active = [1, 2, 3].map(SetId);
    let count = |set| {
        (1..=3000)
            .filter(|group| partition_of_group(*group, &active) == Some(set))
            .count()
    };
    assert_eq!(active.map(count), [1013, 985, 1002]);
}

/// Moves the queue to a broker set whose clock is `shift` ms ahead.
fn transfer(old: &mut TestSet, new: &mut TestSet, shift: i64) {
    new.run(Command::delete(Q));
    finish_transfer(old, new, shift);
}

pub(super) fn finish_transfer(old: &mut TestSet, new: &mut TestSet, shift: i64) {
    let (source, freeze) = (
        Source {
            pipe: PipeId::default(),
            seq: 0,
        },
        TransferAction::Freeze {
            handover: 1,
            absent: Vec::new(),
        },
    );
    old.machine
        .perform(source, 0, freeze.on(Q), &mut Vec::new());
    while new
        .machine
        .pending_transfers()
        .all(|pending| pending.handover.is_none())
    {
        let first = CopyProgress {
            clock_shift: ClockShift(shift),
            ..CopyProgress::default()
        };
        let plan = old
            .machine
            .plan_transfer(SetId(1), Q, new.machine.copy_progress(Q).unwrap_or(first))
            .unwrap()
            .unwrap();
        new.index += 1;
        new.machine.index = new.index;
        new.machine.apply_transfer_step(&plan.step);
    }
    new.run(TransferAction::Adopt { handover: 1 }.on(Q));
}

#[test]
fn a_transfer_shifts_a_duration_that_looks_like_a_time_only_below_level_eight() {
    const CENTURY: u64 = 100 * 365 * 86_400_000;
    for (level, expected) in [
        (ClusterLevel::SEVENTH, CENTURY + 500),
        (ClusterLevel::EIGHTH, CENTURY),
    ] {
        let config = QueueConfig {
            message_ttl: Some(Millis(CENTURY)),
            ..plain()
        };
        let [mut old, mut new] = [(); 2].map(|()| at_level(level, config.clone()));
        transfer(&mut old, &mut new, 500);
        assert_eq!(
            new.machine.view().queue_config(Q).unwrap().message_ttl,
            Some(Millis(expected))
        );
    }
}

#[test]
fn a_transfer_keeps_the_remainder_of_delays_leases_and_ttls_under_another_clock() {
    const START: u64 = 2_000_000_000_000;
    const DELAYED: u64 = 200;
    for shift in [-3_600_000, 3_600_000] {
        let [mut old, mut new] = [START, START.saturating_add_signed(shift)].map(|now| {
            let config = QueueConfig {
                message_ttl: Some(Millis(300)),
                ..plain()
            };
            let mut set = TestSet::with_pages(config, Box::new(super::paged::TinyPages::default()));
            set.now = now;
            set.run(Command::EnableLevel {
                level: ClusterLevel::NEWEST,
            });
            set
        });
        old.publish(2);
        old.consume(1, 1);
        old.run(Command::Unsubscribe {
            consumer: ConsumerId(1),
        });
        (0..DELAYED).for_each(|_| {
            drop(super::groups::publish_delayed(
                &mut old,
                0,
                Some(Millis(200)),
            ))
        });
        assert!(old.machine.page_ids().count() > 0);
        transfer(&mut old, &mut new, shift);
        for expected in [
            (1, 1),
            (2, 0),
            (2 + DELAYED, 0),
            (DELAYED, 0),
            (DELAYED, 0),
            (0, 0),
        ] {
            for wait in [99, 1] {
                let stats = new.machine.view().queue_stats(Q).unwrap();
                assert_eq!((stats.ready, stats.unsettled), expected);
                new.tick(wait);
            }
        }
    }
}

#[test]
fn a_full_partition_drops_its_released_messages_and_then_refuses() {
    let mut set = newest(QueueConfig {
        max_length: Some(5),
        ..plain()
    });
    set.publish(2);
    change(&mut set, 1, PartChange::HoldNew);
    let effects = set.publish(9);
    let refused = effects
        .iter()
        .filter(|effect| matches!(effect, Effect::Refused(..)));
    assert_eq!(
        (
            super::script::dead(&effects).len(),
            refused.count(),
            ready(&set)
        ),
        (2, 4, 5)
    );
}

#[test]
fn a_second_export_has_only_the_keys_that_were_used_since_the_first() {
    let (mut old, mut new, mut cursor) = (
        newest(deduplicating()),
        newest(deduplicating()),
        KeyCursor::default(),
    );
    let sizes = [9, 1].map(|name| {
        publish_with_id(&mut old, name);
        old.tick(1);
        let Reply::Keys(page) = reply(&change(&mut old, 1, PartChange::ExportKeys(cursor))) else {
            panic!("no keys")
        };
        change(
            &mut new,
            1,
            PartChange::ImportKeys {
                keys: page.keys.clone(),
                is_partial: false,
            },
        );
        publish_with_id(&mut new, name);
        cursor = page.next;
        page.keys.len()
    });
    assert_eq!((sizes[0], ready(&new)), (sizes[1], 0));
}

#[test]
fn a_partition_stores_the_numbers_that_another_may_have_refused() {
    let (mut other, mut set) = (newest(deduplicating()), newest(deduplicating()));
    publish_numbered(&mut other, 1, 7);
    publish_numbered(&mut set, 1, 9);
    let Reply::Keys(page) = reply(&change(
        &mut other,
        1,
        PartChange::ExportKeys(KeyCursor::default()),
    )) else {
        panic!("no keys")
    };
    change(
        &mut set,
        1,
        PartChange::ImportKeys {
            keys: page.keys,
            is_partial: true,
        },
    );
    for (number, stored) in [(5, 2), (8, 3), (6, 4), (7, 5), (6, 5), (8, 5)] {
        publish_numbered(&mut set, 1, number);
        assert_eq!(ready(&set), stored, "{number}");
    }
}

#[test]
fn a_partition_stores_a_skipped_number_although_the_other_has_forgotten_its_publisher() {
    let mut set = newest(deduplicating());
    for number in [1, 3] {
        publish_numbered(&mut set, 1, number);
    }
    change(
        &mut set,
        1,
        PartChange::ImportKeys {
            keys: Vec::new(),
            is_partial: true,
        },
    );
    for (number, stored) in [(2, 3), (2, 3), (4, 4), (4, 4)] {
        publish_numbered(&mut set, 1, number);
        assert_eq!(ready(&set), stored, "{number}");
    }
}
