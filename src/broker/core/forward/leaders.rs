//! What the periodic work of a set's leader needs from other broker sets.

use std::time::Duration;

use tokio::time::timeout;

use leveret_base::{Feature, SetId};
use leveret_control::SetHandle;
use leveret_queue::set::{Command, Reply};

use crate::node::Broker;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the sets that this node leads, including its local one. Below feature level 9, they have no such work.
pub(super) fn led_sets(node: &Broker) -> impl Iterator<Item = &SetHandle> {
    let has_work = node.has(Feature::OrderedForwarding);
    let handles = node.cluster.sets().map(|(_, handle)| handle);
    handles
        .filter(move |handle| has_work && handle.with(|replica| replica.is_leader()) == Some(true))
}

/// Returns a set's reply, unless that takes too long. A set that has not answered gets no further commands until it does, because they
/// would pile up in its pipe.
pub(super) async fn ask(node: &Broker, set: SetId, command: &Command) -> Option<Reply> {
    let handle = node.cluster.set(set)?;
    if node.forwarding.is_stalled(handle) {
        return None;
    }
    let reply = timeout(ANSWER_TIMEOUT, handle.request(command)).await;
    reply
        .inspect_err(|_| node.forwarding.mark_slow(handle))
        .ok()?
        .ok()
}

/// Returns whether a broker set has left the cluster, which it does only when it has nothing left to forward or to tell.
pub(super) fn is_removed(node: &Broker, set: SetId) -> bool {
    node.topology()
        .read(|topology| topology.members().is_removed(set))
}
