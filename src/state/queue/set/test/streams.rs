//! Tests of streams: start positions, acknowledgements, retention and the cost of a seek.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::script::{Q, TestSet, plain};
use crate::Meta;
use crate::set::index::RUNS_MAX;
use crate::set::*;
use leveret_base::*;

fn stream() -> QueueConfig {
    QueueConfig {
        stream: Some(StreamRules::default()),
        ..plain()
    }
}

/// (consumer, offset, count) of the deliveries.
fn read(effects: &[Effect]) -> Vec<(u64, u64, u32)> {
    let one = |effect: &Effect| match effect {
        Effect::Deliver(d) => {
            assert!(!d.redelivered && d.acquired == 0 && d.failed == 0);
            Some((d.consumer.0, d.offset.unwrap(), d.count))
        }
        _ => None,
    };
    effects.iter().filter_map(one).collect()
}

impl TestSet {
    fn read_from(&mut self, id: u64, prefetch: u32, start: StreamStart) -> Vec<(u64, u64, u32)> {
        read(&self.consume_as(id, prefetch, |config| config.start = start))
    }

    fn stored(&self) -> (u64, u64) {
        let stats = self.machine.view().queue_stats(Q).unwrap();
        (stats.ready, stats.ready_bytes)
    }

    /// Restores the state machine from a snapshot, as a restarting node does.
    fn restart(&mut self) {
        let bytes = self.machine.snapshot();
        let digest = self.machine.digest();
        self.machine = SetMachine::restore(&bytes, Box::new(MemoryPages::default())).unwrap();
        assert_eq!(self.machine.digest(), digest);
    }
}

#[test]
fn consumer_starts_at_the_requested_position() {
    // Three runs of three messages, at 1000, 1010 and 1020.
    for (start, offset) in [
        (StreamStart::First, Some(0)),
        (StreamStart::Last, Some(6)),
        (StreamStart::Next, None),
        (StreamStart::Offset(0), Some(0)),
        (StreamStart::Offset(4), Some(4)),
        (StreamStart::Offset(8), Some(8)),
        (StreamStart::Offset(9), None),
        (StreamStart::Time(Timestamp(0)), Some(0)),
        (StreamStart::Time(Timestamp(1000)), Some(0)),
        (StreamStart::Time(Timestamp(1001)), Some(3)),
        (StreamStart::Time(Timestamp(1010)), Some(3)),
        (StreamStart::Time(Timestamp(1020)), Some(6)),
        (StreamStart::Time(Timestamp(1021)), None),
        (StreamStart::Ago(Millis(10)), Some(3)),
        (StreamStart::Ago(Millis(9)), Some(6)),
        (StreamStart::Ago(Millis(1 << 60)), Some(0)),
    ] {
        let mut set = TestSet::new(stream());
        for wait in [0, 10, 10] {
            set.tick(wait);
            set.publish(3);
        }
        let first_deliveries = set.read_from(1, 1, start);
        assert_eq!(
            first_deliveries.first().map(|first| first.1),
            offset,
            "{start:?}"
        );
        if offset.is_none() {
            assert_eq!(read(&set.publish(2)), [(1, 9, 1)], "{start:?}");
        }
    }
}

#[test]
fn a_consumer_waits_for_a_future_offset() {
    let mut set = TestSet::new(stream());
    set.publish(2);
    assert_eq!(set.read_from(1, 10, StreamStart::Offset(4)), []);
    assert_eq!(read(&set.publish(2)), []);
    assert_eq!(read(&set.publish(2)), [(1, 4, 2)]);
}

#[test]
fn every_consumer_reads_all_messages_without_removing_them() {
    let mut set = TestSet::new(stream());
    set.publish(3);
    for id in 1..=3 {
        assert_eq!(set.read_from(id, 10, StreamStart::First), [(id, 0, 3)]);
    }
    let mut all = read(&set.publish(2));
    all.sort_unstable();
    assert_eq!(all, [(1, 3, 2), (2, 3, 2), (3, 3, 2)]);
    for id in 1..=3 {
        set.settle(id, 1, 5, Outcome::Ack);
    }
    assert_eq!(set.stored(), (5, 50));
    assert_eq!(
        set.read_from(4, 10, StreamStart::First),
        [(4, 0, 3), (4, 3, 2)]
    );
}

#[test]
fn any_settlement_only_returns_credit() {
    for outcome in [
        Outcome::Ack,
        Outcome::Reject,
        Outcome::Requeue { failed: false },
        Outcome::Requeue { failed: true },
    ] {
        let mut set = TestSet::new(stream());
        set.publish(10);
        assert_eq!(set.read_from(1, 4, StreamStart::First), [(1, 0, 4)]);
        let next = set.settle(1, 2, 3, outcome);
        assert_eq!(read(&next), [(1, 4, 2)], "{outcome:?}");
        assert_eq!(next.len(), 1, "no dead letter: {next:?}");
        assert_eq!(set.stored().0, 10);
        assert_eq!(set.machine.live().total(), 10 + 4, "the leases count");
        set.run(Command::CloseSession {
            session: SessionId(1),
            channel: None,
        });
        assert_eq!(set.machine.live().total(), 10);
    }
}

#[test]
fn consumer_offset_survives_a_restart_and_leases_have_no_deadline() {
    let mut set = TestSet::new(stream());
    set.publish(10);
    set.read_from(1, 3, StreamStart::Offset(2));
    set.restart();
    assert!(read(&set.tick(1 << 40)).is_empty(), "nothing comes back");
    assert_eq!(read(&set.settle(1, 1, 3, Outcome::Ack)), [(1, 5, 3)]);
    set.restart();
    assert_eq!(read(&set.settle(1, 4, 6, Outcome::Ack)), [(1, 8, 2)]);
    set.restart();
    assert_eq!(read(&set.publish(1)), [(1, 10, 1)]);
}

#[test]
fn queue_only_features_have_no_effect() {
    let mut set = TestSet::new(QueueConfig {
        message_ttl: Some(Millis(5)),
        max_length: Some(1),
        overflow: Overflow::RejectPublish,
        single_active: true,
        max_priority: Some(9),
        ..stream()
    });
    set.publish_as(3, Some(7));
    set.tick(100);
    set.run(Command::Purge { queue: Q });
    let get = set.run(Command::Get {
        queue: Q,
        holder: ConsumerId(9),
        session: SessionId(9),
        channel: 1,
        no_ack: false,
    });
    assert!(matches!(&get[..], [Effect::Reply(_, Reply::GotNothing)]));
    set.run(Command::LimitChannel {
        session: SessionId(1),
        channel: 1,
        limit: 1,
    });
    assert_eq!(set.read_from(1, 9, StreamStart::First), [(1, 0, 3)]);
    assert_eq!(set.read_from(2, 9, StreamStart::First), [(2, 0, 3)]);
}

#[test]
fn size_limit_is_exact_and_keeps_the_newest_message() {
    for (max, stored) in [(0, 1), (9, 1), (10, 1), (25, 2), (70, 7), (1000, 8)] {
        let mut set = TestSet::new(QueueConfig {
            stream: Some(StreamRules {
                max_age: None,
                max_bytes: Some(max),
            }),
            ..plain()
        });
        set.publish(5);
        set.publish(3);
        assert_eq!(set.stored().0, stored, "{max}");
        assert_eq!(set.machine.live().total(), stored);
        let first = set.read_from(1, 1, StreamStart::First);
        assert_eq!(first, [(1, 8 - stored, 1)], "{max}");
        // An offset that has been dropped starts at the oldest remaining message.
        let late = set.read_from(2, 1, StreamStart::Offset(0));
        assert_eq!(late, [(2, 8 - stored, 1)], "{max}");
    }
}

#[test]
fn max_age_drops_old_messages_and_a_policy_applies_immediately() {
    let aged = |age| QueueConfig {
        stream: Some(StreamRules {
            max_age: Some(Millis(age)),
            max_bytes: None,
        }),
        ..plain()
    };
    let mut set = TestSet::new(aged(1000));
    set.publish(2);
    set.tick(500);
    set.publish(2);
    assert_eq!(set.machine.next_deadline(), Some(Timestamp(2050)));
    set.tick(549);
    assert_eq!(set.stored().0, 4);
    set.tick(1);
    assert_eq!(set.stored().0, 2);
    set.restart();
    set.tick(500);
    assert_eq!(set.stored().0, 0);
    assert_eq!(set.machine.live().total(), 0);
    assert_eq!(set.machine.next_deadline(), None);
    set.publish(3);
    assert_eq!(set.read_from(1, 1, StreamStart::First), [(1, 4, 1)]);
    set.tick(200);
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(aged(100)),
    });
    set.tick(0);
    assert_eq!(set.stored().0, 0);
    assert_eq!(set.machine.live().total(), 1, "the lease holds its message");
    // The consumer continues with the next message that still exists.
    assert_eq!(read(&set.settle(1, 1, 1, Outcome::Ack)), []);
    assert_eq!(read(&set.publish(1)), [(1, 7, 1)]);
}

#[test]
fn deleting_a_stream_releases_its_messages_and_cancels_its_consumers() {
    let mut set = TestSet::new(stream());
    set.publish(5);
    set.read_from(1, 2, StreamStart::First);
    let effects_of_delete = set.run(Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    });
    assert!(effects_of_delete.contains(&Effect::Cancelled(ConsumerId(1))));
    assert!(matches!(
        effects_of_delete.last(),
        Some(Effect::Reply(_, Reply::Count(5)))
    ));
    assert_eq!(set.machine.live().total(), 0);
}

/// Pages that count how often they are read.
#[derive(Default)]
struct Counting {
    pages: MemoryPages,
    reads: Arc<AtomicU64>,
}

impl Pages for Counting {
    fn write(&mut self, id: u64, bytes: &[u8]) {
        self.pages.write(id, bytes);
    }
    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.pages.read(id)
    }
    fn discard(&mut self, id: u64) {
        self.pages.discard(id);
    }
    fn prefetch(&mut self, _id: u64) {}
}

#[test]
fn long_stream_is_paged_out_and_a_seek_reads_one_page() {
    const PAGES: u64 = 6;
    const RUNS: u64 = (PAGES + 1) * RUNS_MAX as u64;
    let reads = Arc::new(AtomicU64::new(0));
    let pages = Counting {
        pages: MemoryPages::default(),
        reads: Arc::clone(&reads),
    };
    let mut set = TestSet::with_pages(stream(), Box::new(pages));
    let pipe = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };
    let mut effects = Vec::new();
    // One message per entry and per ms, the worst case of an index. The first is entry 3 at 2000.
    for at in 0..RUNS {
        let (index, now) = (at + 3, Timestamp(2000 + at));
        set.machine.begin(Meta { index, now }, &mut effects);
        let enqueue = Command::Enqueue(Enqueue {
            queue: Q,
            first: Position::new(index, 0),
            count: 1,
            size: 10,
            overhead: 0,
            ttl: None,
            priority: None,
            delay: None,
            group: 0,
            fair: false,
        });
        let source = Source { pipe, seq: index };
        let applied = set.machine.apply(source, enqueue, &mut effects);
        assert_eq!(applied, Applied::Done);
    }
    assert_eq!(set.machine.page_ids().count() as u64, PAGES);
    assert!(set.machine.snapshot().len() < 200_000);
    (set.index, set.now, set.seq) = (RUNS + 3, 2000 + RUNS, RUNS + 2);
    let middle = RUNS / 2;
    for (id, start) in [
        (1, StreamStart::Offset(middle)),
        (2, StreamStart::Time(Timestamp(2000 + middle))),
        (3, StreamStart::Ago(Millis(RUNS - middle))),
    ] {
        let before = reads.load(Ordering::Relaxed);
        assert_eq!(set.read_from(id, 1, start), [(id, middle, 1)]);
        assert!(reads.load(Ordering::Relaxed) <= before + 1, "{start:?}");
    }
    // A consumer reads each page only once, however small its prefetch.
    let before = reads.load(Ordering::Relaxed);
    let mut next = 0;
    let mut deliveries = set.read_from(4, 100, StreamStart::First);
    while let Some((_, offset, count)) = deliveries.pop() {
        let no = next + 1;
        next = offset + u64::from(count);
        deliveries = read(&set.settle(4, no, next, Outcome::Ack));
    }
    assert_eq!(next, RUNS);
    assert!(reads.load(Ordering::Relaxed) <= before + PAGES);
    // Retention loads pages as it reaches them, and drops a bounded number of runs per step.
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(QueueConfig {
            stream: Some(StreamRules {
                max_age: None,
                max_bytes: Some(1000),
            }),
            ..plain()
        }),
    });
    let mut rounds = 0;
    while set.stored().0 > 100 {
        set.tick(1);
        rounds += 1;
        assert!(rounds < 1000);
    }
    assert!(rounds > 10, "not all in one step");
    assert_eq!(set.machine.page_ids().count(), 0);
    assert_eq!(set.machine.live().total(), 100 + 3);
    assert_eq!(set.machine.messages().live_runs(0, RUNS / 4), []);
    assert_eq!(set.machine.messages().live_runs(0, u64::MAX).len(), 100 + 1);
}
