//! The arguments of basic.consume: which ones each queue type supports, and their valid values.
//!
//! Invalid arguments are refused as RabbitMQ refuses them, with the same texts.

use crate::UNLIMITED_LEASE;
use crate::precondition;
use crate::queue::arguments::{integer_of, invalid, max_age, range, unacceptable, visibility};
use crate::queue::record::{QueueKind, QueueRecord};
use crate::table::{Value, erlang_binary, format_value, integer, lookup, text, view};
use leveret_amqp::value::type_name;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::limits::TIME_SECONDS_FROM;
use leveret_base::{BrokerError, Millis, Timestamp};
use leveret_queue::set::{StreamStart, TimeoutAction};

/// Arguments of streams only.
const STREAM_ONLY: &[&str] = &[
    "x-stream-offset",
    "x-stream-filter",
    "x-stream-match-unfiltered",
];
/// Arguments of all but streams.
const QUEUE_ONLY: &[&str] = &[
    "x-priority",
    "x-consumer-timeout",
    "x-visibility-timeout",
    "x-rewind-to",
    "x-lease-mode",
    "x-receipt-handle",
];

/// Which messages of a stream a consumer wants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamFilter {
    /// The accepted values of `x-stream-filter-value`.
    pub values: Vec<Vec<u8>>,
    /// Whether messages without a filter value are accepted too.
    pub unfiltered: bool,
}

impl StreamFilter {
    /// Whether a message with this value, or without one, is wanted.
    #[must_use]
    pub fn wants(&self, value: Option<&[u8]>) -> bool {
        value.map_or(self.unfiltered, |value| {
            self.values.iter().any(|wanted| wanted == value)
        })
    }
}

/// The arguments of basic.consume that the broker acts on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerArguments {
    /// `x-priority`, higher first; clamped to 32 bits.
    pub priority: i32,
    /// `x-visibility-timeout` or else `x-consumer-timeout`, ms.
    pub visibility: Option<Millis>,
    /// The effect of a lease timeout, overriding the queue's setting.
    pub timeout_action: Option<TimeoutAction>,
    /// `x-stream-offset`, or `x-rewind-to`.
    pub start: StreamStart,
    /// `x-lease-mode: time`: its leases outlive its connection.
    pub keep_leases: bool,
    /// `x-receipt-handle`, or else the queue's setting: deliveries carry receipts.
    pub receipts: bool,
    /// `x-stream-filter` and `x-stream-match-unfiltered`.
    pub filter: Option<StreamFilter>,
}

impl ConsumerArguments {
    /// Parses the arguments, ignoring unknown ones.
    ///
    /// # Errors
    /// 406 if a value has the wrong type or is out of range, or the argument belongs to another queue type.
    pub fn parse(queue: &QueueRecord, arguments: &FieldTable) -> Result<Self, BrokerError> {
        let title = queue.title();
        let mut parsed = Self::default();
        let unsupported = match queue.kind {
            QueueKind::Stream => QUEUE_ONLY,
            QueueKind::Classic | QueueKind::Quorum => STREAM_ONLY,
        };
        if let Some(key) = unsupported
            .iter()
            .find(|key| lookup(arguments, key).is_some())
        {
            let module = queue.kind.module();
            let text = format!("invalid arg '{key}' for {title} of queue type {module}");
            return Err(precondition(text));
        }
        if queue.kind == QueueKind::Stream {
            if let Some(value) = lookup(arguments, "x-stream-offset") {
                parsed.start = parse_stream_offset(value)
                    .map_err(|reason| invalid("x-stream-offset", &title, &reason))?;
            }
            parsed.filter = parse_filter(arguments);
            return Ok(parsed);
        }
        if let Some(value) = lookup(arguments, "x-priority") {
            let priority =
                integer_of(value).map_err(|reason| invalid("x-priority", &title, &reason))?;
            let clamped = priority.clamp(i64::from(i32::MIN), i64::from(i32::MAX));
            parsed.priority = i32::try_from(clamped).unwrap_or_default();
        }
        if let Some(value) = lookup(arguments, "x-visibility-timeout") {
            let span = visibility(value)
                .map_err(|reason| invalid("x-visibility-timeout", &title, &reason))?;
            parsed.visibility = Some(span);
        }
        parsed.timeout_action = parsed.visibility.map(|_| TimeoutAction::Nothing);
        if let Some(value) = lookup(arguments, "x-consumer-timeout") {
            range(value, 0, u64::MAX, "value_too_large")
                .map_err(|reason| invalid("x-consumer-timeout", &title, &reason))?;
            let span = integer(value).and_then(|span| u64::try_from(span).ok());
            if parsed.visibility.is_none() {
                parsed.visibility = span.map(Millis);
                parsed.timeout_action = Some(TimeoutAction::Cancel);
            }
        }
        let strict = match lookup(arguments, "x-strict-lease") {
            Some(AMQPValue::Boolean(strict)) => Some(*strict),
            Some(value) => {
                return Err(invalid("x-strict-lease", &title, &unacceptable(value)));
            }
            None => queue.strict_lease(),
        };
        match strict {
            Some(true) => parsed.timeout_action = Some(TimeoutAction::Close),
            Some(false) => parsed.timeout_action = Some(TimeoutAction::Nothing),
            None => {}
        }
        parsed.parse_third_level(queue, arguments)?;
        Ok(parsed)
    }

    /// Whether the consumer reads the retained messages of a queue that is not a stream.
    #[must_use]
    pub fn reads_retained(&self, queue: &QueueRecord) -> bool {
        queue.kind != QueueKind::Stream && self.start != StreamStart::Next
    }

    /// Parses the arguments added at feature level 3.
    fn parse_third_level(
        &mut self,
        queue: &QueueRecord,
        arguments: &FieldTable,
    ) -> Result<(), BrokerError> {
        let bad = |key: &str, value| invalid(key, &queue.title(), &unacceptable(value));
        if let Some(value) = lookup(arguments, "x-rewind-to") {
            self.start = parse_rewind_target(value).ok_or_else(|| bad("x-rewind-to", value))?;
        }
        if let Some(value) = lookup(arguments, "x-lease-mode") {
            match text(value) {
                Some(b"both") => {}
                Some(b"time") => self.keep_leases = true,
                Some(b"connection") => {
                    self.visibility = Some(UNLIMITED_LEASE);
                    self.timeout_action = Some(TimeoutAction::Nothing);
                }
                _ => return Err(bad("x-lease-mode", value)),
            }
        }
        self.receipts = match lookup(arguments, "x-receipt-handle") {
            Some(AMQPValue::Boolean(receipts)) => *receipts,
            Some(value) => return Err(bad("x-receipt-handle", value)),
            None => queue.has_receipts(),
        };
        Ok(())
    }
}

/// Parses `x-rewind-to`: a timestamp, Unix seconds or milliseconds, seconds ago (a smaller number), or a duration (`1h`).
fn parse_rewind_target(value: &AMQPValue) -> Option<StreamStart> {
    if let AMQPValue::Timestamp(seconds) = value {
        return Some(StreamStart::Time(Timestamp(seconds.saturating_mul(1_000))));
    }
    if text(value).is_some() {
        return max_age(value).ok().map(StreamStart::Ago);
    }
    let number = u64::try_from(integer(value)?).ok()?;
    Some(match number >= TIME_SECONDS_FROM {
        true => StreamStart::Time(Timestamp::from_unix(number)),
        false => StreamStart::Ago(Millis(number * 1_000)),
    })
}

/// Parses `x-stream-offset`.
fn parse_stream_offset(value: &AMQPValue) -> Result<StreamStart, String> {
    let bad = || {
        let shown = match view(value) {
            Value::Text(bytes) => erlang_binary(bytes),
            _ => format_value(value),
        };
        format!(
            "{{invalid_stream_offset_arg,{{{},{shown}}}}}",
            type_name(value)
        )
    };
    if let AMQPValue::Timestamp(seconds) = value {
        return Ok(StreamStart::Time(Timestamp(seconds.saturating_mul(1_000))));
    }
    if let Some(word) = text(value) {
        return match word {
            b"first" => Ok(StreamStart::First),
            b"last" => Ok(StreamStart::Last),
            b"next" => Ok(StreamStart::Next),
            _ => max_age(value).map(StreamStart::Ago).map_err(|_| bad()),
        };
    }
    let offset = integer(value).and_then(|offset| u64::try_from(offset).ok());
    offset.map(StreamStart::Offset).ok_or_else(bad)
}

/// Parses the stream filter, if there is one. Values that are not strings are ignored.
fn parse_filter(arguments: &FieldTable) -> Option<StreamFilter> {
    let values = match lookup(arguments, "x-stream-filter")? {
        AMQPValue::FieldArray(values) => values.as_slice().iter().filter_map(text).collect(),
        value => vec![text(value)?],
    };
    let unfiltered = lookup(arguments, "x-stream-match-unfiltered");
    Some(StreamFilter {
        values: values.into_iter().map(<[u8]>::to_vec).collect(),
        unfiltered: unfiltered == Some(&AMQPValue::Boolean(true)),
    })
}
