//! Recognises a data folder that is an older copy: a disk put back as it was last night, while the cluster went on.
//!
//! Need: such a node has forgotten entries that it acknowledged, and votes; it must not count as who it was. Shape: before
//! anything of it starts, the others are asked in which incarnation they know it, and which entries the sets they lead know it
//! to have. What it lacks of these makes its replicas damaged ones, which are had anew ([`leveret_raft::regrow`]).
//! Limits: one question to each, answered within [`ANSWER_LIMIT`] or not at all: when all start at once nobody knows.
//! Not here: a whole cluster from a backup ([`super::restore`]).

use std::path::Path;
use std::time::Duration;

use super::formation::Membership;
use super::start::Cluster;
use crate::flow::peer::Links;
use crate::flow::peer::control::{Ask, Told};
use leveret_base::{HashMap, NodeId, SetId};
use leveret_raft::HAD_MORE;

const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// What others know of a node that starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownToPeers {
    /// Its latest incarnation.
    pub incarnation: u64,
    /// The last entry of each set that it is known to have on disk.
    pub held: HashMap<SetId, u64>,
}

impl KnownToPeers {
    /// The data folder is an older copy: of a set that this node led, or whose leader is new, nobody knows what it had.
    pub fn of_all(&mut self, data_dir: &Path) {
        let replicas = std::fs::read_dir(data_dir.join("sets"))
            .into_iter()
            .flatten();
        let names = replicas.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        for set in names.filter_map(|name| name.parse().ok()) {
            self.held.entry(SetId(set)).or_insert(HAD_MORE);
        }
    }
}

/// Asks all members but this one.
pub async fn seen(links: &Links, membership: &Membership) -> KnownToPeers {
    let own = membership.node;
    let others = membership.formation.nodes.iter();
    let others = others.filter(|node| node.id != own && !node.address.is_empty());
    let asked = others.map(|node| async {
        let answer = links.control(&node.address, Ask::Seen { node: own }.encode());
        let answer = tokio::time::timeout(ANSWER_LIMIT, answer)
            .await
            .ok()?
            .ok()?;
        match Told::decode(&answer) {
            Ok(Told::Seen { incarnation, held }) => Some((incarnation, held)),
            // A release that does not know the question.
            _ => None,
        }
    });
    let mut seen = KnownToPeers::default();
    let answers = futures_util::future::join_all(asked).await;
    for (incarnation, held) in answers.into_iter().flatten() {
        seen.incarnation = seen.incarnation.max(incarnation);
        for (set, index) in held {
            let last = seen.held.entry(set).or_default();
            *last = index.max(*last);
        }
    }
    seen
}

impl Cluster {
    /// Answers [`Ask::Seen`].
    pub(super) fn seen_of(&self, node: NodeId) -> Told {
        let record = self.topology.read(|topology| topology.node(node).cloned());
        let sets = self
            .sets()
            .filter_map(|(set, handle)| Some((set, handle.group()?)));
        let groups = sets.chain([(SetId::TOPOLOGY, &self.topology_group)]);
        let led = groups.filter(|(_, group)| group.is_leader());
        let held = led.filter_map(|(set, group)| {
            let held = group.replication().get(&node).copied().flatten()?;
            Some((set, held))
        });
        Told::Seen {
            incarnation: record.map_or(0, |record| record.incarnation),
            held: held.collect(),
        }
    }
}
