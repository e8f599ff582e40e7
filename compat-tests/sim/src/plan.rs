//! The choices that a seed makes before the run starts: the size of the cluster, its queues, and its long outage.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::queues::{self, Queue};

/// `consumer_disconnected_timeout` of every node.
pub const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(5);
/// `leveret.cluster.replace_after` of every node, except in an upgrade.
const REPLACE_AFTER: Duration = Duration::from_secs(6);

/// The kind of a run. The remainder of the seed divided by 6 selects it, so any six consecutive seeds cover all kinds.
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
    pub scenario: Scenario,
    /// Number of nodes that form the cluster.
    pub founders: usize,
    /// Number of nodes that the cluster can grow to.
    pub max_nodes: usize,
    pub replace_after: Duration,
    pub outage: Option<Outage>,
    /// The outage is the only fault, and operators leave the cluster alone. A set that confirms must then also deliver.
    pub only_outage: bool,
    /// Duration of the load and the faults.
    pub load: Duration,
    /// The last queue receives the dead letters of the others.
    pub queues: Vec<Queue>,
}

impl Plan {
    /// The load lasts for `load`, or until shortly after the outage if that is later.
    pub fn new(seed: u64, load: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0xdead);
        let (scenario, founders, max_nodes) = match seed % 6 {
            0 => (Scenario::Single, 1, 1),
            1 => (Scenario::Upgrade, 3, 5),
            2 | 3 => (Scenario::Three, 3, 5),
            _ => {
                let founders: usize = rng.random_range(5..=9);
                (Scenario::Large, founders, founders + 1)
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
        let outage = matches!(seed % 6, 3 | 4).then_some(outage);
        let outage_end = outage.map(|one| one.after + one.duration + Duration::from_secs(1));
        Self {
            scenario,
            founders,
            max_nodes,
            replace_after: match scenario {
                Scenario::Upgrade => Duration::from_secs(600),
                _ => REPLACE_AFTER,
            },
            outage,
            only_outage: outage.is_some() && rng.random_bool(0.4),
            load: load.max(outage_end.unwrap_or_default()),
            queues: queues::choose(&mut rng, scenario == Scenario::Upgrade),
        }
    }

    pub fn upgrades(&self) -> bool {
        self.scenario == Scenario::Upgrade
    }

    /// Index of the extra node on which backups are restored after the run.
    pub fn restore_node(&self) -> usize {
        self.max_nodes
    }
}
