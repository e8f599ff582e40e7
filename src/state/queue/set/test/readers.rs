//! Tests of read-only consumers, and of leases that outlive their consumer.

use super::history::{delivered_runs, retaining};
use super::script::{Q, TestSet, delivered, plain};
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

fn at_third_level(rewind: u64) -> TestSet {
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel {
        level: ClusterLevel::THIRD,
    });
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(retaining(rewind)),
    });
    set
}

fn settle_by_receipt(set: &mut TestSet, id: u64, no: u64, outcome: Outcome) -> Vec<Effect> {
    set.run(Command::SettleByReceipt {
        consumer: ConsumerId(id),
        no,
        outcome,
        claim: None,
    })
}

fn first_reply(effects: &[Effect]) -> &Reply {
    let mut replies = effects.iter().filter_map(|effect| match effect {
        Effect::Reply(_, reply) => Some(reply),
        _ => None,
    });
    replies.next().unwrap()
}

#[test]
fn reader_gets_retained_then_new_messages_and_removes_none() {
    let mut set = at_third_level(100_000);
    for at in 1..=3 {
        set.now = 1000 + at * 10;
        set.index = at * 10 - 1;
        set.publish(4);
    }
    set.consume(1, 6);
    set.settle(1, 1, 4, Outcome::Ack);
    let before = set.machine.view().queue_stats(Q);
    let read = set.consume_as(2, 7, |c| {
        (c.read_only, c.start) = (true, StreamStart::Time(Timestamp(1020)));
    });
    assert_eq!(delivered_runs(&read), [(20, 0, 4), (30, 0, 3)]);
    assert_eq!(
        set.machine.view().queue_stats(Q),
        before,
        "the queue is unaffected"
    );
    let next = set.settle(2, 1, 7, Outcome::Requeue { failed: true });
    assert_eq!(
        delivered_runs(&next),
        [(30, 3, 1)],
        "a reader advances whatever the outcome"
    );
    set.index = 39;
    assert_eq!(
        delivered_runs(&set.publish(1)).len(),
        1,
        "the reader; the other is full"
    );
    let bytes = set.machine.snapshot();
    set.machine = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
    set.settle(2, 8, 9, Outcome::Ack);
    set.run(Command::CloseSession {
        session: SessionId(2),
        channel: None,
    });
    let after = set.machine.view().queue_stats(Q).unwrap();
    assert_eq!((after.ready, after.unsettled, after.consumers), (3, 6, 1));
}

#[test]
fn reader_merges_priority_levels_by_time() {
    let mut set = at_third_level(100_000);
    let mut config = retaining(100_000);
    config.max_priority = Some(5);
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(config),
    });
    for (at, priority) in [(10, 1), (20, 5), (30, 1)] {
        (set.now, set.index) = (1000 + at, at - 1);
        set.publish_as(1, Some(priority));
    }
    let read = set.consume_as(2, 9, |c| {
        (c.read_only, c.start) = (true, StreamStart::Ago(Millis(500)));
    });
    assert_eq!(delivered_runs(&read), [(10, 0, 1), (20, 0, 1), (30, 0, 1)]);
}

#[test]
fn lease_that_outlives_its_consumer_ends_by_receipt_or_timeout() {
    let mut set = at_third_level(100_000);
    set.publish(3);
    set.consume_as(1, 3, |c| {
        (c.keep_leases, c.visibility) = (true, Some(Millis(100)));
    });
    let close_node = Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns: 0,
    };
    set.run(close_node);
    let bytes = set.machine.snapshot();
    set.machine = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
    assert_eq!(set.machine.totals().unsettled, 3);
    assert_eq!(
        first_reply(&settle_by_receipt(&mut set, 1, 2, Outcome::Ack)),
        &Reply::Done
    );
    let again = settle_by_receipt(&mut set, 1, 2, Outcome::Ack);
    assert_eq!(first_reply(&again), &Reply::Late(LateReason::LeaseEnded));
    assert!(matches!(again[0], Effect::Refused(..)), "{again:?}");
    let longer = Outcome::Extend {
        visibility: Millis(500),
    };
    assert_eq!(
        first_reply(&settle_by_receipt(&mut set, 1, 3, longer)),
        &Reply::Done
    );
    set.tick(100);
    assert_eq!(
        set.machine.totals().ready,
        1,
        "the first lease has timed out"
    );
    assert_eq!(
        first_reply(&settle_by_receipt(&mut set, 1, 1, Outcome::Ack)),
        &Reply::Late(LateReason::LeaseEnded)
    );
    set.tick(400);
    let both: u32 = delivered(&set.consume(2, 9)).iter().map(|one| one.3).sum();
    assert_eq!(both, 2);
    assert_eq!(set.machine.totals().consumers, 1);
}

#[test]
fn consumer_is_notified_of_a_settlement_by_receipt_and_gets_the_next_message() {
    let mut set = at_third_level(100_000);
    set.publish(2);
    set.consume(1, 1);
    let ended = settle_by_receipt(&mut set, 1, 1, Outcome::Ack);
    assert_eq!(ended[0], Effect::SettledByReceipt(ConsumerId(1), 1));
    assert_eq!(delivered(&ended).len(), 1);
    let now = Outcome::Extend {
        visibility: Millis(0),
    };
    settle_by_receipt(&mut set, 1, 2, now);
    let again = delivered(&set.tick(0));
    assert_eq!(
        again.len(),
        1,
        "visible at once, and so to the next consumer"
    );
}

#[test]
fn reader_is_refused_below_its_feature_level() {
    let mut set = TestSet::new(plain());
    set.publish(1);
    for change in [
        |c: &mut ConsumerConfig| c.read_only = true,
        |c: &mut ConsumerConfig| c.keep_leases = true,
    ] {
        assert_eq!(
            first_reply(&set.consume_as(1, 1, change)),
            &Reply::Late(LateReason::LevelTooLow)
        );
    }
    assert_eq!(set.machine.totals().ready, 1);
}
