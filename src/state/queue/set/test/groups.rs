//! Tests of message groups: ordering across requeues, timeouts and snapshots.

use super::script::{Q, TestSet, delivered, plain};
use super::twin::received;
use crate::set::*;
use leveret_base::*;

const NONE: [u64; 0] = [];

pub(super) fn new(config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(plain());
    let (queue, level) = (Q, ClusterLevel::FIFTH);
    set.run(Command::EnableLevel { level });
    set.run(Command::Delete {
        queue,
        if_unused: false,
        if_empty: false,
    });
    let config = Box::new(QueueConfig {
        groups: true,
        ..config
    });
    set.run(Command::Create { queue, config });
    set
}

/// Publishes one message for each group, each in its own entry. Returns the index of the first entry.
pub(super) fn publish(set: &mut TestSet, groups: &[u32]) -> u64 {
    let from = set.index + 1;
    for group in groups {
        publish_delayed(set, *group, None);
    }
    from
}

pub(super) fn publish_delayed(set: &mut TestSet, group: u32, delay: Option<Millis>) -> Vec<Effect> {
    set.run(Command::Enqueue(Enqueue {
        queue: Q,
        first: Position::new(set.index + 1, 0),
        count: 1,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay,
        group,
        fair: false,
    }))
}

/// Receives messages, and returns their entry indexes and their leases.
pub(super) fn receive(set: &mut TestSet, count: u32) -> (Vec<u64>, Vec<Delivery>) {
    let options = ReceiveOptions {
        count,
        bytes: u64::MAX,
        visibility: None,
        wait: false,
    };
    let leases = received(&set.run(Command::Receive { queue: Q, options }));
    let entries = leases.iter().map(|one| one.first.index());
    (entries.collect(), leases)
}

pub(super) fn settle(set: &mut TestSet, lease: &Delivery, outcome: Outcome) -> Vec<Effect> {
    set.settle(lease.consumer.0, lease.first_no, lease.first_no, outcome)
}

pub(super) fn delivered_entries(effects: &[Effect]) -> Vec<u64> {
    let deliveries = delivered(effects).into_iter();
    deliveries.map(|delivery| delivery.2.0).collect()
}

/// Restores the state machine from a snapshot, as a restarting node does.
pub(super) fn restart(set: &mut TestSet) {
    let bytes = set.machine.snapshot();
    let digest = set.machine.digest();
    set.machine = SetMachine::restore(&bytes, Box::<MemoryPages>::default()).unwrap();
    assert_eq!(set.machine.digest(), digest);
    set.machine.check();
}

#[test]
fn a_consumer_gets_one_message_per_group_until_it_is_settled() {
    let mut set = new(plain());
    let at = publish(&mut set, &[1, 1, 2, 1, 2, 0, 0]);
    assert_eq!(
        delivered_entries(&set.consume(7, 9)),
        [at, at + 2, at + 5, at + 6]
    );
    assert_eq!(
        delivered_entries(&set.consume(8, 9)),
        NONE,
        "a second consumer gets nothing either"
    );
    assert_eq!(
        delivered_entries(&set.settle(7, 2, 2, Outcome::Ack)),
        [at + 4]
    );
    assert_eq!(
        delivered_entries(&set.settle(7, 1, 1, Outcome::Ack)),
        [at + 1]
    );
}

#[test]
fn receive_takes_several_of_a_group_and_locks_it_until_all_are_settled() {
    let mut set = new(plain());
    let at = publish(&mut set, &[1, 2, 1, 2, 1, 1]);
    let (first, leases) = receive(&mut set, 3);
    assert_eq!(first, [at, at + 2, at + 4]);
    assert_eq!(receive(&mut set, 9).0, [at + 1, at + 3]);
    settle(&mut set, &leases[0], Outcome::Ack);
    settle(&mut set, &leases[1], Outcome::Requeue { failed: false });
    assert_eq!(receive(&mut set, 9).0, NONE, "one message is still leased");
    restart(&mut set);
    settle(&mut set, &leases[2], Outcome::Ack);
    assert_eq!(receive(&mut set, 9).0, [at + 2, at + 5]);
}

#[test]
fn timed_out_message_precedes_later_publishes() {
    let mut set = new(plain());
    let at = publish(&mut set, &[1, 1, 2]);
    assert_eq!(receive(&mut set, 1).0, [at]);
    assert_eq!(receive(&mut set, 9).0, [at + 2]);
    restart(&mut set);
    set.tick(100);
    assert_eq!(receive(&mut set, 9).0, [at, at + 1, at + 2]);
}

#[test]
fn pending_retry_locks_its_group_but_an_initial_delay_does_not() {
    let retry = DelayedRetry {
        failed: true,
        returned: true,
        min: Millis(20),
        max: Millis(20),
    };
    let mut set = new(QueueConfig {
        delayed_retry: Some(retry),
        ..plain()
    });
    publish_delayed(&mut set, 1, Some(Millis(40)));
    let at = publish(&mut set, &[1, 1, 2]);
    let (first, leases) = receive(&mut set, 1);
    assert_eq!(first, [at], "the delayed message does not block its group");
    settle(&mut set, &leases[0], Outcome::Requeue { failed: true });
    restart(&mut set);
    assert_eq!(receive(&mut set, 9).0, [at + 2]);
    set.tick(20);
    assert_eq!(receive(&mut set, 1).0, [at]);
}

#[test]
fn waiting_node_is_notified_when_a_group_is_unlocked() {
    let mut set = new(plain());
    publish(&mut set, &[1, 1]);
    let (_, leases) = receive(&mut set, 1);
    let options = ReceiveOptions {
        count: 1,
        bytes: 1,
        visibility: None,
        wait: true,
    };
    let notified = |effects: &[Effect]| {
        let mut effects = effects.iter();
        effects.any(|effect| matches!(effect, Effect::Available(_, Q)))
    };
    let response = set.run(Command::Receive { queue: Q, options });
    assert!(received(&response).is_empty() && !notified(&response));
    assert!(!notified(&publish_delayed(&mut set, 1, None)));
    assert!(notified(&settle(&mut set, &leases[0], Outcome::Ack)));
}

#[test]
fn backlog_of_a_locked_group_is_skipped_up_to_a_limit() {
    let mut set = new(plain());
    let ahead = limits::GROUP_BLOCKED_MAX as u32;
    let first = Position::new(set.index + 1, 0);
    let run = Enqueue {
        queue: Q,
        first,
        count: ahead,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: None,
        group: 1,
        fair: false,
    };
    set.run(Command::Enqueue(run));
    assert_eq!(receive(&mut set, 1).0.len(), 1);
    let at = publish(&mut set, &[2]);
    let (other, leases) = receive(&mut set, 1);
    assert_eq!(other, [at], "all earlier messages are skipped");
    settle(&mut set, &leases[0], Outcome::Ack);
    publish(&mut set, &[1, 1, 2]);
    assert_eq!(
        receive(&mut set, 1).0,
        NONE,
        "the limit of skipped messages is reached"
    );
    set.tick(100);
    let (again, _) = receive(&mut set, 1);
    assert_eq!(again, [first.index()]);
}

#[test]
fn duplicate_publish_reports_the_original_id() {
    let mut set = new(QueueConfig {
        deduplication: Some(Millis(50)),
        ..plain()
    });
    let send = |set: &mut TestSet, id| {
        let first = Some(OriginalPublish { id, number: 7 });
        let key = DeduplicationKey {
            name: 1,
            number: 0,
            first,
        };
        let run = Enqueue {
            queue: Q,
            first: Position::new(set.index + 1, 0),
            count: 1,
            size: 10,
            overhead: 0,
            ttl: None,
            priority: None,
            delay: None,
            group: 1,
            fair: false,
        };
        let mut effects = set.run(Command::publish(run, key.into())).into_iter();
        effects.find_map(|effect| match effect {
            Effect::Duplicate(_, first) => Some(first.id),
            _ => None,
        })
    };
    assert_eq!(send(&mut set, 5), None);
    restart(&mut set);
    assert_eq!(send(&mut set, 6), Some(5));
    set.tick(50);
    assert_eq!(send(&mut set, 6), None);
    assert_eq!(receive(&mut set, 9).0.len(), 2);
}

#[test]
fn groups_need_their_feature_level() {
    let mut set = TestSet::new(QueueConfig {
        groups: true,
        ..plain()
    });
    let at = publish(&mut set, &[1, 1]);
    assert_eq!(delivered_entries(&set.consume(7, 9)), [at, at + 1]);
    let level = ClusterLevel::FIFTH;
    set.run(Command::EnableLevel { level });
    let config = Box::new(QueueConfig {
        groups: true,
        ..plain()
    });
    set.run(Command::Configure { queue: Q, config });
    let at = publish(&mut set, &[1, 1]);
    assert_eq!(
        delivered_entries(&set.consume(8, 9)),
        NONE,
        "consumer 7 got them"
    );
    assert!(!set.machine.view().queue_config(Q).unwrap().groups, "{at}");
}

#[test]
fn a_long_backlog_of_a_limited_group_is_skipped_in_steps() {
    let group = DeliveryLimit {
        in_flight: Some(1),
        rate: None,
    };
    let config = QueueConfig {
        limits: DeliveryLimits {
            group,
            ..DeliveryLimits::default()
        },
        ..plain()
    };
    let mut set = TestSet::newest(config, &super::paged::TinyPages::settling_in_steps());
    publish(&mut set, &[1; 40]);
    let other = publish(&mut set, &[2]);
    assert_eq!(receive(&mut set, 2).0.len(), 1);
    (0..20).for_each(|_| drop(set.tick(1)));
    assert_eq!(receive(&mut set, 2).0, [other]);
    assert_eq!(
        set.machine.view().queue_stats(Q).unwrap().reached_limit,
        Some(ReachedLimit::Group)
    );
}

#[test]
fn an_idle_queue_with_a_rate_needs_no_entry() {
    let queue = DeliveryLimit {
        in_flight: None,
        rate: Some(DeliveryRate {
            count: 1,
            period: Millis(30),
            burst: 1,
        }),
    };
    let config = QueueConfig {
        limits: DeliveryLimits {
            queue,
            ..DeliveryLimits::default()
        },
        ..plain()
    };
    let mut set = TestSet::newest(config, &super::paged::TinyPages::default());
    set.publish(3);
    assert_eq!(set.machine.next_deadline(), None);
    set.consume_as(1, 10, |consumer| consumer.no_ack = true);
    for _ in 0..2 {
        assert_eq!(set.machine.next_deadline(), Some(Timestamp(set.now + 30)));
        set.tick(30);
    }
    assert_eq!(set.machine.next_deadline(), None);
}
