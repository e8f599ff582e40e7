//! Tests of paused queues.

use super::moves::{at_level, change, get, newest, reply};
use super::script::{Q, TestSet, delivered, plain};
use crate::set::*;
use leveret_base::*;

/// Configures the queue with this pause state, and returns the effects.
fn set_pause(set: &mut TestSet, changes: u64) -> Vec<Effect> {
    let config = Box::new(QueueConfig {
        pause: PauseState(changes),
        ..set.machine.view().queue_config(Q).unwrap().clone()
    });
    set.run(Command::Configure { queue: Q, config })
}

fn count(effects: &[Effect]) -> u32 {
    delivered(effects).iter().map(|delivery| delivery.3).sum()
}

#[test]
fn a_paused_queue_stores_and_settles_but_delivers_only_when_resumed() {
    let mut set = newest(plain());
    set.consume(1, 9);
    assert_eq!(count(&set.publish(2)), 2);
    set_pause(&mut set, 1);
    assert_eq!(set.publish(3), []);
    assert_eq!(get(&mut set), Reply::GotNothing);
    set.settle(1, 1, 1, Outcome::Ack);
    assert_eq!(set.settle(1, 2, 2, Outcome::Requeue { failed: false }), []);
    let stats = set.machine.view().queue_stats(Q).unwrap();
    assert_eq!((stats.ready, stats.unsettled), (4, 0));
    assert_eq!(count(&set_pause(&mut set, 2)), 4);
}

#[test]
fn an_outdated_configuration_neither_resumes_nor_pauses() {
    let mut set = newest(plain());
    set.consume(1, 9);
    set_pause(&mut set, 1);
    set.publish(1);
    assert_eq!(count(&set_pause(&mut set, 0)), 0);
    assert_eq!(count(&set_pause(&mut set, 2)), 1);
    set_pause(&mut set, 1);
    assert_eq!(count(&set.publish(1)), 1);
}

#[test]
fn a_pause_is_ignored_below_level_6() {
    let mut set = at_level(ClusterLevel::FIFTH, plain());
    set.consume(1, 9);
    set_pause(&mut set, 1);
    assert_eq!(count(&set.publish(1)), 1);
}

#[test]
fn a_get_does_not_wait_for_the_held_partition_of_a_paused_queue() {
    let mut set = newest(plain());
    change(&mut set, 1, PartChange::Hold);
    set.publish(1);
    set_pause(&mut set, 1);
    assert_eq!(get(&mut set), Reply::GotNothing);
    let released = change(&mut set, 2, PartChange::Release { active: None });
    assert!(matches!(reply(&released), Reply::Part(status) if status.pause.is_paused()));
    assert_eq!(get(&mut set), Reply::GotNothing);
}
