//! The link to a destination. Only the outcome `accepted` confirms a message.

use std::collections::VecDeque;

use bytes::Bytes;

use leveret_amqp::OutgoingMessage;
use leveret_amqp10_codec::fields::{DispositionField, FlowField};
use leveret_amqp10_codec::message::{DeliveryFacts, MessageEncoder, MessageOverrides};
use leveret_amqp10_codec::types::{Value, descriptor};
use leveret_core::Publication;

use super::session::{ClientSession, allowance};
use crate::PublishOutcome;
use crate::inbox::Confirms;

#[derive(Default)]
pub(super) struct SendingLink {
    pub overrides: MessageOverrides,
    /// Whether the address is that of a RabbitMQ queue, which releases a message only if the queue has been deleted.
    pub is_to_queue: bool,
    encoder: MessageEncoder,
    /// The messages that wait for credit.
    unsent: VecDeque<Bytes>,
    /// The rest of the delivery that has begun.
    current: Bytes,
    next_id: u32,
    delivery_count: u32,
    credit: u32,
}

impl SendingLink {
    pub fn add(&mut self, message: &Publication) {
        let message = OutgoingMessage {
            exchange: &message.exchange,
            routing_key: &message.routing_key,
            properties: &message.properties,
            body: &message.body,
            source: None,
        };
        let encoded = self
            .encoder
            .delivery(message, DeliveryFacts::default())
            .concat();
        self.encoder.shrink();
        self.unsent.push_back(self.overrides.apply(encoded.into()));
    }

    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || !self.current.is_empty()
    }

    /// Sends as much as the credit and the window allow.
    pub fn send(&mut self, session: &mut ClientSession) {
        while session.outgoing_window > 0 {
            if self.current.is_empty() {
                let Some(next) = (self.credit > 0).then(|| self.unsent.pop_front()).flatten()
                else {
                    return;
                };
                (self.current, self.credit) = (next, self.credit - 1);
                (self.next_id, self.delivery_count) = (
                    self.next_id.wrapping_add(1),
                    self.delivery_count.wrapping_add(1),
                );
            }
            session.send_transfer(self.next_id.wrapping_sub(1), &mut self.current);
        }
    }

    pub fn on_flow(&mut self, flow: &Value, session: &mut ClientSession) {
        self.credit = allowance(flow, 5, self.delivery_count);
        let drains = flow.field(FlowField::Drain).is_true();
        if drains {
            self.send(session);
            self.delivery_count = self
                .delivery_count
                .wrapping_add(std::mem::take(&mut self.credit));
        }
        if drains || flow.field(FlowField::Echo).is_true() {
            session.send_flow(self.delivery_count, self.credit, drains);
        }
    }

    pub fn on_disposition(&self, disposition: &Value, confirms: &mut Confirms) {
        let Some(first) = disposition.field(DispositionField::First).number::<u32>() else {
            return;
        };
        let outcome = match disposition.field(DispositionField::State).code() {
            Some(descriptor::ACCEPTED) => PublishOutcome::Confirmed,
            Some(descriptor::RELEASED) if self.is_to_queue => PublishOutcome::Returned,
            None | Some(descriptor::RECEIVED)
                if !disposition.field(DispositionField::Settled).is_true() =>
            {
                return;
            }
            _ => PublishOutcome::Refused,
        };
        // Publishes are numbered from 1, and delivery IDs from 0 in serial number arithmetic.
        let oldest = confirms.first();
        let offset = |id: u32| i64::from(id.wrapping_sub((oldest - 1) as u32).cast_signed());
        let last = offset(
            disposition
                .field(DispositionField::Last)
                .number()
                .unwrap_or(first),
        )
        .min(offset(self.next_id) - 1);
        for offset in offset(first).max(0)..=last {
            confirms.record(oldest + offset.cast_unsigned(), outcome);
        }
    }
}
