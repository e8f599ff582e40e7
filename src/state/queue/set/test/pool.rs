//! Tests of lease pools.

use super::script::{Q, TestSet, delivered, plain};
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

const POOL: ConsumerId = ConsumerId(50);

/// Consumers 1 and 2 have prefetch 1 and hold the first two of ten messages. The next three are pooled with the numbers 2 to 4.
fn with_pool() -> TestSet {
    with_pool_at(ClusterLevel::NEWEST)
}

fn with_pool_at(level: ClusterLevel) -> TestSet {
    let mut set = TestSet::new(QueueConfig {
        visibility: Millis(60_000),
        ..plain()
    });
    set.run(Command::EnableLevel { level });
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
        count: 1,
        no_ack: false,
    })
}

fn counts(set: &TestSet) -> (u64, u64) {
    let stats = set.machine.view().queue_stats(Q).unwrap();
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
    assert_eq!(
        set.machine.view().ready_from_pooled(
            Q,
            PipeId {
                node: NodeId(1),
                incarnation: 1
            },
            4
        ),
        6
    );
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
fn at_level_6_the_pool_of_a_silent_node_is_redelivered_and_its_numbers_are_not_reused() {
    let mut set = with_pool_at(ClusterLevel::SIXTH);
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
fn purge_removes_pooled_messages_unless_they_were_sent() {
    let mut set = with_pool();
    let purged = set.run(Command::Purge { queue: Q });
    assert!(
        matches!(
            purged[..],
            [Effect::Recalled(POOL), Effect::Reply(_, Reply::Count(8))]
        ),
        "{purged:?}"
    );
    assert_eq!(counts(&set), (0, 2));
    set.settle(1, 1, 1, Outcome::Ack);
    claim(&mut set, 1, 2);
    set.run(close(POOL));
    assert_eq!(delivered(&set.publish(1)), [], "the prefetch is in use");
    assert_eq!(counts(&set), (1, 2));
}

const OTHER_POOL: ConsumerId = ConsumerId(51);

fn open(pool: ConsumerId) -> Command {
    Command::OpenPool {
        queue: Q,
        pool,
        size: 2,
    }
}

fn close(pool: ConsumerId) -> Command {
    Command::ResizePool {
        queue: Q,
        pool,
        size: 0,
    }
}

/// Returns the slot of the message that a get on this node receives, or `None` if the get must wait.
fn get(set: &mut TestSet, node: u64) -> Option<u32> {
    let get = Command::Get {
        queue: Q,
        holder: ConsumerId(100 + node),
        session: SessionId(100 + node),
        channel: 1,
        no_ack: false,
    };
    match set.on(node).run(get).pop() {
        Some(Effect::Reply(_, Reply::Got { delivery, .. })) => Some(delivery.first.slot()),
        Some(Effect::Reply(_, Reply::Late(LateReason::Withheld))) => None,
        other => panic!("{other:?}"),
    }
}

/// The consumer or pool, the first slot and the `redelivered` flag of each run.
fn slots(effects: &[Effect]) -> Vec<(u64, u32, bool)> {
    delivered(effects)
        .into_iter()
        .map(|(to, _, (_, slot), _, again)| (to, slot, again))
        .collect()
}

fn with_backlog(config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(QueueConfig {
        visibility: Millis(60_000),
        ..config
    });
    set.run(Command::EnableLevel {
        level: ClusterLevel::NEWEST,
    });
    set.publish(10);
    set
}

impl TestSet {
    /// Lets this node send the next commands.
    pub fn on(&mut self, node: u64) -> &mut Self {
        self.pipe.node = NodeId(node);
        self.seq = self.machine.last_seq(self.pipe);
        if self.seq == 0 {
            self.run(Command::OpenPipe);
        }
        self
    }
}

#[test]
fn each_node_with_consumers_has_its_own_pool() {
    let mut set = with_backlog(plain());
    set.consume(1, 1);
    set.on(2).consume(2, 1);
    assert_eq!(slots(&set.on(1).run(open(POOL))), [(50, 2, false)]);
    assert_eq!(
        slots(&set.on(2).settle(2, 1, 1, Outcome::Ack)),
        [(2, 4, false)]
    );
    assert_eq!(slots(&set.run(open(OTHER_POOL))), [(51, 5, false)]);
    set.on(1).run(close(POOL));
    assert_eq!(
        slots(&claim(set.on(2), 2, 3)),
        [(51, 2, false)],
        "an unsent message keeps its place"
    );
}

#[test]
fn silent_node_keeps_its_pool_and_the_queue_continues_without_it() {
    let mut set = with_backlog(plain());
    set.consume(1, 1);
    set.run(open(POOL));
    assert_eq!(get(&mut set, 2), None);
    set.tick(limits::RECALL_WAIT_MS);
    assert_eq!(get(&mut set, 2), Some(3));
    set.on(1).settle(1, 1, 1, Outcome::Ack);
    claim(&mut set, 1, 2);
    set.run(close(POOL));
    assert_eq!(slots(&set.settle(1, 2, 2, Outcome::Ack)), [(1, 2, true)]);
}

#[test]
fn pool_without_a_session_is_released_when_its_node_dies() {
    let mut set = with_backlog(plain());
    set.on(2).run(open(POOL));
    assert_eq!(set.machine.view().holders(), [(NodeId(2), 1)]);
    set.on(1).run(Command::NodeFailed {
        node: NodeId(2),
        incarnation: 1,
        failure: NodeFailure::Dead,
    });
    assert_eq!(get(&mut set, 1), Some(0));
}

#[test]
fn gets_on_two_nodes_overtake_each_other_only_after_they_have_overlapped() {
    let mut set = with_backlog(plain());
    for slot in [0, 2] {
        set.on(1).run(open(POOL));
        assert_eq!(
            set.on(2).run(open(OTHER_POOL)),
            [Effect::Cancelled(OTHER_POOL)]
        );
        assert_eq!(get(&mut set, 2), None);
        set.on(1).run(close(POOL));
        // The second time, node 1 gets a message while the get of node 2 is still unanswered.
        let nodes = if slot == 0 { [2, 1] } else { [1, 2] };
        assert_eq!(
            nodes.map(|node| get(&mut set, node)),
            [Some(slot), Some(slot + 1)]
        );
    }
    set.on(1).run(open(POOL));
    assert_eq!(get(&mut set, 2), Some(6));
    set.tick(limits::SHARED_GETS_MS);
    assert_eq!(get(&mut set, 2), None);
    set.on(1).run(close(POOL));
    assert_eq!(get(&mut set, 2), Some(4));
}

#[test]
fn length_limit_ignores_pooled_messages_and_bounds_their_number() {
    for consumers in [0, 1] {
        let mut set = with_backlog(QueueConfig {
            max_length: Some(32),
            overflow: Overflow::RejectPublish,
            ..plain()
        });
        (0..consumers).for_each(|_| drop(set.consume(1, 1)));
        set.run(open(POOL));
        set.publish(50);
        assert_eq!(counts(&set), (33, consumers));
    }
}

#[test]
fn purged_pool_of_a_dead_node_returns_because_a_client_may_have_held_its_messages() {
    let mut set = with_backlog(plain());
    set.on(2).run(open(POOL));
    set.on(1).run(Command::Purge { queue: Q });
    set.run(Command::NodeFailed {
        node: NodeId(2),
        incarnation: 1,
        failure: NodeFailure::Dead,
    });
    assert_eq!(slots(&set.consume(1, 9)), [(1, 0, true)]);
    assert_eq!(counts(&set), (0, 2));
}

#[test]
fn pool_of_a_silent_node_takes_no_further_messages() {
    let mut set = with_backlog(plain());
    set.consume(1, 10);
    set.run(open(POOL));
    assert_eq!(slots(&set.publish(1)), [(50, 0, false)]);
    set.tick(limits::POOL_IDLE_MS);
    assert_eq!(slots(&set.publish(1)), []);
}

#[test]
fn higher_priority_recalls_the_pool_of_a_polled_queue() {
    let mut set = with_backlog(QueueConfig {
        max_priority: Some(31),
        default_priority: 4,
        ..plain()
    });
    set.run(open(POOL));
    for (priority, effects) in [(4, vec![]), (9, vec![Effect::Recalled(POOL)])] {
        let run = Enqueue {
            queue: Q,
            first: Position::new(100, priority.into()),
            count: 1,
            size: 1,
            overhead: 0,
            ttl: None,
            priority: Some(priority),
            delay: None,
            group: 0,
            fair: false,
        };
        assert_eq!(set.run(Command::Enqueue(run)), effects);
    }
}
