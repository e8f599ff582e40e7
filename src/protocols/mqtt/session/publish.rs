//! Messages from the client. Their acknowledgements are sent in the order of the packets, whichever queue confirms first.
//!
//! A retained message is stored before it is routed. A new subscription therefore gets it either as retained or as a live message.

use std::collections::{BTreeMap, VecDeque};

use leveret_base::{BrokerError, Clock, ErrorCode, Millis, WallClock};

use leveret_core::Publication;
use leveret_core::mqtt::MqttMessage;
use leveret_transport::{SessionPublish, SessionRequest};

use super::deliver::GatedOutput;
use super::{MAIN, MqttRequest, MqttSession, MqttStep};
use crate::codec::{AckKind, MqttVersion, PacketError, PublishPacket, reason};
use crate::flows::{InboundFlow, sequence_of};
use crate::message::{PublisherFacts, stored_properties};
use crate::tasks::{MqttTask, RetainOutcome};
use crate::topic::{KEY_BYTES_MAX, is_valid_name};

pub(super) struct PendingPublish {
    /// `None` if it is only acknowledged, because it is a duplicate.
    message: Option<Publication>,
    qos: u8,
    id: u16,
    /// Its retained form, until that is stored.
    retained: Option<Box<MqttMessage>>,
    /// The reason why it could not be retained, and is not published.
    refusal: Option<BrokerError>,
    serial: Option<u64>,
    /// The number of saves that must be stored first.
    pub needs_saves: u64,
}

impl PendingPublish {
    pub fn must_be_retained(&self) -> bool {
        self.retained.is_some()
    }
}

/// A PUBLISH at QoS 1 or 2 that has not been acknowledged.
struct UnansweredPublish {
    id: u16,
    qos: u8,
    code: Option<u8>,
}

#[derive(Default)]
pub(super) struct InboundState {
    aliases: BTreeMap<u16, String>,
    unanswered: VecDeque<UnansweredPublish>,
    /// The confirm number of the first of `unanswered`.
    first_number: u64,
    /// The confirm number of the publish that the core got last, if it has one.
    last_number: Option<u64>,
    /// Whether the core has just reported that a message is unroutable.
    pub is_unroutable: bool,
    has_warned: bool,
    is_retaining: bool,
}

impl InboundState {
    pub fn unanswered(&self) -> usize {
        self.unanswered.len()
    }
}

impl MqttSession {
    pub(super) fn routing_key(&self, topic: &str) -> Result<String, PacketError> {
        if !is_valid_name(topic) {
            return Err((
                reason::TOPIC_NAME_INVALID,
                "a topic name is empty or has a wildcard",
            ));
        }
        Some(self.settings.mapping.key(topic))
            .filter(|key| key.len() <= KEY_BYTES_MAX)
            .ok_or((
                reason::TOPIC_NAME_INVALID,
                "a topic name is longer than 255 bytes",
            ))
    }

    pub(super) fn publisher_facts(&self) -> PublisherFacts<'_> {
        PublisherFacts {
            client_id: &self.client_id,
            has_no_local: self.has_no_local,
            adds_client_id: self.settings.adds_client_id,
            mapping: self.settings.mapping,
        }
    }

    fn resolve_alias(&mut self, publish: &mut PublishPacket) -> Result<(), PacketError> {
        match publish
            .properties
            .as_ref()
            .and_then(|properties| properties.topic_alias)
        {
            None => {}
            Some(alias) if alias == 0 || alias > self.settings.topic_aliases_max => {
                return Err((reason::TOPIC_ALIAS_INVALID, "a Topic Alias is out of range"));
            }
            Some(alias) if publish.topic.is_empty() => {
                publish.topic.clone_from(
                    self.inbound
                        .aliases
                        .get(&alias)
                        .ok_or((reason::PROTOCOL_ERROR, "a Topic Alias is not known"))?,
                );
            }
            Some(alias) => drop(self.inbound.aliases.insert(alias, publish.topic.clone())),
        }
        Ok(())
    }

    pub(super) fn on_publish(&mut self, mut publish: PublishPacket) {
        let routing_key = match self
            .resolve_alias(&mut publish)
            .and_then(|()| self.routing_key(&publish.topic))
        {
            Ok(key) => key,
            Err((code, text)) => return self.fail(code, text),
        };
        let (serial, is_new) = if publish.qos == 2 {
            self.start_inbound_flow(publish.id)
        } else {
            (None, true)
        };
        let message = is_new.then(|| {
            let properties =
                stored_properties(&publish, self.publisher_facts(), || Some(WallClock.now()));
            Publication {
                exchange: self.settings.exchange.clone(),
                routing_key: routing_key.into(),
                properties,
                body: publish.payload.clone(),
            }
        });
        let retained = message
            .as_ref()
            .filter(|_| publish.retain && self.settings.retains)
            .map(|message| {
                let ttl = publish
                    .properties
                    .and_then(|properties| properties.message_expiry_s)
                    .map(|seconds| Millis(u64::from(seconds) * 1000));
                Box::new(MqttMessage {
                    topic: publish.topic,
                    properties: message.properties.0.clone(),
                    body: publish.payload,
                    ttl,
                })
            });
        self.step_bytes += message
            .as_ref()
            .map_or(0, |message| message.body.len() + message.properties.0.len());
        let needs_saves = if serial.is_some() {
            self.saves.wanted
        } else {
            0
        };
        let pending = PendingPublish {
            message,
            qos: publish.qos,
            id: publish.id,
            retained,
            refusal: None,
            serial,
            needs_saves,
        };
        self.steps.push(MqttStep::Publish(Box::new(pending)));
    }

    /// Returns the serial number of a message at QoS 2 in a persistent session, and whether the message must be published.
    fn start_inbound_flow(&mut self, id: u16) -> (Option<u64>, bool) {
        if !self.flows().inbound.contains_key(&id) {
            self.require_save();
        }
        let flow = self
            .flows()
            .inbound
            .entry(id)
            .or_insert_with(|| InboundFlow {
                serial: rand::random(),
                is_stored: false,
                is_attempted: false,
            });
        let (serial, is_new) = (
            flow.serial,
            !std::mem::replace(&mut flow.is_attempted, true) && !flow.is_stored,
        );
        (self.is_persistent.then_some(serial), is_new)
    }

    /// Returns the request that stores the retained messages among the next publishes, if the first of them waits for that.
    pub(super) fn retain_request(&mut self) -> Option<MqttRequest> {
        let publishes = self.steps.waiting().iter().map_while(|step| match step {
            MqttStep::Publish(publish) => Some(publish),
            _ => None,
        });
        if self.inbound.is_retaining
            || self.steps.is_awaiting()
            || !publishes.clone().next()?.must_be_retained()
        {
            return None;
        }
        let messages = publishes.filter_map(|publish| {
            Some((
                publish.message.as_ref()?.routing_key.clone(),
                publish.retained.as_deref().cloned(),
            ))
        });
        self.inbound.is_retaining = true;
        Some(SessionRequest::Task(MqttTask::Retain(messages.collect())))
    }

    pub(super) fn on_retained(&mut self, outcome: Result<RetainOutcome, BrokerError>) {
        self.inbound.is_retaining = false;
        let mut outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => return self.fail(reason::IMPLEMENTATION_ERROR, &error.text),
        };
        if !outcome.is_within_limits && !std::mem::replace(&mut self.inbound.has_warned, true) {
            tracing::warn!(
                client_id = &*self.client_id,
                "an MQTT message was routed but not retained: its vhost has reached a limit of mqtt.retained_message_store"
            );
        }
        let mut at = 0;
        while (outcome.count > 0 || outcome.refusal.is_some())
            && let Some(MqttStep::Publish(publish)) = self.steps.get_mut(at)
        {
            if publish.message.is_some() {
                publish.retained = None;
                publish.refusal = outcome.refusal.take_if(|_| outcome.count == 0);
                outcome.count = outcome.count.saturating_sub(1);
            }
            at += 1;
        }
    }

    /// Returns the reason code for a refused message, or closes the connection.
    fn refusal_code(&mut self, error: &BrokerError) -> Option<u8> {
        let is_unauthorized = error.code == ErrorCode::AccessRefused;
        if !is_unauthorized || self.settings.disconnects_unauthorized {
            self.fail(
                if is_unauthorized {
                    reason::NOT_AUTHORIZED
                } else {
                    reason::IMPLEMENTATION_ERROR
                },
                &error.text,
            );
            return None;
        }
        if !std::mem::replace(&mut self.inbound.has_warned, true) {
            tracing::warn!(
                client_id = &*self.client_id,
                "an MQTT message was dropped: {}",
                error.text
            );
        }
        Some(reason::NOT_AUTHORIZED)
    }

    pub(super) fn publish(
        &mut self,
        PendingPublish {
            message,
            qos,
            id,
            refusal,
            serial,
            ..
        }: PendingPublish,
    ) -> Option<MqttRequest> {
        let inbound = &mut self.inbound;
        let confirm = (qos > 0).then(|| inbound.first_number + inbound.unanswered.len() as u64 + 1);
        inbound
            .unanswered
            .extend(confirm.map(|_| UnansweredPublish {
                id,
                qos,
                code: None,
            }));
        inbound.last_number = confirm;
        let Some(message) = message else {
            confirm
                .into_iter()
                .for_each(|number| self.answer_publish(number, reason::SUCCESS));
            return None;
        };
        self.step_bytes -= message.body.len() + message.properties.0.len();
        if let Some(error) = refusal {
            self.on_publish_refused(&error);
            return None;
        }
        let sequence = serial.map(sequence_of);
        let mandatory = qos > 0 && self.version == Some(MqttVersion::V5);
        Some(SessionRequest::Publish(
            MAIN,
            SessionPublish {
                message,
                mandatory,
                confirm,
                sequence,
            },
        ))
    }

    /// Handles the refusal of the publish that the core got last.
    pub(super) fn on_publish_refused(&mut self, error: &BrokerError) {
        if let Some((code, number)) = self.refusal_code(error).zip(self.inbound.last_number) {
            self.answer_publish(number, code);
        }
    }

    /// Records the outcome of a publish, and sends the acknowledgements that are next in order.
    pub(super) fn answer_publish(&mut self, number: u64, code: u8) {
        let index = number
            .checked_sub(self.inbound.first_number + 1)
            .and_then(|index| usize::try_from(index).ok());
        if let Some(publish) = index.and_then(|index| self.inbound.unanswered.get_mut(index)) {
            publish.code = Some(code);
        }
        while let Some(&UnansweredPublish {
            id,
            qos,
            code: Some(code),
        }) = self.inbound.unanswered.front()
        {
            self.inbound.unanswered.pop_front();
            self.inbound.first_number += 1;
            let has_failed =
                code >= reason::UNSPECIFIED_ERROR && self.version == Some(MqttVersion::V5);
            // An earlier version has no negative acknowledgement, and its client publishes again only after a reconnect.
            if code == reason::IMPLEMENTATION_ERROR && !has_failed {
                return self.fail(
                    code,
                    "a queue refused a message, or it may not have been stored",
                );
            }
            let mut needs_saves = 0;
            if qos == 2 && has_failed {
                self.flows().inbound.remove(&id);
                self.require_save();
                needs_saves = self.saves.wanted;
            } else if qos == 2 {
                self.flows()
                    .inbound
                    .entry(id)
                    .and_modify(|flow| flow.is_stored = true);
            }
            let kind = if qos == 1 {
                AckKind::PubAck
            } else {
                AckKind::PubRec
            };
            self.send_in_order(needs_saves, GatedOutput::Ack(kind, id, code));
        }
    }

    pub(super) fn on_release(&mut self, id: u16) {
        let code = match self.flows().inbound.remove(&id) {
            Some(_) => {
                self.require_save();
                reason::SUCCESS
            }
            None => reason::PACKET_ID_NOT_FOUND,
        };
        self.send_in_order(
            self.saves.wanted,
            GatedOutput::Ack(AckKind::PubComp, id, code),
        );
    }
}
