//! Messages received without a connection: nobody's session holds them, and late receipts know what became of them.

use super::script::{Q, Set, dead, delivered, plain};
use crate::set::*;
use leveret_base::*;

const DAY: u64 = 24 * 3_600_000;

fn new(config: QueueConfig) -> Set {
    let mut set = Set::new(config.clone());
    let level = ClusterLevel::FOURTH;
    set.run(Command::Raise { level });
    // What the set did not know before, it is told again.
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(config),
    });
    set
}

fn wish(count: u32) -> Wish {
    Wish {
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

fn receive(set: &mut Set, wish: Wish) -> Vec<ReceivedRun> {
    match reply(&set.run(Command::Receive { queue: Q, wish })) {
        Reply::Received { runs, .. } => runs,
        other => panic!("{other:?}"),
    }
}

/// Redeems the first message of a run.
fn redeem(set: &mut Set, run: &ReceivedRun, at: u64, outcome: Outcome) -> Reply {
    let claim = Claim {
        position: run.delivery.first,
        at: Millis(at),
    };
    reply(&set.run(Command::Redeem {
        consumer: run.delivery.consumer,
        no: run.delivery.first_no,
        outcome,
        claim: Some(claim),
    }))
}

fn available(effects: &[Effect]) -> usize {
    let told = effects.iter();
    told.filter(|effect| matches!(effect, Effect::Available(_, Q)))
        .count()
}

#[test]
fn below_its_level_nothing_is_received() {
    let mut set = Set::new(plain());
    set.publish(1);
    let answer = set.run(Command::Receive {
        queue: Q,
        wish: wish(1),
    });
    assert_eq!(reply(&answer), Reply::Late);
}

#[test]
fn several_are_received_in_one_entry_and_no_lost_connection_or_node_brings_them_back() {
    let mut set = new(plain());
    set.publish(3);
    set.publish(3);
    let runs = receive(&mut set, wish(5));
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
    assert_eq!(redeem(&mut set, &runs[0], 1000, Outcome::Ack), Reply::Done);
    set.tick(100);
    let again = receive(&mut set, wish(9));
    let counts: u32 = again.iter().map(|run| run.delivery.count).sum();
    assert_eq!(counts, 5, "what nobody settled, and what was never out");
    assert_eq!((again[0].receives, again[0].first), (2, Millis(1000)));
    let last = again.last().unwrap();
    assert_eq!((last.receives, last.first), (1, Millis(1100)));
}

#[test]
fn a_late_delete_takes_only_what_nobody_has_had_since() {
    let mut set = new(plain());
    set.publish(1);
    let first = receive(&mut set, wish(1));
    set.tick(100);
    let extend = Outcome::Extend {
        visibility: Millis(9),
    };
    let free = Reply::Ended(Ended::Free);
    assert_eq!(redeem(&mut set, &first[0], 1000, extend), free);
    assert_eq!(redeem(&mut set, &first[0], 1000, Outcome::Ack), free);

    let second = receive(&mut set, wish(1));
    let taken = Reply::Ended(Ended::Taken);
    assert_eq!(redeem(&mut set, &first[0], 1000, Outcome::Delete), taken);
    set.tick(100);
    assert_eq!(redeem(&mut set, &first[0], 1000, Outcome::Delete), taken);

    // A consumer had it, and gave it back.
    assert_eq!(delivered(&set.consume(7, 1)).len(), 1);
    set.run(Command::CloseSession {
        session: SessionId(7),
        channel: None,
    });
    assert_eq!(redeem(&mut set, &second[0], 1100, Outcome::Delete), taken);

    let third = receive(&mut set, wish(1));
    set.tick(100);
    let late = redeem(&mut set, &third[0], 1200, Outcome::Delete);
    assert_eq!(late, Reply::Done);
    assert_eq!(
        (set.machine.totals().ready, set.machine.live().total()),
        (0, 0)
    );
    let gone = Reply::Ended(Ended::Gone);
    assert_eq!(redeem(&mut set, &third[0], 1200, Outcome::Delete), gone);
}

#[test]
fn what_waits_for_its_next_try_is_deleted_late_too() {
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
    let runs = receive(&mut set, wish(3));
    set.tick(100);
    assert_eq!(set.machine.queue_stats(Q).unwrap().delayed, 3);
    let late = redeem(&mut set, &runs[0], 1000, Outcome::Delete);
    assert_eq!(late, Reply::Done);
    set.tick(50);
    assert_eq!(set.machine.totals().ready, 2);
}

#[test]
fn a_lease_is_extended_to_half_a_day_after_its_receive_at_most() {
    let mut set = new(plain());
    set.publish(1);
    let runs = receive(&mut set, wish(1));
    set.now += 50;
    let extend = Outcome::Extend {
        visibility: Millis(DAY),
    };
    assert_eq!(redeem(&mut set, &runs[0], 1000, extend), Reply::Done);
    set.tick(DAY / 2 - 51);
    assert_eq!(set.machine.totals().unsettled, 1);
    set.tick(1);
    assert_eq!(set.machine.totals().ready, 1);
}

#[test]
fn who_waits_is_told_once_and_a_lost_node_no_more() {
    let mut set = new(plain());
    let waits = Wish {
        wait: true,
        ..wish(1)
    };
    assert!(receive(&mut set, waits).is_empty());
    assert_eq!(available(&set.publish(2)), 1);
    assert_eq!(available(&set.publish(1)), 0);
    assert_eq!(receive(&mut set, waits).len(), 1);
    assert_eq!(available(&set.publish(1)), 0, "there was more to be had");
    receive(&mut set, Wish { count: 9, ..waits });
    assert_eq!(available(&set.publish(1)), 1, "that one took the last");
    receive(&mut set, Wish { count: 9, ..waits });
    let lost = set.run(Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns: 0,
    });
    assert_eq!(available(&lost), 1, "should it live, it asks again");
    assert_eq!(available(&set.publish(1)), 0);
}

#[test]
fn a_message_that_was_received_too_often_dies_when_it_is_wanted_again() {
    let mut set = new(QueueConfig {
        receive_limit: Some(2),
        ..plain()
    });
    set.publish(1);
    let place = set.index;
    for _ in 0..2 {
        assert_eq!(receive(&mut set, wish(1)).len(), 1);
        assert!(dead(&set.tick(100)).is_empty(), "not when its lease ends");
    }
    let answer = set.run(Command::Receive {
        queue: Q,
        wish: wish(1),
    });
    assert_eq!(dead(&answer), [((place, 0), DeathReason::DeliveryLimit)]);
}

#[test]
fn bytes_end_a_receive_but_never_before_its_first_message() {
    let mut set = new(plain());
    set.publish(9);
    for (bytes, count) in [(1, 1), (10, 1), (25, 2), (1000, 5)] {
        let runs = receive(&mut set, Wish { bytes, ..wish(9) });
        let got: u32 = runs.iter().map(|run| run.delivery.count).sum();
        assert_eq!(got, count, "{bytes} bytes");
    }
}
