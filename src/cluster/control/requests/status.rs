//! The text of `leveret cluster status`: lines of tab-separated fields, of which the first is the line's kind.
//!
//! The command line formats the lines and ignores kinds that it does not know. The fields of an existing kind are a released interface.

use std::sync::Arc;

use crate::membership::state_name;
use crate::sets::Cluster;
use crate::sets::conditions::SetCondition;
use leveret_base::{NodeId, SetId};
use leveret_topology::{
    NodeProfile, NodeRole, PartState, QueueRecord, QueueTransfer, Topology, ZoneSettings,
};

/// Precedes the two hexadecimal digits of a control character. It is a control character itself, so that all other text stays unchanged.
const ESCAPE: char = '\u{10}';

/// Encodes the control characters of a text, so that it stays one field of one line.
fn escape(text: &str) -> String {
    let encode = |character: char| match character.is_control() {
        true => format!("{ESCAPE}{:02x}", u32::from(character)),
        false => character.to_string(),
    };
    text.chars().map(encode).collect()
}

/// Returns the original text of a field of a status line.
#[must_use]
pub fn unescape_status_field(field: &str) -> String {
    let mut pieces = field.split(ESCAPE);
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let code = piece
            .get(..2)
            .and_then(|digits| u8::from_str_radix(digits, 16).ok());
        text.push(code.map_or(ESCAPE, char::from));
        text += code.map_or(piece, |_| &piece[2..]);
    }
    text
}

/// Returns the name of a partition's state, as commands and the API show it.
#[must_use]
pub const fn part_state_name(state: PartState) -> &'static str {
    match state {
        PartState::Active | PartState::Staying => "active",
        PartState::Draining => "draining",
        PartState::Incoming => "incoming",
    }
}

/// Returns the number of queues with a partition in a broker set. MQTT's shards do not count, because no list of queues shows them.
#[must_use]
pub fn listed_queues_in(topology: &Topology, set: SetId) -> u64 {
    let queues = topology.queue_table();
    let shards = topology.mqtt().all_shards().flat_map(|shards| shards.all());
    let shards = shards.filter(|id| queues.get(*id).is_some_and(|shard| shard.has_part_in(set)));
    queues
        .partitions_in(set)
        .saturating_sub(shards.count() as u64)
}

fn queue_line(kind: &str, queue: &QueueRecord) -> String {
    let parts = queue.parts.iter();
    let parts = parts.map(|part| format!("{} {}", part.set, part_state_name(part.state)));
    let parts = parts.collect::<Vec<_>>().join(", ");
    let (vhost, name) = (escape(&queue.vhost), escape(&queue.name));
    format!("{kind}\t{vhost}\t{name}\t{parts}\n")
}

fn placement_lines(topology: &Topology) -> String {
    let sets = topology.members().sets().map(|set| {
        let members: Vec<String> = set.members.iter().map(NodeId::to_string).collect();
        let (members, queues) = (members.join(","), listed_queues_in(topology, set.id));
        format!("set\t{}\t{members}\t{}\t{queues}\n", set.id, set.leader)
    });
    let spread = topology.queues().filter(|queue| queue.parts.len() > 1);
    let transfers = topology.transfers().all().filter_map(|transfer| {
        let QueueTransfer {
            queue,
            from,
            to,
            copied_bytes,
            total_bytes,
            ..
        } = transfer;
        let (vhost, name) = topology
            .queue_by_id(queue)
            .map(|queue| (escape(&queue.vhost), escape(&queue.name)))?;
        Some(format!(
            "move\t{vhost}\t{name}\t{from}\t{to}\t{copied_bytes}\t{total_bytes}\n"
        ))
    });
    sets.chain(spread.map(|queue| queue_line("queue", queue)))
        .chain(transfers)
        .chain(
            topology
                .scheduling()
                .pinned()
                .filter_map(|id| topology.queue_by_id(id))
                .map(|queue| queue_line("pin", queue)),
        )
        .collect()
}

/// A figure that is not known is an empty field.
fn load_line(condition: &SetCondition) -> String {
    let load = condition.load;
    let figures = [
        load.map(|load| load.utilisation),
        load.map(|load| load.rate),
        load.map(|load| load.commit_micros),
        load.map(|load| load.live_bytes),
        load.map(|load| load.log_bytes),
        condition.disk_used.map(u64::from),
    ];
    let figures = figures.map(|figure| figure.map_or_else(String::new, |known| known.to_string()));
    let (set, state) = (condition.set, condition.state.name());
    format!("load\t{set}\t{state}\t{}\n", figures.join("\t"))
}

/// Describes the cluster for an operator.
pub(crate) struct StatusReport {
    cluster: Arc<Cluster>,
}

impl StatusReport {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
        }
    }

    /// Returns the cluster's status: its nodes, broker sets, queue placement and scheduling, followed by the report of each reachable node.
    pub(super) async fn status(&self) -> String {
        let nodes: Vec<_> = self
            .cluster
            .topology()
            .read(|topology| topology.members().nodes().cloned().collect());
        let reports = nodes
            .iter()
            .map(|node| self.cluster.reports().report_of(node.id));
        let reports = futures_util::future::join_all(reports).await;
        let mut stalled = self.cluster.monitor().health().stalled();
        stalled.extend(
            self.cluster
                .monitor()
                .is_stalled()
                .then(|| self.cluster.node()),
        );
        let mut text = String::new();
        for (node, report) in nodes.iter().zip(&reports) {
            let availability = if report.is_some() && !stalled.contains(&node.id) {
                "up"
            } else {
                "away"
            };
            let state = state_name(node.state);
            text += &format!(
                "node\t{}\t{}\t{}\t{state}\t{availability}\n",
                node.id, node.name, node.address
            );
        }
        text += &self.zone_lines();
        text += &self.cluster.topology().read(placement_lines);
        text += &self.scheduling_lines();
        text.extend(reports.into_iter().flatten().map(|report| report.0));
        text
    }

    fn scheduling_lines(&self) -> String {
        let (mode, waiting) = self.cluster.reports().balance_status();
        let (mode, waiting) = (mode.unwrap_or_default(), waiting.unwrap_or_default());
        let mut text = format!("balance\t{mode}\t{waiting}\n");
        text.extend(
            self.cluster
                .reports()
                .set_conditions()
                .iter()
                .map(load_line),
        );
        let summary = self.cluster.load().summary().unwrap_or_default();
        for (node, used) in summary.nodes.iter().filter(|(_, used)| used.is_measured()) {
            text += &format!(
                "resource\t{node}\t{}\t{}\t{}\n",
                used.cpu, used.disk_used, used.disk_free
            );
        }
        for decision in self.cluster.load().decisions() {
            text += &format!("decision\t{}\t{}\n", decision.at.0, escape(&decision.text));
        }
        text
    }
}

impl StatusReport {
    /// Returns a line of `leveret cluster status` with each node's zone and role, if any node has a zone or is an access node.
    /// Further lines have the settings for zones, and the home zones of the sets.
    pub(super) fn zone_lines(&self) -> String {
        self.cluster.topology().read(|topology| {
            let profiles = &topology.members().layout().profiles;
            let is_plain = |one: &NodeProfile| one.zone.is_none() && one.role == NodeRole::Storage;
            if profiles.values().all(is_plain) {
                return String::new();
            }
            let lines = profiles.iter().map(|(node, profile)| {
                let zone = profile.zone.as_deref().unwrap_or_default();
                format!("zone\t{node}\t{zone}\t{}\n", profile.role.name())
            });
            let ZoneSettings { quorum, main_zone } = &topology.members().layout().zones;
            let settings = format!(
                "zoning\t{}\t{}\n",
                quorum.name(),
                main_zone.as_deref().unwrap_or_default()
            );
            let homes = topology
                .members()
                .sets()
                .filter_map(|set| Some(format!("home\t{}\t{}\n", set.id, set.home_zone.as_ref()?)));
            lines.chain([settings]).chain(homes).collect()
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_name_stays_one_field_and_only_control_characters_change() {
        for name in ["a\tb\nnode\t9", "\u{10}09", "\r\u{85}é", "\u{1b}[2J"] {
            let field = escape(name);
            assert!(!field.contains(['\t', '\n', '\r', '\u{1b}']), "{field:?}");
            assert_eq!(unescape_status_field(&field), name);
        }
        assert_eq!(escape(r"C:\temp 100%09"), r"C:\temp 100%09");
        // An earlier release does not escape.
        assert_eq!(unescape_status_field("a\u{10}zé"), "a\u{10}zé");
    }
}
