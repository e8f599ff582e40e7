//! The topology of a cluster that is restored from a backup, or recovered from a replica that may have lagged.

use leveret_base::{BrokerError, ClusterLevel, NodeId, Timestamp};
use leveret_queue::Meta;

use super::{MembersCommand, Topology, TopologyCommand};

/// A surviving replica has missed at most this many new queues, and this many new nodes.
const LOST_QUEUES_MAX: u64 = 1 << 32;
const LOST_NODES_MAX: u64 = 100;

impl Topology {
    /// Skips the IDs that the entries lost in a recovery may have assigned. Broker sets may still hold the messages of those queues.
    pub fn skip_lost_ids(&mut self) {
        self.queues.skip_ids(LOST_QUEUES_MAX);
        self.members.skip_node_ids(LOST_NODES_MAX);
    }

    /// Converts this into the topology of a new cluster whose single node holds all broker sets, to restore a backup. This is not a
    /// command, and must not be used on a replicated state machine.
    ///
    /// The cluster starts at the newest feature level, so that the backup's age does not count as its clients' absence. Its ID differs from
    /// the old one by `random` in the upper half only. The lower half lets MQTT sessions recognise the messages that they have in flight.
    ///
    /// # Errors
    /// If no node ID is left.
    pub fn found_from_backup(
        &mut self,
        now: Timestamp,
        random: u32,
        (name, address, token): (&str, &str, u64),
    ) -> Result<NodeId, BrokerError> {
        let level = ClusterLevel::NEWEST;
        let raise = TopologyCommand::Members(MembersCommand::EnableLevel { level });
        self.apply(Meta { index: 0, now }, raise);
        self.mqtt.legacy.release_sessions(None, u64::MAX, self.now);
        let others: Vec<NodeId> = self.members.nodes().map(|node| node.id).collect();
        self.members.add_node(
            &mut self.version,
            name.to_owned(),
            address.to_owned(),
            token,
            (true, false),
        )?;
        let founder = self.members.hand_to_newest_node(random);
        for node in others {
            self.remove_node(node)?;
        }
        self.members.update_layout();
        self.version.bump();
        Ok(founder)
    }
}
