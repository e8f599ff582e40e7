//! The acknowledgements of a transaction in a broker set that does not decide it.

use super::forwarding::{at_level, ready, reply_to};
use super::script::{Q, TestSet, plain};
use crate::set::*;
use leveret_base::{ClusterLevel, ConsumerId, NodeId, SetId};

const DECIDING_SET: SetId = SetId(2);

fn id(number: u64) -> TransactionId {
    TransactionId {
        node: NodeId(1),
        incarnation: 1,
        number,
    }
}

fn prepare(set: &mut TestSet, number: u64) -> Reply {
    let settlement = LeaseSettlement {
        queue: Q,
        consumer: ConsumerId(1),
        first: 1,
        last: 1,
        outcome: Outcome::Ack,
    };
    let preparation = Preparation {
        id: id(number),
        deciding_set: DECIDING_SET,
        settlements: vec![settlement],
    };
    reply_to(set, Command::Prepare(Box::new(preparation)))
}

/// Returns a set in which transaction 1 has prepared the first of two leases.
fn with_prepared_lease() -> TestSet {
    let mut set = at_level(ClusterLevel::NINTH, plain());
    set.publish(2);
    set.consume(1, 2);
    assert_eq!(prepare(&mut set, 1), Reply::Done);
    set
}

fn unsettled(set: &TestSet) -> u64 {
    set.machine.view().queue_stats(Q).unwrap().unsettled
}

#[test]
fn a_prepared_lease_outlives_its_node_until_the_decision_is_known() {
    for (resolution, ready_then) in [(Resolution::Committed, 1), (Resolution::RolledBack, 2)] {
        let mut set = with_prepared_lease();
        assert_eq!(set.machine.transactions_in_doubt().count(), 0);
        set.run(Command::NodeFailed {
            node: NodeId(1),
            incarnation: 1,
            failure: NodeFailure::Dead,
        });
        set.tick(1_000_000);
        set.machine =
            SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
        assert_eq!((ready(&set), unsettled(&set)), (1, 1));
        assert_eq!(
            Vec::from_iter(set.machine.transactions_in_doubt()),
            [(id(1), DECIDING_SET)]
        );
        set.run(Command::Resolve(id(1), resolution));
        assert_eq!((ready(&set), unsettled(&set)), (ready_then, 0));
        assert_eq!(set.machine.view().unsettled(ConsumerId(1)), None);
    }
}

#[test]
fn a_lease_belongs_to_one_transaction_and_returns_to_its_consumer_at_a_rollback() {
    let mut set = with_prepared_lease();
    assert_eq!(
        prepare(&mut set, 2),
        Reply::CommitRefused(CommitRefusal::LeaseEnded(Q))
    );
    let freeze = TransferAction::Freeze {
        handover: 1,
        absent: Vec::new(),
    };
    assert_eq!(reply_to(&mut set, freeze.on(Q)), Reply::InUse);
    set.run(Command::Resolve(id(1), Resolution::RolledBack));
    assert_eq!((prepare(&mut set, 2), unsettled(&set)), (Reply::Done, 2));
}

#[test]
fn a_rollback_after_an_unknown_outcome_requeues_the_message() {
    let mut set = with_prepared_lease();
    set.run(Command::Resolve(id(1), Resolution::Unknown));
    set.run(Command::Resolve(id(1), Resolution::RolledBack));
    // The consumer gets the message again, under a new lease.
    let ended = Reply::CommitRefused(CommitRefusal::LeaseEnded(Q));
    assert_eq!((prepare(&mut set, 2), unsettled(&set)), (ended, 2));
}

#[test]
fn the_deciding_set_refuses_a_commit_after_it_has_reported_a_rollback() {
    let mut set = at_level(ClusterLevel::NINTH, plain());
    let decide = |number| {
        Command::Decide(Box::new(CommitRequest {
            prepared: Some((id(number), vec![SetId(3)])),
            ..CommitRequest::default()
        }))
    };
    let refused = Reply::CommitRefused(CommitRefusal::Incomplete);
    assert_eq!(reply_to(&mut set, Command::AskDecision(id(1))), refused);
    assert_eq!(reply_to(&mut set, decide(1)), refused);
    assert_eq!(reply_to(&mut set, decide(2)), Reply::Committed(Vec::new()));
    assert_eq!(reply_to(&mut set, Command::AskDecision(id(2))), Reply::Done);
    assert_eq!(reply_to(&mut set, Command::CountOutgoing), Reply::Count(1));
    set.run(Command::ForgetDecision(id(2)));
    assert!(set.machine.recorded_commits().is_empty());
}

#[test]
fn a_standby_gets_no_later_message_before_a_prepared_one_that_returns() {
    let config = QueueConfig {
        single_active: true,
        ..plain()
    };
    let mut set = TestSet::new(config);
    set.publish(3);
    set.consume(1, 2);
    assert_eq!(prepare(&mut set, 1), Reply::Done);
    set.run(Command::CloseSession {
        session: leveret_base::SessionId(1),
        channel: None,
    });
    set.consume(2, 9);
    assert_eq!((ready(&set), unsettled(&set)), (2, 1));
    set.run(Command::Resolve(id(1), Resolution::RolledBack));
    assert_eq!((ready(&set), unsettled(&set)), (0, 3));
}
