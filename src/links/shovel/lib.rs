//! Shovels, which move messages from a source to a destination. A dynamic shovel is defined by a runtime parameter of the `shovel`
//! component, and the web UI's "move messages" creates one. A static shovel runs on each node whose configuration has it.
//!
//! - `definition`, `parse`, `parse_static`: the definition and its parsing.
//! - `worker`, `transfer`, `forward`: running one shovel between two [`leveret_endpoint::Endpoint`]s.
//! - `status`: the state of a running shovel; `results`: the totals of finished ones.
//!
//! A dynamic shovel runs on the node that [`RunnerAssignments`] names. With `on-confirm`, a message leaves its source only after the
//! destination has confirmed it, so a failure can duplicate messages but never lose them. A shovel's memory is bounded by its prefetch,
//! which is never unlimited.
//!
//! Parameter storage, authorisation and JSON are in other layers.

mod definition;
#[cfg(test)]
mod definition_test;
mod forward;
mod parse;
mod parse_static;
mod results;
mod status;
mod transfer;
mod worker;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use leveret_amqp::AMQPValue;
use leveret_api_types::shovels::EndedShovel;
use leveret_base::erlang::ErlangTerm;
use leveret_core::{Broker, BrokerEvent, RunnerAssignments};
use leveret_runtime::BoxedTask;

pub use definition::{InvalidDefinition, ShovelDefinition, ShovelDestination, ShovelSource};
pub use parse_static::IGNORED_SETTINGS;
pub use status::ShovelView;

use results::ShovelResults;
use status::ShovelStatus;
use worker::ShovelWorker;

/// The runtime parameter component for shovels.
pub const COMPONENT: &str = "shovel";
/// The interval at which this node checks whether it should still run its shovels.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Vhost and name.
type ShovelKey = (String, String);

/// Returns `static` or `dynamic`. A static shovel has the empty vhost.
#[must_use]
pub fn shovel_type(vhost: &str) -> &'static str {
    if vhost.is_empty() {
        "static"
    } else {
        "dynamic"
    }
}

/// A shovel's definition as it was written.
#[derive(Clone, PartialEq)]
enum ShovelOrigin {
    Parameter(AMQPValue),
    Static(ErlangTerm),
}

struct RunningShovel {
    origin: ShovelOrigin,
    status: Arc<ShovelStatus>,
    stop: CancellationToken,
}

/// The shovels that run on this node.
pub struct Shovels {
    node: Arc<Broker>,
    assignments: RunnerAssignments,
    /// Whether queues must already exist, unless a definition specifies otherwise.
    predeclared: bool,
    statics: BTreeMap<String, ErlangTerm>,
    table: Mutex<BTreeMap<ShovelKey, RunningShovel>>,
    results: Arc<ShovelResults>,
}

impl Shovels {
    /// Creates a registry with the node's static shovels by name. `predeclared` requires queues to exist already
    /// (`shovel.topology.predeclared`).
    #[must_use]
    pub fn new(
        node: Arc<Broker>,
        predeclared: bool,
        statics: BTreeMap<String, ErlangTerm>,
    ) -> Arc<Self> {
        Arc::new(Self {
            assignments: RunnerAssignments::new(Arc::clone(&node.cluster), COMPONENT),
            node,
            predeclared,
            statics,
            table: Mutex::default(),
            results: Arc::default(),
        })
    }

    /// Returns the shovels that finished or were stopped on this node, most recent first. Their `node` is empty.
    #[must_use]
    pub fn finished(&self) -> Vec<EndedShovel> {
        self.results.all()
    }

    /// Returns the shovels running on this node, ordered by vhost and name.
    #[must_use]
    pub fn all(&self) -> Vec<ShovelView> {
        let table = self.table.lock();
        let rows = table.iter();
        rows.map(|((vhost, name), running)| running.status.view(vhost, name))
            .collect()
    }

    /// Restarts a shovel. Returns false if it is not running on this node.
    pub fn restart(&self, vhost: &str, name: &str) -> bool {
        let key = (vhost.to_owned(), name.to_owned());
        let mut table = self.table.lock();
        let Some(old) = table.remove(&key) else {
            return false;
        };
        old.stop.cancel();
        let started = self.start(&key, old.origin);
        table.insert(key, started);
        true
    }

    fn is_defined(&self, vhost: &str, name: &str) -> bool {
        let topology = self.node.topology();
        topology.read(|topology| {
            topology
                .parameter_table()
                .parameter(COMPONENT, vhost, name)
                .is_some()
        })
    }

    /// Returns the shovels that this node should run.
    fn desired(&self) -> BTreeMap<ShovelKey, ShovelOrigin> {
        self.node.topology().read(|topology| {
            let shovels = topology.parameter_table().parameters_of(COMPONENT);
            let shovels = shovels.filter(|(key, _)| self.assignments.runs_here(topology, key));
            let owned = shovels.map(|((_, vhost, name), value)| {
                (
                    (vhost.clone(), name.clone()),
                    ShovelOrigin::Parameter(value.clone()),
                )
            });
            let statics = self.statics.iter().map(|(name, term)| {
                (
                    (String::new(), name.clone()),
                    ShovelOrigin::Static(term.clone()),
                )
            });
            owned.chain(statics).collect()
        })
    }

    fn reconcile(&self) {
        let desired = self.desired();
        let mut table = self.table.lock();
        table.retain(|(vhost, name), running| {
            let current = desired.get(&(vhost.clone(), name.clone()));
            let unchanged = current == Some(&running.origin);
            if !unchanged {
                let reason = match current {
                    Some(_) => "its definition changed, so it restarts",
                    None if self.is_defined(vhost, name) => {
                        "another node takes it over, or this node has lost contact with the cluster"
                    }
                    None => "it was deleted",
                };
                tracing::info!(vhost, name, "shovel stopped on this node: {reason}");
                running.stop.cancel();
                self.node.emit(|| {
                    BrokerEvent::new("shovel.worker.removed")
                        .text("vhost", vhost)
                        .text("name", name)
                });
            }
            unchanged
        });
        for (key, origin) in desired {
            if let Entry::Vacant(slot) = table.entry(key) {
                let started = self.start(slot.key(), origin);
                slot.insert(started);
            }
        }
    }

    fn start(&self, (vhost, name): &ShovelKey, origin: ShovelOrigin) -> RunningShovel {
        let status = Arc::new(ShovelStatus::default());
        let stop = CancellationToken::new();
        let worker = ShovelWorker {
            node: Arc::clone(&self.node),
            vhost: vhost.clone(),
            name: name.clone(),
            origin: origin.clone(),
            predeclared: self.predeclared,
            status: Arc::clone(&status),
            results: Arc::clone(&self.results),
        };
        let worker_stop = stop.clone();
        self.node
            .supervisor
            .spawn("shovel", worker.run(worker_stop));
        RunningShovel {
            origin,
            status,
            stop,
        }
    }
}

/// Starts and stops shovels to match their parameters, until the node stops.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
pub fn run(shovels: Arc<Shovels>) -> BoxedTask {
    Box::pin(async move {
        tokio::select! {
            () = supervise_shovels(&shovels) => {}
            () = shovels.assignments.run() => {}
        }
    })
}

async fn supervise_shovels(shovels: &Shovels) {
    let node = &shovels.node;
    let mut confirmed = shovels.assignments.confirmations();
    let mut changed = node.topology().changes();
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    loop {
        tokio::select! {
            result = changed.changed() => if result.is_err() { return },
            _ = confirmed.changed() => {}
            _ = ticker.tick() => {}
            () = node.supervisor.stopping() => return,
        }
        shovels.reconcile();
    }
}

// The headers that a shovel adds or removes.
mod header {
    pub const SHOVELLED: &str = "x-shovelled";
    pub const TIMESTAMP: &str = "x-shovelled-timestamp";
    pub const TIMESTAMP_MS: &str = "x-opt-shovelled-timestamp";
    pub const PUBLISHED: &str = "x-published-at";
    pub use leveret_core::MOVED_COUNT as COUNT;
}
