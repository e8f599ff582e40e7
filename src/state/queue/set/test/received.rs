//! Tests of messages received over HTTP: leases without a session, and receipts used after their lease has ended.

use super::script::{Q, TestSet, dead, delivered, plain};
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

const DAY: u64 = 24 * 3_600_000;

fn new(config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(config.clone());
    let level = ClusterLevel::FOURTH;
    set.run(Command::EnableLevel { level });
    // Configure the queue again, now that the feature level supports all its settings.
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(config),
    });
    set
}

fn options(count: u32) -> ReceiveOptions {
    ReceiveOptions {
        count,
        bytes: u64::MAX,
        visibility: None,
        wait: false,
    }
}

fn reply(effects: &[Effect]) -> Reply {
    let mut replies = effects.iter().filter_map(|effect| match effect {
        Effect::Reply(_, reply) => Some(reply.clone()),
        _ => None,
    });
    replies.next_back().unwrap()
}

fn receive(set: &mut TestSet, options: ReceiveOptions) -> Vec<ReceivedRun> {
    match reply(&set.run(Command::Receive { queue: Q, options })) {
        Reply::Received { runs, .. } => runs,
        other => panic!("{other:?}"),
    }
}

/// Settles the first message of a run by its receipt.
fn settle_by_receipt(set: &mut TestSet, run: &ReceivedRun, at: u64, outcome: Outcome) -> Reply {
    let claim = ReceiptClaim {
        position: run.delivery.first,
        at: Timestamp(at),
    };
    reply(&set.run(Command::SettleByReceipt {
        consumer: run.delivery.consumer,
        no: run.delivery.first_no,
        outcome,
        claim: Some(claim),
    }))
}

fn available(effects: &[Effect]) -> usize {
    let all_effects = effects.iter();
    all_effects
        .filter(|effect| matches!(effect, Effect::Available(_, Q)))
        .count()
}

#[test]
fn receive_needs_its_feature_level() {
    let mut set = TestSet::new(plain());
    set.publish(1);
    let response = set.run(Command::Receive {
        queue: Q,
        options: options(1),
    });
    assert_eq!(reply(&response), Reply::Late(LateReason::LevelTooLow));
}

#[test]
fn received_messages_stay_leased_when_a_connection_or_node_is_lost() {
    let mut set = new(plain());
    set.publish(3);
    set.publish(3);
    let runs = receive(&mut set, options(5));
    let counts: Vec<_> = runs.iter().map(|run| run.delivery.count).collect();
    assert_eq!(counts, [3, 2]);
    for session in [0, 1] {
        set.run(Command::CloseSession {
            session: SessionId(session),
            channel: None,
        });
    }
    set.run(Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns: 0,
    });
    assert_eq!(set.machine.totals().unsettled, 5);
    assert_eq!(
        settle_by_receipt(&mut set, &runs[0], 1000, Outcome::Ack),
        Reply::Done
    );
    set.tick(100);
    let again = receive(&mut set, options(9));
    let counts: u32 = again.iter().map(|run| run.delivery.count).sum();
    assert_eq!(counts, 5, "the unsettled and the undelivered messages");
    assert_eq!((again[0].receives, again[0].first), (2, Timestamp(1000)));
    let last = again.last().unwrap();
    assert_eq!((last.receives, last.first), (1, Timestamp(1100)));
}

#[test]
fn late_delete_succeeds_only_if_not_redelivered() {
    let mut set = new(plain());
    set.publish(1);
    let first = receive(&mut set, options(1));
    set.tick(100);
    let extend = Outcome::Extend {
        visibility: Millis(9),
    };
    let free = Reply::EndedLease(EndedLease::Requeued);
    assert_eq!(settle_by_receipt(&mut set, &first[0], 1000, extend), free);
    assert_eq!(
        settle_by_receipt(&mut set, &first[0], 1000, Outcome::Ack),
        free
    );

    let second = receive(&mut set, options(1));
    let taken = Reply::EndedLease(EndedLease::Redelivered);
    assert_eq!(
        settle_by_receipt(&mut set, &first[0], 1000, Outcome::Delete),
        taken
    );
    set.tick(100);
    assert_eq!(
        settle_by_receipt(&mut set, &first[0], 1000, Outcome::Delete),
        taken
    );

    // A consumer gets the message and requeues it.
    assert_eq!(delivered(&set.consume(7, 1)).len(), 1);
    set.run(Command::CloseSession {
        session: SessionId(7),
        channel: None,
    });
    assert_eq!(
        settle_by_receipt(&mut set, &second[0], 1100, Outcome::Delete),
        taken
    );

    let third = receive(&mut set, options(1));
    set.tick(100);
    let late = settle_by_receipt(&mut set, &third[0], 1200, Outcome::Delete);
    assert_eq!(late, Reply::Done);
    assert_eq!(
        (set.machine.totals().ready, set.machine.live().total()),
        (0, 0)
    );
    let gone = Reply::EndedLease(EndedLease::Removed);
    assert_eq!(
        settle_by_receipt(&mut set, &third[0], 1200, Outcome::Delete),
        gone
    );
}

#[test]
fn late_delete_removes_a_message_waiting_for_retry() {
    let mut set = new(QueueConfig {
        delayed_retry: Some(DelayedRetry {
            failed: true,
            returned: true,
            min: Millis(50),
            max: Millis(50),
        }),
        ..plain()
    });
    set.publish(3);
    let runs = receive(&mut set, options(3));
    set.tick(100);
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().delayed, 3);
    let late = settle_by_receipt(&mut set, &runs[0], 1000, Outcome::Delete);
    assert_eq!(late, Reply::Done);
    set.tick(50);
    assert_eq!(set.machine.totals().ready, 2);
}

#[test]
fn a_lease_is_extended_to_half_a_day_after_its_receive_at_most() {
    let mut set = new(plain());
    set.publish(1);
    let runs = receive(&mut set, options(1));
    set.now += 50;
    let extend = Outcome::Extend {
        visibility: Millis(DAY),
    };
    assert_eq!(
        settle_by_receipt(&mut set, &runs[0], 1000, extend),
        Reply::Done
    );
    set.tick(DAY / 2 - 51);
    assert_eq!(set.machine.totals().unsettled, 1);
    set.tick(1);
    assert_eq!(set.machine.totals().ready, 1);
}

#[test]
fn waiting_node_is_notified_once_and_unregistered_when_lost() {
    let mut set = new(plain());
    let waits = ReceiveOptions {
        wait: true,
        ..options(1)
    };
    assert!(receive(&mut set, waits).is_empty());
    assert_eq!(available(&set.publish(2)), 1);
    assert_eq!(available(&set.publish(1)), 0);
    assert_eq!(receive(&mut set, waits).len(), 1);
    assert_eq!(available(&set.publish(1)), 0, "messages were still ready");
    receive(&mut set, ReceiveOptions { count: 9, ..waits });
    assert_eq!(available(&set.publish(1)), 1, "that one took the last");
    receive(&mut set, ReceiveOptions { count: 9, ..waits });
    let lost = set.run(Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns: 0,
    });
    assert_eq!(available(&lost), 1, "the node retries if it is alive");
    assert_eq!(available(&set.publish(1)), 0);
}

#[test]
fn message_at_the_receive_limit_is_dead_lettered_on_the_next_receive() {
    let mut set = new(QueueConfig {
        receive_limit: Some(2),
        ..plain()
    });
    set.publish(1);
    let entry = set.index;
    for _ in 0..2 {
        assert_eq!(receive(&mut set, options(1)).len(), 1);
        assert!(dead(&set.tick(100)).is_empty(), "not when its lease ends");
    }
    let response = set.run(Command::Receive {
        queue: Q,
        options: options(1),
    });
    assert_eq!(dead(&response), [((entry, 0), DeathReason::DeliveryLimit)]);
}

#[test]
fn byte_limit_ends_a_receive_after_at_least_one_message() {
    let mut set = new(plain());
    set.publish(9);
    for (bytes, count) in [(1, 1), (10, 1), (25, 2), (1000, 5)] {
        let runs = receive(
            &mut set,
            ReceiveOptions {
                bytes,
                ..options(9)
            },
        );
        let got: u32 = runs.iter().map(|run| run.delivery.count).sum();
        assert_eq!(got, count, "{bytes} bytes");
    }
}

#[test]
fn receipts_and_a_paged_backlog_with_a_removed_message_survive_transfers() {
    let mut set = new(QueueConfig {
        visibility: Millis(DAY),
        ..plain()
    });
    set.run(Command::EnableLevel {
        level: ClusterLevel::SEVENTH,
    });
    set.publish(3);
    let [leased, returned, foreign] = [(); 3].map(|()| receive(&mut set, options(1))[0]);
    settle_by_receipt(
        &mut set,
        &returned,
        1000,
        Outcome::Requeue { failed: false },
    );
    let (holder, session, positions) = (
        ConsumerId(9),
        SessionId(9),
        vec![Position::new(set.index + 6000, 0)],
    );
    set.publish_singly(14_000);
    set.run(Command::Pick {
        queue: Q,
        holder,
        session,
        take: true,
        positions,
    });
    set.settle(9, 1, 1, Outcome::Ack);

    let mut second = super::twin::transfers::SecondSet::new(3000);
    (0..2).for_each(|_| second.interfere(&mut set.machine, Q, 1));
    assert!(std::mem::replace(&mut set.index, set.machine.index) < set.index);

    assert_eq!(
        settle_by_receipt(&mut set, &leased, 1000, Outcome::Delete),
        Reply::Done
    );
    assert_eq!(
        settle_by_receipt(&mut set, &returned, 1000, Outcome::Delete),
        Reply::Done
    );
    for (from, expected) in [
        (7, Reply::EndedLease(EndedLease::Removed)),
        (1, Reply::Done),
    ] {
        let (no, claim) = (
            foreign.delivery.first_no,
            ReceiptClaim {
                position: foreign.delivery.first,
                at: Timestamp(1000),
            },
        );
        assert_eq!(
            reply(
                &set.run(
                    TransferAction::Settle {
                        set: SetId(from),
                        no,
                        outcome: Outcome::Delete,
                        claim
                    }
                    .on(Q)
                )
            ),
            expected
        );
    }
    let rest: Vec<_> = (0..15)
        .flat_map(|_| receive(&mut set, options(1000)))
        .map(|run| second.first(run.delivery.first))
        .collect();
    assert!(rest.len() == 13_999 && rest.is_sorted_by(|one, next| one < next));
}
