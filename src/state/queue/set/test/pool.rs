//! Tests of lease pools.

use super::script::{Q, TestSet, delivered, plain};
use crate::set::*;
use leveret_base::*;

const POOL: ConsumerId = ConsumerId(50);

/// Consumers 1 and 2 have prefetch 1 and hold the first two of ten messages. The next three are pooled with the numbers 2 to 4.
fn with_pool() -> TestSet {
    let mut set = TestSet::new(QueueConfig {
        visibility: Millis(60_000),
        ..plain()
    });
    set.run(Command::EnableLevel {
        level: ClusterLevel::NEWEST,
    });
    set.consume(1, 1);
    set.consume(2, 1);
    set.publish(10);
    let opened = set.run(Command::OpenPool {
        queue: Q,
        pool: POOL,
        size: 3,
    });
    assert_eq!(delivered(&opened), [(50, 2, (6, 2), 3, false)]);
    set
}

fn claim(set: &mut TestSet, consumer: u64, no: u64) -> Vec<Effect> {
    set.run(Command::Claim {
        queue: Q,
        consumer: ConsumerId(consumer),
        no,
        no_ack: false,
    })
}

fn counts(set: &TestSet) -> (u64, u64) {
    let stats = set.machine.queue_stats(Q).unwrap();
    (stats.ready, stats.unsettled)
}

#[test]
fn claimed_message_becomes_a_lease_and_the_pool_is_refilled() {
    let mut set = with_pool();
    assert_eq!(counts(&set), (8, 2));
    assert_eq!(set.settle(2, 1, 1, Outcome::Ack), []);
    assert_eq!(
        delivered(&claim(&mut set, 2, 2)),
        [(50, 5, (6, 5), 1, false)]
    );
    assert_eq!(counts(&set), (7, 2));
    assert_eq!(set.machine.ready_from_pooled(Q, 4), 6);
    set.settle(2, 2, 2, Outcome::Ack);
    assert_eq!(
        (counts(&set), set.machine.totals().late_settles),
        ((7, 1), 0)
    );
}

#[test]
fn consumer_that_does_not_claim_is_served_when_the_pool_is_empty() {
    let mut set = with_pool();
    set.settle(1, 1, 1, Outcome::Ack);
    assert_eq!(
        (claim(&mut set, 2, 2), claim(&mut set, 2, 3)),
        (vec![], vec![])
    );
    assert_eq!(
        delivered(&claim(&mut set, 2, 4)),
        [(1, 5, (6, 5), 1, false), (50, 6, (6, 6), 3, false)]
    );
}

#[test]
fn new_consumer_gets_the_pooled_messages_in_order_and_unmarked() {
    let mut set = with_pool();
    let subscribed = set.consume(3, 9);
    assert!(subscribed.contains(&Effect::Recalled(POOL)) && delivered(&subscribed).is_empty());
    let closed = set.run(Command::ResizePool {
        queue: Q,
        pool: POOL,
        size: 0,
    });
    assert_eq!(delivered(&closed), [(3, 5, (6, 2), 8, false)]);
}

#[test]
fn pool_of_a_silent_node_is_redelivered_and_its_numbers_are_not_reused() {
    let mut set = with_pool();
    set.consume(3, 1);
    assert_eq!(
        delivered(&set.tick(limits::RECALL_WAIT_MS)),
        [(3, 5, (6, 2), 1, true)]
    );
    assert_eq!(
        delivered(&set.settle(1, 1, 1, Outcome::Ack)),
        [(1, 5, (6, 3), 1, true)]
    );
    // The node had sent message 2 to consumer 1. Its late claim and acknowledgement remove nothing.
    claim(&mut set, 1, 2);
    set.settle(1, 2, 2, Outcome::Ack);
    assert_eq!(counts(&set), (6, 3));
}

#[test]
fn purge_removes_pooled_messages() {
    let purged = with_pool().run(Command::Purge { queue: Q });
    assert!(
        matches!(
            purged[..],
            [Effect::Cancelled(POOL), Effect::Reply(_, Reply::Count(8))]
        ),
        "{purged:?}"
    );
}
