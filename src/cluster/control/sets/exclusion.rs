//! The nodes that a recovery has declared permanently lost. This node exchanges no entries with them, also after a restart.
//!
//! The list is a file beside the topology's log, because it must be in force while the topology has no quorum. Each renewal of
//! a topology lease carries it in both directions, so a node that has missed the recovery has the list before it serves again.

use std::collections::BTreeSet;
use std::path::Path;

use parking_lot::Mutex;

use leveret_base::coding::{Reader, Writer};
use leveret_base::{NodeId, SetId};
use leveret_log::{Disk, read_note, write_note};
use leveret_raft::RaftError;
use leveret_replication::peer::PeerLinks;

use crate::options::ClusterOptions;
use crate::sets::Cluster;

const FILE: &str = "excluded";

/// Puts the list in the topology's directory into force. Call it before any replica starts.
pub(crate) fn load(
    disk: &dyn Disk,
    topology_dir: &Path,
    links: &PeerLinks,
) -> Result<(), RaftError> {
    let bytes = read_note(disk, topology_dir, FILE);
    let bytes = bytes
        .map_err(|error| RaftError::Log(error.to_string()))?
        .unwrap_or_default();
    let mut reader = Reader::new(&bytes);
    links.exclude_nodes(std::iter::from_fn(|| reader.varint().ok().map(NodeId)));
    Ok(())
}

impl Cluster {
    /// Returns the nodes that a recovery has declared permanently lost.
    #[must_use]
    pub fn excluded_nodes(&self) -> BTreeSet<NodeId> {
        self.options().links.excluded_nodes()
    }

    /// Adds a peer's list to this node's. Returns `None` if that peer or this node is excluded.
    pub(crate) async fn adopt_exclusions(&self, peer: NodeId, nodes: Vec<NodeId>) -> Option<()> {
        let known = self.excluded_nodes();
        if known.contains(&peer) || nodes.contains(&self.node()) {
            return None;
        }
        if nodes.iter().any(|node| !known.contains(node))
            && let Err(error) = exclude(self.options(), nodes).await
        {
            tracing::warn!(
                error,
                "cannot store the list of the nodes that a recovery has declared lost"
            );
        }
        Some(())
    }
}

/// Adds nodes to the list, and stores it.
pub(crate) async fn exclude(options: &ClusterOptions, nodes: Vec<NodeId>) -> Result<(), String> {
    /// Keeps an older list from replacing a newer one.
    static WRITING: Mutex<()> = Mutex::new(());
    let links = options.links.clone();
    links.exclude_nodes(nodes);
    let files = options.group_options(SetId::TOPOLOGY);
    let written = tokio::task::spawn_blocking(move || {
        let _writing = WRITING.lock();
        let mut bytes = Vec::new();
        links
            .excluded_nodes()
            .iter()
            .for_each(|node| bytes.put_varint(node.0));
        write_note(&*files.disk, &files.dir, FILE, &bytes)
    });
    written
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}
