//! Each rule has a journal that breaks it, and a similar one that is allowed.

use super::*;

const ORDERED: Guarantees = Guarantees {
    ordered: true,
    deduplication: None,
    groups: None,
    single_active: false,
};
const WINDOW: Millis = 10_000;
const DEDUPLICATED: Guarantees = Guarantees {
    deduplication: Some(WINDOW),
    ..ORDERED
};
const SINGLE_ACTIVE: Guarantees = Guarantees {
    single_active: true,
    ..ORDERED
};
const DEAD_LETTER: Properties = Properties {
    group: 0,
    delay: 0,
    expect_dead_letter: true,
};

/// One queue with two consumers. Only the steps advance the clock.
struct Script {
    journal: Journal,
    queue: QueueId,
    consumers: [ConsumerId; 2],
}

impl Script {
    fn new(guarantees: Guarantees) -> Self {
        let journal = Journal {
            created: None,
            records: Mutex::default(),
        };
        let queue = journal.add_queue("orders", guarantees);
        let consumers = [journal.add_consumer(queue), journal.add_consumer(queue)];
        Self {
            journal,
            queue,
            consumers,
        }
    }

    /// The journal, a millisecond later.
    fn then(&self) -> &Journal {
        self.wait(1);
        &self.journal
    }

    fn wait(&self, millis: Millis) {
        self.journal.lock().0.offset += millis;
    }

    fn send(&self) -> MessageId {
        self.then().send(self.queue, Properties::default())
    }

    fn publish_with(&self, properties: Properties) -> MessageId {
        let id = self.then().send(self.queue, properties);
        self.then().confirmed(id);
        id
    }

    fn publish(&self) -> MessageId {
        self.publish_with(Properties::default())
    }

    fn deliver(&self, consumer: usize, id: MessageId, redelivered: bool) -> DeliveryId {
        let (consumer, body) = (self.consumers[consumer], id.body());
        let delivered = self
            .then()
            .delivered(consumer, body.as_bytes(), redelivered);
        delivered.unwrap().1
    }

    fn ack(&self, delivery: DeliveryId) {
        self.then().settle(delivery);
        self.then().settlement_committed(delivery);
    }

    fn consume(&self, consumer: usize, ids: &[MessageId]) {
        for id in ids {
            self.ack(self.deliver(consumer, *id, false));
        }
    }

    #[track_caller]
    fn assert_violations(&self, rules: &[Rule]) {
        let summary = self.journal.check();
        let broken: Vec<Rule> = summary.violations.keys().copied().collect();
        assert_eq!(broken, rules, "{summary}");
    }
}

#[test]
fn a_retry_that_is_confirmed_and_dropped_is_a_loss() {
    let script = Script::new(DEDUPLICATED);
    let id = script.send();
    script.then().refused();
    script.assert_violations(&[]);
    script.then().resend(id);
    script.then().confirmed(id);
    script.assert_violations(&[Rule::NoLoss]);
    script.consume(0, &[id]);
    script.assert_violations(&[]);
}

#[test]
fn a_purge_may_remove_only_messages_that_were_sent_before_it_ended() {
    let script = Script::new(ORDERED);
    script.publish();
    let purge = script.then().begin_removal(script.queue);
    script.publish();
    script.then().end_removal(purge);
    script.assert_violations(&[]);
    assert_eq!(script.journal.check().removed, 2);
    script.publish();
    script.assert_violations(&[Rule::NoLoss]);
}

#[test]
fn a_purge_of_another_queue_does_not_explain_a_loss() {
    let script = Script::new(ORDERED);
    script.publish();
    let other = script.then().add_queue("other", ORDERED);
    script.then().begin_removal(other);
    script.assert_violations(&[Rule::NoLoss]);
}

#[test]
fn a_rejected_message_must_reach_the_dead_letter_queue_and_no_other_may() {
    let script = Script::new(ORDERED);
    let (rejected, acked) = (script.publish_with(DEAD_LETTER), script.publish());
    script.consume(0, &[rejected, acked]);
    script.assert_violations(&[Rule::NoLoss]);
    let dead_letter = |id: MessageId| {
        let body = id.body();
        script.then().dead_lettered(script.queue, body.as_bytes());
    };
    dead_letter(rejected);
    script.assert_violations(&[]);
    dead_letter(acked);
    script.assert_violations(&[Rule::NoInvention]);
}

#[test]
fn a_corrupt_unknown_or_misrouted_body_is_a_violation() {
    let damaged = format!("{}0", MessageId(0).body());
    for body in [damaged, MessageId(1).body(), MessageId(2).body()] {
        let script = Script::new(ORDERED);
        script.send();
        let other = script.then().add_queue("other", ORDERED);
        script.then().send(other, Properties::default());
        let consumer = script.consumers[0];
        let delivered = script.then().delivered(consumer, body.as_bytes(), false);
        assert!(delivered.is_none());
        script.assert_violations(&[Rule::NoInvention]);
    }
}

#[test]
fn a_resent_message_comes_once_within_the_deduplication_window() {
    let cases: [(_, _, &[Rule]); 3] = [
        (DEDUPLICATED, 0, &[Rule::NoDuplicate]),
        (DEDUPLICATED, WINDOW, &[]),
        (ORDERED, 0, &[]),
    ];
    for (guarantees, pause, broken) in cases {
        let script = Script::new(guarantees);
        let id = script.publish();
        script.consume(0, &[id]);
        script.deliver(1, id, true);
        script.assert_violations(&[]);
        script.wait(pause);
        script.then().resend(id);
        script.consume(0, &[id]);
        script.assert_violations(broken);
        script.consume(0, &[id]);
        script.assert_violations(&[Rule::NoDuplicate]);
    }
}

#[test]
fn new_messages_must_not_overtake_the_backlog() {
    let cases: [(_, _, _, &[Rule]); 4] = [
        (ORDERED, 0, false, &[Rule::Order]),
        (ORDERED, 1, false, &[]),
        (ORDERED, 0, true, &[]),
        (Guarantees::default(), 0, false, &[]),
    ];
    for (guarantees, consumer, redelivered, broken) in cases {
        let script = Script::new(guarantees);
        let (old, new) = (script.publish(), script.publish());
        script.deliver(0, new, false);
        script.deliver(consumer, old, redelivered);
        script.assert_violations(broken);
    }
}

#[test]
fn a_retried_message_may_follow_only_those_sent_before_its_confirm() {
    for (overtaker, broken) in [(1, &[][..]), (2, &[Rule::Order])] {
        let script = Script::new(DEDUPLICATED);
        let (refused, accepted) = (script.send(), script.publish());
        script.then().resend(refused);
        script.then().confirmed(refused);
        let later = script.publish();
        let mut order = vec![accepted, later];
        order.insert(overtaker, refused);
        script.consume(0, &order);
        script.assert_violations(broken);
    }
}

#[test]
fn an_abandoned_send_must_not_follow_messages_sent_after_its_deadline() {
    for (place, broken) in [(1, &[][..]), (2, &[Rule::AbandonedSend])] {
        let script = Script::new(ORDERED);
        let (abandoned, soon) = (script.send(), script.publish());
        script.then().send_expired(abandoned);
        let mut order = vec![soon, script.publish()];
        order.insert(place, abandoned);
        script.consume(0, &order);
        script.assert_violations(broken);
    }
}

#[test]
fn a_message_waits_for_the_one_before_it_in_its_group() {
    let cases: [(_, _, &[Rule]); 3] = [
        (Groups::OneAtATime, 0, &[Rule::GroupOrder]),
        (Groups::OneAtATime, 1, &[]),
        (Groups::InBatches, 0, &[]),
    ];
    for (groups, group, broken) in cases {
        let script = Script::new(Guarantees {
            groups: Some(groups),
            ..Guarantees::default()
        });
        let first = script.publish();
        let second = script.publish_with(Properties {
            group,
            ..Properties::default()
        });
        let held = script.deliver(0, first, false);
        script.consume(0, &[second]);
        script.ack(held);
        script.assert_violations(broken);
    }
}

#[test]
fn a_fifo_queue_keeps_the_order_of_a_group_across_consumers() {
    let script = Script::new(Guarantees {
        groups: Some(Groups::InBatches),
        ..Guarantees::default()
    });
    let (first, second) = (script.publish(), script.publish());
    script.consume(0, &[second]);
    script.consume(1, &[first]);
    script.assert_violations(&[Rule::GroupOrder]);
}

#[test]
fn two_consumers_hold_messages_only_if_the_first_has_lost_its_lease() {
    for (lease_lost, broken) in [(false, &[Rule::SingleActive][..]), (true, &[])] {
        let script = Script::new(SINGLE_ACTIVE);
        let (first, second) = (script.publish(), script.publish());
        let held = script.deliver(0, first, false);
        if lease_lost {
            script.ack(script.deliver(1, first, true));
        }
        script.consume(1, &[second]);
        script.ack(held);
        script.consume(1, &[script.publish()]);
        script.assert_violations(broken);
    }
}

#[test]
fn a_single_active_consumer_hands_over_in_order() {
    for (swapped, broken) in [(false, &[][..]), (true, &[Rule::SingleActive])] {
        let script = Script::new(SINGLE_ACTIVE);
        let ids = [script.publish(), script.publish()];
        script.consume(0, &[ids[usize::from(swapped)]]);
        script.consume(1, &[ids[usize::from(!swapped)]]);
        script.assert_violations(broken);
    }
}

#[test]
fn a_delayed_message_may_be_overtaken_and_must_not_come_early() {
    for (pause, broken) in [(500, &[Rule::Delay][..]), (1000, &[])] {
        let script = Script::new(SINGLE_ACTIVE);
        let delayed = script.publish_with(Properties {
            delay: 1000,
            ..Properties::default()
        });
        script.consume(0, &[script.publish()]);
        script.wait(pause);
        script.consume(0, &[delayed]);
        script.assert_violations(broken);
    }
}

#[test]
fn a_rewind_brings_back_what_was_acknowledged_in_its_span() {
    let script = Script::new(DEDUPLICATED);
    script.consume(0, &[script.publish()]);
    script.wait(5000);
    let (acked, held) = (script.publish(), script.publish());
    script.consume(0, &[acked]);
    script.deliver(0, held, false);
    let rewind = script.then().begin_rewind(script.queue);
    script.assert_violations(&[]);
    script.then().end_rewind(rewind, 2000);
    script.assert_violations(&[Rule::Rewind]);
    script.consume(0, &[acked]);
    script.assert_violations(&[]);
}

#[test]
fn a_backup_contains_a_message_that_is_dead_lettered_while_it_runs() {
    for (complete, broken) in [(false, &[Rule::Backup][..]), (true, &[])] {
        let script = Script::new(ORDERED);
        let (consumed, dying) = (script.publish(), script.publish_with(DEAD_LETTER));
        let start = script.then().now();
        let late = script.publish();
        script.consume(0, &[consumed, dying]);
        let end = script.then().now();
        script.consume(0, &[late]);
        let body = dying.body();
        script.then().dead_lettered(script.queue, body.as_bytes());
        let required = script.journal.required_in_backup(start, end);
        assert_eq!(required, BTreeSet::from([dying]));
        let restored = if complete { required } else { BTreeSet::new() };
        script.journal.backup_restored(start, end, restored);
        script.assert_violations(broken);
    }
}
