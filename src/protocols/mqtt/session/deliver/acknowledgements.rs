//! The client's acknowledgements of deliveries: PUBACK, PUBREC and PUBCOMP.

use leveret_client::{SettleOutcome, SourceSequence};

use super::retained::is_retained;
use super::{DeliveryOrigin, GatedOutput, MqttSession};
use crate::codec::{AckKind, reason};
use crate::flows::{OutboundFlow, is_same_message};

/// The number of flows and of received messages from earlier connections that a session remembers beyond its window.
const STALE_MAX: usize = 512;

impl MqttSession {
    pub(in crate::session) fn on_delivery_acknowledged(
        &mut self,
        kind: AckKind,
        id: u16,
        code: u8,
    ) {
        let outcome = if code < reason::UNSPECIFIED_ERROR {
            SettleOutcome::Ack
        } else {
            SettleOutcome::Reject
        };
        let flow = self
            .flows
            .as_ref()
            .and_then(|flows| flows.outbound.get(&id).copied());
        match (kind, flow) {
            (AckKind::PubAck, None) => self.finish_delivery(id, outcome),
            (AckKind::PubRec, Some(OutboundFlow::Sent(identity)))
                if outcome == SettleOutcome::Ack =>
            {
                self.release(id, identity)
            }
            (AckKind::PubRec, Some(OutboundFlow::Sent(_)))
            | (AckKind::PubComp, Some(OutboundFlow::Released)) => {
                // This is stored with the next change. Until then, a reconnect only repeats a PUBREL.
                self.flows().outbound.remove(&id);
                self.finish_delivery(id, outcome);
            }
            (AckKind::PubRec, _) if outcome == SettleOutcome::Ack => {
                let code = if flow.is_some() {
                    reason::SUCCESS
                } else {
                    reason::PACKET_ID_NOT_FOUND
                };
                self.send_in_order(
                    self.saves.wanted,
                    GatedOutput::Ack(AckKind::PubRel, id, code),
                );
            }
            _ => {}
        }
    }

    fn finish_delivery(&mut self, id: u16, outcome: SettleOutcome) {
        let origin = self.outbound.take_in_flight(id);
        self.settle(origin.and_then(|origin| origin.lease), outcome);
    }

    /// Handles the PUBREC for a message. It keeps its place in the window until PUBCOMP.
    fn release(&mut self, id: u16, identity: Option<SourceSequence>) {
        let received_max = usize::from(self.outbound.window) + STALE_MAX;
        self.outbound.acknowledge_retained(identity);
        let flows = self.flows();
        flows.outbound.insert(id, OutboundFlow::Released);
        flows
            .received
            .extend(identity.filter(|identity| !is_retained(*identity)));
        flows
            .received
            .drain(..flows.received.len().saturating_sub(received_max));
        self.require_save();
        let mut lease = self
            .outbound
            .in_flight
            .iter_mut()
            .find(|(sent, _)| *sent == id)
            .and_then(|(_, origin)| origin.lease.take());
        // A client may answer the PUBLISH of an earlier connection while the message waits to be sent again.
        if let Some(at) = self.outbound.waiting.iter().position(|waiting| {
            waiting
                .origin
                .identity
                .zip(identity)
                .is_some_and(|(one, other)| is_same_message(one, other))
        }) {
            lease = self
                .outbound
                .waiting
                .remove(at)
                .and_then(|waiting| waiting.origin.lease);
        }
        match lease.zip(identity) {
            Some((lease, identity)) => {
                self.send_in_order(self.saves.wanted, GatedOutput::Settle(lease, identity))
            }
            None => self.settle(lease, SettleOutcome::Ack),
        }
        self.send_in_order(
            self.saves.wanted,
            GatedOutput::Ack(AckKind::PubRel, id, reason::SUCCESS),
        );
    }

    /// Forgets the received messages whose acknowledgements are now committed.
    pub(in crate::session) fn on_committed(&mut self) {
        let committed = std::mem::take(&mut self.outbound.committing);
        if self.io.closed.is_none() {
            self.flows()
                .received
                .retain(|identity| !committed.iter().any(|one| is_same_message(*one, *identity)));
        }
    }

    /// Continues the exchanges of an earlier connection that had reached PUBREL. If many messages were sent and have since left their
    /// queue, some are released too, so that the client frees their identifiers.
    pub(in crate::session) fn resend_releases(&mut self) {
        let Some(flows) = &mut self.flows else {
            return;
        };
        let excess = flows
            .outbound
            .len()
            .saturating_sub(usize::from(self.settings.prefetch) + STALE_MAX);
        let mut by_age: Vec<_> = flows
            .outbound
            .values_mut()
            .filter(|flow| **flow != OutboundFlow::Released)
            .collect();
        by_age.sort_by_key(|flow| {
            if let OutboundFlow::Sent(Some(identity)) = flow {
                identity.number
            } else {
                0
            }
        });
        by_age
            .into_iter()
            .take(excess)
            .for_each(|flow| *flow = OutboundFlow::Released);
        for id in flows
            .outbound
            .iter()
            .filter(|(_, flow)| **flow == OutboundFlow::Released)
            .map(|(id, _)| *id)
            .collect::<Vec<_>>()
        {
            self.outbound
                .in_flight
                .push_back((id, DeliveryOrigin::default()));
            self.send_gated(GatedOutput::Ack(AckKind::PubRel, id, reason::SUCCESS));
        }
    }
}
