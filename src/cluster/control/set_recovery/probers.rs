//! Remembers which nodes have probed this one. A member that joined while this node was down is known to it in no other way.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use leveret_base::NodeId;
use leveret_replication::peer::NodeIdentity;

/// Every running member probes a node within this time of that node's start.
const FIRST_PROBE_MAX: Duration = Duration::from_secs(5);
/// In a large cluster, a member probes each healthy node only in turn.
const PROBE_AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct Probers {
    since: Instant,
    last_probes: Mutex<BTreeMap<NodeId, (String, Instant)>>,
}

impl Probers {
    pub fn new() -> Self {
        Self {
            since: Instant::now(),
            last_probes: Mutex::default(),
        }
    }

    pub fn record(&self, sender: NodeIdentity) {
        let mut probes = self.last_probes.lock();
        probes.insert(sender.node, (sender.name, Instant::now()));
        probes.retain(|_, (_, at)| at.elapsed() < PROBE_AGE_MAX);
    }

    /// Fails if a node may be running that has joined after the last change which this node knows.
    pub fn check_known(&self, is_known: impl Fn(NodeId) -> bool) -> Result<(), String> {
        if self.since.elapsed() < FIRST_PROBE_MAX {
            return Err("this node has just started, and has not heard from every running member yet; try again".to_owned());
        }
        let probes = self.last_probes.lock().clone();
        let newest = probes
            .into_iter()
            .rfind(|(node, (_, at))| at.elapsed() < PROBE_AGE_MAX && !is_known(*node));
        newest.map_or(Ok(()), |(_, (name, _))| {
            Err(format!("{name} joined while this node was absent, and has newer definitions; run the command on {name}"))
        })
    }
}
