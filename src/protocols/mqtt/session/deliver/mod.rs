//! Messages to the client: live ones from its queues, and retained ones for a new subscription.
//!
//! At most `window` messages at QoS 1 and 2 are unacknowledged, and later ones wait in order. In a persistent session, the packet
//! identifier at QoS 1 is derived from the message's position in its queue. It is therefore the same after a reconnect, without being
//! stored.

mod acknowledgements;
mod retained;

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::VecDeque;

use bytes::BufMut;

use leveret_base::{Clock, Limit, WallClock};
use leveret_client::{
    ChannelRequest, Lease, OutgoingMessage, SettleOutcome, Settlement, SourceSequence,
};
use leveret_core::read_sequence;
use leveret_transport::SessionRequest;

use self::retained::RetainedBacklog;
use super::{COMMITS, MqttRequest, MqttSession};
use crate::codec::encode::{self, OutgoingPublish, put_variable_integer};
use crate::codec::{AckKind, MqttVersion, SubscriptionOptions, property};
use crate::flows::{OutboundFlow, QOS_2_IDS};
use crate::message::{
    NativeSection, expires_at_once, put_mqtt_properties, qos_of, remaining_expiry_s,
};
use crate::subscription::{MqttSubscription, SessionQueue};

/// The header in which the core passes a message's identity. It replaces any header of that name, and no client sees it.
pub(super) const SEQUENCE_HEADER: &str = "x-mqtt-position";
/// The most messages and bytes that wait for a SUBACK. Beyond them, they are sent first, which the standard allows.
const EARLY_MESSAGES_MAX: Limit<usize> = Limit::new(2048, 1);
const EARLY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Output that may have to wait until the flows are stored.
pub(super) enum GatedOutput {
    Ack(AckKind, u16, u8),
    Publish(Vec<u8>),
    /// Acknowledges a message that the client has received at QoS 2.
    Settle(Lease, SourceSequence),
    /// Holds back the output behind it until the SUBACK is sent.
    AwaitSuback,
}

/// The source of a delivery.
#[derive(Clone, Copy, Default)]
struct DeliveryOrigin {
    /// `None` if there is nothing to settle.
    lease: Option<Lease>,
    /// Known in a persistent session.
    identity: Option<SourceSequence>,
}

struct WaitingPublish {
    packet: Vec<u8>,
    id_offset: usize,
    qos: u8,
    origin: DeliveryOrigin,
}

#[derive(Default)]
pub(super) struct OutboundState {
    pub window: u16,
    last_id: u16,
    /// The size of the messages behind [`GatedOutput::AwaitSuback`], while there is one.
    early_bytes: Option<usize>,
    /// The packet identifiers that this connection has sent, with their origins, oldest first.
    in_flight: VecDeque<(u16, DeliveryOrigin)>,
    waiting: VecDeque<WaitingPublish>,
    retained: Option<Box<RetainedBacklog>>,
    /// The acknowledgements at QoS 2 that wait for a commit, and the messages of the commit in progress.
    uncommitted: Vec<(Lease, SourceSequence)>,
    committing: Vec<SourceSequence>,
}

impl OutboundState {
    pub fn unacknowledged(&self) -> usize {
        self.in_flight.len() + self.waiting.len()
    }

    /// Returns the request that commits acknowledgements, or that reads more retained messages.
    pub fn next_request(&mut self) -> Option<MqttRequest> {
        if self.committing.is_empty() && !self.uncommitted.is_empty() {
            let mut settlements = Vec::new();
            for (lease, identity) in self.uncommitted.drain(..) {
                Settlement::append(&mut settlements, lease, SettleOutcome::Ack);
                self.committing.push(identity);
            }
            return Some(SessionRequest::Channel(
                COMMITS,
                ChannelRequest::SettleAndWait(settlements),
            ));
        }
        self.next_retained_request()
    }

    fn take_in_flight(&mut self, id: u16) -> Option<DeliveryOrigin> {
        let at = self.in_flight.iter().position(|(sent, _)| *sent == id)?;
        let (_, origin) = self.in_flight.remove(at)?;
        self.acknowledge_retained(origin.identity);
        Some(origin)
    }

    /// Returns a free packet identifier for QoS 1, if the message may use one.
    fn qos_1_id(&mut self, identity: Option<SourceSequence>) -> Option<u16> {
        let is_free = |id: &u16| self.in_flight.iter().all(|(sent, _)| sent != id);
        if let Some(SourceSequence { source, number }) = identity {
            let hash =
                (number ^ (source as u64).rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            return Some((hash >> 48) as u16 | !QOS_2_IDS).filter(is_free);
        }
        self.last_id = (1..=QOS_2_IDS)
            .map(|step| self.last_id.wrapping_add(step) | !QOS_2_IDS)
            .find(is_free)?;
        Some(self.last_id)
    }
}

/// The way in which a session's subscriptions want one message.
#[derive(Default)]
struct MatchedOptions {
    /// The highest number among the subscriptions.
    newest: u64,
    qos: u8,
    retain_as_published: bool,
    /// The encoded Subscription Identifiers.
    properties: Vec<u8>,
}

impl MatchedOptions {
    fn add(&mut self, options: SubscriptionOptions) {
        (self.qos, self.retain_as_published) = (
            self.qos.max(options.qos),
            self.retain_as_published | options.retain_as_published,
        );
        if let Some(id) = options.id {
            self.properties.put_u8(property::SUBSCRIPTION_ID);
            put_variable_integer(&mut self.properties, id as usize);
        }
    }
}

impl MqttSession {
    fn settle(&mut self, lease: Option<Lease>, outcome: SettleOutcome) {
        lease
            .into_iter()
            .for_each(|lease| Settlement::append(&mut self.settlements, lease, outcome));
    }

    /// Sends output now, unless it or earlier output waits until `needs_saves` changes of the flows are stored.
    pub(super) fn send_in_order(&mut self, needs_saves: u64, output: GatedOutput) {
        match self.gated.is_empty() && needs_saves <= self.saves.stored {
            true => self.send_gated(output),
            false => self.gated.push_back((needs_saves, output)),
        }
    }

    fn send_gated(&mut self, output: GatedOutput) {
        match output {
            GatedOutput::Ack(kind, id, code) => {
                self.send(|out, version| encode::ack(out, version, kind, id, code))
            }
            GatedOutput::AwaitSuback => {}
            GatedOutput::Publish(packet) => self.send(|out, _| out.put_slice(&packet)),
            GatedOutput::Settle(lease, identity) => {
                self.outbound.uncommitted.push((lease, identity))
            }
        }
    }

    /// Returns the topic to deliver and the options of the matching subscriptions, or `None` if the message is not for this client.
    fn match_subscriptions<'a>(
        &self,
        queue: &SessionQueue,
        key: &[u8],
        section: &NativeSection<'a>,
    ) -> Option<(Cow<'a, str>, MatchedOptions)> {
        let mapping = self.settings.mapping;
        let (mut options, mut is_wanted, matched) =
            (MatchedOptions::default(), false, Cell::new(false));
        let mut add = |subscription: &MqttSubscription| {
            matched.set(true);
            if !subscription.options.no_local || section.publisher != Some(&self.client_id) {
                is_wanted = true;
                options.newest = options.newest.max(subscription.number);
                options.add(subscription.options);
            }
        };
        let original = section
            .topic
            .filter(|topic| mapping.key(topic).as_bytes() == key);
        original
            .into_iter()
            .for_each(|topic| self.subscriptions.visit(queue, topic, &mut add));
        let topic = original
            .filter(|_| matched.get())
            .map(Cow::Borrowed)
            .unwrap_or_else(|| {
                let topic = mapping.topic(key);
                self.subscriptions.visit(queue, &topic, &mut add);
                self.subscriptions.visit_by_binding(queue, &topic, &mut add);
                Cow::Owned(topic)
            });
        if !matched.get() {
            // Another binding has routed it, or the subscription has been removed since.
            (options.qos, is_wanted) = (1, !topic.starts_with('$'));
        }
        is_wanted.then_some((topic, options))
    }

    pub(super) fn on_delivery(
        &mut self,
        consumer: usize,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) {
        let no_ack = self.consumers[consumer].no_ack;
        let identity = (self.is_persistent && !no_ack)
            .then(|| read_sequence(message.properties, SEQUENCE_HEADER))
            .flatten();
        let origin = DeliveryOrigin {
            lease: (!no_ack).then_some(lease),
            identity,
        };
        let flows = self.flows.as_deref().zip(identity);
        if let Some((_, identity)) = flows.filter(|(flows, identity)| flows.has_received(*identity))
        {
            return self.send_in_order(self.saves.wanted, GatedOutput::Settle(lease, identity));
        }
        let is_resent = flows.is_some_and(|(flows, identity)| flows.id_of(identity).is_some());
        let section = NativeSection::of(message.properties);
        let Some((topic, mut options)) = self.match_subscriptions(
            &self.consumers[consumer].queue,
            message.routing_key,
            &section,
        ) else {
            return self.settle(origin.lease, SettleOutcome::Ack);
        };
        options.qos = if is_resent {
            2
        } else {
            options.qos.min(qos_of(message.properties, &section)) * u8::from(!no_ack)
        };
        if section.retain {
            self.outbound
                .note_live_retained(&topic, self.filters.last_number);
        }
        self.hold_until_suback(
            options.newest,
            message.properties.len() + message.body.len(),
        );
        let expiry_s = remaining_expiry_s(message.properties, &section, || WallClock.now());
        // The queue delivers a message with an interval of 0 only if the client could take it at once.
        if expiry_s == Some(0) && !is_resent && !expires_at_once(message.properties) {
            return self.settle(origin.lease, SettleOutcome::Ack);
        }
        let retain = section.retain && options.retain_as_published;
        let publish = OutgoingPublish {
            topic: &topic,
            qos: options.qos,
            retain,
            is_duplicate: redelivered,
            properties: None,
            payload: message.body,
        };
        let properties =
            self.outgoing_properties(options.properties, message.properties, &section, expiry_s);
        self.send_publish(
            &OutgoingPublish {
                properties: properties.as_deref(),
                ..publish
            },
            origin,
            false,
        );
    }

    /// Lets a message of this size, and all later ones, wait if the subscription with this number has not been acknowledged.
    fn hold_until_suback(&mut self, subscription: u64, bytes: usize) {
        if let Some(held) = &mut self.outbound.early_bytes {
            *held += bytes;
            if *held > EARLY_BYTES_MAX || self.gated.len() > EARLY_MESSAGES_MAX.get() {
                self.release_early_messages();
            }
        } else if subscription > self.filters.acknowledged_number {
            self.outbound.early_bytes = Some(bytes);
            self.gated.push_back((u64::MAX, GatedOutput::AwaitSuback));
        }
    }

    pub(super) fn release_early_messages(&mut self) {
        self.filters.acknowledged_number = self.filters.last_number;
        if self.outbound.early_bytes.take().is_some() {
            self.gated
                .retain(|(_, output)| !matches!(output, GatedOutput::AwaitSuback));
            self.send_waiting_output();
        }
    }

    fn outgoing_properties(
        &self,
        mut out: Vec<u8>,
        stored: &[u8],
        section: &NativeSection<'_>,
        expiry_s: Option<u32>,
    ) -> Option<Vec<u8>> {
        (self.version == Some(MqttVersion::V5)).then(|| {
            if let Some(seconds) = expiry_s {
                out.put_u8(property::MESSAGE_EXPIRY);
                out.put_u32(seconds);
            }
            put_mqtt_properties(&mut out, stored, section, self.settings.mapping);
            out
        })
    }

    /// Sends a message, or lets it wait for the window. A retained message is offered only when the window has room, and goes first.
    fn send_publish(
        &mut self,
        publish: &OutgoingPublish<'_>,
        origin: DeliveryOrigin,
        is_retained: bool,
    ) {
        if publish.size() > self.packet_bytes_max as usize {
            return self.settle(origin.lease, SettleOutcome::Reject);
        }
        let is_next = self.gated.is_empty() && (is_retained || self.outbound.waiting.is_empty());
        let is_unordered =
            publish.qos == 0 && origin.lease.is_none() && self.outbound.retained.is_none();
        let is_direct = is_unordered || (is_next && (publish.qos < 2 || !self.is_persistent));
        match is_direct
            .then(|| self.start_flow(publish.qos, origin))
            .flatten()
        {
            Some(id) => self.send(|out, _| {
                out.reserve(publish.size());
                publish.encode(out, id);
            }),
            None => {
                let mut packet = Vec::with_capacity(publish.size());
                publish.encode(&mut packet, 0);
                let waiting = WaitingPublish {
                    packet,
                    id_offset: publish.id_offset(),
                    qos: publish.qos,
                    origin,
                };
                if publish.qos == 0 && origin.lease.is_none() {
                    self.send_in_order(0, GatedOutput::Publish(waiting.packet));
                } else if is_retained {
                    self.outbound.waiting.push_front(waiting);
                } else {
                    self.outbound.waiting.push_back(waiting);
                }
            }
        }
    }

    /// Takes a place in the window, and returns the packet identifier. A message at QoS 0 needs neither, and is settled.
    fn start_flow(&mut self, qos: u8, origin: DeliveryOrigin) -> Option<u16> {
        let id = match qos {
            0 => {
                self.settle(origin.lease, SettleOutcome::Ack);
                return Some(0);
            }
            _ if self.outbound.in_flight.len() >= self.outbound.window.into() => return None,
            1 => self.outbound.qos_1_id(origin.identity)?,
            _ => match origin
                .identity
                .and_then(|identity| self.flows().id_of(identity))
            {
                Some(id) => id,
                None => {
                    let id = self.flows().free_id()?;
                    self.flows()
                        .outbound
                        .insert(id, OutboundFlow::Sent(origin.identity));
                    self.require_save();
                    id
                }
            },
        };
        self.outbound.in_flight.push_back((id, origin));
        Some(id)
    }

    /// Sends what has been waiting for stored flows, for the window, or for room in the output.
    pub(super) fn send_waiting_output(&mut self) {
        while let Some((_, output)) = self
            .gated
            .pop_front_if(|(needs_saves, _)| *needs_saves <= self.saves.stored)
        {
            self.send_gated(output);
        }
        let mut is_first = true;
        loop {
            // A retained message goes before live ones that have not waited, so that a busy topic cannot hold it back.
            let has_retained = !std::mem::take(&mut is_first) && self.send_retained();
            let Some((qos, origin)) = self
                .outbound
                .waiting
                .front()
                .map(|waiting| (waiting.qos, waiting.origin))
            else {
                if has_retained || self.send_retained() {
                    continue;
                }
                return;
            };
            let Some((id, mut waiting)) = self
                .start_flow(qos, origin)
                .and_then(|id| Some((id, self.outbound.waiting.pop_front()?)))
            else {
                return;
            };
            if qos > 0 {
                waiting.packet[waiting.id_offset..][..2].copy_from_slice(&id.to_be_bytes());
            }
            self.send_in_order(
                if qos == 2 { self.saves.wanted } else { 0 },
                GatedOutput::Publish(waiting.packet),
            );
        }
    }
}
