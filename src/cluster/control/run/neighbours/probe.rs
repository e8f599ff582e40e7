//! Probes one member, and chooses how calls reach it: directly if that works, and otherwise through a relay that works.

use futures_util::future::OptionFuture;
use rand::seq::IteratorRandom;
use tokio::time::timeout;

use super::{Neighbours, ProbeResult, REPLACED, RESPONSE_TIMEOUT, advice};
use leveret_base::NodeId;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::peer::{NODE_STARTING, NodeIdentity, RelayRoute};
use leveret_topology::NodeRecord;

impl Neighbours {
    /// Returns the result, and the reason why the direct link has failed, if it has.
    pub(super) async fn probe(&self, node: &NodeRecord, stopping: bool) -> (ProbeResult, String) {
        let address = self
            .links
            .address(node.id)
            .unwrap_or_else(|| node.address.clone());
        let current = self.links.relay_to(&address);
        let route = current.clone().or_else(|| self.relay_to_try(node.id));
        let relayed = OptionFuture::from(
            route
                .clone()
                .map(|route| self.probe_through(&address, Some(route), stopping)),
        );
        let call_back = OptionFuture::from(
            (!self.links.is_reached())
                .then(|| timeout(RESPONSE_TIMEOUT, self.links.ask_for_call(node.id))),
        );
        let ((direct, reason), relayed, _) =
            tokio::join!(biased; self.probe_through(&address, None, stopping), relayed, call_back);
        let has_failed = |result: &ProbeResult| matches!(result, ProbeResult::Unreachable(_));
        let relayed = relayed
            .map(|(result, _)| result)
            .filter(|result| has_failed(&direct) && !has_failed(result));
        if current.is_some() != relayed.is_some() {
            self.links
                .set_relay(&address, route.filter(|_| relayed.is_some()));
        }
        // As with other problems, a second probe must confirm this one.
        let is_relayed = current.is_some() && relayed.is_some();
        let was_relayed = std::mem::replace(
            &mut self.known.lock().entry(node.id).or_default().is_relayed,
            is_relayed,
        );
        if is_relayed && !was_relayed {
            tracing::warn!(
                node = node.name,
                reason,
                "the link to a node is cut; another node relays its traffic. Check the network"
            );
        } else if was_relayed && !has_failed(&direct) {
            tracing::info!(node = node.name, "the link to a node works again");
        }
        (relayed.unwrap_or(direct), reason)
    }

    /// Returns a route through a random healthy member, if `node` has missed its last probe.
    fn relay_to_try(&self, node: NodeId) -> Option<RelayRoute> {
        self.known.lock().get(&node)?.silent_since?;
        let addresses = self
            .healthy_ids()
            .into_iter()
            .filter_map(|relay| self.links.address(relay));
        let direct = addresses.filter(|address| self.links.relay_to(address).is_none());
        Some(RelayRoute::new(node, direct.choose(&mut rand::rng())?))
    }

    async fn probe_through(
        &self,
        address: &str,
        relay: Option<RelayRoute>,
        stopping: bool,
    ) -> (ProbeResult, String) {
        let identity = NodeIdentity {
            node: self.own.node,
            name: self.name.clone(),
            incarnation: self.own.incarnation,
            announced: self.links.is_announced(),
            stopping,
            reached: self.links.is_reached(),
        };
        let request =
            self.links
                .control_through(address, relay, PeerRequest::Identify(identity).encode());
        let reason = match timeout(RESPONSE_TIMEOUT, request).await {
            Ok(Ok(response)) => {
                let last_result = match PeerResponse::decode(&response) {
                    Ok(PeerResponse::Text(problem)) => {
                        if problem == REPLACED {
                            self.replaced.cancel();
                        }
                        ProbeResult::Rejected(problem)
                    }
                    _ => ProbeResult::Reachable,
                };
                return (last_result, String::new());
            }
            Ok(Err(error)) if error.0.contains(NODE_STARTING) => {
                return (ProbeResult::Reachable, String::new());
            }
            Ok(Err(error)) => error.0,
            Err(_) => "timed out".to_owned(),
        };
        (ProbeResult::Unreachable(advice(&reason)), reason)
    }
}
