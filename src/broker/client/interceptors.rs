//! Message interceptors, which add the time of receipt, the routing node and the time of delivery to messages.
//!
//! They match RabbitMQ's `rabbit_msg_interceptor_timestamp.erl` and `rabbit_msg_interceptor_routing_node.erl`. All are off by default, and
//! then cost one branch. Headers are added before routing, so `headers` exchanges see them.

use std::borrow::Cow;

use bytes::Bytes;

use leveret_amqp::{AMQPValue, LongString, RawProperties};
use leveret_base::Timestamp;

const RECEIVED_HEADER: &str = "timestamp_in_ms";
const ROUTED_BY_HEADER: &str = "x-routed-by";
const SENT_HEADER: &str = "x-opt-rabbitmq-sent-time";

/// The enabled message interceptors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageInterceptors {
    /// On publish, sets the header `timestamp_in_ms` (`l`, milliseconds since 1970) and the property `timestamp` (seconds). `None` disables
    /// it; otherwise the flag is whether to overwrite the publisher's values.
    pub received: Option<bool>,
    /// On publish, sets the header `x-routed-by` to the node's name. The value means the same as in [`Self::received`].
    pub routed_by: Option<bool>,
    /// On delivery, sets or overwrites the header `x-opt-rabbitmq-sent-time` (`l`, milliseconds since 1970).
    pub sent: bool,
}

fn timestamp_value(now: Timestamp) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(now.0).unwrap_or(i64::MAX))
}

impl MessageInterceptors {
    #[must_use]
    pub fn rewrites_publishes(self) -> bool {
        self.received.is_some() || self.routed_by.is_some()
    }

    /// Returns the properties to store for a message that `node` received at `now`.
    #[must_use]
    pub fn on_publish(
        self,
        properties: RawProperties,
        node: &str,
        now: Timestamp,
    ) -> RawProperties {
        if !self.rewrites_publishes() {
            return properties;
        }
        let should_write = |stamp: Option<bool>, name: &str| {
            let sent = || properties.iter_headers().any(|(n, _)| n == name.as_bytes());
            stamp.is_some_and(|overwrite| overwrite || !sent())
        };
        let mut headers = Vec::new();
        if should_write(self.received, RECEIVED_HEADER) {
            headers.push((RECEIVED_HEADER, timestamp_value(now)));
        }
        if should_write(self.routed_by, ROUTED_BY_HEADER) {
            headers.push((
                ROUTED_BY_HEADER,
                AMQPValue::LongString(LongString::from(node)),
            ));
        }
        let mut stamped = if headers.is_empty() {
            properties
        } else {
            properties.with_headers_set(&headers)
        };
        if let Some(overwrite) = self.received
            && (overwrite || stamped.timestamp().is_none())
        {
            stamped = stamped.with_timestamp(now.0 / 1000);
        }
        stamped
    }

    /// Returns the properties to send for a message that is delivered at `now`.
    #[inline]
    pub fn on_delivery(self, properties: &[u8], now: Timestamp) -> Cow<'_, [u8]> {
        if !self.sent {
            return Cow::Borrowed(properties);
        }
        let properties = RawProperties(Bytes::copy_from_slice(properties));
        let stamped = properties.with_headers_set(&[(SENT_HEADER, timestamp_value(now))]);
        Cow::Owned(stamped.0.into())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::{FieldTable, Properties};

    const NOW: Timestamp = Timestamp(1_700_000_000_123);

    fn stamped(
        stamps: MessageInterceptors,
        headers: Option<FieldTable>,
        timestamp: Option<u64>,
    ) -> Properties {
        let sent = Properties {
            headers,
            timestamp,
            priority: Some(3),
            ..Properties::default()
        };
        let stamped = stamps.on_publish(sent.encode(), "rabbit@hare", NOW);
        stamped.decode()
    }

    fn table(rows: &[(&str, AMQPValue)]) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, value) in rows {
            table.insert((*name).into(), value.clone());
        }
        table
    }

    #[test]
    fn interceptors_are_off_by_default() {
        let sent = RawProperties(Bytes::from_static(&[0, 0]));
        let kept = MessageInterceptors::default().on_publish(sent.clone(), "rabbit@hare", NOW);
        assert_eq!(kept.0.as_ptr(), sent.0.as_ptr());
        assert!(matches!(
            MessageInterceptors::default().on_delivery(&[0, 0], NOW),
            Cow::Borrowed(_)
        ));
    }

    #[test]
    fn publisher_values_are_kept_or_overwritten() {
        let node = || AMQPValue::LongString(LongString::from("rabbit@hare"));
        let ms = || AMQPValue::LongLongInt(1_700_000_000_123);
        let own = table(&[
            ("a", AMQPValue::Void),
            (RECEIVED_HEADER, AMQPValue::LongInt(1)),
            (ROUTED_BY_HEADER, AMQPValue::Void),
        ]);
        let made = table(&[(RECEIVED_HEADER, ms()), (ROUTED_BY_HEADER, node())]);
        let mixed = table(&[
            ("a", AMQPValue::Void),
            (RECEIVED_HEADER, ms()),
            (ROUTED_BY_HEADER, node()),
        ]);
        for (overwrite, sent, timestamp, headers, expected_timestamp) in [
            (true, None, None, made.clone(), 1_700_000_000),
            (false, None, None, made, 1_700_000_000),
            (true, Some(own.clone()), Some(5), mixed, 1_700_000_000),
            (false, Some(own.clone()), Some(5), own.clone(), 5),
            (false, Some(own.clone()), None, own, 1_700_000_000),
        ] {
            let stamps = MessageInterceptors {
                received: Some(overwrite),
                routed_by: Some(overwrite),
                sent: false,
            };
            let got = stamped(stamps, sent, timestamp);
            assert_eq!(got.headers, Some(headers), "{overwrite} {timestamp:?}");
            assert_eq!(
                (got.timestamp, got.priority),
                (Some(expected_timestamp), Some(3))
            );
        }
    }

    #[test]
    fn interceptors_are_independent() {
        let stamps = |received, routed_by| MessageInterceptors {
            received,
            routed_by,
            sent: true,
        };
        let got = stamped(stamps(Some(true), None), None, None);
        assert_eq!(got.headers.map(|headers| headers.inner().len()), Some(1));
        let got = stamped(stamps(None, Some(false)), None, None);
        assert_eq!(got.headers.map(|headers| headers.inner().len()), Some(1));
        assert_eq!(got.timestamp, None);
    }
}
