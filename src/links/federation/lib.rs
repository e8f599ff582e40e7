//! Federation, with the parameters, policies and wire behaviour of RabbitMQ's plugin. A link joins one local exchange or queue to one
//! upstream, as an AMQP 0-9-1 client of that upstream.
//!
//! - `upstream`: the parameters. `link`: the links that parameters and policies define.
//! - `worker`: restarts one link. `exchange_link` and `queue_link`: one connection of a link. `bindings`, `headers`: what they send.
//! - `status`: a link's state, for the API.
//!
//! A link runs on the leader of a broker set, so it moves to another node as fast as a Raft election. A link stores nothing in this
//! cluster: it reads its progress from the upstream.

mod bindings;
mod exchange_link;
mod headers;
mod link;
mod queue_link;
mod status;
mod upstream;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use leveret_core::{Broker, next_change};
use leveret_runtime::BoxedTask;

pub use link::{LinkDefinition, LinkKey, LinkKind, POLICY_KEYS, defined_links, upstreams_of};
pub use status::{LinkProgress, LinkState, LinkView};
pub use upstream::{UPSTREAM_SETS, UPSTREAMS, Upstream, set_members};

use status::LinkStatus;
use worker::{LinkWorker, Order};

/// The minimum time between two scans of the topology.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(50);

struct RunningLink {
    definition: Arc<LinkDefinition>,
    status: Arc<LinkStatus>,
    orders: watch::Sender<Order>,
    task: JoinHandle<()>,
}

/// The federation links that run on this node.
pub struct Federation {
    node: Arc<Broker>,
    links: Mutex<BTreeMap<LinkKey, RunningLink>>,
}

impl Federation {
    /// Creates an empty registry.
    #[must_use]
    pub fn new(node: Arc<Broker>) -> Arc<Self> {
        Arc::new(Self {
            node,
            links: Mutex::default(),
        })
    }

    /// Returns the links that run on this node.
    #[must_use]
    pub fn all(&self) -> Vec<LinkView> {
        self.links
            .lock()
            .values()
            .map(|link| link.status.view(&link.definition))
            .collect()
    }

    /// Restarts a link. Returns false if it does not run on this node.
    pub fn restart(&self, vhost: &str, id: &str) -> bool {
        let links = self.links.lock();
        let link = links
            .iter()
            .find(|(key, _)| key.vhost == vhost && key.id() == id);
        link.map(|(_, link)| {
            link.orders
                .send_replace(Order::Run(Arc::clone(&link.definition)))
        })
        .is_some()
    }

    fn reconcile(&self, defined: &BTreeMap<LinkKey, Arc<LinkDefinition>>) {
        let mut owned = self.node.cluster.led_sets();
        owned.push(self.node.cluster.local());
        let mut links = self.links.lock();
        links.retain(|key, link| {
            match defined.get(key) {
                Some(definition) if !owned.contains(&definition.set) => {
                    link.orders.send_replace(Order::HandOver);
                    return false;
                }
                Some(definition) if !definition.has_same_settings(&link.definition) => {
                    link.definition = Arc::clone(definition);
                    link.orders.send_replace(Order::Run(Arc::clone(definition)));
                }
                Some(_) => {}
                None => {
                    link.orders.send_replace(Order::Remove);
                    return false;
                }
            }
            !link.task.is_finished()
        });
        for (key, definition) in defined
            .iter()
            .filter(|(_, definition)| owned.contains(&definition.set))
        {
            if !links.contains_key(key) {
                links.insert(key.clone(), self.start(definition));
            }
        }
    }

    fn start(&self, definition: &Arc<LinkDefinition>) -> RunningLink {
        let (orders, receiver) = watch::channel(Order::Run(Arc::clone(definition)));
        let status = Arc::new(LinkStatus::new());
        let worker = LinkWorker {
            node: Arc::clone(&self.node),
            definition: Arc::clone(definition),
            status: Arc::clone(&status),
        };
        let task = self
            .node
            .supervisor
            .spawn("federation link", worker.run(receiver));
        RunningLink {
            definition: Arc::clone(definition),
            status,
            orders,
            task,
        }
    }
}

/// Starts and stops links to match the parameters and policies, until the node stops.
pub fn run(federation: Arc<Federation>) -> BoxedTask {
    Box::pin(async move {
        let node = &federation.node;
        loop {
            let changed = next_change(&node.cluster);
            federation.reconcile(&node.topology().read(defined_links));
            tokio::select! {
                biased;
                () = node.supervisor.stopping() => return,
                () = changed => tokio::time::sleep(SCAN_INTERVAL_MIN).await,
            }
        }
    })
}
