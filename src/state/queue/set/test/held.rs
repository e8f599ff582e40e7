//! Tests that the held messages read from the state match the unsettled deliveries.

use super::script::{TestSet, delivered, plain};
use crate::set::*;
use leveret_base::*;

const PIPE: PipeId = PipeId {
    node: NodeId(1),
    incarnation: 1,
};

fn held(set: &TestSet, consumer: u64) -> HeldMessages {
    set.machine.held(PIPE)[&(SessionId(consumer), ConsumerId(consumer))].clone()
}

fn runs(held: &HeldMessages) -> Vec<(u64, Position, u32)> {
    let runs = held.deliveries.iter();
    runs.map(|run| (run.first_no, run.first, run.count))
        .collect()
}

#[test]
fn held_messages_are_the_unsettled_deliveries() {
    let mut set = TestSet::new(plain());
    set.consume(1, 6);
    set.publish(4);
    set.publish(4);
    let (one, other) = (set.index - 1, set.index);
    set.settle(1, 2, 3, Outcome::Ack);
    let now = held(&set, 1);
    assert!(now.attached);
    assert_eq!(now.next_no, 9);
    let expected = [
        (1, Position::new(one, 0), 1),
        (4, Position::new(one, 3), 1),
        (5, Position::new(other, 0), 4),
    ];
    assert_eq!(runs(&now), expected);
    assert!(now.deliveries.iter().all(|run| !run.redelivered));

    set.settle(1, 4, 4, Outcome::Requeue { failed: true });
    let again = held(&set, 1);
    let last = again.deliveries.last().unwrap();
    assert_eq!((last.first_no, last.redelivered), (9, true));
    assert_eq!((last.acquired, last.failed), (1, 1));

    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    assert!(
        !held(&set, 1).attached,
        "it remains only because of its leases"
    );
    set.settle(1, 1, 100, Outcome::Ack);
    assert!(set.machine.held(PIPE).is_empty());
}

#[test]
fn no_ack_deliveries_are_held_until_sent() {
    let mut set = TestSet::new(plain());
    set.consume_as(1, 0, |c| {
        (c.no_ack, c.until_sent, c.credit) = (true, true, Credit::Window(5));
    });
    let effects = set.publish(7);
    assert_eq!(delivered(&effects).len(), 1);
    let entry = set.index;
    assert_eq!(runs(&held(&set, 1)), [(1, Position::new(entry, 0), 5)]);
    set.run(Command::Grant {
        consumer: ConsumerId(1),
        add: 2,
    });
    let now = held(&set, 1);
    assert_eq!(now.next_no, 8);
    assert_eq!(runs(&now), [(3, Position::new(entry, 2), 5)]);
}

#[test]
fn consumers_of_other_pipes_are_not_reported() {
    let mut set = TestSet::new(plain());
    set.consume(1, 6);
    let later = PipeId {
        incarnation: 2,
        ..PIPE
    };
    assert!(set.machine.held(later).is_empty());
}
