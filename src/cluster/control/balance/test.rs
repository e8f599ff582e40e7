//! The planner in a closed loop: a model cluster carries out its steps, and reports the resulting load through the real averaging.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::damping::Damping;
use super::planner::{Remedy, Step, plan};
use super::view::{PlacedQueue, SetView, View};
use crate::load::history::LoadHistory;
use crate::rules::DISK_ALARM;
use crate::rules::Movable;
use leveret_base::{NodeId, QueueId, SetId};
use leveret_replication::load_report::{LoadReport, LoadSample, QueueLoad, SetLoad};

const WINDOW: Duration = Duration::from_secs(60);
const SAMPLE: Duration = Duration::from_secs(5);

struct Model {
    now: Instant,
    disks: BTreeMap<SetId, u8>,
    /// Each queue with the points of utilisation that it causes.
    queues: BTreeMap<QueueId, (u64, PlacedQueue)>,
    history: LoadHistory,
    damping: Damping,
    /// Whether steps fail.
    failing: bool,
    /// The points of disk time on each member for one point of a set's utilisation.
    disk_cost: u64,
    /// The home zone of each set, as one letter. A capital letter is a set that is not healthy there.
    homes: &'static str,
}

impl Model {
    fn new(sets: u32) -> Self {
        let now = Instant::now();
        Self {
            now,
            disks: (1..=sets).map(|set| (SetId(set), 10)).collect(),
            queues: BTreeMap::new(),
            history: LoadHistory::new(now, WINDOW),
            damping: Damping::new(WINDOW),
            failing: false,
            disk_cost: 0,
            homes: "",
        }
    }

    fn add(&mut self, set: u32, load: u64, movable: Movable, max_parts: usize) -> QueueId {
        let id = QueueId(self.queues.len() as u64 + 1);
        let queue = PlacedQueue {
            active: vec![SetId(set)],
            draining: Vec::new(),
            movable,
            min_parts: 1,
            max_parts,
            home_zone: None,
        };
        self.queues.insert(id, (load, queue));
        id
    }

    fn add_with_home(&mut self, set: u32, load: u64, zone: &str) -> QueueId {
        let id = self.add(set, load, Movable::Always, 1);
        self.queues.get_mut(&id).unwrap().1.home_zone = Some(zone.to_owned());
        id
    }

    fn set_load(&mut self, queue: QueueId, load: u64) {
        self.queues.get_mut(&queue).unwrap().0 = load;
    }

    fn sets_of(&self, queue: QueueId) -> Vec<u32> {
        self.queues[&queue]
            .1
            .active
            .iter()
            .map(|set| set.0)
            .collect()
    }

    fn measure(&self, set: SetId) -> (SetLoad, Vec<QueueLoad>) {
        let here = self
            .queues
            .iter()
            .filter(|(_, (load, queue))| *load > 0 && queue.active.contains(&set));
        let loads = here.map(|(id, (load, queue))| QueueLoad {
            queue: *id,
            rate: load * 100 / queue.active.len() as u64,
            has_publishes: true,
            ..QueueLoad::default()
        });
        let loads: Vec<QueueLoad> = loads.collect();
        let rate = loads.iter().map(|load| load.rate).sum();
        let load = SetLoad {
            set,
            utilisation: rate / 100,
            rate,
            ..SetLoad::default()
        };
        (load, loads)
    }

    fn utilisations(&self) -> Vec<u64> {
        self.disks
            .keys()
            .map(|set| self.measure(*set).0.utilisation)
            .collect()
    }

    /// There is one node for each set, and each set is on three neighbours in a ring.
    fn members(&self, set: SetId) -> Vec<NodeId> {
        (0..3)
            .map(|step| NodeId((u64::from(set.0) - 1 + step) % self.disks.len() as u64 + 1))
            .collect()
    }

    /// Returns the disk time that each node needs, which can exceed 100.
    fn disk_demands(&self) -> BTreeMap<NodeId, u64> {
        let mut demands = BTreeMap::new();
        for set in self.disks.keys().filter(|_| self.disk_cost > 0) {
            for node in self.members(*set) {
                *demands.entry(node).or_default() +=
                    self.measure(*set).0.utilisation * self.disk_cost;
            }
        }
        demands
    }

    fn view(&self) -> View {
        let mut disk_times = self.history.disk_times();
        let sets = self.history.sets().map(|average| {
            let (id, disk_used) = (average.load.set, self.disks[&average.load.set]);
            let here = self
                .queues
                .iter()
                .filter(|(_, (_, queue))| queue.active.contains(&id));
            let here: Vec<QueueId> = here.map(|(id, _)| *id).collect();
            let home_zone = self
                .homes
                .get(id.0 as usize - 1..id.0 as usize)
                .map(str::to_lowercase);
            SetView {
                blocking: Default::default(),
                id,
                members: self.members(id),
                disk_times: disk_times.remove(&id).unwrap_or_default(),
                queue_count: here.len() as u64,
                disk_used,
                is_retiring: false,
                is_spare: false,
                home_zone: home_zone.clone(),
                guests: here
                    .iter()
                    .copied()
                    .filter(|id| {
                        self.queues[id].1.home_zone != home_zone
                            && self.damping.may_return(*id, self.now)
                    })
                    .collect(),
                average,
                residents: if disk_used == DISK_ALARM {
                    here
                } else {
                    Vec::new()
                },
            }
        });
        View {
            sets: sets.collect(),
            nodes: self.history.busy_nodes(self.now),
            queues: self
                .queues
                .iter()
                .map(|(id, (_, queue))| (*id, queue.clone()))
                .collect(),
            knows_load: self.now - self.history.since >= WINDOW,
        }
    }

    /// Runs for this many minutes, and returns each step with its time in seconds.
    fn run(&mut self, minutes: u32) -> Vec<(u64, Step)> {
        let (begin, mut taken) = (self.now, Vec::new());
        let sets: Vec<SetId> = self.disks.keys().copied().collect();
        while self.now < begin + WINDOW * minutes {
            self.now += SAMPLE;
            let sample = LoadSample {
                sets: sets.iter().map(|set| self.measure(*set)).collect(),
                sent: Vec::new(),
            };
            let report = LoadReport {
                sample: Some(sample),
                ..LoadReport::default()
            };
            self.history.record(report, self.now);
            for node in self.disk_demands().into_keys() {
                let hosted = sets
                    .iter()
                    .filter(|set| self.members(**set).contains(&node));
                let disk_times = hosted
                    .map(|set| {
                        (
                            *set,
                            (self.measure(*set).0.utilisation * self.disk_cost).min(100),
                        )
                    })
                    .collect();
                self.history.record(
                    LoadReport {
                        node,
                        disk_times,
                        ..LoadReport::default()
                    },
                    self.now,
                );
            }
            self.history.advance(&sets, self.now);
            let view = self.view();
            self.damping.observe(&view.cool_queues(), self.now);
            let healthy = sets
                .iter()
                .zip(self.homes.chars())
                .filter(|(_, zone)| zone.is_lowercase());
            self.damping
                .observe_homes(&healthy.map(|(set, _)| *set).collect(), self.now);
            let steps = plan(&view, &self.damping, &[], self.now);
            check_limits(&steps);
            for step in steps {
                let mut unchanged = Vec::new();
                for (id, sets) in &step.changes {
                    let queue = &mut self.queues.get_mut(id).unwrap().1;
                    assert!(
                        queue.movable != Movable::Never
                            && sets.len() <= queue.max_parts.max(queue.active.len())
                    );
                    match self.failing {
                        true => unchanged.push(*id),
                        false => queue.active.clone_from(sets),
                    }
                }
                self.damping.finish(&step, &unchanged, self.now);
                taken.push(((self.now - begin).as_secs(), step));
            }
        }
        taken
    }
}

fn check_limits(steps: &[Step]) {
    assert!(steps.len() <= 4);
    for (at, step) in steps.iter().enumerate() {
        let shares_a_set = |other: &Step| {
            [other.from, other.to]
                .iter()
                .any(|set| [step.from, step.to].contains(set))
        };
        assert!(!steps[..at].iter().any(shares_a_set), "{steps:?}");
    }
}

#[test]
fn a_hot_set_is_relieved_after_one_window_and_a_burst_is_ignored() {
    let mut model = Model::new(3);
    let (one, other) = (
        model.add(1, 10, Movable::Always, 1),
        model.add(1, 35, Movable::Always, 1),
    );
    assert!(model.run(2).is_empty());
    model.set_load(one, 60);
    let steps = model.run(60);
    let [(seconds, step)] = &steps[..] else {
        panic!("{steps:?}")
    };
    assert!((30..=60).contains(seconds), "{seconds}");
    assert_eq!(step.remedy, Remedy::Move);
    assert_ne!(model.sets_of(one), model.sets_of(other));
    assert!(
        step.reason
            .starts_with("set 1 is 74 % utilised, against a mean of 24 %"),
        "{}",
        step.reason
    );

    let mut model = Model::new(3);
    let queues = [
        model.add(1, 0, Movable::Always, 1),
        model.add(1, 0, Movable::Always, 1),
    ];
    model.run(2);
    queues.iter().for_each(|queue| model.set_load(*queue, 30));
    assert!(model.run(60).is_empty(), "60 % is not hot");
}

#[test]
fn a_queue_that_is_hot_by_itself_stays_unless_it_may_be_spread() {
    let mut model = Model::new(6);
    model.add(1, 200, Movable::Always, 1);
    assert!(model.run(60).is_empty());

    let mut model = Model::new(6);
    let queue = model.add(1, 200, Movable::Always, 64);
    let times: Vec<u64> = model.run(60).iter().map(|(seconds, _)| *seconds).collect();
    assert_eq!((times, model.sets_of(queue).len()), (vec![60, 180], 3));
    model.set_load(queue, 20);
    let steps = model.run(60);
    assert!(
        steps
            .iter()
            .all(|(seconds, step)| *seconds >= 1800 && step.remedy == Remedy::Gather)
    );
    assert_eq!((steps.len(), model.sets_of(queue).len()), (2, 1));
}

#[test]
fn one_partition_of_a_fully_spread_queue_leaves_a_busy_set() {
    let mut model = Model::new(3);
    model.add(1, 55, Movable::Never, 1);
    let queue = model.add(1, 80, Movable::Always, 2);
    model
        .queues
        .get_mut(&queue)
        .unwrap()
        .1
        .active
        .push(SetId(2));
    assert_eq!(model.run(10).len(), 1);
    assert_eq!(model.utilisations(), [55, 40, 40]);
}

#[test]
fn the_neighbours_of_a_fixed_queue_move() {
    let mut model = Model::new(3);
    let fixed = model.add(1, 65, Movable::Never, 1);
    let never_empty = model.add(1, 9, Movable::WhenEmpty, 1);
    for _ in 0..5 {
        model.add(1, 4, Movable::Always, 1);
    }
    assert_eq!(model.run(10).len(), 1, "small queues move together");
    assert_eq!(
        (model.sets_of(fixed), model.sets_of(never_empty)),
        (vec![1], vec![1])
    );
    assert_eq!(model.utilisations()[0], 74);
}

#[test]
fn a_failed_step_is_repeated_after_five_windows() {
    let mut model = Model::new(2);
    model.add(1, 50, Movable::Always, 1);
    model.add(1, 50, Movable::Never, 1);
    model.failing = true;
    let times: Vec<u64> = model.run(12).iter().map(|(seconds, _)| *seconds).collect();
    assert_eq!(times, [60, 360, 660]);
}

#[test]
fn new_messages_leave_a_full_set_only_for_one_with_space() {
    let mut model = Model::new(3);
    let (busy, idle) = (
        model.add(1, 5, Movable::Always, 1),
        model.add(1, 0, Movable::Always, 1),
    );
    model.disks = [(1, 81), (2, 70), (3, 90)]
        .map(|(set, used)| (SetId(set), used))
        .into();
    assert!(model.run(5).is_empty());
    model.disks.insert(SetId(2), 69);
    model.run(1);
    assert_eq!(
        (model.sets_of(busy), model.sets_of(idle)),
        (vec![2], vec![1])
    );
    // Publishers are blocked by an alarm, so an idle queue may be one that is waiting. Any set without an alarm will do.
    model.disks = [(1, DISK_ALARM), (2, DISK_ALARM), (3, 90)]
        .map(|(set, used)| (SetId(set), used))
        .into();
    model.run(1);
    assert_eq!(
        (model.sets_of(busy), model.sets_of(idle)),
        (vec![3], vec![3])
    );
}

#[test]
fn with_shifting_hot_spots_the_planner_converges_on_5_to_50_sets() {
    let mut relieved = 0;
    for seed in 0..6 {
        let mut rng = StdRng::seed_from_u64(seed);
        let sets = [5, 9, 20, 50][seed as usize % 4];
        let mut model = Model::new(sets);
        for _ in 0..sets * 4 {
            let movable = if rng.random_bool(0.2) {
                Movable::Never
            } else {
                Movable::Always
            };
            let max_parts = if movable == Movable::Always && rng.random_bool(0.3) {
                8
            } else {
                1
            };
            model.add(
                rng.random_range(1..=sets),
                rng.random_range(0..8),
                movable,
                max_parts,
            );
        }
        for _ in 0..2 {
            let queues: Vec<QueueId> = model.queues.keys().copied().collect();
            let hot = SetId(rng.random_range(1..=sets));
            for queue in queues {
                let is_hot = model.queues[&queue].1.active.contains(&hot) || rng.random_bool(0.03);
                model.set_load(
                    queue,
                    if is_hot {
                        rng.random_range(20..90)
                    } else {
                        rng.random_range(0..8)
                    },
                );
            }
            let before = model.utilisations().into_iter().max();
            model.run(45);
            let after = model.utilisations().into_iter().max();
            assert!(after <= before, "seed {seed}: from {before:?} to {after:?}");
            relieved += usize::from(after < before);
            assert_eq!(
                model.run(35),
                [],
                "seed {seed}: constant load causes no steps"
            );
        }
    }
    assert!(relieved >= 8, "{relieved}");
}

#[test]
fn queues_leave_saturated_disks_only_for_other_disks() {
    for (nodes, expected) in [(3, [1, 1, 1, 1]), (5, [1, 1, 1, 1]), (6, [1, 1, 4, 4])] {
        let mut model = Model {
            disk_cost: 10,
            ..Model::new(nodes)
        };
        let queues = [(); 4].map(|()| model.add(1, 4, Movable::Always, 1));
        model.run(5);
        let mut sets = queues.map(|queue| model.sets_of(queue)[0]);
        sets.sort_unstable();
        assert_eq!(sets, expected);
        assert_eq!(model.run(90), []);
    }
}

#[test]
fn with_disks_that_sets_share_the_planner_converges() {
    let mut relieved = 0;
    for seed in 0..24 {
        let (mut rng, nodes) = (
            StdRng::seed_from_u64(seed),
            [6, 7, 9, 12][seed as usize % 4],
        );
        let mut model = Model {
            disk_cost: rng.random_range(1..6),
            ..Model::new(nodes)
        };
        for _ in 0..rng.random_range(2..30) {
            model.add(
                rng.random_range(1..=2),
                rng.random_range(1..8),
                Movable::Always,
                1,
            );
        }
        let before = model.disk_demands().into_values().max();
        model.run(70);
        let after = model.disk_demands().into_values().max();
        assert!(after <= before, "seed {seed}: from {before:?} to {after:?}");
        relieved += usize::from(after < before);
        assert_eq!(
            model.run(35),
            [],
            "seed {seed}: constant load causes no steps"
        );
    }
    assert!(relieved >= 12, "{relieved}");
}

#[test]
fn a_queue_that_keeps_a_disk_busy_by_itself_stays() {
    let mut model = Model {
        disk_cost: 10,
        ..Model::new(6)
    };
    model.add(2, 12, Movable::Always, 1);
    for set in 1..=6 {
        model.add(set, 1, Movable::Never, 1);
    }
    assert_eq!(model.run(90), []);
}

#[test]
fn waiting_publishers_make_a_set_hot_unless_its_disks_explain_them() {
    for (disk_cost, steps) in [(1, 1), (10, 0)] {
        let mut model = Model {
            disk_cost,
            ..Model::new(3)
        };
        (0..4).for_each(|_| _ = model.add(1, 4, Movable::Always, 1));
        assert_eq!(model.run(2), []);
        let mut history = LoadHistory::new(model.now, WINDOW);
        history.record(
            LoadReport {
                blocked_by: vec![SetId(1)],
                ..LoadReport::default()
            },
            model.now,
        );
        let mut view = model.view();
        view.sets[0].blocking = history.blocking()[&SetId(1)];
        assert_eq!(plan(&view, &model.damping, &[], model.now).len(), steps);
    }
}

#[test]
fn a_queue_returns_when_its_home_zone_has_been_healthy_for_five_windows() {
    let mut model = Model::new(3);
    let queue = model.add_with_home(1, 5, "c");
    for homes in ["abc", "abC", "abc"] {
        model.homes = homes;
        assert_eq!(model.run(4), []);
    }
    let steps = model.run(60);
    assert!(
        matches!(&steps[..], [(_, step)] if step.remedy == Remedy::Return),
        "{steps:?}"
    );
    assert_eq!(model.sets_of(queue), [3]);
}

#[test]
fn load_moves_a_queue_only_within_its_home_zone_but_a_full_disk_moves_it_out() {
    let mut model = Model::new(4);
    model.homes = "abca";
    let queues = [45, 45].map(|load| model.add_with_home(1, load, "a"));
    model.add(4, 10, Movable::Never, 1);
    model.run(10);
    assert_eq!(model.utilisations(), [45, 0, 0, 55]);
    model.disks.extend([(SetId(1), 90), (SetId(4), 90)]);
    model.run(1);
    assert_eq!([model.utilisations()[0], model.utilisations()[3]], [0, 10]);
    model.disks.extend([(SetId(1), 10), (SetId(4), 10)]);
    assert_eq!(model.run(25), []);
    model.run(60);
    assert!(
        queues
            .iter()
            .all(|queue| [1, 4].contains(&model.sets_of(*queue)[0]))
    );
}
