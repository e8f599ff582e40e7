//! Tests of the rules for job queues: who gets a free slot, movers, refused duplicates, changes by key, and the caches of exchanges.

use super::script::{Q, TestSet, delivered, plain};
use crate::set::*;
use leveret_base::*;

const ONE_PER_DAY: DeliveryRate = DeliveryRate {
    count: 1,
    period: Millis(86_400_000),
    burst: 1,
};

fn at_level(level: ClusterLevel, config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(plain());
    set.run(Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    });
    set.run(Command::EnableLevel { level });
    let config = Box::new(QueueConfig {
        visibility: Millis(3_600_000),
        ..config
    });
    set.run(Command::Create { queue: Q, config });
    set
}

fn newest(config: QueueConfig) -> TestSet {
    at_level(ClusterLevel::NEWEST, config)
}

/// Limits the whole queue, or each group.
fn limited(per_group: bool, in_flight: Option<u32>, rate: Option<DeliveryRate>) -> QueueConfig {
    let mut config = plain();
    *if per_group {
        &mut config.limits.group
    } else {
        &mut config.limits.queue
    } = DeliveryLimit { in_flight, rate };
    config
}

fn keyed(mode: KeyMode) -> QueueConfig {
    QueueConfig {
        keys: Some(mode),
        ..plain()
    }
}

fn message(index: u64, count: u32, identity: PublishIdentity) -> Command {
    let run = Enqueue {
        queue: Q,
        first: Position::new(index, 0),
        count,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: None,
        group: 7,
        fair: false,
    };
    Command::publish(run, identity)
}

fn publish_to_group(set: &mut TestSet, count: u32) -> Vec<Effect> {
    set.run(message(set.index + 1, count, PublishIdentity::default()))
}

/// Returns whether the publish is confirmed.
fn publish_with(set: &mut TestSet, identity: PublishIdentity) -> bool {
    let effects = set.run(message(set.index + 1, 1, identity));
    !effects
        .iter()
        .any(|effect| matches!(effect, Effect::Refused(..)))
}

fn with_key(role: KeyRole) -> PublishIdentity {
    PublishIdentity {
        message_key: Some(MessageKey {
            role,
            ..MessageKey::new(5)
        }),
        ..PublishIdentity::default()
    }
}

/// Returns the consumer of each delivered message.
fn recipients(effects: &[Effect]) -> Vec<u64> {
    let runs = delivered(effects).into_iter();
    runs.flat_map(|(consumer, _, _, count, _)| std::iter::repeat_n(consumer, count as usize))
        .collect()
}

fn stats(set: &TestSet) -> QueueStats {
    set.machine.view().queue_stats(Q).unwrap()
}

#[test]
fn free_slot_goes_to_the_consumer_that_holds_the_fewest_messages() {
    for per_group in [false, true] {
        for (level, expected) in [(ClusterLevel::SEVENTH, 1), (ClusterLevel::EIGHTH, 2)] {
            let mut set = at_level(level, limited(per_group, Some(2), None));
            set.consume(1, 4);
            set.consume(2, 4);
            assert_eq!(recipients(&publish_to_group(&mut set, 9)), [1, 2]);
            assert_eq!(
                recipients(&set.settle(2, 1, 1, Outcome::Ack)),
                [expected],
                "level {level}"
            );
        }
    }
}

#[test]
fn mover_takes_what_the_limits_hold_back_and_occupies_no_slot() {
    for per_group in [false, true] {
        let mut set = newest(limited(per_group, Some(2), None));
        set.consume(1, 9);
        assert_eq!(recipients(&publish_to_group(&mut set, 9)), [1, 1]);
        assert_eq!(
            recipients(&set.consume_as(2, 5, |config| config.is_mover = true)),
            [2; 5]
        );
        set.machine =
            SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
        assert_eq!(recipients(&set.settle(1, 1, 1, Outcome::Ack)), [1]);
        set.run(Command::CloseSession {
            session: SessionId(2),
            channel: None,
        });
        assert_eq!((stats(&set).ready, stats(&set).unsettled), (6, 2));
    }
}

#[test]
fn mover_needs_and_uses_no_tokens() {
    for per_group in [false, true] {
        let mut set = newest(limited(per_group, None, Some(ONE_PER_DAY)));
        publish_to_group(&mut set, 9);
        assert_eq!(
            recipients(&set.consume_as(2, 3, |config| config.is_mover = true)),
            [2; 3]
        );
        assert_eq!(recipients(&set.consume(1, 9)), [1]);
        assert_eq!(recipients(&set.settle(2, 1, 3, Outcome::Ack)), [2; 3]);
    }
}

#[test]
fn no_worker_overtakes_a_mover_where_the_order_is_kept() {
    for config in [
        limited(false, Some(1), None),
        limited(true, Some(1), None),
        QueueConfig {
            groups: true,
            ..plain()
        },
    ] {
        let mut set = newest(config);
        publish_to_group(&mut set, 5);
        let first = (set.index, 0);
        assert_eq!(
            recipients(&set.consume_as(2, 3, |config| config.is_mover = true)),
            [2; 3]
        );
        assert_eq!(recipients(&set.consume(1, 9)), []);
        let effects = set.run(Command::CloseSession {
            session: SessionId(2),
            channel: None,
        });
        assert_eq!(delivered(&effects), [(1, 1, first, 1, true)]);
    }
}

#[test]
fn statistics_say_since_when_the_same_deliveries_have_filled_a_limit() {
    for per_group in [false, true] {
        let mut set = newest(limited(per_group, Some(2), None));
        set.consume(1, 9);
        publish_to_group(&mut set, 2);
        assert_eq!(stats(&set).limit_filled_at, None, "no message waits");
        let filled_at = Timestamp(set.now);
        set.tick(500);
        publish_to_group(&mut set, 2);
        assert_eq!(stats(&set).limit_filled_at, Some(filled_at));
        set.settle(1, 1, 1, Outcome::Ack);
        assert_eq!(stats(&set).limit_filled_at, Some(Timestamp(set.now)));
    }
}

#[test]
fn slot_that_waits_for_a_retry_is_not_reported_as_filled() {
    for per_group in [false, true] {
        let delayed_retry = Some(DelayedRetry {
            failed: true,
            returned: true,
            min: Millis(60_000),
            max: Millis(60_000),
        });
        let mut set = newest(QueueConfig {
            delayed_retry,
            ..limited(per_group, Some(1), None)
        });
        set.consume(1, 9);
        publish_to_group(&mut set, 2);
        assert_eq!(
            recipients(&set.settle(1, 1, 1, Outcome::Requeue { failed: true })),
            []
        );
        assert!(stats(&set).reached_limit.is_some());
        assert_eq!(stats(&set).limit_filled_at, None);
    }
}

#[test]
fn only_the_plugins_mode_refuses_a_clients_duplicate() {
    for (level, mode, role, is_confirmed) in [
        (
            ClusterLevel::EIGHTH,
            KeyMode::RefuseDuplicates,
            KeyRole::Published,
            false,
        ),
        (
            ClusterLevel::EIGHTH,
            KeyMode::RefuseDuplicates,
            KeyRole::Forwarded,
            true,
        ),
        (
            ClusterLevel::EIGHTH,
            KeyMode::KeepFirst,
            KeyRole::Published,
            true,
        ),
        (
            ClusterLevel::SEVENTH,
            KeyMode::RefuseDuplicates,
            KeyRole::Published,
            true,
        ),
    ] {
        let mut set = at_level(level, keyed(mode));
        assert!(publish_with(&mut set, with_key(role)));
        assert_eq!(
            (publish_with(&mut set, with_key(role)), stats(&set).ready),
            (is_confirmed, 1),
            "{mode:?} {role:?}"
        );
    }
}

#[test]
fn refused_duplicate_is_not_remembered_in_the_deduplication_window() {
    let mut set = newest(QueueConfig {
        deduplication: Some(Millis(60_000)),
        ..keyed(KeyMode::RefuseDuplicates)
    });
    let with_id = |name| PublishIdentity {
        key: Some(DeduplicationKey {
            name,
            number: 0,
            first: None,
        }),
        ..with_key(KeyRole::Published)
    };
    assert_eq!(
        [1, 1, 2].map(|id| publish_with(&mut set, with_id(id))),
        [true, true, false]
    );
    set.run(Command::Purge { queue: Q });
    assert_eq!(
        (publish_with(&mut set, with_id(2)), stats(&set).ready),
        (true, 1)
    );
}

#[test]
fn change_by_key_continues_where_it_has_stopped() {
    let (mut set, all) = (
        newest(keyed(KeyMode::KeepAll)),
        limits::MESSAGES_PER_KEY_MAX as u64 + 5,
    );
    for _ in 0..all {
        publish_with(&mut set, with_key(KeyRole::Published));
    }
    let mut postpone = |from| {
        let command = Command::ChangeByKey(
            Q,
            MessageKey::new(5),
            KeyChange::Reschedule(Millis(60_000)),
            Some(from),
        );
        set.run(command).pop()
    };
    let Some(Effect::Reply(_, Reply::PartlyChanged { count, next })) = postpone(Position(0)) else {
        panic!("one step has changed all messages");
    };
    assert!(matches!(
        postpone(next),
        Some(Effect::Reply(_, Reply::Count(5)))
    ));
    assert_eq!(
        (count, stats(&set).ready, stats(&set).delayed),
        (all - 5, 0, all)
    );
}

#[test]
fn full_cache_drops_its_oldest_keys_whatever_their_ttl() {
    let mut set = newest(plain());
    let mut is_stored = |name, size, ttl| {
        let (cache, before) = (
            ExchangeCache {
                id: 1,
                size,
                ttl: Millis(ttl),
            },
            stats(&set).ready,
        );
        set.now += 1;
        publish_with(
            &mut set,
            PublishIdentity {
                cached: Some(CachedKey { name, cache }),
                ..PublishIdentity::default()
            },
        );
        stats(&set).ready > before
    };
    assert_eq!(
        [1, 2, 3].map(|name| is_stored(name, 3, limits::TTL_MS_MAX)),
        [true; 3]
    );
    assert_eq!(
        [4, 5, 4, 5, 3].map(|name| is_stored(name, 3, 600_000)),
        [true, true, false, false, false]
    );
    assert_eq!(
        [6, 6, 6].map(|name| is_stored(name, 3, 2)),
        [true, false, true],
        "a key still expires"
    );
    assert_eq!(
        [7, 5].map(|name| is_stored(name, 1, 600_000)),
        [true, true],
        "a lower size applies"
    );
}
