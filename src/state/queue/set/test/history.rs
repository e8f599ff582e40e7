//! Tests of queues that retain consumed messages: rewinding and browsing.

use super::script::{Q, TestSet, plain};
use crate::set::*;
use leveret_base::*;

pub(super) fn retaining(rewind: u64) -> QueueConfig {
    QueueConfig {
        retain: Some(RetainConfig {
            rewind: Millis(rewind),
            retention: None,
        }),
        visibility: Millis(1_000_000),
        ..plain()
    }
}

impl TestSet {
    /// A retaining queue with ten messages in each of the entries 10, 20 and 30, at times 1010, 1020 and 1030.
    fn with_history(rewind: u64) -> Self {
        let mut set = Self::new(plain());
        set.run(Command::EnableLevel {
            level: ClusterLevel::SECOND,
        });
        set.configure(retaining(rewind));
        for at in 1..=3 {
            set.now = 1000 + at * 10;
            set.index = at * 10 - 1;
            set.publish(10);
        }
        set
    }

    fn configure(&mut self, config: QueueConfig) {
        self.run(Command::Configure {
            queue: Q,
            config: Box::new(config),
        });
    }

    fn rewind(&mut self, to: Rewind, dry_run: bool) -> (u64, Vec<Effect>) {
        let mut effects = self.run(Command::Rewind {
            queue: Q,
            to,
            dry_run,
        });
        let reply = effects.pop().unwrap();
        let Effect::Reply(_, Reply::Rewound(rewound)) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(rewound.bytes, rewound.messages * 10);
        (rewound.messages, effects)
    }

    fn rewind_to(&mut self, time: u64) -> u64 {
        self.rewind(Rewind::Time(Timestamp(time)), false).0
    }

    fn browse(&self, state: MessageState, skip: u64, max: u64) -> Vec<(u64, u32, u32)> {
        let seen = self
            .machine
            .view()
            .browse(Q, state, skip, max)
            .unwrap()
            .unwrap()
            .0;
        let one = |seen: BrowsedRun| (seen.first.index(), seen.first.slot(), seen.count);
        seen.into_iter().map(one).collect()
    }
}

/// The entry index, first slot and count of each delivery.
pub(super) fn delivered_runs(effects: &[Effect]) -> Vec<(u64, u32, u32)> {
    let one = |effect: &Effect| match effect {
        Effect::Deliver(d) => Some((d.first.index(), d.first.slot(), d.count)),
        _ => None,
    };
    effects.iter().filter_map(one).collect()
}

#[test]
fn consumed_messages_are_replayed_in_order_before_new_ones() {
    let mut set = TestSet::with_history(100_000);
    set.consume(1, 10);
    set.settle(1, 1, 10, Outcome::Ack);
    assert_eq!(
        set.rewind_to(0),
        10,
        "the others are leased or were never delivered"
    );
    let second = set.consume(2, 100);
    assert_eq!(delivered_runs(&second), [(10, 0, 10), (30, 0, 10)]);
    let flags = second.iter().filter_map(|effect| match effect {
        Effect::Deliver(d) => Some(d.redelivered),
        _ => None,
    });
    assert_eq!(flags.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn rewind_supports_dry_run_and_undo() {
    let mut set = TestSet::with_history(100_000);
    for _ in 0..3 {
        set.run(Command::Get {
            queue: Q,
            holder: ConsumerId(9),
            session: SessionId(9),
            channel: 1,
            no_ack: true,
        });
    }
    let consumed = 3;
    assert_eq!(set.rewind(Rewind::Time(Timestamp(0)), true).0, consumed);
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().replayed, 0);
    assert_eq!(
        set.browse(MessageState::Rewindable(Timestamp(0)), 0, 99)
            .len() as u64,
        1
    );
    assert_eq!(set.rewind_to(0), consumed);
    assert_eq!(set.rewind_to(0), 0, "the messages are already restored");
    assert_eq!(
        set.rewind(Rewind::Undo, false).0,
        0,
        "the last rewind restored nothing"
    );
    assert_eq!(
        set.rewind(Rewind::Undo, false).0,
        0,
        "only one rewind can be undone"
    );
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.rewind_to(0), 30, "purged messages are restored too");
    assert_eq!(set.rewind(Rewind::Undo, false).0, 30);
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().ready, 0);
}

#[test]
fn second_rewind_does_not_restore_messages_before_its_target() {
    let mut set = TestSet::with_history(100_000);
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.rewind_to(1030), 10);
    set.configure(QueueConfig {
        max_length: Some(0),
        ..retaining(100_000)
    });
    (set.now, set.index) = (1040, 39);
    set.publish(10);
    assert_eq!(set.rewind(Rewind::Time(Timestamp(1040)), true).0, 10);
    assert_eq!(set.rewind_to(1041), 0);
    assert_eq!(delivered_runs(&set.consume(1, 100)), [(30, 0, 10)]);
}

#[test]
fn old_messages_expire_unless_restored() {
    let mut set = TestSet::with_history(1_000);
    set.consume(1, 30);
    set.settle(1, 1, 30, Outcome::Ack);
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    set.now = 2025;
    assert_eq!(set.rewind_to(0), 30, "retention has not run yet");
    set.now = 9000;
    set.run(Command::Tick);
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().ready, 30);
    assert_eq!(
        set.browse(MessageState::Ready, 8, 4),
        [(10, 8, 2), (20, 0, 2)]
    );
    set.run(Command::Purge { queue: Q });
    set.now = 19_000;
    set.run(Command::Tick);
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().retained, 0);
    assert_eq!(set.machine.live().total(), 0);
}

#[test]
fn disabling_retention_releases_messages_incrementally() {
    let mut set = TestSet::with_history(100_000);
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.machine.live().total(), 30);
    set.configure(plain());
    assert_eq!(set.rewind_to(0), 0);
    set.now += 1;
    set.run(Command::Tick);
    assert_eq!(set.machine.live().total(), 0);
    // Offsets continue after those already used.
    set.configure(retaining(100_000));
    set.publish(3);
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.rewind_to(0), 3);
}

#[test]
fn long_history_is_paged_out_and_rewinds_in_one_step() {
    const COUNT: u64 = 50_000;
    let mut set = TestSet::with_history(1_000_000_000);
    for at in 0..COUNT {
        set.now = 2000 + at / 10;
        set.index += 1;
        let run = Enqueue {
            queue: Q,
            first: Position::new(set.index, 0),
            count: 1,
            size: 10,
            overhead: 0,
            ttl: None,
            priority: None,
            delay: None,
            group: 0,
            fair: false,
        };
        let mut effects = Vec::new();
        let meta = crate::Meta {
            index: set.index,
            now: Timestamp(set.now),
        };
        set.machine.begin(meta, &mut effects);
        set.seq += 1;
        let pipe = PipeId {
            node: NodeId(1),
            incarnation: 1,
        };
        let source = Source { pipe, seq: set.seq };
        let applied = set
            .machine
            .apply(source, Command::Enqueue(run), &mut effects);
        assert_eq!(applied, Applied::Done);
    }
    set.run(Command::Purge { queue: Q });
    let history = set.machine.queues[&Q].levels()[0].history.as_ref().unwrap();
    assert!(
        history.retained.pages().len() >= 10,
        "{}",
        history.retained.pages().len()
    );
    assert!(history.retained.tail().len() < 2 * 4096 && history.retained.head().len() <= 4096);
    assert_eq!(set.rewind_to(4500), 25_000);
    let first = set.browse(MessageState::Ready, 0, 1)[0].0;
    assert_eq!(
        set.browse(MessageState::Ready, 24_999, 5),
        [(first + 24_999, 0, 1)]
    );
    let taken = delivered_runs(&set.consume(1, 30_000));
    let all: Vec<_> = (0..25_000).map(|at| (first + at, 0, 1)).collect();
    assert!(
        taken == all,
        "{:?} and {} others",
        taken.first(),
        taken.len()
    );
}

#[test]
fn browsing_any_state_changes_nothing() {
    let mut set = TestSet::with_history(100_000);
    set.consume(1, 4);
    set.settle(1, 1, 1, Outcome::Requeue { failed: true });
    set.settle(1, 2, 2, Outcome::Ack);
    let before = set.machine.digest();
    let leased = set
        .machine
        .view()
        .browse(Q, MessageState::Leased, 1, 2)
        .unwrap()
        .unwrap()
        .0;
    assert_eq!(leased.iter().map(|seen| seen.count).sum::<u32>(), 2);
    assert_eq!(leased[0].holder.unwrap().0, ConsumerId(1));
    let ready: u32 = set
        .browse(MessageState::Ready, 0, 100)
        .iter()
        .map(|seen| seen.2)
        .sum();
    assert_eq!(
        u64::from(ready),
        set.machine.view().queue_stats(Q).unwrap().ready
    );
    assert_eq!(
        set.browse(MessageState::Rewindable(Timestamp(0)), 0, 100),
        [(10, 1, 1)]
    );
    assert_eq!(set.browse(MessageState::Delayed, 0, 100), []);
    assert_eq!(set.machine.digest(), before);
    assert_eq!(
        set.machine
            .view()
            .browse(QueueId(77), MessageState::Ready, 0, 1),
        Ok(None)
    );
}
