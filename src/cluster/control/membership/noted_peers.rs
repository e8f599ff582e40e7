//! The members, as this node last knew them. A starting node needs them before it can read its replica of the topology, which may be
//! corrupt or outdated. Without the note, it knows only the members at the time that it joined.
//!
//! The note is the file `peers` beside the topology's log. Each member has a line with its ID, its incarnation, `true` if it votes in the
//! topology or else `false`, and its address.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::options::replica_dir;
use crate::sets::Cluster;
use leveret_base::{NodeId, SetId};
use leveret_log::{Disk, LogError, OsDisk, read_note, write_note};
use leveret_topology::{Formation, TOPOLOGY_VOTERS};

const FILE: &str = "peers";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NotedPeer {
    pub node: NodeId,
    pub incarnation: u64,
    pub is_voter: bool,
    pub address: String,
}

impl NotedPeer {
    fn line(&self) -> String {
        let Self {
            node,
            incarnation,
            is_voter,
            address,
        } = self;
        format!("{node} {incarnation} {is_voter} {address}\n")
    }

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(4, ' ');
        Some(Self {
            node: NodeId(fields.next()?.parse().ok()?),
            incarnation: fields.next()?.parse().ok()?,
            is_voter: fields.next()?.parse().ok()?,
            address: fields.next()?.to_owned(),
        })
    }
}

/// Returns the members. If the note is missing or corrupt, they are those of the formation.
pub(crate) fn load(disk: &dyn Disk, topology_dir: &Path, formation: &Formation) -> Vec<NotedPeer> {
    if let Ok(Some(bytes)) = read_note(disk, topology_dir, FILE) {
        let text = String::from_utf8_lossy(&bytes);
        return text.lines().filter_map(NotedPeer::parse).collect();
    }
    let members = formation.nodes.iter().enumerate();
    let peers = members.map(|(at, node)| NotedPeer {
        node: node.id,
        incarnation: node.incarnation,
        is_voter: at < TOPOLOGY_VOTERS,
        address: node.address.clone(),
    });
    peers.collect()
}

/// Returns whether the node in this data directory has last known of other members.
#[must_use]
pub fn has_noted_peers(data_dir: &Path, formation: &Formation) -> bool {
    load(&OsDisk, &replica_dir(data_dir, SetId::TOPOLOGY), formation).len() > 1
}

fn current(cluster: &Cluster) -> Vec<NotedPeer> {
    let voters = cluster.topology_group().members().voters;
    cluster.topology().read(|topology| {
        let peers = topology.members().nodes().map(|node| NotedPeer {
            node: node.id,
            incarnation: node.incarnation,
            is_voter: voters.contains_key(&node.id),
            address: node.address.clone(),
        });
        peers.collect()
    })
}

/// Keeps the note up to date. Runs until the node stops.
pub async fn note_peers(cluster: Arc<Cluster>) {
    let (set, options) = (SetId::TOPOLOGY, cluster.options());
    let files = options.group_options(set);
    let formation = &options.membership.formation;
    let mut noted = load(&*files.disk, &files.dir, formation);
    loop {
        let peers = current(&cluster);
        // A node that has always been alone needs no note.
        if peers != noted && peers.len().max(noted.len()) > 1 {
            let (disk, dir) = (Arc::clone(&files.disk), files.dir.clone());
            let text: String = peers.iter().map(NotedPeer::line).collect();
            let write = move || write_note(&*disk, &dir, FILE, text.as_bytes());
            match tokio::task::spawn_blocking(write).await {
                Ok(Ok(())) => noted = peers,
                Ok(Err(error @ LogError::Poisoned)) => (files.on_fatal)(set, &error.to_string()),
                // The disk alarm reports a full disk, and the next check tries again.
                _ => {}
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
