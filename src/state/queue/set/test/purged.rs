//! Tests of the purges that remove more than the ready messages.

use super::groups::{publish_delayed, receive, restart};
use super::script::{Q, TestSet, delivered, plain};
use crate::set::*;
use leveret_base::*;

/// Creates a queue with one message each that is leased to consumer 1, received over HTTP, delayed and ready.
fn in_every_state(level: ClusterLevel) -> (TestSet, Delivery) {
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel { level });
    let retain = Some(RetainConfig {
        rewind: Millis(60_000),
        retention: None,
    });
    let config = Box::new(QueueConfig { retain, ..plain() });
    set.run(Command::Configure { queue: Q, config });
    set.publish(3);
    set.consume(1, 1);
    let (_, leases) = receive(&mut set, 1);
    publish_delayed(&mut set, 0, Some(Millis(50)));
    (set, leases[0])
}

/// Returns the numbers of ready, leased, delayed and retained messages.
fn counts(set: &TestSet) -> [u64; 4] {
    let stats = set.machine.view().queue_stats(Q).unwrap();
    [stats.ready, stats.unsettled, stats.delayed, stats.retained]
}

#[test]
fn purged_messages_never_return_and_their_entries_are_released() {
    let (mut set, received) = in_every_state(ClusterLevel::SIXTH);
    let effects = set.run(Command::PurgeAll { queue: Q });
    assert!(
        matches!(effects[..], [Effect::Reply(_, Reply::Count(4))]),
        "{effects:?}"
    );
    restart(&mut set);
    set.settle(1, 1, 1, Outcome::Requeue { failed: false });
    set.run(Command::Rewind {
        queue: Q,
        to: Rewind::Time(Timestamp(0)),
        dry_run: false,
    });
    assert_eq!(set.tick(1000), []);
    assert_eq!((counts(&set), set.machine.live().total()), ([0; 4], 0));
    let effects = set.run(Command::SettleByReceipt {
        consumer: received.consumer,
        no: received.first_no,
        outcome: Outcome::Delete,
        claim: Some(ReceiptClaim {
            position: received.first,
            at: Timestamp(1000),
        }),
    });
    assert!(matches!(
        effects.last(),
        Some(Effect::Reply(_, Reply::EndedLease(EndedLease::Removed)))
    ));
    assert_eq!(
        delivered(&set.publish(1)).len(),
        1,
        "the consumer has its credit again"
    );
}

#[test]
fn amqp_purge_and_earlier_feature_levels_remove_only_ready_messages() {
    for (level, purge) in [
        (ClusterLevel::SIXTH, Command::Purge { queue: Q }),
        (ClusterLevel::FIFTH, Command::PurgeAll { queue: Q }),
    ] {
        let (mut set, _) = in_every_state(level);
        set.run(purge);
        assert_eq!(counts(&set), [0, 2, 1, 3]);
    }
}

#[test]
fn purge_of_waiting_messages_keeps_the_leased_and_retained_ones() {
    for (level, left) in [
        (ClusterLevel::SEVENTH, [0, 2, 0, 3]),
        (ClusterLevel::SIXTH, [1, 2, 1, 3]),
    ] {
        let (mut set, _) = in_every_state(level);
        set.run(Command::PurgeWaiting { queue: Q });
        assert_eq!(counts(&set), left, "level {level}");
    }
}

#[test]
fn queue_with_delayed_messages_is_not_empty_from_level_seven() {
    for (level, is_kept) in [(ClusterLevel::SIXTH, false), (ClusterLevel::SEVENTH, true)] {
        let (mut set, _) = in_every_state(level);
        set.run(Command::Purge { queue: Q });
        set.run(Command::Delete {
            queue: Q,
            if_unused: false,
            if_empty: true,
        });
        assert_eq!(set.machine.has_queue(Q), is_kept, "level {level}");
    }
}

#[test]
fn purged_unsent_messages_do_not_return_when_their_consumer_ends() {
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel {
        level: ClusterLevel::SIXTH,
    });
    set.consume_as(1, 0, |config| {
        (config.no_ack, config.until_sent, config.credit) = (true, true, Credit::Window(9));
    });
    set.publish(3);
    set.run(Command::PurgeAll { queue: Q });
    set.publish(2);
    set.run(Command::Grant {
        consumer: ConsumerId(1),
        add: 1,
    });
    restart(&mut set);
    set.run(Command::CloseSession {
        session: SessionId(1),
        channel: None,
    });
    assert_eq!(
        (counts(&set), set.machine.live().total()),
        ([2, 0, 0, 0], 2)
    );
}
