//! The table of the cluster's nodes and broker sets, and the rules for changing it. It knows nothing of queues.

use std::collections::{BTreeMap, BTreeSet};

use crate::members::layout::{CORES_PER_SET, DEFAULT_SETS_PER_NODE_MAX};
use crate::{
    Formation, Layout, NodeProfile, NodeRecord, NodeRole, NodeState, RetireSet, RetirementStep,
    SetRecord, TopologyReply, Version, ZoneSettings, precondition,
};
use leveret_base::coding::{
    CodecError, DefaultIsNone, Fixed, Format, List, Plain, Reader, Stored, put_all,
};
use leveret_base::{BrokerError, NodeId, SetId};

/// The cluster's nodes and broker sets.
#[derive(Debug, Default)]
pub struct MemberTable {
    /// The cluster's id; 0 until it is formed.
    cluster: u64,
    nodes: BTreeMap<NodeId, NodeRecord>,
    /// The highest node ID ever assigned.
    last_node: NodeId,
    layout: Layout,
    sets: BTreeMap<SetId, SetRecord>,
    retiring: BTreeSet<SetId>,
    /// The highest ID of a removed set, or 0.
    highest_removed: SetId,
}

impl MemberTable {
    /// The cluster's id; 0 until it is formed.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// The members, by id.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.values()
    }

    /// A member.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&id)
    }

    /// Returns the name with which a member has joined, if it has one.
    #[must_use]
    pub fn name_of(&self, id: NodeId) -> Option<String> {
        Some(self.node(id)?.name.clone()).filter(|name| !name.is_empty())
    }

    /// Whether a node was a member and has been removed. False for a node that has not joined yet.
    #[must_use]
    pub fn has_left(&self, id: NodeId) -> bool {
        id <= self.last_node && !self.nodes.contains_key(&id)
    }

    /// The broker sets, by id.
    pub fn sets(&self) -> impl Iterator<Item = &SetRecord> {
        self.sets.values()
    }

    /// A broker set.
    #[must_use]
    pub fn set(&self, id: SetId) -> Option<&SetRecord> {
        self.sets.get(&id)
    }

    pub(crate) fn form(&mut self, version: &mut Version, formation: &Formation) {
        if self.cluster != 0 || formation.nodes.is_empty() {
            return;
        }
        self.cluster = formation.cluster;
        for node in &formation.nodes {
            self.last_node = self.last_node.max(node.id);
            self.nodes.insert(node.id, node.clone());
        }
        self.sets = formation.sets().map(|set| (set.id, set)).collect();
        version.bump();
    }

    pub(crate) fn add_node(
        &mut self,
        version: &mut Version,
        name: String,
        address: String,
        token: u64,
        (has_wide_ids, renames): (bool, bool),
    ) -> Result<TopologyReply, BrokerError> {
        let may_rename = renames && self.nodes.values().all(|node| node.name != name);
        if let Some(node) = self.nodes.values_mut().find(|node| node.token == token) {
            let id = node.id;
            if may_rename {
                node.name = name;
                version.bump();
            }
            if node.address != address {
                node.address = address;
                version.bump();
            }
            return Ok(TopologyReply::Node(id));
        }
        let id_max = if has_wide_ids {
            NodeId::MAX
        } else {
            NodeId::NARROW_MAX
        };
        if self.last_node >= id_max {
            return Err(precondition("no node id is left".to_owned()));
        }
        let id = NodeId(self.last_node.0 + 1);
        self.last_node = id;
        // A previous node of this name has lost its data, so it is marked for removal.
        for node in self.nodes.values_mut().filter(|node| node.name == name) {
            node.state = NodeState::Leaving;
        }
        let record = NodeRecord {
            id,
            name,
            address,
            token,
            incarnation: 0,
            state: NodeState::Active,
        };
        self.nodes.insert(id, record);
        version.bump();
        Ok(TopologyReply::Node(id))
    }

    /// Nodes with the skipped IDs count as removed.
    pub(crate) fn skip_node_ids(&mut self, count: u64) {
        self.last_node = NodeId(self.last_node.0 + count).min(NodeId::MAX);
    }

    pub(crate) fn set_node_state(
        &mut self,
        version: &mut Version,
        node: NodeId,
        state: NodeState,
    ) -> Result<TopologyReply, BrokerError> {
        let record = self.nodes.get_mut(&node);
        let record = record.ok_or_else(|| precondition(format!("no node {node}")))?;
        record.state = state;
        version.bump();
        Ok(TopologyReply::Done)
    }

    /// Stores a broker set's record. ID 0 creates a new set.
    pub(crate) fn put_set(
        &mut self,
        version: &mut Version,
        mut set: SetRecord,
        has_wide_ids: bool,
    ) -> Result<TopologyReply, BrokerError> {
        set.members.sort_unstable();
        set.members.dedup();
        let known = set.members.iter().all(|node| self.nodes.contains_key(node));
        if !known || !set.members.contains(&set.leader) {
            return Err(precondition("a set of unknown nodes".to_owned()));
        }
        if set.id == SetId::TOPOLOGY {
            set.id = self.next_set_id();
        }
        let id_max = if has_wide_ids {
            SetRecord::ID_MAX
        } else {
            SetRecord::COUNT_MAX as u32
        };
        if set.id.0 > id_max {
            return Err(precondition("no set id is left".to_owned()));
        }
        if self.was_retired(set.id) {
            return Err(precondition(format!("set {} was removed", set.id)));
        }
        let id = set.id;
        let known = self.sets.get(&id);
        set.generation = known.map_or(0, |known| {
            known.generation + u64::from(known.members != set.members)
        });
        if known != Some(&set) {
            self.sets.insert(id, set);
            version.bump();
        }
        Ok(TopologyReply::Set(id))
    }

    /// The zones and roles of the nodes, and the size and number of the broker sets.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn set_profile(
        &mut self,
        version: &mut Version,
        node: NodeId,
        profile: NodeProfile,
    ) -> TopologyReply {
        if self.nodes.contains_key(&node) {
            self.layout.profiles.insert(node, profile);
            version.bump();
        }
        TopologyReply::Done
    }

    pub(crate) fn set_zone_settings(
        &mut self,
        version: &mut Version,
        node: NodeId,
        settings: ZoneSettings,
    ) -> TopologyReply {
        if self.nodes.contains_key(&node) {
            self.layout.stored_zone_settings.insert(node, settings);
            version.bump();
        }
        TopologyReply::Done
    }

    /// Derives the cluster's values again, after a change of the members or their profiles.
    pub(crate) fn update_layout(&mut self) {
        let (nodes, layout) = (&self.nodes, &mut self.layout);
        layout.profiles.retain(|node, _| nodes.contains_key(node));
        layout
            .stored_zone_settings
            .retain(|node, _| nodes.contains_key(node));
        let staying = nodes.values().filter(|node| !node.is_leaving());
        layout.adopt_zone_settings(staying.clone().map(|node| node.id));
        let profiles: Option<Vec<_>> = staying.map(|node| layout.profiles.get(&node.id)).collect();
        let Some(profiles @ [first, ..]) = profiles.as_deref() else {
            return;
        };
        if profiles.iter().all(|one| one.replicas == first.replicas) {
            layout.replicas = first.replicas;
        }
        // An upgrade restarts or replaces every node, including the first.
        let is_new =
            nodes.contains_key(&NodeId(1)) && nodes.values().all(|node| node.incarnation <= 1);
        let storage = profiles.iter().filter(|one| one.role == NodeRole::Storage);
        let cores = storage.map(|one| one.cores).min().filter(|_| is_new);
        let sets = (cores.unwrap_or(1) / CORES_PER_SET).clamp(1, DEFAULT_SETS_PER_NODE_MAX);
        layout.default_sets_per_node.get_or_insert(sets);
    }

    /// Whether a broker set takes no new queues, and will be removed once it has none.
    #[must_use]
    pub fn is_retiring(&self, set: SetId) -> bool {
        self.retiring.contains(&set)
    }

    /// Whether a set no longer exists: it was retired, or it is the local set of a node that has left. This never becomes false again.
    #[must_use]
    pub fn is_removed(&self, set: SetId) -> bool {
        match set.local_node() {
            Some(node) => self.has_left(node),
            None => self.was_retired(set),
        }
    }

    pub(crate) fn was_retired(&self, set: SetId) -> bool {
        (SetId(1)..=self.highest_removed).contains(&set) && !self.sets.contains_key(&set)
    }

    /// Returns the ID for a new broker set.
    fn next_set_id(&self) -> SetId {
        let last = self.sets.last_key_value().map_or(0, |(id, _)| id.0);
        SetId(last.max(self.highest_removed.0) + 1)
    }

    /// Returns the broker sets that take new queues.
    pub(crate) fn open_sets(&self) -> impl Iterator<Item = SetId> {
        let sets = self.sets.keys().copied();
        sets.filter(|set| !self.is_retiring(*set))
    }

    /// `contents` is what the set still has, if anything.
    pub(crate) fn retire_set(
        &mut self,
        version: &mut Version,
        request: RetireSet,
        contents: Option<&str>,
    ) -> Result<TopologyReply, BrokerError> {
        let set = request.set;
        if !self.sets.contains_key(&set) {
            return match request.step == RetirementStep::Remove && self.was_retired(set) {
                true => Ok(TopologyReply::Done),
                false => Err(precondition(format!("no set {set}"))),
            };
        }
        match request.step {
            RetirementStep::Begin if self.open_sets().all(|open| open == set) => {
                return Err(precondition(format!("no set besides {set} takes queues")));
            }
            RetirementStep::Begin => drop(self.retiring.insert(set)),
            RetirementStep::Cancel => drop(self.retiring.remove(&set)),
            RetirementStep::Remove if !self.is_retiring(set) => {
                return Err(precondition(format!("set {set} is not retiring")));
            }
            RetirementStep::Remove => {
                if let Some(contents) = contents {
                    return Err(precondition(format!("set {set} {contents}")));
                }
                self.sets.remove(&set);
                self.retiring.remove(&set);
                self.highest_removed = set.max(self.highest_removed);
            }
        }
        version.bump();
        Ok(TopologyReply::Done)
    }

    /// Records the start of a node. Returns `false` if this incarnation or a later one has already started.
    pub(crate) fn open_node(&mut self, node: NodeId, incarnation: u64) -> bool {
        let known = self.nodes.entry(node).or_insert_with(|| NodeRecord {
            id: node,
            name: String::new(),
            address: String::new(),
            token: 0,
            incarnation: 0,
            state: NodeState::Active,
        });
        if known.incarnation >= incarnation {
            return false;
        }
        known.incarnation = incarnation;
        self.last_node = self.last_node.max(node);
        true
    }

    /// Removes a node, and returns whether it was a member. Fails while it holds a replica.
    pub(crate) fn remove_node(&mut self, node: NodeId) -> Result<bool, BrokerError> {
        if let Some(set) = self.sets.values().find(|set| set.members.contains(&node)) {
            let text = format!("node {node} still holds a replica of set {}", set.id);
            return Err(precondition(text));
        }
        Ok(self.nodes.remove(&node).is_some())
    }

    /// Gives all broker sets to the newest node, as the founder of another cluster. Returns that node.
    pub(crate) fn hand_to_newest_node(&mut self, random: u32) -> NodeId {
        let founder = self.last_node;
        self.cluster ^= u64::from(random.max(1)) << 32;
        for set in self.sets.values_mut() {
            (set.members, set.leader) = (vec![founder], founder);
            set.generation += 1;
        }
        founder
    }

    /// Writes the first of its three sections of a snapshot.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_all(out, self.nodes.values());
        self.last_node.put(out);
        Fixed::put(&self.cluster, out);
        put_all(out, self.sets.values());
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (nodes, last_node): (Vec<NodeRecord>, _) = Stored::get(reader)?;
        let (cluster, sets): (_, Vec<SetRecord>) = <(Fixed, Plain)>::get(reader)?;
        Ok(Self {
            nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
            last_node,
            cluster,
            sets: sets.into_iter().map(|set| (set.id, set)).collect(),
            ..Self::default()
        })
    }

    pub(crate) fn decode_layout(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        self.layout = Stored::get(reader)?;
        Ok(())
    }

    /// Writes the ranks and home zones of the sets, and the settings for zones.
    pub(crate) fn encode_level_8(&self, out: &mut Vec<u8>) {
        for set in self.sets() {
            set.rank.put(out);
            <DefaultIsNone>::put(&set.home_zone, out);
        }
        self.layout.zones.put(out);
        self.layout.stored_zone_settings.put(out);
    }

    pub(crate) fn decode_level_8(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        for set in self.sets.values_mut() {
            (set.rank, set.home_zone) = <(Plain, DefaultIsNone)>::get(reader)?;
        }
        (self.layout.zones, self.layout.stored_zone_settings) = Stored::get(reader)?;
        Ok(())
    }

    pub(crate) fn encode_retirements(&self, out: &mut Vec<u8>) {
        Fixed::put(&self.highest_removed, out);
        List::<Fixed>::put(&self.retiring, out);
    }

    pub(crate) fn decode_retirements(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        (self.highest_removed, self.retiring) = <(Fixed, List<Fixed>)>::get(reader)?;
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn node_that_returns_without_its_data_gets_a_new_id_and_replaces_the_old_record() {
        let (mut table, version) = (MemberTable::default(), &mut Version::default());
        let mut add = |token| {
            table
                .add_node(version, "a".into(), String::new(), token, (true, false))
                .unwrap()
        };
        let [old, new] = [1, 2].map(NodeId);
        assert_eq!(
            [add(7), add(7), add(8)],
            [old, old, new].map(TopologyReply::Node)
        );
        assert!(table.node(old).unwrap().is_leaving() && !table.has_left(old));
        assert_eq!(table.remove_node(old), Ok(true));
        assert!(table.has_left(old) && !table.has_left(NodeId(3)));
    }
}
