//! Probes one member, and chooses how calls reach it: directly if that works, and otherwise through a relay that works.

use futures_util::future::OptionFuture;
use rand::seq::IteratorRandom;
use tokio::time::{Instant, timeout};

use super::{CUT_LINK, Neighbours, ProbeResult, REPLACED, RESPONSE_TIMEOUT, advice};
use leveret_base::NodeId;
use leveret_raft::{TransportCause, TransportError};
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::peer::{NodeCondition, NodeIdentity, RelayRoute};
use leveret_topology::NodeRecord;

impl Neighbours {
    /// Returns the result, and the reason why the direct link has failed, if it has.
    pub(super) async fn probe(
        &self,
        node: &NodeRecord,
        stopping: bool,
    ) -> (ProbeResult, Option<TransportError>) {
        let address = self
            .links
            .address(node.id)
            .unwrap_or_else(|| node.address.clone());
        let current = self.links.relay_to(&address);
        let route = current.clone().or_else(|| self.relay_to_try(node.id));
        let relayed = OptionFuture::from(
            route
                .clone()
                .map(|route| self.probe_through(node.id, Some(route), stopping)),
        );
        let call_back =
            OptionFuture::from((!self.links.is_reached() || self.is_moving()).then(|| {
                timeout(
                    RESPONSE_TIMEOUT,
                    self.links.ask_for_call(node.id, &self.address),
                )
            }));
        let ((direct, reason), relayed, _) =
            tokio::join!(biased; self.probe_through(node.id, None, stopping), relayed, call_back);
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
        let relay_advice = is_relayed.then(|| {
            reason
                .as_ref()
                .and_then(|error| advice(error.cause))
                .unwrap_or(CUT_LINK)
        });
        let was_relayed = std::mem::replace(
            &mut self.known.lock().entry(node.id).or_default().relay_advice,
            relay_advice,
        )
        .is_some();
        if is_relayed && !was_relayed {
            tracing::warn!(
                node = node.name,
                reason = reason.as_ref().map(|error| &error.text),
                "the link to a node is cut; another node relays its traffic"
            );
        } else if was_relayed && !has_failed(&direct) {
            tracing::info!(node = node.name, "the link to a node works again");
        }
        (relayed.unwrap_or(direct), reason)
    }

    /// Returns whether this node runs at another address than the recorded one. Each member must then be asked to call it there.
    fn is_moving(&self) -> bool {
        !self.links.is_announced()
            && self
                .links
                .address(self.own.node)
                .is_some_and(|recorded| recorded != self.address)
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
        node: NodeId,
        relay: Option<RelayRoute>,
        stopping: bool,
    ) -> (ProbeResult, Option<TransportError>) {
        let identity = NodeIdentity {
            node: self.own.node,
            name: self.name.clone(),
            incarnation: self.own.incarnation,
            announced: self.links.is_announced(),
            stopping,
            reached: self.links.is_reached(),
        };
        let (is_direct, sent_at) = (relay.is_none(), Instant::now());
        let request =
            self.links
                .control_through(node, relay, PeerRequest::Identify(identity).encode());
        let condition = match timeout(RESPONSE_TIMEOUT, request).await {
            Ok(Ok(response)) => match PeerResponse::decode(&response) {
                Ok(PeerResponse::Text(problem)) => {
                    if problem == REPLACED {
                        self.replaced.cancel();
                    }
                    return (ProbeResult::Rejected(problem), None);
                }
                Ok(PeerResponse::Condition(condition)) => Ok(Some(condition)),
                _ => Ok(None),
            },
            Ok(Err(error)) if error.cause == TransportCause::NodeStarting => {
                Ok(Some(NodeCondition::default()))
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(TransportError::other("timed out")),
        };
        let mut known = self.known.lock();
        let last = &mut known.entry(node).or_default().condition;
        // A failure on one of two routes does not erase the response on the other.
        if condition.is_ok()
            || (is_direct && last.is_some_and(|(_, at)| at + RESPONSE_TIMEOUT / 4 < sent_at))
        {
            *last = condition
                .clone()
                .ok()
                .flatten()
                .map(|condition| (condition, sent_at));
        }
        let error = match condition {
            Ok(Some(NodeCondition {
                is_stalled: true, ..
            })) => TransportError::new(TransportCause::DiskStalled, "its disk has stalled"),
            Ok(_) => return (ProbeResult::Reachable, None),
            Err(error) => error,
        };
        (ProbeResult::Unreachable(advice(error.cause)), Some(error))
    }
}
