//! Each violation has a history that contains it, and a similar one that is allowed.

use super::*;

fn m(publisher: u32, number: u64) -> Message {
    Message { publisher, number }
}

/// No grace period and no lease timeout, so that only events already recorded can explain a duplicate.
const STRICT: CheckRules = CheckRules {
    lease_ms: u32::MAX,
    grace_ms: 0,
    disconnect_ends_leases: true,
};

/// A history with one publisher (0) that published `count` messages to queue 0, confirmed, and consumer 0 on node 0.
fn published(count: u64) -> History {
    let history = History::default();
    assert_eq!(history.new_publisher(), 0);
    for number in 1..=count {
        history.attempt(m(0, number), 0);
        history.answered(m(0, number), true);
    }
    assert_eq!(history.start_consumer(0, 0), 0);
    history
}

fn violation(history: &History) -> String {
    let report = check(history, STRICT);
    assert_eq!(
        report.violation_count, 1,
        "{report} {:?}",
        report.violations
    );
    report.violations[0].1.clone()
}

fn assert_explained(history: &History, cause: DuplicateCause) {
    let report = check(history, STRICT);
    assert!(report.is_clean(), "{:?}", report.violations);
    assert_eq!(
        report.duplicates.into_iter().collect::<Vec<_>>(),
        [(cause, 1)]
    );
}

#[test]
fn fault_free_history_is_clean_and_counted() {
    let history = published(3);
    history.attempt(m(0, 4), 0);
    history.attempt(m(0, 5), 0);
    history.answered(m(0, 5), false);
    for number in 1..=4 {
        history.delivered(m(0, number), 0, false);
        history.acked(m(0, number), 0);
    }
    let report = check(&history, STRICT);
    assert!(report.is_clean(), "{:?}", report.violations);
    assert_eq!(
        (report.attempted, report.confirmed, report.refused),
        (5, 3, 1)
    );
    assert_eq!((report.unknown, report.unknown_delivered), (1, 1));
    assert!(report.duplicates.is_empty());
}

#[test]
fn an_undelivered_message_counts_as_lost_only_if_it_was_confirmed() {
    let history = published(2);
    history.attempt(m(0, 3), 0);
    history.delivered(m(0, 1), 0, false);
    let report = check(&history, STRICT);
    assert_eq!((report.lost, report.violation_count), (1, 0));
    assert_eq!(report.violations[0].0, m(0, 2));
    assert!(!report.is_clean());
}

#[test]
fn unpublished_message_is_a_violation() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    history.delivered(m(0, 2), 0, false);
    assert!(violation(&history).contains("no publisher sent"));
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    history.unreadable(0);
    assert!(violation(&history).contains("no publisher sent"));
}

#[test]
fn delivery_from_the_wrong_queue_is_a_violation() {
    let history = published(1);
    let other = history.start_consumer(1, 0);
    history.delivered(m(0, 1), other, false);
    assert!(violation(&history).contains("queue"));
}

#[test]
fn a_duplicate_needs_a_reason() {
    let again = |between: &dyn Fn(&History)| {
        let history = published(1);
        history.delivered(m(0, 1), 0, false);
        between(&history);
        let second = history.start_consumer(0, 1);
        history.delivered(m(0, 1), second, true);
        history
    };
    let nothing = again(&|_| {});
    assert!(violation(&nothing).contains("while the first held it"));
    let acked = again(&|history| history.acked(m(0, 1), 0));
    assert!(violation(&acked).contains("consumer lives"));
    let elsewhere = again(&|history| history.fault_begins(2));
    assert!(violation(&elsewhere).contains("while the first held it"));
    assert_explained(
        &again(&|history| history.stop_consumer(0)),
        DuplicateCause::ConsumerLost,
    );
    assert_explained(
        &again(&|history| history.requeued(m(0, 1), 0)),
        DuplicateCause::Requeued,
    );
    assert_explained(
        &again(&|history| history.fault_begins(0)),
        DuplicateCause::NodeFault,
    );
    let lost_ack = again(&|history| {
        history.acked(m(0, 1), 0);
        history.stop_consumer(0);
    });
    assert_explained(&lost_ack, DuplicateCause::AckLost);
    let repeated = again(&|history| history.attempt(m(0, 1), 0));
    assert_explained(&repeated, DuplicateCause::PublishRepeated);
}

#[test]
fn only_an_expired_lease_explains_a_redelivery() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    let second = history.start_consumer(0, 0);
    history.delivered(m(0, 1), second, true);
    let over = CheckRules {
        lease_ms: 0,
        grace_ms: 0,
        disconnect_ends_leases: true,
    };
    let report = check(&history, over);
    assert_eq!(report.duplicates.get(&DuplicateCause::LeaseEnded), Some(&1));
    assert!(report.is_clean());
    let running = CheckRules {
        lease_ms: 60_000,
        grace_ms: 0,
        disconnect_ends_leases: true,
    };
    assert!(!check(&history, running).is_clean());
}

#[test]
fn redelivery_after_a_committed_ack_is_a_violation() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    history.acked(m(0, 1), 0);
    history.ack_committed(m(0, 1), 0);
    history.stop_consumer(0);
    history.fault_begins(0);
    let second = history.start_consumer(0, 1);
    history.delivered(m(0, 1), second, true);
    assert!(violation(&history).contains("certain"));
}

#[test]
fn paused_node_must_not_deliver_a_revoked_lease() {
    let history = published(1);
    let frozen = history.start_consumer(0, 1);
    history.fault_begins(1);
    history.delivered(m(0, 1), 0, true);
    history.acked(m(0, 1), 0);
    history.ack_committed(m(0, 1), 0);
    history.delivered(m(0, 1), frozen, true);
    assert!(violation(&history).contains("certain"));
}

#[test]
fn ack_on_a_paused_node_is_committed_only_if_leases_outlast_the_fault() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    history.fault_begins(0);
    history.acked(m(0, 1), 0);
    history.ack_committed(m(0, 1), 0);
    let second = history.start_consumer(0, 1);
    history.delivered(m(0, 1), second, true);
    let report = check(&history, STRICT);
    assert!(report.is_clean(), "{:?}", report.violations);
    let kept = CheckRules {
        disconnect_ends_leases: false,
        ..STRICT
    };
    assert!(!check(&history, kept).is_clean());
}

#[test]
fn redelivery_must_be_flagged() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    history.stop_consumer(0);
    let second = history.start_consumer(0, 1);
    history.delivered(m(0, 1), second, false);
    assert!(violation(&history).contains("flag"));
}

#[test]
fn consumer_that_stops_within_the_grace_period_counts_as_gone() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    let second = history.start_consumer(0, 1);
    history.delivered(m(0, 1), second, true);
    history.stop_consumer(0);
    let report = check(&history, CheckRules::default());
    assert!(report.is_clean(), "{:?}", report.violations);
    assert_eq!(
        report.duplicates.get(&DuplicateCause::ConsumerLost),
        Some(&1)
    );
}

#[test]
fn order_holds_with_one_consumer() {
    let history = published(2);
    history.delivered(m(0, 2), 0, false);
    history.delivered(m(0, 1), 0, false);
    assert!(violation(&history).contains("after 2"));
}

#[test]
fn order_holds_from_a_consumer_to_the_next_but_not_between_two_at_once() {
    let history = published(2);
    history.delivered(m(0, 2), 0, false);
    let later = history.start_consumer(0, 0);
    history.delivered(m(0, 1), later, false);
    assert!(violation(&history).contains("after 2"));

    let history = published(2);
    let concurrent = history.start_consumer(0, 0);
    history.delivered(m(0, 2), 0, false);
    history.delivered(m(0, 1), concurrent, false);
    assert!(check(&history, STRICT).is_clean());
}

#[test]
fn only_a_consumer_on_another_node_excuses_a_late_message() {
    for node in [0, 1] {
        let history = published(2);
        history.start_consumer(0, node);
        history.delivered(m(0, 2), 0, false);
        history.delivered(m(0, 1), 0, false);
        assert_eq!(check(&history, STRICT).is_clean(), node == 1);
    }
}

#[test]
fn a_returned_message_may_come_after_later_ones() {
    let history = published(2);
    history.delivered(m(0, 2), 0, false);
    history.delivered(m(0, 1), 0, true);
    let report = check(&history, STRICT);
    assert!(report.is_clean(), "{:?}", report.violations);
    assert_eq!(report.flagged_at_first, 1);
}

#[test]
fn a_first_delivery_may_be_read_late_by_a_consumer_that_ends_and_by_no_other() {
    let late = |ends: bool| {
        let history = published(1);
        let second = history.start_consumer(0, 1);
        history.delivered(m(0, 1), second, true);
        history.delivered(m(0, 1), 0, false);
        if ends {
            history.stop_consumer(0);
        }
        check(&history, CheckRules::default())
    };
    let report = late(true);
    assert!(report.is_clean(), "{:?}", report.violations);
    assert_eq!(report.read_late, 1);
    assert!(!late(false).is_clean());
}

#[test]
fn confirm_without_a_publish_is_a_violation() {
    let history = published(1);
    history.delivered(m(0, 1), 0, false);
    history.answered(m(0, 7), true);
    assert!(violation(&history).contains("answer"));
}

#[test]
fn body_identifies_its_message_and_detects_corruption() {
    for size in [0, 14, 100] {
        let bytes = body(m(7, 1 << 33), 3, size);
        assert_eq!(bytes.len(), size.max(14));
        assert_eq!(parse(&bytes), Some((m(7, 1 << 33), 3)));
    }
    let bytes = body(m(7, 9), 3, 64);
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert_ne!(parse(&changed), Some((m(7, 9), 3)), "byte {at}");
    }
    assert_eq!(parse(&bytes[..13]), None);
}

#[test]
fn an_event_is_small() {
    assert_eq!(std::mem::size_of::<Event>(), 16);
}

#[test]
fn a_million_messages_can_be_checked() {
    let history = published(1_000_000);
    for number in 1..=1_000_000 {
        history.delivered(m(0, number), 0, false);
    }
    let report = check(&history, STRICT);
    assert!(report.is_clean());
    assert_eq!(report.deliveries, 1_000_000);
}

#[test]
fn fault_recorded_afterwards_explains_redeliveries() {
    let history = published(1);
    history.start_consumer(0, 1);
    history.delivered(m(0, 1), 0, false);
    history.acked(m(0, 1), 0);
    history.ack_committed(m(0, 1), 0);
    history.delivered(m(0, 1), 1, true);
    assert!(violation(&history).contains("came back after its ack was certain"));
    let now = history.now_ms();
    history.record_past_fault(1, 0, now);
    assert_eq!(check(&history, STRICT).violation_count, 1, "another node's");
    history.record_past_fault(0, 0, now);
    assert_explained(&history, DuplicateCause::NodeFault);
}

#[test]
fn log_timestamps_convert_to_history_time() {
    let history = History::default();
    std::thread::sleep(std::time::Duration::from_millis(2));
    let wall = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let millis = u64::try_from(wall.as_millis()).unwrap() % 86_400_000;
    let line = |millis: u64| {
        let (seconds, rest) = (millis / 1000, millis % 1000);
        let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
        let seconds = seconds % 60;
        format!("2026-11-26 {hours:02}:{minutes:02}:{seconds:02}.{rest:03}000+00:00 [info] text")
    };
    let at = history.time_of_log_line(&line(millis)).unwrap();
    assert!(at <= history.now_ms());
    assert_eq!(
        history.time_of_log_line(&line((millis + 3_600_000) % 86_400_000)),
        None,
        "later"
    );
    assert_eq!(history.time_of_log_line("no line"), None);
}

/// A history with a no-ack consumer and two confirmed messages, published a short time apart.
fn no_ack_history() -> (History, u16) {
    let history = History::default();
    history.new_publisher();
    let consumer = history.start_consumer_with_mode(ConsumerMode::NoAck, 0, 0);
    history.attempt(m(0, 1), 0);
    history.answered(m(0, 1), true);
    std::thread::sleep(std::time::Duration::from_millis(2));
    history.attempt(m(0, 2), 0);
    history.answered(m(0, 2), true);
    (history, consumer)
}

#[test]
fn no_ack_connection_may_lose_only_messages_in_transit() {
    let losses = |history: &History| {
        let report = check(history, STRICT);
        assert_eq!(report.violation_count, 0, "{:?}", report.violations);
        (report.lost, report.lost_with_connection)
    };
    let (history, consumer) = no_ack_history();
    history.consumer_connection_lost(consumer);
    assert_eq!(losses(&history), (0, 2));

    let (history, consumer) = no_ack_history();
    history.delivered(m(0, 2), consumer, false);
    history.consumer_connection_lost(consumer);
    assert_eq!(losses(&history), (1, 0), "a later message arrived");

    let (history, consumer) = no_ack_history();
    history.stop_consumer(consumer);
    assert_eq!(losses(&history), (2, 0), "the consumer closed cleanly");

    let (history, consumer) = no_ack_history();
    history.consumer_connection_lost(consumer);
    std::thread::sleep(std::time::Duration::from_millis(2));
    history.attempt(m(0, 3), 0);
    history.answered(m(0, 3), true);
    assert_eq!(losses(&history), (1, 2), "published after the end");
}

#[test]
fn no_ack_delivery_may_repeat_only_if_its_consumer_is_gone() {
    let (history, consumer) = no_ack_history();
    history.delivered(m(0, 1), consumer, false);
    history.delivered(m(0, 2), consumer, false);
    let second = history.start_consumer_with_mode(ConsumerMode::NoAck, 0, 1);
    history.delivered(m(0, 2), second, true);
    assert!(violation(&history).contains("while the first held it"));
    history.consumer_connection_lost(consumer);
    let report = check(&history, CheckRules::default());
    assert!(report.is_clean(), "{:?}", report.violations);
}

#[test]
fn dead_letters_come_at_least_once_in_any_order_and_none_is_lost() {
    let history = published(0);
    for number in 1..=3 {
        history.attempt(m(0, number), 7);
        history.answered(m(0, number), true);
    }
    let consumer = history.start_consumer_with_mode(ConsumerMode::DeadLetters, 7, 0);
    for number in [2, 1, 2] {
        history.delivered(m(0, number), consumer, false);
    }
    let report = check(&history, STRICT);
    assert_eq!((report.lost, report.violation_count), (1, 0));
    assert_eq!(
        report.duplicates.get(&DuplicateCause::DeadLettered),
        Some(&1)
    );
}

#[test]
fn moved_queue_keeps_order_within_each_placement_epoch() {
    let moved = |numbers: [u64; 4]| {
        let history = published(2);
        history.parts(0, 0);
        history.attempt(m(0, 3), 0);
        history.answered(m(0, 3), true);
        history.parts(0, 1);
        for number in 4..=5 {
            history.attempt(m(0, number), 0);
            history.answered(m(0, number), true);
        }
        for number in numbers.into_iter().chain([3]) {
            history.delivered(m(0, number), 0, false);
        }
        history
    };
    assert!(check(&moved([1, 2, 4, 5]), STRICT).is_clean());
    assert!(violation(&moved([2, 1, 4, 5])).contains("after 2"));
    assert!(violation(&moved([1, 2, 5, 4])).contains("after 5"));
}
