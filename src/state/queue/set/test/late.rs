//! Tests of lease timeouts, the single active consumer, and messages that a queue keeps until they are sent.

use super::script::{TestSet, dead, delivered, plain};
use crate::set::*;
use leveret_base::*;

const Q: QueueId = QueueId(1);

fn timed_out(effects: &[Effect]) -> Vec<(u64, bool, u64)> {
    let one = |effect: &Effect| match effect {
        Effect::TimedOut(late) => Some((late.consumer.0, late.close, late.timeout.unwrap().0)),
        _ => None,
    };
    effects.iter().filter_map(one).collect()
}

#[test]
fn a_message_that_backs_off_waits_twice_as_long_each_time_up_to_an_hour() {
    let mut set = TestSet::new(QueueConfig {
        delivery_limit: Some(0),
        backs_off: true,
        dead_letters: false,
        ..plain()
    });
    set.consume(1, 1);
    set.publish(1);
    for number in 1..40 {
        set.settle(1, number, number, Outcome::Requeue { failed: true });
        let delay = (500 << number).min(3_600_000);
        assert_eq!(
            [delay - 1, 1].map(|wait| super::script::delivered(&set.tick(wait)).len()),
            [0, 1],
            "{number}"
        );
    }
}

#[test]
fn lease_timeout_is_ignored_or_cancels_the_consumer_or_closes_its_channel() {
    let table = [
        (TimeoutAction::Nothing, None, vec![], Some(1)),
        (TimeoutAction::Cancel, None, vec![(1, false, 100)], Some(2)),
        (TimeoutAction::Close, None, vec![(1, true, 100)], Some(2)),
        (
            TimeoutAction::Close,
            Some(TimeoutAction::Nothing),
            vec![],
            Some(1),
        ),
        (
            TimeoutAction::Nothing,
            Some(TimeoutAction::Cancel),
            vec![(1, false, 100)],
            Some(2),
        ),
    ];
    for (of_queue, of_consumer, expected_timeouts, next) in table {
        let mut set = TestSet::new(QueueConfig {
            timeout_action: of_queue,
            ..plain()
        });
        set.consume_as(1, 2, |c| c.timeout_action = of_consumer);
        set.publish(1);
        set.tick(50);
        set.publish(1);
        let late = set.tick(50);
        assert_eq!(
            timed_out(&late),
            expected_timeouts,
            "{of_queue:?} {of_consumer:?}"
        );
        let more = set.consume(2, 5);
        let again = delivered(&late).into_iter().chain(delivered(&more));
        let to: Vec<_> = again.map(|d| (d.0, d.2.0, d.4)).collect();
        assert_eq!(to.first(), Some(&(next.unwrap(), 4, true)), "{of_queue:?}");
        assert_eq!(to.len(), 1, "the later lease is still active");
        set.settle(1, 2, 2, Outcome::Ack);
        assert_eq!(set.machine.totals().acked, 1, "and may still be settled");
    }
}

#[test]
fn basic_get_timeout_closes_the_channel() {
    let mut set = TestSet::new(QueueConfig {
        timeout_action: TimeoutAction::Cancel,
        ..plain()
    });
    set.publish(1);
    set.run(Command::Get {
        queue: Q,
        holder: ConsumerId(9),
        session: SessionId(1),
        channel: 1,
        no_ack: false,
    });
    assert_eq!(timed_out(&set.tick(100)), [(9, true, 100)]);
    assert_eq!(set.machine.totals().ready, 1);
}

#[test]
fn auto_delete_queue_is_deleted_when_its_last_consumer_times_out() {
    let mut set = TestSet::new(QueueConfig {
        timeout_action: TimeoutAction::Cancel,
        auto_delete: true,
        ..plain()
    });
    set.consume(1, 1);
    set.publish(2);
    let late = set.tick(100);
    assert_eq!(timed_out(&late), [(1, false, 100)]);
    assert_eq!(late.last(), Some(&Effect::QueueDeleted(Q)));
    assert_eq!(set.machine.live().total(), 0);
}

fn by_priority() -> QueueConfig {
    QueueConfig {
        single_active: true,
        active_by_priority: true,
        ..plain()
    }
}

#[test]
fn a_higher_priority_takes_over_once_the_active_consumer_holds_nothing() {
    let mut set = TestSet::new(by_priority());
    set.consume(1, 5);
    set.publish(2);
    assert!(delivered(&set.consume_as(2, 5, |c| c.priority = 3)).is_empty());
    assert!(
        delivered(&set.publish(1)).is_empty(),
        "the active one gets nothing more"
    );
    assert!(delivered(&set.settle(1, 1, 1, Outcome::Ack)).is_empty());
    let over = set.settle(1, 2, 2, Outcome::Requeue { failed: false });
    let to: Vec<_> = delivered(&over).iter().map(|d| (d.0, d.4)).collect();
    assert_eq!(to, [(2, true), (2, false)]);
    assert_eq!(
        set.machine.view().queue_stats(Q).unwrap().active,
        Some(ConsumerId(2))
    );
}

#[test]
fn next_active_consumer_is_chosen_by_priority_then_subscription_order() {
    let mut set = TestSet::new(by_priority());
    for (id, priority) in [(1, 9), (2, 0), (3, 4), (4, 4)] {
        set.consume_as(id, 1, |c| c.priority = priority);
    }
    let active = |set: &TestSet| {
        set.machine
            .view()
            .queue_stats(Q)
            .unwrap()
            .active
            .map(|id| id.0)
    };
    for (removed, next) in [(1, Some(3)), (3, Some(4)), (4, Some(2)), (2, None)] {
        assert_eq!(active(&set), Some(removed));
        set.run(Command::Unsubscribe {
            consumer: ConsumerId(removed),
        });
        assert_eq!(active(&set), next);
    }
}

#[test]
fn first_consumer_stays_active_where_priority_is_ignored() {
    let mut set = TestSet::new(QueueConfig {
        single_active: true,
        ..plain()
    });
    set.consume(1, 5);
    set.consume_as(2, 5, |c| c.priority = 3);
    let to: Vec<_> = delivered(&set.publish(2)).iter().map(|d| d.0).collect();
    assert_eq!(to, [1]);
}

#[test]
fn at_least_once_dead_letters_count_towards_the_limit_until_forwarded() {
    let mut set = TestSet::new(QueueConfig {
        overflow: Overflow::RejectPublish,
        max_length: Some(3),
        at_least_once: true,
        ..plain()
    });
    set.consume(1, 2);
    set.publish(2);
    assert_eq!(dead(&set.settle(1, 1, 2, Outcome::Reject)).len(), 2);
    let refused = |effects: Vec<Effect>| {
        let refusals = effects
            .iter()
            .filter(|e| matches!(e, Effect::Refused(_, Refusal::Full(_))));
        refusals.count()
    };
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    assert_eq!(refused(set.publish(2)), 1, "two dead, one ready");
    let first = set
        .machine
        .lists()
        .outgoing_batch(crate::set::OutgoingList::of(Q), 0, 1)
        .unwrap()
        .messages;
    assert_eq!(first.len(), 1);
    let rest = set
        .machine
        .lists()
        .outgoing_batch(crate::set::OutgoingList::of(Q), first[0].id, 9)
        .unwrap()
        .messages;
    assert_eq!(rest.len(), 1);
    set.run(Command::DeadLettered {
        queue: Q,
        id: first[0].id,
    });
    assert_eq!(refused(set.publish(2)), 1, "one dead, two ready");
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.machine.live().total(), 0, "a purge takes them too");
}

#[test]
fn no_ack_deliveries_stay_live_until_sent() {
    let mut set = TestSet::new(plain());
    set.consume_as(1, 0, |c| {
        (c.no_ack, c.until_sent, c.credit) = (true, true, Credit::Window(5));
    });
    assert_eq!(delivered(&set.publish(3)).len(), 1);
    set.publish(3);
    assert_eq!(
        (set.machine.live().total(), set.machine.totals().ready),
        (6, 1)
    );
    let grant = |add| Command::Grant {
        consumer: ConsumerId(1),
        add,
    };
    assert_eq!(delivered(&set.run(grant(4))).len(), 1);
    assert_eq!(
        set.machine.messages().live_runs(0, 9),
        [(Position::new(5, 1), 2)]
    );
    let bytes = set.machine.snapshot();
    assert_eq!(bytes[4], 5, "as the first release writes it");
    set.machine = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
    set.run(Command::CloseSession {
        session: SessionId(1),
        channel: None,
    });
    assert_eq!(
        set.machine.live().total(),
        0,
        "the unsent messages are dropped"
    );
}

#[test]
fn unsent_no_ack_deliveries_are_requeued_when_the_consumer_ends() {
    let automatic = |c: &mut ConsumerConfig| {
        (c.no_ack, c.until_sent, c.credit) = (true, true, Credit::Window(5));
    };
    let ends = [
        Command::CloseSession {
            session: SessionId(1),
            channel: None,
        },
        Command::CloseNode {
            node: NodeId(1),
            incarnation: 1,
            returns: 0,
        },
    ];
    for end in ends {
        let mut set = TestSet::new(plain());
        set.run(Command::EnableLevel {
            level: ClusterLevel::SECOND,
        });
        set.consume_as(1, 0, automatic);
        set.publish(4);
        let entry = set.index;
        set.run(Command::Grant {
            consumer: ConsumerId(1),
            add: 1,
        });
        set.run(Command::Unsubscribe {
            consumer: ConsumerId(1),
        });
        let retire = set.run(Command::Retire { queue: Q });
        assert!(matches!(retire[..], [Effect::Reply(_, Reply::NotEmpty)]));
        let bytes = set.machine.snapshot();
        set.machine = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
        assert_eq!(
            set.machine.totals().ready,
            0,
            "the messages may still be in flight"
        );
        set.run(end);
        let totals = set.machine.totals();
        assert_eq!((totals.ready, totals.ready_bytes), (3, 30));
        let again = delivered(&set.consume(2, 9));
        assert_eq!(again, [(2, 1, (entry, 1), 3, true)]);
    }
}

#[test]
fn replica_restored_before_a_level_change_matches_an_uninterrupted_one() {
    let mut set = TestSet::new(plain());
    set.consume_as(1, 0, |c| {
        (c.no_ack, c.until_sent, c.credit) = (true, true, Credit::Window(5));
    });
    set.publish(2);
    set.publish(2);
    let bytes = set.machine.snapshot();
    let restored = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
    let end = |mut set: TestSet| {
        set.run(Command::EnableLevel {
            level: ClusterLevel::SECOND,
        });
        let raised = set.machine.digest();
        set.run(Command::CloseSession {
            session: SessionId(1),
            channel: None,
        });
        (raised, set.machine.digest(), set.machine.totals().ready)
    };
    let other = TestSet {
        machine: restored,
        ..set
    };
    let uninterrupted = end(TestSet {
        machine: set.machine,
        ..other
    });
    assert_eq!(uninterrupted, end(other));
    assert_eq!(uninterrupted.2, 4);
}

#[test]
fn returned_node_keeps_its_leases_despite_a_late_close() {
    let mut set = TestSet::new(plain());
    set.consume(1, 5);
    set.publish(1);
    let close = |returns| Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns,
    };
    set.run(Command::NodeReturned);
    let late = set.run(close(0));
    assert!(matches!(&late[..], [Effect::Reply(_, Reply::Returned(1))]));
    set.settle(1, 1, 1, Outcome::Ack);
    assert_eq!(set.machine.totals().acked, 1);
    set.publish(1);
    // The node has become unreachable again.
    let ended = set.run(close(1));
    assert!(ended.contains(&Effect::Cancelled(ConsumerId(1))));
    assert_eq!(set.machine.totals().unsettled, 0);
}
