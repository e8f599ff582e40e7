//! Tests of read-ahead: messages leased beyond a prefetch.

use super::forwarding::at_level;
use super::script::{Q, TestSet, delivered, plain};
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

/// A broker set at the newest feature level, with a consumer that has prefetch 1 and a read-ahead of `count`.
fn with_read_ahead(count: u32) -> TestSet {
    let mut set = TestSet::new(plain());
    let level = ClusterLevel::SIXTH;
    set.run(Command::EnableLevel { level });
    set.consume(1, 1);
    let consumer = ConsumerId(1);
    set.run(Command::ReadAhead { consumer, count });
    set
}

fn numbers(effects: &[Effect]) -> Vec<(u64, u64, u32, bool)> {
    let deliveries = effects.iter().filter_map(|effect| match effect {
        Effect::Deliver(one) => Some((one.consumer.0, one.first_no, one.count, one.read_ahead)),
        _ => None,
    });
    deliveries.collect()
}

#[test]
fn messages_beyond_the_prefetch_are_leased_ahead_and_refilled_on_settlement() {
    let mut set = with_read_ahead(3);
    assert_eq!(
        numbers(&set.publish(10)),
        [(1, 1, 1, false), (1, 2, 3, true)]
    );
    let next = set.settle(1, 1, 1, Outcome::Ack);
    assert_eq!(numbers(&next), [(1, 5, 1, true)]);
    // A second consumer waits for the messages leased ahead. From then on each has only its prefetch.
    assert_eq!(numbers(&set.consume(2, 1)), []);
    assert_eq!(
        numbers(&set.settle(1, 2, 4, Outcome::Ack)),
        [(2, 1, 1, false)]
    );
    assert_eq!(
        numbers(&set.settle(1, 5, 5, Outcome::Ack)),
        [(1, 6, 1, false)]
    );
}

#[test]
fn recalled_messages_return_in_order_and_unmarked() {
    let mut set = with_read_ahead(3);
    set.publish(5);
    let consumer = ConsumerId(1);
    let recalled = set.run(Command::Recall { consumer, first: 2 });
    assert_eq!(recalled, [Effect::Recalled(consumer)]);
    let before = set.machine.totals().delivered_manual;
    let rest = set.consume(2, 9);
    assert_eq!(delivered(&rest), [(2, 1, (6, 1), 4, false)]);
    // Three of the four had been counted already.
    let now = set.machine.totals().delivered_manual;
    assert_eq!(now, before + 1);
}

#[test]
fn a_second_consumer_gets_recalled_messages_first_and_unmarked() {
    let mut set = with_read_ahead(3);
    set.publish(9);
    assert_eq!(delivered(&set.consume(2, 2)), []);
    let consumer = ConsumerId(1);
    let recalled = set.run(Command::Recall { consumer, first: 2 });
    assert_eq!(delivered(&recalled), [(2, 1, (6, 1), 2, false)]);
}

#[test]
fn a_get_does_not_overtake_messages_leased_ahead() {
    let mut set = with_read_ahead(3);
    set.publish(9);
    let get = Command::Get {
        queue: Q,
        holder: ConsumerId(9),
        session: SessionId(9),
        channel: 1,
        no_ack: true,
    };
    assert!(matches!(
        set.run(get.clone())[..],
        [Effect::Reply(_, Reply::Late(LateReason::Withheld))]
    ));
    let consumer = ConsumerId(1);
    set.run(Command::Recall { consumer, first: 2 });
    let [Effect::Reply(_, Reply::Got { delivery, .. })] = set.run(get)[..] else {
        panic!("no message");
    };
    assert_eq!((delivery.first.slot(), delivery.redelivered), (1, false));
}

#[test]
fn messages_recalled_after_another_consumer_got_later_ones_are_marked_as_redelivered() {
    let mut set = with_read_ahead(3);
    let config = Box::new(QueueConfig {
        visibility: Millis(60_000),
        ..plain()
    });
    set.run(Command::Configure { queue: Q, config });
    set.publish(9);
    set.consume(2, 2);
    let overdue = set.tick(limits::RECALL_WAIT_MS);
    assert_eq!(delivered(&overdue), [(2, 1, (7, 4), 2, false)]);
    let consumer = ConsumerId(1);
    set.run(Command::Recall { consumer, first: 2 });
    let next = set.settle(2, 1, 2, Outcome::Ack);
    assert_eq!(delivered(&next), [(2, 3, (7, 1), 2, true)]);
}

#[test]
fn no_read_ahead_where_a_higher_priority_may_arrive() {
    for (max_priority, default_priority, ahead) in [(None, 0, 1), (Some(9), 0, 0), (Some(31), 4, 1)]
    {
        let mut set = TestSet::new(QueueConfig {
            max_priority,
            default_priority,
            ..plain()
        });
        let level = ClusterLevel::SIXTH;
        set.run(Command::EnableLevel { level });
        set.consume(1, 1);
        let consumer = ConsumerId(1);
        set.run(Command::ReadAhead { consumer, count: 1 });
        let all = numbers(&set.publish(5));
        assert_eq!(all.iter().filter(|one| one.3).count(), ahead);
    }
}

#[test]
fn delivery_continues_after_more_expired_messages_than_one_step_drops() {
    for expired in (1..10).map(|steps| steps * 500) {
        let config = QueueConfig {
            keys: Some(KeyMode::KeepFirst),
            message_ttl: Some(Millis(50)),
            ..plain()
        };
        let (mut set, consumer) = (at_level(ClusterLevel::NINTH, config), ConsumerId(1));
        set.consume(1, 1);
        set.run(Command::ReadAhead { consumer, count: 3 });
        set.publish_singly(1 + expired);
        set.tick(30);
        set.publish(1);
        set.now += 30;
        let effects = [set.settle(1, 1, 1, Outcome::Ack), set.tick(1), set.tick(1)].concat();
        assert_eq!(numbers(&effects), [(1, 2, 1, false)], "{expired}");
    }
}
