//! Tests of a stream's publisher sequences and stored offsets, and of message annotations.

use super::script::{Q, TestSet, plain};
use crate::set::queue::NAMES_MAX;
use crate::set::*;
use leveret_base::*;

fn sixth(config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(config);
    set.run(Command::EnableLevel {
        level: ClusterLevel::SIXTH,
    });
    set
}

fn stream() -> TestSet {
    sixth(QueueConfig {
        stream: Some(StreamRules::default()),
        ..plain()
    })
}

impl TestSet {
    fn track(&mut self, name: &str, action: TrackingAction) -> Reply {
        let change = Box::new((name.to_owned(), action));
        match self.run(Command::TrackStream { queue: Q, change }).pop() {
            Some(Effect::Reply(_, reply)) => reply,
            other => panic!("no reply: {other:?}"),
        }
    }

    /// Publishes one message of an entry, and returns whether it was stored.
    fn publish_entry(&mut self, publisher: &str, number: u64, remaining: u16) -> bool {
        let before = self.machine.view().queue_stats(Q).unwrap().ready;
        let run = Enqueue {
            queue: Q,
            first: Position::new(self.index + 1, 0),
            count: 1,
            size: 1,
            overhead: 0,
            ttl: None,
            priority: None,
            delay: None,
            group: 0,
            fair: false,
        };
        let key = leveret_base::SourceSequence {
            source: stream_publisher_source(publisher, remaining),
            number,
        };
        self.run(Command::EnqueueDeduplicated(Box::new((run, key.into()))));
        self.machine.view().queue_stats(Q).unwrap().ready > before
    }

    fn annotate(&mut self, no: u64, name: &str, value: &[u8]) {
        self.run(Command::Annotate {
            consumer: ConsumerId(1),
            no,
            annotations: [(name.to_owned(), value.to_vec())].into(),
        });
    }

    fn annotated(&self, first: Position, count: u32) -> Vec<Annotations> {
        self.machine
            .view()
            .annotations()
            .of(Q, first, count)
            .into_values()
            .collect()
    }

    fn reopen(&mut self) {
        self.machine =
            SetMachine::restore(&self.machine.snapshot(), Box::new(MemoryPages::default()))
                .unwrap();
    }
}

#[test]
fn a_publisher_stores_only_higher_ids() {
    let mut set = stream();
    assert_eq!(
        [0, 0, 5, 4, 5, 6].map(|id| set.publish_entry("a", id, 0)),
        [true, false, true, false, false, true]
    );
    set.reopen();
    assert_eq!(
        [set.publish_entry("a", 6, 0), set.publish_entry("b", 6, 0)],
        [false, true]
    );
    assert_eq!(
        set.track("a", TrackingAction::QuerySequence),
        Reply::Count(6)
    );
    assert_eq!(
        set.track("c", TrackingAction::QuerySequence),
        Reply::GotNothing
    );
}

#[test]
fn a_batch_that_was_stored_in_part_is_completed_when_it_is_sent_again() {
    let mut set = stream();
    assert_eq!(
        [(1, 0), (2, 2), (2, 1)].map(|(id, remaining)| set.publish_entry("a", id, remaining)),
        [true; 3]
    );
    assert_eq!(
        set.track("a", TrackingAction::QuerySequence),
        Reply::Count(1)
    );
    assert_eq!(
        [2, 1, 0].map(|remaining| set.publish_entry("a", 2, remaining)),
        [false, false, true]
    );
    assert_eq!(
        set.track("a", TrackingAction::QuerySequence),
        Reply::Count(2)
    );
}

#[test]
fn a_stream_forgets_its_least_recently_stored_offset_beyond_the_limit() {
    let mut set = stream();
    for name in (0..NAMES_MAX).chain([0, NAMES_MAX]) {
        set.now += 1;
        set.track(&name.to_string(), TrackingAction::StoreOffset(7));
    }
    let offsets = ["0", "1", "2"].map(|name| set.track(name, TrackingAction::QueryOffset));
    assert_eq!(
        offsets,
        [Reply::Count(7), Reply::GotNothing, Reply::Count(7)]
    );
}

#[test]
fn annotations_are_merged_and_last_until_the_message_is_acknowledged() {
    let mut set = sixth(plain());
    let first = Position::new(set.index + 1, 0);
    set.publish(1);
    set.consume(1, 1);
    set.annotate(1, "x-a", b"old");
    set.annotate(1, "x-b", b"kept");
    set.settle(1, 1, 1, Outcome::Requeue { failed: true });
    set.annotate(1, "x-late", b"the lease has ended");
    set.annotate(2, "x-a", b"new");
    set.annotate(2, "x-large", &vec![0; 64 * 1024]);
    set.reopen();
    let expected = [
        ("x-a".to_owned(), b"new".to_vec()),
        ("x-b".to_owned(), b"kept".to_vec()),
    ];
    assert_eq!(set.annotated(first, 1), [Annotations::from(expected)]);
    set.settle(1, 2, 2, Outcome::Ack);
    assert_eq!(set.annotated(first, 1), []);
}

#[test]
fn the_oldest_messages_lose_their_annotations_beyond_the_limit() {
    let mut set = sixth(plain());
    let first = Position::new(set.index + 1, 0);
    set.publish(300);
    set.consume(1, 300);
    (1..=300).for_each(|no| set.annotate(no, "x-a", &vec![0; 60_000]));
    assert_eq!(
        (
            set.annotated(first, 20).len(),
            set.annotated(first.plus(21), 279).len()
        ),
        (0, 279)
    );
}
