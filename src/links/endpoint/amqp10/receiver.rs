//! The link from a source. Its credit and its unsettled deliveries together stay within the prefetch.

use std::collections::BTreeMap;

use bytes::BytesMut;

use leveret_amqp10_codec::fields::TransferField;
use leveret_amqp10_codec::frame::IncomingFrame;
use leveret_amqp10_codec::message::{MessageConverter, original_route};
use leveret_amqp10_codec::types::Value::{self, Boolean, UInt};
use leveret_amqp10_codec::types::descriptor;
use leveret_core::Publication;

use super::session::ClientSession;
use crate::{Delivery, EndpointError, Settle, UNEXPECTED_ANSWER};

/// The largest value of `max_message_size`.
const MESSAGE_BYTES_MAX: usize = 512 << 20;

#[derive(Default)]
pub(super) struct ReceivingLink {
    pub delivery_count: u32,
    /// The most deliveries in all. A surplus one would count towards its delivery limit.
    pub total: Option<u64>,
    credit: u32,
    /// The most deliveries that may be unsettled.
    limit: u32,
    /// The ID and the bytes of the delivery that is arriving.
    partial: Option<(u32, BytesMut)>,
    last_tag: u64,
    /// The delivery IDs by tag.
    unsettled: BTreeMap<u64, u32>,
    converter: MessageConverter,
}

impl ReceivingLink {
    /// Like a new consumer in AMQP 0-9-1, the prefetch does not count the earlier deliveries.
    pub fn start(&mut self, prefetch: u16) {
        self.limit = self.unsettled.len() as u32 + u32::from(prefetch);
    }

    pub fn stop(&mut self, session: &mut ClientSession) {
        (self.limit, self.credit) = (0, 0);
        session.send_flow(self.delivery_count, 0, false);
    }

    pub fn renew_credit(&mut self, session: &mut ClientSession) {
        let wanted = self
            .limit
            .saturating_sub(self.unsettled.len() as u32 + u32::from(self.partial.is_some()));
        let left = self
            .total
            .unwrap_or(u64::MAX)
            .saturating_sub(self.last_tag + u64::from(self.partial.is_some()));
        let wanted = left.min(wanted.into()) as u32;
        if wanted > 2 * self.credit {
            self.credit = wanted;
            session.send_flow(self.delivery_count, wanted, false);
        }
    }

    /// Returns the delivery if this is its last frame.
    pub fn on_transfer(
        &mut self,
        frame: &IncomingFrame,
    ) -> Result<Option<Delivery>, EndpointError> {
        let transfer = &frame.performative;
        let (id, mut bytes) = match self.partial.take() {
            Some(partial) => partial,
            None => {
                (self.delivery_count, self.credit) = (
                    self.delivery_count.wrapping_add(1),
                    self.credit.saturating_sub(1),
                );
                (
                    transfer
                        .field(TransferField::DeliveryId)
                        .number()
                        .ok_or(UNEXPECTED_ANSWER)?,
                    BytesMut::new(),
                )
            }
        };
        bytes.extend_from_slice(&frame.payload);
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(EndpointError::Other(
                "the source sent a message of more than 512 MiB",
            ));
        }
        let (has_more, is_aborted) = (
            transfer.field(TransferField::More).is_true(),
            transfer.field(TransferField::Aborted).is_true(),
        );
        if has_more || is_aborted {
            self.partial = (!is_aborted).then_some((id, bytes));
            return Ok(None);
        }
        let [exchange, routing_key] = original_route(&bytes);
        let converted = self.converter.convert_forwarded(&bytes.freeze());
        self.last_tag += 1;
        self.unsettled.insert(self.last_tag, id);
        let message = Publication {
            exchange,
            routing_key,
            properties: converted.properties,
            body: converted.body,
        };
        // Most brokers count a released message towards a delivery limit, and a delivery does not show whether this one does.
        Ok(Some(Delivery {
            tag: self.last_tag,
            redelivered: false,
            may_count_requeues: true,
            message,
        }))
    }

    pub fn settle(&mut self, settle: Settle, session: &mut ClientSession) {
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for (_, id) in self.unsettled.extract_if(settle.tags(), |_, _| true) {
            match runs.last_mut() {
                Some((_, last)) if last.checked_add(1) == Some(id) => *last = id,
                _ => runs.push((id, id)),
            }
        }
        let outcome = if settle.is_ack() {
            descriptor::ACCEPTED
        } else {
            descriptor::RELEASED
        };
        for (first, last) in runs {
            session.send(
                descriptor::DISPOSITION,
                [
                    Boolean(true),
                    UInt(first),
                    UInt(last),
                    Boolean(true),
                    Value::composite(outcome, []),
                ],
            );
        }
    }
}
