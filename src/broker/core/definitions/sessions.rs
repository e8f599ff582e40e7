//! Operations for a protocol whose sessions outlive their connections.

use std::sync::Arc;

use leveret_base::{BrokerError, SessionId};
use leveret_queue::set::Command;
use leveret_topology::{Principal, TopologyCommand, TopologyReply};

use crate::node::Broker;
use crate::node::caller::Caller;

impl Broker {
    /// Applies a topology command without checking permissions. The messages of the queues that it removes are deleted in the background,
    /// so that an unavailable broker set does not delay the caller.
    ///
    /// # Errors
    /// The topology rejected the command, or the node is stopping.
    pub async fn change_session_state(
        self: &Arc<Self>,
        user: &Principal,
        command: &TopologyCommand,
    ) -> Result<(), BrokerError> {
        match self.submit_with_events(command, user).await? {
            TopologyReply::Failed(error) => return Err(error),
            TopologyReply::Removed(removed) if !removed.queues.is_empty() => {
                let caller = Caller::new(self, Principal::operator(), "");
                self.supervisor
                    .spawn_cancellable("delete session queues", async move {
                        caller.drop_all_contents(&removed.queues).await
                    });
            }
            _ => {}
        }
        Ok(())
    }

    /// Cancels the consumers of other connections, on any node, and requeues their messages. Only the broker sets of these queues are told.
    /// Each applies this before any later command from this node.
    pub fn end_leases_of(&self, connections: &[SessionId], vhost: &str, queues: &[&str]) {
        let mut sets: Vec<_> = self.topology().read(|topology| {
            queues
                .iter()
                .filter_map(|name| topology.queue(vhost, name))
                .flat_map(|record| record.sets())
                .collect()
        });
        sets.sort_unstable();
        sets.dedup();
        for handle in sets.into_iter().filter_map(|set| self.cluster.set(set)) {
            for session in connections {
                handle.push(&Command::CloseSession {
                    session: *session,
                    channel: None,
                });
            }
            handle.kick();
        }
    }
}
