//! Tests of consumer capacity.

use super::script::{Q, TestSet, plain};
use crate::set::*;
use leveret_base::*;

/// The capacity when `ms` have passed since the last command.
fn capacity_after(set: &TestSet, ms: u64) -> f64 {
    let now = set.machine.clock().plus(Millis(ms));
    set.machine.view().consumer_capacity(Q, now).fraction()
}

fn with_long_leases(single_active: bool) -> TestSet {
    TestSet::new(QueueConfig {
        visibility: Millis(1_800_000),
        single_active,
        ..plain()
    })
}

#[test]
fn a_consumer_at_its_prefetch_limit_has_no_capacity() {
    for (single_active, expected) in [(false, 0.5), (true, 0.0)] {
        let mut set = with_long_leases(single_active);
        assert_eq!(capacity_after(&set, 0), 0.0);
        set.consume(1, 1);
        set.consume(2, 1);
        assert_eq!(capacity_after(&set, 0), 1.0);
        set.publish(1);
        assert_eq!(capacity_after(&set, 0), expected);
    }
}

#[test]
fn a_consumer_that_settles_nothing_for_a_minute_has_no_capacity_despite_its_credit() {
    let mut set = with_long_leases(false);
    set.consume(1, 100);
    set.publish(3);
    assert_eq!(capacity_after(&set, 59_000), 1.0);
    assert_eq!(capacity_after(&set, 60_000), 0.0);
    set.settle(1, 2, 2, Outcome::Ack);
    assert_eq!(capacity_after(&set, 60_000), 1.0, "only one job is slow");
}
