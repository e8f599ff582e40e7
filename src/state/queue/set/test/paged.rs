//! The index budget, and purges of paged messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::groups::{delivered_entries, publish, publish_delayed};
use super::script::{Q, TestSet, delivered, plain};
use crate::Meta;
use crate::set::*;
use leveret_base::*;

/// Pages with [`IndexBudget::TINY`], which check that each is written and discarded once. Clones share them.
#[derive(Clone, Default)]
pub(in crate::set) struct TinyPages {
    pages: MemoryPages,
    ids: Arc<Mutex<BTreeSet<u64>>>,
    settles_in_steps: bool,
}

impl TinyPages {
    /// Returns pages with which a settlement of a few leases takes several entries.
    pub fn settling_in_steps() -> Self {
        Self {
            settles_in_steps: true,
            ..Self::default()
        }
    }

    /// Returns an independent copy without one page.
    pub fn without(&self, id: u64) -> Self {
        let mut copy = Self {
            pages: self.pages.copy(),
            ids: Arc::new(Mutex::new(self.ids())),
            ..*self
        };
        copy.discard(id);
        copy
    }

    pub fn ids(&self) -> BTreeSet<u64> {
        self.ids.lock().clone()
    }
}

impl Pages for TinyPages {
    fn write(&mut self, id: u64, bytes: &[u8]) {
        assert!(self.ids.lock().insert(id), "page {id}");
        self.pages.write(id, bytes);
    }
    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        self.pages.read(id)
    }
    fn discard(&mut self, id: u64) {
        assert!(self.ids.lock().remove(&id), "page {id}");
        self.pages.discard(id);
    }
    fn prefetch(&mut self, _id: u64) {}
    fn budget(&self) -> IndexBudget {
        let mut budget = IndexBudget::TINY;
        if !self.settles_in_steps {
            budget.step_runs = usize::MAX;
        }
        budget
    }
}

impl TestSet {
    /// Creates the queue at the newest feature level.
    pub(super) fn newest(config: QueueConfig, pages: &TinyPages) -> Self {
        let mut set = Self::with_pages(plain(), Box::new(pages.clone()));
        set.run(Command::EnableLevel {
            level: ClusterLevel::NEWEST,
        });
        set.run(Command::Delete {
            queue: Q,
            if_unused: false,
            if_empty: false,
        });
        set.run(Command::Create {
            queue: Q,
            config: Box::new(config),
        });
        set
    }

    pub(super) fn restart_with(&mut self, pages: &TinyPages) {
        self.machine =
            SetMachine::restore(&self.machine.snapshot(), Box::new(pages.clone())).unwrap();
        self.machine.check();
    }
}

fn message(queue: QueueId, first: Position, delay: Option<u64>) -> Command {
    Command::Enqueue(Enqueue {
        queue,
        first,
        count: 1,
        size: 20 + first.slot() % 100,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: delay.map(Millis),
        group: 0,
        fair: false,
    })
}

/// Returns a queue with 40 returned, 40 ready and 40 delayed messages, and their entries in the order of delivery.
fn mixed_backlog(level: ClusterLevel) -> (TestSet, Vec<u64>) {
    let mut set = TestSet::with_pages(plain(), Box::new(TinyPages::default()));
    set.run(Command::EnableLevel { level });
    let mut due = Vec::new();
    for number in 0..120 {
        let delay = (number % 3 == 0).then_some(1000 + number * 37 % 121);
        set.run(message(Q, Position::new(set.index + 1, 0), delay));
        due.push((delay, set.index));
    }
    set.consume(1, 40);
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    set.settle(1, 1, 40, Outcome::Requeue { failed: false });
    for _ in 0..5 {
        set.tick(1);
    }
    due.sort_unstable();
    (set, due.into_iter().map(|(_, index)| index).collect())
}

#[test]
fn paged_messages_are_browsed_and_delivered_in_order() {
    let (mut set, order) = mixed_backlog(ClusterLevel::SEVENTH);
    assert!(set.machine.page_ids().count() > 30);
    for (state, all) in [
        (MessageState::Ready, &order[..80]),
        (MessageState::Delayed, &order[80..]),
    ] {
        for skip in 0..all.len() {
            let (runs, _) = set
                .machine
                .view()
                .browse(Q, state, skip as u64, 5)
                .unwrap()
                .unwrap();
            assert!(
                runs.iter()
                    .map(|run| run.first.index())
                    .eq(all[skip..].iter().take(5).copied()),
                "{state:?} {skip}"
            );
        }
    }
    set.tick(2000);
    let deliveries = delivered(&set.consume(2, 200));
    assert!(
        deliveries
            .iter()
            .map(|(_, _, (index, _), ..)| *index)
            .eq(order)
    );
    assert_eq!(
        deliveries
            .iter()
            .filter(|(.., redelivered)| *redelivered)
            .count(),
        40
    );
    assert_eq!(set.machine.page_ids().count(), 0);
}

#[test]
fn paged_dead_letters_keep_their_details_and_are_removed_in_any_order() {
    let pages = TinyPages::default();
    let config = QueueConfig {
        dead_letters: true,
        message_ttl: Some(Millis(2)),
        ..plain()
    };
    let mut set = TestSet::with_pages(config, Box::new(pages.clone()));
    set.run(Command::EnableLevel {
        level: ClusterLevel::SEVENTH,
    });
    let mut expected = Vec::new();
    for _ in 0..60 {
        set.run(message(Q, Position::new(set.index + 1, 0), None));
        expected.extend(set.tick(3).into_iter().filter_map(|effect| match effect {
            Effect::DeadLetter(letter) => Some(letter),
            _ => None,
        }));
    }
    assert!(expected.len() == 60 && pages.ids().len() > 15);
    let (runs, _) = set
        .machine
        .view()
        .browse(Q, MessageState::Dead, 31, 1)
        .unwrap()
        .unwrap();
    assert_eq!(
        (runs[0].first, runs[0].death),
        (expected[31].position, Some(DeathReason::Expired))
    );
    while !expected.is_empty() {
        if expected.len() == 30 {
            set.run(Command::Delete {
                queue: Q,
                if_unused: false,
                if_empty: false,
            });
        }
        set.machine =
            SetMachine::restore(&set.machine.snapshot(), Box::new(pages.clone())).unwrap();
        assert_eq!(set.machine.page_ids().collect::<BTreeSet<_>>(), pages.ids());
        assert_eq!(
            set.machine
                .messages()
                .live_positions(0, u64::MAX)
                .unwrap()
                .len(),
            expected.len()
        );
        let at = 1_000_003 % expected.len();
        let id = expected.remove(at).id;
        set.run(Command::DeadLettered { queue: Q, id });
        assert_eq!(set.machine.lists().pending_dead_letters(), expected);
        assert!(
            set.machine
                .lists()
                .outgoing_batch(crate::set::OutgoingList::of(Q), id, 4)
                .unwrap()
                .messages
                .iter()
                .eq(expected[at..].iter().take(4))
        );
    }
    assert!(pages.ids().is_empty() && set.machine.has_nothing_of(Q));
}

#[test]
fn paged_messages_of_groups_keep_their_order_and_their_locks() {
    let pages = TinyPages::default();
    let delayed_retry = Some(DelayedRetry {
        failed: true,
        returned: true,
        min: Millis(5000),
        max: Millis(5000),
    });
    let mut set = TestSet::newest(
        QueueConfig {
            groups: true,
            delayed_retry,
            ..plain()
        },
        &pages,
    );
    let groups: Vec<u32> = (1..=10).collect();
    let first = publish(&mut set, &groups);
    for number in 0..50 {
        publish_delayed(
            &mut set,
            1 + number % 10,
            Some(Millis(1000 - u64::from(number))),
        );
    }
    set.consume(1, 10);
    set.settle(1, 1, 10, Outcome::Requeue { failed: true });
    for _ in 0..10 {
        assert_eq!(set.tick(200), [], "every group waits for a retry");
        set.restart_with(&pages);
        assert!(pages.ids().len() > 5);
    }
    let mut order = delivered_entries(&set.tick(3000));
    for no in 11..=70 {
        order.extend(delivered_entries(&set.settle(1, no, no, Outcome::Ack)));
        set.restart_with(&pages);
    }
    assert_eq!(order, Vec::from_iter(first..first + 60));
    assert_eq!((pages.ids().len(), set.machine.live().total()), (0, 0));
}

#[test]
fn earlier_feature_level_has_no_budget_until_it_is_raised() {
    let (mut set, _) = mixed_backlog(ClusterLevel::SIXTH);
    assert_eq!(set.machine.page_ids().count(), 0);
    set.run(Command::EnableLevel {
        level: ClusterLevel::SEVENTH,
    });
    set.tick(0);
    assert_eq!(set.machine.page_ids().count(), 4);
    while set.machine.next_deadline() == Some(Timestamp(set.now + 1)) {
        set.tick(1);
    }
    assert!(set.machine.page_ids().count() > 20);
}

#[test]
fn purged_pages_are_released_a_few_at_a_time() {
    let delete = Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    };
    for command in [Command::PurgeAll { queue: Q }, delete] {
        let (mut set, _) = mixed_backlog(ClusterLevel::SEVENTH);
        let mut pages = set.machine.page_ids().count();
        set.run(command);
        assert_eq!(
            (set.machine.page_ids().count(), set.machine.totals().ready),
            (pages, 0)
        );
        assert_eq!(set.machine.messages().live_runs(0, u64::MAX), []);
        while pages > 0 {
            assert!(set.machine.next_deadline().is_some());
            set.tick(1);
            pages = pages.saturating_sub(4);
            assert_eq!(set.machine.page_ids().count(), pages);
        }
        assert_eq!(set.machine.live().total(), 0);
    }
}

#[test]
fn snapshot_stays_small_however_long_the_backlog_of_many_queues_is() {
    const QUEUES: u64 = 500;
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel {
        level: ClusterLevel::SEVENTH,
    });
    for queue in (2..=QUEUES).map(QueueId) {
        set.run(Command::Create {
            queue,
            config: Box::new(plain()),
        });
    }
    let pipe = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };
    for index in set.index + 1..set.index + 3000 {
        set.machine.begin(
            Meta {
                index,
                now: Timestamp(set.now),
            },
            &mut Vec::new(),
        );
        for slot in 0..1000 {
            set.seq += 1;
            let delay = (slot % 4 == 0).then_some(1_000_000 + set.seq * 7919 % 1_000_003);
            let queue = if delay.is_some() {
                Q
            } else {
                QueueId(1 + set.seq % QUEUES)
            };
            let source = Source { pipe, seq: set.seq };
            set.machine.apply(
                source,
                message(queue, Position::new(index, slot), delay),
                &mut Vec::new(),
            );
        }
    }
    // Without a budget, it would take 30 MB.
    let bytes = set.machine.snapshot().len();
    assert!(bytes < 10_000_000, "{bytes}");
    assert_eq!(set.machine.live().total(), 2_999_000);
}
