//! The choices that a seed makes before the run starts: the size and the settings of the cluster, its queues, and its long outage.

use std::time::Duration;

use leveret::base::NodeId;
use leveret::cluster::BalanceOptions;
use leveret::model::topology::{NodeProfile, NodeRole, QuorumPlacement, ZoneSettings};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::env_number;
use crate::queues::{self, Queue};

/// `consumer_disconnected_timeout` of every node.
pub const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(5);
/// `leveret.cluster.replace_after` of every node, except in an upgrade.
const REPLACE_AFTER: Duration = Duration::from_secs(6);
/// The time over which the controller averages load.
pub const WINDOW: Duration = Duration::from_millis(1200);
/// The publishes and deliveries per second at which a broker set is fully utilised. Work takes no simulated time.
pub const SET_CAPACITY: u64 = 200;

/// The kind of a run. The remainder of the seed divided by 8 selects it, so any eight consecutive seeds cover all kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// One node with frequent power cuts. No peer can hide what its disk loses.
    Single,
    /// Three nodes that start at an older feature level and are upgraded. Clients use only what every level guarantees.
    Upgrade,
    /// Three nodes.
    Three,
    /// Five to nine nodes.
    Large,
    /// Five or more nodes in three zones, which go through a series of [`Event`]s without other faults.
    Scheduling,
}

/// A change to which the controller must respond in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A queue that may be spread gets more load than its broker set can take. The previous hot spot cools down.
    HotQueue,
    /// The same for two queues of one set that may not be spread.
    HotSet,
    /// All nodes of one zone fail.
    ZoneOutage,
    /// A majority of one broker set fails.
    SetOutage,
    /// The disk of one node fills until it raises the alarm.
    FullDisk,
    /// The load stays constant.
    ConstantLoad,
}

/// An outage that lasts longer than [`DISCONNECTED_TIMEOUT`] and `replace_after`.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// Time from the start of the load.
    pub after: Duration,
    pub duration: Duration,
    pub nodes: usize,
    /// Whether the nodes keep running behind a network partition. Otherwise they are down.
    pub partition: bool,
}

#[derive(Debug)]
pub struct Plan {
    pub is_tiered: bool,
    pub scenario: Scenario,
    /// Number of nodes that form the cluster.
    pub founders: usize,
    /// Number of nodes that the cluster can grow to.
    pub max_nodes: usize,
    /// The ID of the first founder.
    first_id: u64,
    /// Number of zones, which the nodes take in turn. With 0, no node has a zone.
    pub zones: usize,
    pub zone_settings: ZoneSettings,
    /// Whether a queue's home is the zone of the node that declares it.
    pub is_client_local: bool,
    /// Number of founders that hold replicas. The other founders are access nodes.
    pub storage_founders: usize,
    pub replicas: usize,
    pub balance: BalanceOptions,
    pub replace_after: Duration,
    pub outage: Option<Outage>,
    pub events: Vec<Event>,
    /// Outages are the only faults, and operators leave the cluster alone. A set that confirms must then also deliver.
    pub only_outage: bool,
    /// Duration of the load and the faults. With events, the time for which constant load must lead to no decision.
    pub load: Duration,
    /// The last queue receives the dead letters of the others.
    pub queues: Vec<Queue>,
    /// Whether the run only measures the costs of a cluster without load.
    pub idle: bool,
    /// For each node, the percentage by which its monotonic clock is fast.
    pub drift: Vec<u32>,
}

impl Plan {
    /// The load lasts for `load`, or until shortly after the outage if that is later.
    pub fn new(seed: u64, load: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0xdead);
        let (kind, idle) = (seed % 8, env_number("SIM_IDLE", 0) > 0);
        let (scenario, founders, max_nodes) = match kind {
            0 => (Scenario::Single, 1, 1),
            1 => (Scenario::Upgrade, 3, 5),
            2 | 3 => (Scenario::Three, 3, 5),
            4 | 5 => {
                let founders: usize = rng.random_range(5..=9);
                (Scenario::Large, founders, founders + 1)
            }
            _ => {
                let founders = env_number("SIM_NODES", rng.random_range(5..=8)) as usize;
                (Scenario::Scheduling, founders, founders)
            }
        };
        let outage = Outage {
            after: Duration::from_millis(rng.random_range(500..4000)),
            duration: REPLACE_AFTER + Duration::from_millis(rng.random_range(3000..7000)),
            nodes: match scenario {
                Scenario::Large => rng.random_range(2..=founders.div_ceil(2)),
                _ => 1,
            },
            partition: scenario == Scenario::Three || rng.random(),
        };
        let outage = matches!(kind, 3 | 4).then_some(outage);
        let outage_end = outage.map(|one| one.after + one.duration + Duration::from_secs(1));
        let has_access_nodes = founders > 5 && !idle && rng.random_bool(0.3);
        let storage_founders = founders - usize::from(has_access_nodes) * (founders / 6);
        // The events need sets that an outage or a full disk leaves alone.
        let may_have_five = match scenario {
            Scenario::Large => true,
            _ => storage_founders >= 8 && !idle,
        };
        let scheduled = scenario == Scenario::Scheduling;
        let failover_after =
            Duration::from_secs(rng.random_range(if scheduled { 3 } else { 1 }..5));
        let mut plan = Self {
            zone_settings: ZoneSettings::default(),
            is_client_local: false,
            is_tiered: seed.is_multiple_of(5),
            scenario,
            founders,
            max_nodes,
            first_id: match scenario {
                Scenario::Upgrade => 1,
                _ => pick(&mut rng, &[1, 1, 1021, 70_000]),
            },
            zones: match scenario {
                Scenario::Scheduling => 3,
                _ => pick(&mut rng, &[0, 0, 2, 3, 3]),
            },
            storage_founders,
            replicas: match may_have_five && rng.random_bool(0.3) {
                true => 5,
                false => 3,
            },
            balance: match idle || (!scheduled && rng.random_bool(0.2)) {
                true => BalanceOptions::default(),
                false => BalanceOptions {
                    window: WINDOW,
                    set_capacity: Some(SET_CAPACITY),
                    failover_after: Some(failover_after),
                    ..BalanceOptions::default()
                },
            },
            replace_after: match scenario {
                Scenario::Upgrade => Duration::from_secs(600),
                _ => REPLACE_AFTER,
            },
            outage,
            events: choose_events(&mut rng, kind),
            only_outage: scheduled || (outage.is_some() && rng.random_bool(0.4)),
            load: load.max(outage_end.unwrap_or_default()),
            queues: match scheduled {
                true => queues::choose_for_scheduling(&mut rng, storage_founders),
                false => queues::choose(&mut rng, scenario == Scenario::Upgrade),
            },
            idle,
            drift: match !idle && rng.random() {
                true => (0..=max_nodes)
                    .map(|_| pick(&mut rng, &[0, 0, 2, 10]))
                    .collect(),
                false => vec![0; max_nodes + 1],
            },
        };
        if plan.zones > 0 && !idle && !plan.upgrades() && rng.random() {
            plan.choose_homes(&mut rng);
        }
        plan
    }

    fn choose_homes(&mut self, rng: &mut StdRng) {
        let zones = self.zones;
        self.zone_settings = ZoneSettings {
            quorum: pick(rng, &[QuorumPlacement::Spread, QuorumPlacement::Home]),
            main_zone: Some(zone_name(rng.random_range(0..zones))),
        };
        // A hot spot needs more sets than one zone has, so some queues must have no home.
        self.is_client_local = self.scenario != Scenario::Scheduling && rng.random();
        for queue in self.queues.iter_mut().skip(1) {
            queue.home_zone = rng
                .random_bool(0.5)
                .then(|| zone_name(rng.random_range(0..zones)));
        }
    }

    pub fn upgrades(&self) -> bool {
        self.scenario == Scenario::Upgrade
    }

    /// Index of the extra node on which backups are restored after the run.
    pub fn restore_node(&self) -> usize {
        self.max_nodes
    }

    /// Index of the queue that receives dead letters. Clients publish to all queues before it.
    pub fn dead_letter_queue(&self) -> usize {
        self.queues.len() - 1
    }

    pub fn founder_id(&self, at: usize) -> NodeId {
        NodeId(self.first_id + at as u64)
    }

    pub fn zone(&self, at: usize) -> Option<usize> {
        at.checked_rem(self.zones)
    }

    pub fn is_storage(&self, at: usize) -> bool {
        !(self.storage_founders..self.founders).contains(&at)
    }

    pub fn profile(&self, at: usize) -> NodeProfile {
        NodeProfile {
            zone: self.zone(at).map(zone_name),
            role: match self.is_storage(at) {
                true => NodeRole::Storage,
                false => NodeRole::Access,
            },
            replicas: self.replicas,
            ..NodeProfile::default()
        }
    }
}

fn zone_name(zone: usize) -> String {
    format!("z{}", zone + 1)
}

pub fn pick<T: Copy>(rng: &mut StdRng, items: &[T]) -> T {
    *items.choose(rng).expect("there is an item to pick")
}

fn choose_events(rng: &mut StdRng, kind: u64) -> Vec<Event> {
    let mut events = match kind {
        6 => vec![Event::HotQueue, Event::ZoneOutage],
        7 => vec![Event::HotQueue, Event::SetOutage, Event::FullDisk],
        _ => return Vec::new(),
    };
    events.shuffle(rng);
    // A publisher stays with one partition for about a window at the simulated rates, so the load of a spread queue is not constant.
    events.extend([Event::HotSet, Event::ConstantLoad]);
    events
}
