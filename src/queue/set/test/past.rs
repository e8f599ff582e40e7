//! Queues that keep what was consumed: what a rewind brings, what it leaves alone, and what there is to see.

use super::script::{Q, Set, plain};
use crate::set::*;
use leveret_base::*;

pub(super) fn keeping(rewind: u64) -> QueueConfig {
    QueueConfig {
        keeps: Some(Keeps {
            rewind: Millis(rewind),
            retention: None,
        }),
        visibility: Millis(1_000_000),
        ..plain()
    }
}

impl Set {
    /// A queue that keeps what was consumed, with messages of entries 10, 20 and 30, ten each, at 1010, 1020 and 1030.
    fn with_past(rewind: u64) -> Self {
        let mut set = Self::new(plain());
        set.run(Command::Raise {
            level: ClusterLevel::SECOND,
        });
        set.configure(keeping(rewind));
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

    fn rewind(&mut self, to: Rewind, dry: bool) -> (u64, Vec<Effect>) {
        let mut effects = self.run(Command::Rewind { queue: Q, to, dry });
        let reply = effects.pop().unwrap();
        let Effect::Reply(_, Reply::Rewound(rewound)) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(rewound.bytes, rewound.messages * 10);
        (rewound.messages, effects)
    }

    fn back_to(&mut self, time: u64) -> u64 {
        self.rewind(Rewind::Time(Millis(time)), false).0
    }

    fn look(&self, state: State, skip: u64, max: u64) -> Vec<(u64, u32, u32)> {
        let seen = self.machine.look(Q, state, skip, max).unwrap().0;
        let one = |seen: Seen| (seen.first.index(), seen.first.slot(), seen.count);
        seen.into_iter().map(one).collect()
    }
}

/// Entries, first slots and counts of what was delivered.
pub(super) fn got(effects: &[Effect]) -> Vec<(u64, u32, u32)> {
    let one = |effect: &Effect| match effect {
        Effect::Deliver(d) => Some((d.first.index(), d.first.slot(), d.count)),
        _ => None,
    };
    effects.iter().filter_map(one).collect()
}

#[test]
fn what_was_consumed_comes_again_in_its_order_and_before_what_is_new() {
    let mut set = Set::with_past(100_000);
    set.consume(1, 10);
    set.settle(1, 1, 10, Outcome::Ack);
    assert_eq!(set.back_to(0), 10, "the others are out, or were never");
    let second = set.consume(2, 100);
    assert_eq!(got(&second), [(10, 0, 10), (30, 0, 10)]);
    let flags = second.iter().filter_map(|effect| match effect {
        Effect::Deliver(d) => Some(d.redelivered),
        _ => None,
    });
    assert_eq!(flags.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn a_rewind_can_be_asked_about_and_taken_back() {
    let mut set = Set::with_past(100_000);
    for _ in 0..3 {
        set.run(Command::Get {
            queue: Q,
            holder: ConsumerId(9),
            session: SessionId(9),
            channel: 1,
            no_ack: true,
        });
    }
    let gone = 3;
    assert_eq!(set.rewind(Rewind::Time(Millis(0)), true).0, gone);
    assert_eq!(set.machine.queue_stats(Q).unwrap().again, 0);
    assert_eq!(set.look(State::Past(Millis(0)), 0, 99).len() as u64, 1);
    assert_eq!(set.back_to(0), gone);
    assert_eq!(set.back_to(0), 0, "it is there already");
    assert_eq!(
        set.rewind(Rewind::Undo, false).0,
        0,
        "the last one brought nothing"
    );
    assert_eq!(
        set.rewind(Rewind::Undo, false).0,
        0,
        "one can be taken back"
    );
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.back_to(0), 30, "also what was purged");
    assert_eq!(set.rewind(Rewind::Undo, false).0, 30);
    assert_eq!(set.machine.queue_stats(Q).unwrap().ready, 0);
}

#[test]
fn what_went_since_a_rewind_and_before_the_next_ones_time_stays_gone() {
    let mut set = Set::with_past(100_000);
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.back_to(1030), 10);
    set.configure(QueueConfig {
        max_length: Some(0),
        ..keeping(100_000)
    });
    (set.now, set.index) = (1040, 39);
    set.publish(10);
    assert_eq!(set.rewind(Rewind::Time(Millis(1040)), true).0, 10);
    assert_eq!(set.back_to(1041), 0);
    assert_eq!(got(&set.consume(1, 100)), [(30, 0, 10)]);
}

#[test]
fn what_is_too_old_is_forgotten_unless_it_has_come_again() {
    let mut set = Set::with_past(1_000);
    set.consume(1, 30);
    set.settle(1, 1, 30, Outcome::Ack);
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    set.now = 2025;
    assert_eq!(set.back_to(0), 30, "what is late is not looked at yet");
    set.now = 9000;
    set.run(Command::Tick);
    assert_eq!(set.machine.queue_stats(Q).unwrap().ready, 30);
    assert_eq!(set.look(State::Ready, 8, 4), [(10, 8, 2), (20, 0, 2)]);
    set.run(Command::Purge { queue: Q });
    set.now = 19_000;
    set.run(Command::Tick);
    assert_eq!(set.machine.queue_stats(Q).unwrap().kept, 0);
    assert_eq!(set.machine.live().total(), 0);
}

#[test]
fn a_queue_that_keeps_no_more_forgets_bit_by_bit() {
    let mut set = Set::with_past(100_000);
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.machine.live().total(), 30);
    set.configure(plain());
    assert_eq!(set.back_to(0), 0);
    set.now += 1;
    set.run(Command::Tick);
    assert_eq!(set.machine.live().total(), 0);
    // Places go on behind those that were used.
    set.configure(keeping(100_000));
    set.publish(3);
    set.run(Command::Purge { queue: Q });
    assert_eq!(set.back_to(0), 3);
}

#[test]
fn a_deep_past_costs_no_memory_and_is_there_at_once() {
    const COUNT: u64 = 50_000;
    let mut set = Set::with_past(1_000_000_000);
    for at in 0..COUNT {
        set.now = 2000 + at / 10;
        set.index += 1;
        let run = Enqueue {
            queue: Q,
            first: Position::new(set.index, 0),
            count: 1,
            size: 10,
            ttl: None,
            priority: None,
            delay: None,
            group: 0,
        };
        let mut effects = Vec::new();
        let meta = crate::Meta {
            index: set.index,
            now: Millis(set.now),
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
    let past = set.machine.queues[&Q].levels[0].past.as_ref().unwrap();
    assert!(past.kept.middle.len() >= 10, "{}", past.kept.middle.len());
    assert!(past.kept.tail.len() < 2 * 4096 && past.kept.head.len() <= 4096);
    assert_eq!(set.back_to(4500), 25_000);
    let first = set.look(State::Ready, 0, 1)[0].0;
    assert_eq!(set.look(State::Ready, 24_999, 5), [(first + 24_999, 0, 1)]);
    let taken = got(&set.consume(1, 30_000));
    let all: Vec<_> = (0..25_000).map(|at| (first + at, 0, 1)).collect();
    assert!(
        taken == all,
        "{:?} and {} others",
        taken.first(),
        taken.len()
    );
}

#[test]
fn every_state_can_be_seen_and_nothing_changes() {
    let mut set = Set::with_past(100_000);
    set.consume(1, 4);
    set.settle(1, 1, 1, Outcome::Requeue { failed: true });
    set.settle(1, 2, 2, Outcome::Ack);
    let before = set.machine.digest();
    let leased = set.machine.look(Q, State::Leased, 1, 2).unwrap().0;
    assert_eq!(leased.iter().map(|seen| seen.count).sum::<u32>(), 2);
    assert_eq!(leased[0].holder.unwrap().0, ConsumerId(1));
    let ready: u32 = set
        .look(State::Ready, 0, 100)
        .iter()
        .map(|seen| seen.2)
        .sum();
    assert_eq!(u64::from(ready), set.machine.queue_stats(Q).unwrap().ready);
    assert_eq!(set.look(State::Past(Millis(0)), 0, 100), [(10, 1, 1)]);
    assert_eq!(set.look(State::Delayed, 0, 100), []);
    assert_eq!(set.machine.digest(), before);
    assert_eq!(set.machine.look(QueueId(77), State::Ready, 0, 1), None);
}
