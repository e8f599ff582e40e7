//! Settlements that take several entries.

use super::groups::{delivered_entries, publish};
use super::paged::TinyPages;
use super::script::{Q, TestSet, dead, plain};
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

const REQUEUE: Outcome = Outcome::Requeue { failed: false };
const CLOSE: Command = Command::CloseSession {
    session: SessionId(1),
    channel: None,
};

/// Returns a queue with 20 messages that consumer 1 holds and 5 ready ones, and the entry of the first.
fn leased(config: QueueConfig, pages: &TinyPages) -> (TestSet, u64) {
    let mut set = TestSet::newest(config, pages);
    set.consume(1, 20);
    let first = publish(&mut set, &[0; 25]);
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    (set, first)
}

fn reply(set: &mut TestSet, command: Command) -> Reply {
    match set.run(command).pop() {
        Some(Effect::Reply(_, reply)) => reply,
        other => panic!("{other:?}"),
    }
}

#[test]
fn requeued_messages_return_in_steps_and_are_neither_overtaken_nor_dropped() {
    let nack = Command::Settle {
        consumer: ConsumerId(1),
        first: 1,
        last: 20,
        outcome: REQUEUE,
    };
    for command in [nack, CLOSE] {
        let pages = TinyPages::settling_in_steps();
        let (mut set, first) = leased(
            QueueConfig {
                max_length: Some(5),
                ..plain()
            },
            &pages,
        );
        set.run(command);
        let mut effects = set.consume(2, 100);
        for steps in (1..10).rev() {
            assert_eq!(set.machine.totals().unsettled, 2 * steps);
            let counts = reply(
                &mut set,
                Command::Inspect {
                    queue: Q,
                    touch: false,
                },
            );
            assert_eq!(
                counts,
                Reply::Counts {
                    ready: 25,
                    unsettled: 0,
                    consumers: 1
                }
            );
            set.restart_with(&pages);
            effects.extend(set.tick(1));
        }
        assert_eq!(
            delivered_entries(&effects),
            Vec::from_iter(first..first + 25)
        );
        assert_eq!(set.machine.view().unsettled(ConsumerId(1)), None);
    }
}

#[test]
fn acknowledged_messages_do_not_return_at_a_timeout_or_a_close() {
    for command in [Command::Tick, CLOSE] {
        let (mut set, first) = leased(plain(), &TinyPages::settling_in_steps());
        set.settle(1, 1, 18, Outcome::Ack);
        set.run(command);
        (0..10).for_each(|_| drop(set.tick(1000)));
        assert_eq!(
            delivered_entries(&set.consume(2, 100)),
            Vec::from_iter(first + 18..first + 25)
        );
    }
}

#[test]
fn gets_and_purges_see_the_messages_that_are_being_requeued() {
    let (mut set, _) = leased(plain(), &TinyPages::settling_in_steps());
    set.run(CLOSE);
    assert_eq!(
        reply(&mut set, Command::Purge { queue: Q }),
        Reply::Count(25)
    );

    // The first message is delivered twice, so its lease is the last one.
    let mut set = TestSet::newest(plain(), &TinyPages::settling_in_steps());
    set.consume(1, 20);
    let first = publish(&mut set, &[0; 20]);
    set.settle(1, 1, 1, REQUEUE);
    set.run(CLOSE);
    for index in first..first + 5 {
        let get = Command::Get {
            queue: Q,
            holder: ConsumerId(2),
            session: SessionId(2),
            channel: 1,
            no_ack: false,
        };
        if index == first {
            assert_eq!(
                reply(&mut set, get.clone()),
                Reply::Late(LateReason::Withheld)
            );
            (0..10).for_each(|_| drop(set.tick(1)));
        }
        assert!(
            matches!(reply(&mut set, get), Reply::Got { delivery, .. } if delivery.first.index() == index)
        );
    }
}

#[test]
fn rejected_messages_are_dead_lettered_although_their_queue_is_deleted() {
    let (mut set, _) = leased(plain(), &TinyPages::settling_in_steps());
    set.settle(1, 1, 20, Outcome::Reject);
    set.run(Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    });
    assert_eq!(
        (
            set.machine.has_queue(Q),
            set.machine.lists().pending_dead_letters().len()
        ),
        (false, 20)
    );
}

#[test]
fn earlier_feature_level_ends_all_leases_at_once() {
    let mut set = TestSet::with_pages(plain(), Box::new(TinyPages::settling_in_steps()));
    set.run(Command::EnableLevel {
        level: ClusterLevel::SIXTH,
    });
    set.consume(1, 20);
    publish(&mut set, &[0; 20]);
    set.run(CLOSE);
    assert_eq!(set.machine.totals().ready, 20);
}

#[test]
fn close_behind_an_acknowledgement_fails_the_first_unsettled_message() {
    let config = QueueConfig {
        delivery_limit: Some(0),
        ..plain()
    };
    let (mut set, first) = leased(config, &TinyPages::settling_in_steps());
    set.settle(1, 1, 18, Outcome::Ack);
    assert_eq!(
        dead(&set.run(CLOSE)),
        [((first + 18, 0), DeathReason::DeliveryLimit)]
    );
}

#[test]
fn full_queue_drops_in_steps() {
    let config = QueueConfig {
        max_length: Some(5),
        ..plain()
    };
    let pages = TinyPages::settling_in_steps();
    let (mut set, first) = leased(config, &pages);
    set.run(CLOSE);
    (0..9).for_each(|_| drop(set.tick(1)));
    assert!(set.machine.totals().unsettled == 0 && set.machine.totals().ready > 15);
    set.restart_with(&pages);
    (0..10).for_each(|_| drop(set.tick(1)));
    assert_eq!(
        delivered_entries(&set.consume(2, 100)),
        Vec::from_iter(first + 20..first + 25)
    );
}

#[test]
fn purge_removes_leased_messages_in_steps_and_keeps_later_ones() {
    for (before, purge) in [
        (CLOSE, Command::Purge { queue: Q }),
        (CLOSE, Command::PurgeAll { queue: Q }),
        (Command::Tick, Command::PurgeAll { queue: Q }),
    ] {
        let pages = TinyPages::settling_in_steps();
        let (mut set, _) = leased(plain(), &pages);
        set.run(before);
        assert_eq!(reply(&mut set, purge), Reply::Count(25));
        assert!(set.machine.totals().unsettled > 10);
        set.restart_with(&pages);
        set.run(CLOSE);
        let later = publish(&mut set, &[0]);
        (0..20).for_each(|_| drop(set.tick(1)));
        assert_eq!(set.machine.totals().unsettled, 0);
        assert_eq!(delivered_entries(&set.consume(2, 100)), [later]);
    }
}

/// Starts a requeue in steps, whose messages wait for a retry, and then purges. Returns the first entry and the later deliveries.
fn purge_during_a_delayed_requeue(purge: Command) -> (u64, Vec<u64>) {
    let retry = DelayedRetry {
        failed: true,
        returned: true,
        min: Millis(500),
        max: Millis(500),
    };
    let (mut set, first) = leased(
        QueueConfig {
            delayed_retry: Some(retry),
            ..plain()
        },
        &TinyPages::settling_in_steps(),
    );
    set.run(CLOSE);
    set.run(purge);
    (0..20).for_each(|_| drop(set.tick(100)));
    (first, delivered_entries(&set.consume(2, 100)))
}

#[test]
fn purge_keeps_requeued_messages_that_wait_for_a_retry() {
    let (first, delivered) = purge_during_a_delayed_requeue(Command::Purge { queue: Q });
    assert_eq!(delivered, Vec::from_iter(first..first + 20));
}

#[test]
fn purge_of_delayed_messages_includes_those_of_an_unfinished_requeue() {
    let (_, delivered) = purge_during_a_delayed_requeue(Command::PurgeWaiting { queue: Q });
    assert_eq!(delivered, []);
}

#[test]
fn drain_must_be_repeated_until_the_requeue_has_ended() {
    let (mut set, _) = leased(plain(), &TinyPages::settling_in_steps());
    set.run(CLOSE);
    set.consume(2, 1);
    let drain = Command::SetCredit {
        consumer: ConsumerId(2),
        until: 1,
        drain: true,
    };
    assert_eq!(
        reply(&mut set, drain.clone()),
        Reply::Late(LateReason::Withheld)
    );
    (0..10).for_each(|_| drop(set.tick(1)));
    assert!(matches!(
        reply(&mut set, drain),
        Reply::Counts { ready: 24, .. }
    ));
}

#[test]
fn deletion_ends_leases_in_steps_and_leaves_a_new_queue_alone() {
    let delete = Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    };
    for (before, after) in [
        (CLOSE, Command::Tick),
        (Command::Tick, CLOSE),
        (Command::Tick, Command::Tick),
    ] {
        let pages = TinyPages::settling_in_steps();
        let (mut set, _) = leased(plain(), &pages);
        set.run(before);
        set.run(delete.clone());
        set.run(after);
        assert_eq!(set.machine.totals().unsettled, 0);
        assert!(set.machine.view().unsettled(ConsumerId(1)).unwrap().0 > 10);
        set.restart_with(&pages);
        set.run(Command::Create {
            queue: Q,
            config: Box::new(plain()),
        });
        let later = publish(&mut set, &[0]);
        (0..20).for_each(|_| drop(set.tick(1)));
        assert_eq!(set.machine.view().unsettled(ConsumerId(1)), None);
        assert_eq!(delivered_entries(&set.consume(2, 100)), [later]);
    }
}

#[test]
fn purge_or_deletion_during_a_requeue_keeps_the_dead_letters_of_the_length_limit() {
    let delete = Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    };
    for removal in [
        Command::Purge { queue: Q },
        Command::PurgeAll { queue: Q },
        delete,
    ] {
        // The removal meets the requeue, or the drop that follows it.
        for steps in [0, 10] {
            let (mut set, _) = leased(
                QueueConfig {
                    max_length: Some(5),
                    ..plain()
                },
                &TinyPages::settling_in_steps(),
            );
            set.run(CLOSE);
            (0..steps).for_each(|_| drop(set.tick(1)));
            assert_eq!(reply(&mut set, removal.clone()), Reply::Count(5));
            assert_eq!(set.machine.lists().pending_dead_letters().len(), 20);
        }
    }
}
