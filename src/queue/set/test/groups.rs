//! Message groups one by one: who waits for whom, through returns, deadlines and snapshots.

use super::script::{Q, Set, delivered, plain};
use super::twin::received;
use crate::set::*;
use leveret_base::*;

const NONE: [u64; 0] = [];

fn new(config: QueueConfig) -> Set {
    let mut set = Set::new(plain());
    let (queue, level) = (Q, ClusterLevel::FIFTH);
    set.run(Command::Raise { level });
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

/// One message of each group, each in an entry of its own; the index of the first entry.
fn publish(set: &mut Set, groups: &[u32]) -> u64 {
    let from = set.index + 1;
    for group in groups {
        publish_late(set, *group, None);
    }
    from
}

fn publish_late(set: &mut Set, group: u32, delay: Option<Millis>) -> Vec<Effect> {
    set.run(Command::Enqueue(Enqueue {
        queue: Q,
        first: Position::new(set.index + 1, 0),
        count: 1,
        size: 10,
        ttl: None,
        priority: None,
        delay,
        group,
    }))
}

/// Which entries' messages a receive brings, and their leases.
fn receive(set: &mut Set, count: u32) -> (Vec<u64>, Vec<Delivery>) {
    let wish = Wish {
        count,
        bytes: u64::MAX,
        visibility: None,
        wait: false,
    };
    let leases = received(&set.run(Command::Receive { queue: Q, wish }));
    let entries = leases.iter().map(|one| one.first.index());
    (entries.collect(), leases)
}

fn settle(set: &mut Set, lease: &Delivery, outcome: Outcome) -> Vec<Effect> {
    set.settle(lease.consumer.0, lease.first_no, lease.first_no, outcome)
}

fn given(effects: &[Effect]) -> Vec<u64> {
    let places = delivered(effects).into_iter();
    places.map(|handed| handed.2.0).collect()
}

/// What a node does that starts with a snapshot.
fn restart(set: &mut Set) {
    let bytes = set.machine.snapshot();
    let digest = set.machine.digest();
    set.machine = SetMachine::restore(&bytes, Box::<MemoryPages>::default()).unwrap();
    assert_eq!(set.machine.digest(), digest);
    set.machine.check();
}

#[test]
fn a_consumer_gets_one_of_each_group_and_the_next_once_that_is_settled() {
    let mut set = new(plain());
    let at = publish(&mut set, &[1, 1, 2, 1, 2, 0, 0]);
    assert_eq!(given(&set.consume(7, 9)), [at, at + 2, at + 5, at + 6]);
    assert_eq!(given(&set.consume(8, 9)), NONE, "nor does another");
    assert_eq!(given(&set.settle(7, 2, 2, Outcome::Ack)), [at + 4]);
    assert_eq!(given(&set.settle(7, 1, 1, Outcome::Ack)), [at + 1]);
}

#[test]
fn a_receive_gets_what_there_is_of_a_group_and_then_nobody_until_all_of_it_is_done() {
    let mut set = new(plain());
    let at = publish(&mut set, &[1, 2, 1, 2, 1, 1]);
    let (first, leases) = receive(&mut set, 3);
    assert_eq!(first, [at, at + 2, at + 4]);
    assert_eq!(receive(&mut set, 9).0, [at + 1, at + 3]);
    settle(&mut set, &leases[0], Outcome::Ack);
    settle(&mut set, &leases[1], Outcome::Requeue { failed: false });
    assert_eq!(receive(&mut set, 9).0, NONE, "one is out still");
    restart(&mut set);
    settle(&mut set, &leases[2], Outcome::Ack);
    assert_eq!(receive(&mut set, 9).0, [at + 2, at + 5]);
}

#[test]
fn what_comes_back_by_its_deadline_is_before_what_was_published_later() {
    let mut set = new(plain());
    let at = publish(&mut set, &[1, 1, 2]);
    assert_eq!(receive(&mut set, 1).0, [at]);
    assert_eq!(receive(&mut set, 9).0, [at + 2]);
    restart(&mut set);
    set.tick(100);
    assert_eq!(receive(&mut set, 9).0, [at, at + 1, at + 2]);
}

#[test]
fn a_next_try_holds_its_group_back_and_a_delay_does_not() {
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
    publish_late(&mut set, 1, Some(Millis(40)));
    let at = publish(&mut set, &[1, 1, 2]);
    let (first, leases) = receive(&mut set, 1);
    assert_eq!(first, [at], "the delayed one is in nobody's way");
    settle(&mut set, &leases[0], Outcome::Requeue { failed: true });
    restart(&mut set);
    assert_eq!(receive(&mut set, 9).0, [at + 2]);
    set.tick(20);
    assert_eq!(receive(&mut set, 1).0, [at]);
}

#[test]
fn who_waits_is_told_when_a_group_is_free_again() {
    let mut set = new(plain());
    publish(&mut set, &[1, 1]);
    let (_, leases) = receive(&mut set, 1);
    let wish = Wish {
        count: 1,
        bytes: 1,
        visibility: None,
        wait: true,
    };
    let told = |effects: &[Effect]| {
        let mut effects = effects.iter();
        effects.any(|effect| matches!(effect, Effect::Available(_, Q)))
    };
    let answer = set.run(Command::Receive { queue: Q, wish });
    assert!(received(&answer).is_empty() && !told(&answer));
    assert!(!told(&publish_late(&mut set, 1, None)));
    assert!(told(&settle(&mut set, &leases[0], Outcome::Ack)));
}

#[test]
fn a_backlog_of_one_group_is_passed_over_up_to_a_limit_and_waits_in_pages() {
    let mut set = new(plain());
    let ahead = limits::GROUPS_AHEAD_MAX as u32;
    let first = Position::new(set.index + 1, 0);
    let run = Enqueue {
        queue: Q,
        first,
        count: ahead,
        size: 10,
        ttl: None,
        priority: None,
        delay: None,
        group: 1,
    };
    set.run(Command::Enqueue(run));
    assert_eq!(receive(&mut set, 1).0.len(), 1);
    let at = publish(&mut set, &[2]);
    let (other, leases) = receive(&mut set, 1);
    assert_eq!(other, [at], "all before it are passed over");
    settle(&mut set, &leases[0], Outcome::Ack);
    publish(&mut set, &[1, 1, 2]);
    assert_eq!(receive(&mut set, 1).0, NONE, "so many that no more are");
    set.tick(100);
    let (again, _) = receive(&mut set, 1);
    assert_eq!(again, [first.index()]);
}

#[test]
fn who_repeats_a_publish_is_told_how_the_first_was_called() {
    let mut set = new(QueueConfig {
        once: Some(Millis(50)),
        ..plain()
    });
    let send = |set: &mut Set, id| {
        let first = Some(First { id, number: 7 });
        let key = Key {
            name: 1,
            number: 0,
            first,
        };
        let run = Enqueue {
            queue: Q,
            first: Position::new(set.index + 1, 0),
            count: 1,
            size: 10,
            ttl: None,
            priority: None,
            delay: None,
            group: 1,
        };
        let mut effects = set.run(Command::publish(run, Some(key))).into_iter();
        effects.find_map(|effect| match effect {
            Effect::Repeats(_, first) => Some(first.id),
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
fn below_its_level_a_queue_has_no_groups() {
    let mut set = Set::new(QueueConfig {
        groups: true,
        ..plain()
    });
    let at = publish(&mut set, &[1, 1]);
    assert_eq!(given(&set.consume(7, 9)), [at, at + 1]);
    let level = ClusterLevel::FIFTH;
    set.run(Command::Raise { level });
    let config = Box::new(QueueConfig {
        groups: true,
        ..plain()
    });
    set.run(Command::Configure { queue: Q, config });
    let at = publish(&mut set, &[1, 1]);
    assert_eq!(given(&set.consume(8, 9)), NONE, "consumer 7 got them");
    assert!(!set.machine.queue_config(Q).unwrap().groups, "{at}");
}
