//! The records of the cluster's nodes and broker sets.
//!
//! They give every node the same view of the members, their addresses and their replicas. A node ID is never reused, even for a node that
//! returns under its old name with an empty data directory. A broker set has at least one member, all its members are known nodes, and its
//! preferred leader is one of them.
//!
//! The records do not show whether a node is alive, or which node actually leads.

pub(crate) mod layout;
pub(crate) mod retirement;
pub(crate) mod table;
pub(crate) mod zones;

use super::command::{Removed, TopologyReply};
use super::{RetireSet, Runners, Topology};
use crate::Exchange;
use crate::members::layout::NodeProfile;
use crate::members::zones::ZoneSettings;
use crate::queue::record::{Part, QueueRecord};
use leveret_base::coding::{CodecError, DefaultIsNone, Fixed, Reader, Stored};
use leveret_base::{BrokerError, ClusterLevel, Feature, NodeId, QueueId, SetId};
use leveret_base::{fields, variants};

/// The intended role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Holds its share of the replicas.
    Active,
    /// Hands over its replicas and leaderships, so that it can be taken out of service.
    Draining,
    /// Like `Draining`, but the node is removed from the cluster once it holds nothing.
    Leaving,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// Its id.
    pub id: NodeId,
    /// Its name, `rabbit@host`.
    pub name: String,
    /// Where its peers reach it, `host:port`.
    pub address: String,
    /// Identifies its data directory. A recreated directory makes it a different node.
    pub token: u64,
    /// Highest incarnation that has started; 0 if none has.
    pub incarnation: u64,
    /// Its intended role.
    pub state: NodeState,
}

/// A broker set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetRecord {
    /// Its id, from 1.
    pub id: SetId,
    /// The nodes that hold a replica, ascending.
    pub members: Vec<NodeId>,
    /// The preferred leader.
    pub leader: NodeId,
    /// How often its members were changed.
    pub generation: u64,
    /// Each rank has one set for each storage node. New queues go to rank 0, and the other ranks are spare. Always 0 below feature level 8.
    pub rank: usize,
    /// The zone whose queues it serves, if its nodes have zones (from feature level 8 on).
    pub home_zone: Option<String>,
}

/// The cluster as it was formed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formation {
    /// The cluster's id, not 0.
    pub cluster: u64,
    /// The first nodes.
    pub nodes: Vec<NodeRecord>,
}

impl Formation {
    /// Creates one broker set per node, each with [`SetRecord::REPLICAS`] members and a different leader.
    fn sets(&self) -> impl Iterator<Item = SetRecord> + '_ {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        (0..ids.len()).map(move |at| {
            let ring = ids.iter().cycle().skip(at);
            let mut members: Vec<NodeId> = ring
                .take(SetRecord::REPLICAS.min(ids.len()))
                .copied()
                .collect();
            members.sort_unstable();
            SetRecord {
                id: SetId(at as u32 + 1),
                members,
                leader: ids[at],
                ..SetRecord::default()
            }
        })
    }
}

impl Topology {
    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<TopologyReply, BrokerError> {
        let was_member = self.members.remove_node(node)?;
        let removed = self.close_node(node, u64::MAX);
        if was_member {
            self.version.bump();
        }
        Ok(TopologyReply::Removed(removed))
    }

    /// Deletes the queues owned by the incarnations of `node` up to `incarnation`, and below feature level 7 their non-durable exchanges.
    pub(super) fn close_node(&mut self, node: NodeId, incarnation: u64) -> Removed {
        self.mqtt
            .legacy
            .release_sessions(Some(node), incarnation, self.now);
        let mut removed = Removed::default();
        let is_owned = |queue: &QueueRecord| {
            queue.node == node && queue.incarnation <= incarnation && queue.is_local()
        };
        let owned = self.queues().filter(|queue| is_owned(queue));
        let owned: Vec<QueueId> = owned.map(|queue| queue.id).collect();
        for id in owned {
            self.remove_queue(id, &mut removed);
        }
        self.deleted.remove_where(is_owned);
        if self.has(Feature::ExchangesOutliveTheirNode) {
            return removed;
        }
        let is_owned = |exchange: &Exchange| {
            !exchange.durable && exchange.node == node && exchange.incarnation <= incarnation
        };
        for vhost in self.vhosts.all_mut() {
            vhost.remove_exchanges_where(is_owned, &mut removed);
        }
        removed
    }
}

impl SetRecord {
    /// The highest ID of a broker set. IDs are never reused.
    pub const ID_MAX: u32 = 1_000_000;
    /// The maximum number of broker sets that the controller creates. Below feature level 6, this is also the highest ID.
    pub const COUNT_MAX: usize = 1023;
    /// Number of replicas of a broker set, if there are enough nodes.
    pub const REPLICAS: usize = 3;
}

impl NodeRecord {
    /// Returns true for a record that a removed node created again below feature level 6. It represents no member.
    #[must_use]
    pub fn is_nameless(&self) -> bool {
        self.name.is_empty() && self.token == 0
    }

    /// Returns true if the node is to be removed from the cluster.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.state == NodeState::Leaving || self.is_nameless()
    }
}

impl Formation {
    /// Decodes a formation.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not one.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::get(reader)
    }
}

/// A change to the nodes or the broker sets.
#[derive(Clone, Debug, PartialEq)]
pub enum MembersCommand {
    /// Forms the cluster with its first nodes and their broker sets. Changes nothing if it is already formed. Reply: `Done`.
    Form(Formation),
    /// Adds a node, or updates its address. From feature level 8 on, it also updates the name, unless another node has that.
    /// Reply: `Node`, with the same ID for the same token.
    AddNode {
        name: String,
        address: String,
        token: u64,
    },
    /// Reply: `Removed`, or `Failed` while the node holds a replica.
    RemoveNode { node: NodeId },
    /// Reply: `Done` or `Failed`.
    SetState { node: NodeId, state: NodeState },
    /// Stores a node's zone, role and other placement settings (from feature level 6 on). Reply: `Done`.
    SetProfile { node: NodeId, profile: NodeProfile },
    /// Stores a node's settings for zones (from feature level 8 on). Reply: `Done`.
    SetZoneSettings {
        node: NodeId,
        settings: ZoneSettings,
    },
    /// Declares a node lost, and deletes the objects owned by its incarnations up to this one. Reply: `Removed`.
    CloseNode { node: NodeId, incarnation: u64 },
    /// Creates (ID 0) or replaces a broker set. Reply: `Set` or `Failed`.
    PutSet(SetRecord),
    /// Sets a queue's partitions. Reply: `Queue` or `Failed`.
    SetParts { queue: QueueId, parts: Vec<Part> },
    /// Like `SetParts`, but only if the queue still has the `expected` partitions (from feature level 6 on). Reply: `Queue` or `Failed`.
    ReplaceParts {
        queue: QueueId,
        expected: Vec<Part>,
        parts: Vec<Part>,
    },
    /// Enables a feature level that all members support. Reply: `Done`.
    EnableLevel { level: ClusterLevel },
    /// Takes a step in the retirement of a broker set (from feature level 6 on).
    RetireSet(RetireSet),
    /// Assigns runtime parameters to the nodes that run them (from feature level 6 on). Reply: `Done`.
    AssignRunners(Runners),
}

impl Topology {
    pub(super) fn change_members(
        &mut self,
        command: MembersCommand,
    ) -> Result<TopologyReply, BrokerError> {
        let (has_wide_ids, renames) = (
            self.has(Feature::WideIds),
            self.has(Feature::RenamingOfNodes),
        );
        let (members, version) = (&mut self.members, &mut self.version);
        match command {
            MembersCommand::Form(formation) => {
                members.form(version, &formation);
                Ok(TopologyReply::Done)
            }
            MembersCommand::AddNode {
                name,
                address,
                token,
            } => members.add_node(version, name, address, token, (has_wide_ids, renames)),
            MembersCommand::RemoveNode { node } => self.remove_node(node),
            MembersCommand::SetState { node, state } => {
                members.set_node_state(version, node, state)
            }
            MembersCommand::SetProfile { node, profile } => {
                Ok(members.set_profile(version, node, profile))
            }
            MembersCommand::SetZoneSettings { node, settings } => {
                Ok(members.set_zone_settings(version, node, settings))
            }
            MembersCommand::CloseNode { node, incarnation } => {
                Ok(TopologyReply::Removed(self.close_node(node, incarnation)))
            }
            MembersCommand::PutSet(set) => members.put_set(version, set, has_wide_ids),
            MembersCommand::RetireSet(request) => self.retire_set(request),
            MembersCommand::AssignRunners(runners) => {
                self.parameters.assign_runners(runners);
                version.bump();
                Ok(TopologyReply::Done)
            }
            MembersCommand::SetParts { queue, parts } => self.set_parts(queue, None, parts),
            MembersCommand::ReplaceParts {
                queue,
                expected,
                parts,
            } => self.set_parts(queue, Some(&expected), parts),
            MembersCommand::EnableLevel { level } => {
                self.enable_level(level);
                Ok(TopologyReply::Done)
            }
        }
    }
}

/// A set's record with the fields of feature level 8.
struct WithRankAndHome;

variants!(MembersCommand {
    1 => Form(formation),
    2 => AddNode { name, address, token as Fixed },
    3 => RemoveNode { node },
    4 => SetState { node, state },
    5 => CloseNode { node, incarnation },
    7 => SetParts { queue, parts },
    8 => EnableLevel { level },
    20 => ReplaceParts { queue, expected, parts },
    50 => SetProfile { node, profile },
    70 => RetireSet(request),
    71 => AssignRunners(runners),
    72 => PutSet(set as WithRankAndHome),
    73 => SetZoneSettings { node, settings },
} + {
    6 => [PutSet(SetRecord { id, members, leader, generation, rank: 0, home_zone: None })] (id as Fixed, members, leader, generation),
});
fields!(Formation { cluster as Fixed, nodes });
fields!(NodeRecord { id, name, address, token as Fixed, incarnation, state });
fields!(SetRecord { id as Fixed, members, leader, generation } + { rank, home_zone });
fields!(WithRankAndHome for SetRecord { id as Fixed, members, leader, generation, rank, home_zone as DefaultIsNone });
variants!(NodeState { 0 => Active, 1 => Draining, 2 => Leaving });
