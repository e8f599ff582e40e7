//! Turns a bridge's deliveries into its publishes.

use bytes::Bytes;

use leveret_amqp::AMQPValue;
use leveret_amqp::value::as_int;
use leveret_client::{LinkOptions, SourceSequence};
use leveret_core::{QueueDemand, take_sequence};
use leveret_endpoint::{Delivery, Outgoing};

use super::{Bridge, Direction, RETURN_EXCHANGE};

const ORIGINAL_EXCHANGE: &str = "x-original-exchange";

impl Bridge {
    pub(super) fn convert(&self, delivery: Delivery, demand: QueueDemand) -> Outgoing {
        let mut message = delivery.message;
        let mut sequence = take_sequence(&mut message.properties, &self.sequence_header);
        let offset = message
            .properties
            .header(b"x-stream-offset")
            .as_ref()
            .and_then(as_int);
        if let Some((source, offset)) = self.plan.stream.zip(offset) {
            sequence = Some(SourceSequence {
                source,
                number: offset.unsigned_abs(),
            });
            message.properties = message
                .properties
                .without_header(b"x-stream-offset")
                .without_empty_headers();
            self.update(|progress| {
                progress
                    .offset_difference
                    .get_or_insert(i64::try_from(demand.ready).unwrap_or(0) - offset);
                progress
                    .stored_offset
                    .get_or_insert(*progress.next_offset.get_or_insert(offset));
            });
        }
        if delivery.redelivered {
            self.update(|progress| progress.redelivered += 1);
            message.properties = message
                .properties
                .without_header(b"x-delivery-count")
                .without_header(b"x-acquired-count")
                .without_empty_headers();
        }
        if let Direction::Back(connection) = &self.plan.direction {
            let mut headers = vec![(
                ORIGINAL_EXCHANGE,
                AMQPValue::LongString(message.exchange[..].into()),
            )];
            // RabbitMQ refuses a user ID other than the publisher's.
            if let Some(user) = message.properties.user_id().filter(|user| {
                connection
                    .uri
                    .login
                    .as_ref()
                    .is_none_or(|(own, _)| own != user)
            }) {
                headers.push(("x-original-user-id", AMQPValue::LongString(user[..].into())));
                message.properties = message.properties.without_user_id();
            }
            (message.properties, message.exchange) = (
                message.properties.with_headers_set(&headers),
                self.return_exchange.clone().into(),
            );
        } else if message.exchange.starts_with(RETURN_EXCHANGE.as_bytes())
            && let Some(AMQPValue::LongString(exchange)) =
                message.properties.header(ORIGINAL_EXCHANGE.as_bytes())
        {
            message.exchange = Bytes::copy_from_slice(exchange.as_bytes());
            message.properties = message
                .properties
                .without_header(ORIGINAL_EXCHANGE.as_bytes())
                .without_empty_headers();
        }
        let is_migrated = matches!(self.plan.direction, Direction::In(_));
        let is_dead_letter = is_migrated && message.properties.header(b"x-death").is_some();
        Outgoing {
            message,
            mandatory: true,
            link: Some(Box::new(LinkOptions {
                queue: Some(self.plan.queue.1.clone().into()),
                sequence,
                is_dead_letter,
                is_migrated,
            })),
        }
    }
}
