//! Who reads a queue's past, and whose leases outlive them.

use super::past::{got, keeping};
use super::script::{Q, Set, delivered, plain};
use crate::set::*;
use leveret_base::*;

fn third(rewind: u64) -> Set {
    let mut set = Set::new(plain());
    set.run(Command::Raise {
        level: ClusterLevel::THIRD,
    });
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(keeping(rewind)),
    });
    set
}

fn redeem(set: &mut Set, id: u64, no: u64, outcome: Outcome) -> Vec<Effect> {
    set.run(Command::Redeem {
        consumer: ConsumerId(id),
        no,
        outcome,
        claim: None,
    })
}

fn answer(effects: &[Effect]) -> &Reply {
    let mut replies = effects.iter().filter_map(|effect| match effect {
        Effect::Reply(_, reply) => Some(reply),
        _ => None,
    });
    replies.next().unwrap()
}

#[test]
fn a_reader_gets_what_was_consumed_then_what_comes_and_takes_nothing() {
    let mut set = third(100_000);
    for at in 1..=3 {
        set.now = 1000 + at * 10;
        set.index = at * 10 - 1;
        set.publish(4);
    }
    set.consume(1, 6);
    set.settle(1, 1, 4, Outcome::Ack);
    let before = set.machine.queue_stats(Q);
    let read = set.consume_as(2, 7, |c| {
        (c.reads, c.start) = (true, StreamStart::Time(Millis(1020)));
    });
    assert_eq!(got(&read), [(20, 0, 4), (30, 0, 3)]);
    assert_eq!(set.machine.queue_stats(Q), before, "nobody else notices");
    let next = set.settle(2, 1, 7, Outcome::Requeue { failed: true });
    assert_eq!(
        got(&next),
        [(30, 3, 1)],
        "it has its place, whatever it says"
    );
    set.index = 39;
    assert_eq!(
        got(&set.publish(1)).len(),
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
    let after = set.machine.queue_stats(Q).unwrap();
    assert_eq!((after.ready, after.unsettled, after.consumers), (3, 6, 1));
}

#[test]
fn levels_are_read_by_the_time_at_which_they_were_to_be_seen() {
    let mut set = third(100_000);
    let mut config = keeping(100_000);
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
        (c.reads, c.start) = (true, StreamStart::Ago(Millis(500)));
    });
    assert_eq!(got(&read), [(10, 0, 1), (20, 0, 1), (30, 0, 1)]);
}

#[test]
fn a_lease_that_outlives_its_consumer_ends_by_receipt_or_in_its_time() {
    let mut set = third(100_000);
    set.publish(3);
    set.consume_as(1, 3, |c| {
        (c.outlived, c.visibility) = (true, Some(Millis(100)));
    });
    let gone = Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns: 0,
    };
    set.run(gone);
    let bytes = set.machine.snapshot();
    set.machine = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
    assert_eq!(set.machine.totals().unsettled, 3);
    assert_eq!(answer(&redeem(&mut set, 1, 2, Outcome::Ack)), &Reply::Done);
    let again = redeem(&mut set, 1, 2, Outcome::Ack);
    assert_eq!(answer(&again), &Reply::Late);
    assert!(matches!(again[0], Effect::Refused(_)), "{again:?}");
    let longer = Outcome::Extend {
        visibility: Millis(500),
    };
    assert_eq!(answer(&redeem(&mut set, 1, 3, longer)), &Reply::Done);
    set.tick(100);
    assert_eq!(
        set.machine.totals().ready,
        1,
        "the first one's time is over"
    );
    assert_eq!(answer(&redeem(&mut set, 1, 1, Outcome::Ack)), &Reply::Late);
    set.tick(400);
    let both: u32 = delivered(&set.consume(2, 9)).iter().map(|one| one.3).sum();
    assert_eq!(both, 2);
    assert_eq!(set.machine.totals().consumers, 1);
}

#[test]
fn a_consumer_hears_of_a_lease_that_somebody_else_ended_and_gets_the_next() {
    let mut set = third(100_000);
    set.publish(2);
    set.consume(1, 1);
    let ended = redeem(&mut set, 1, 1, Outcome::Ack);
    assert_eq!(ended[0], Effect::Redeemed(ConsumerId(1), 1));
    assert_eq!(delivered(&ended).len(), 1);
    let now = Outcome::Extend {
        visibility: Millis(0),
    };
    redeem(&mut set, 1, 2, now);
    let again = delivered(&set.tick(0));
    assert_eq!(
        again.len(),
        1,
        "visible at once, and so to the next consumer"
    );
}

#[test]
fn below_its_level_a_reader_is_turned_away_and_takes_nothing() {
    let mut set = Set::new(plain());
    set.publish(1);
    for change in [
        |c: &mut ConsumerConfig| c.reads = true,
        |c: &mut ConsumerConfig| c.outlived = true,
    ] {
        assert_eq!(answer(&set.consume_as(1, 1, change)), &Reply::Late);
    }
    assert_eq!(set.machine.totals().ready, 1);
}
