//! Builds the headers that dead-lettering adds to a message: `x-death`, `x-first-death-*` and `x-last-death-*`. Does no I/O.
//!
//! As in RabbitMQ 4.0 and later, only the broker writes this history. An `x-death` header set by a client is ignored and replaced, unless
//! the broker has marked the message as dead-lettered.

use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldArray, FieldTable, LongString, Properties, RawProperties};
use leveret_base::Timestamp;
use leveret_queue::batch::Message;
use leveret_queue::set::DeathReason;

/// One dead-lettering event.
pub(crate) struct Death<'a> {
    /// The queue that dead-lettered the message.
    pub queue: &'a str,
    pub reason: DeathReason,
    pub now: Timestamp,
    /// Set if the queue's receive limit moves the message to its dead-letter queue.
    pub receives: Option<ReceiveHistory>,
}

/// The header that counts a dead letter's receives in earlier queues.
pub(crate) const EARLIER_RECEIVES: &str = "x-earlier-receive-count";

/// The header with the time at which a dead letter was first sent, in milliseconds since the Unix epoch.
pub(crate) const FIRST_SENT: &str = "x-sent-timestamp";

/// The facts about a message that SQS keeps across queues.
pub(crate) struct ReceiveHistory {
    /// The number of receives in this queue.
    pub count: u64,
    /// The time at which it entered this queue. `None` if its age restarts in the dead-letter queue.
    pub sent: Option<Timestamp>,
}

/// Updates the headers that record a [`ReceiveHistory`]. Those of a message that is not a dead letter yet are left over from a redrive.
fn record_receives(
    headers: &mut FieldTable,
    receives: Option<&ReceiveHistory>,
    is_dead_letter: bool,
) {
    if !is_dead_letter
        && [EARLIER_RECEIVES, FIRST_SENT]
            .iter()
            .any(|name| headers.contains_key(name))
    {
        let mut kept = headers.inner().clone();
        kept.retain(|name, _| ![EARLIER_RECEIVES, FIRST_SENT].contains(&name.as_str()));
        *headers = kept.into();
    }
    let Some(receives) = receives else {
        return;
    };
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let earlier = get_field(headers, EARLIER_RECEIVES)
        .and_then(as_int)
        .unwrap_or(0);
    let count = earlier.saturating_add(number(receives.count));
    headers.insert(EARLIER_RECEIVES.into(), AMQPValue::LongLongInt(count));
    if let Some(sent) = receives.sent.filter(|_| !headers.contains_key(FIRST_SENT)) {
        headers.insert(FIRST_SENT.into(), AMQPValue::LongLongInt(number(sent.0)));
    }
}

/// The new properties of a dead-lettered message, and its `x-death` entries, most recent first.
pub(crate) struct DeadLetterProperties {
    pub properties: RawProperties,
    history: Vec<FieldTable>,
}

/// Returns the name of the reason, as used in `x-death` and in metrics.
#[must_use]
pub fn death_reason(reason: DeathReason) -> &'static str {
    match reason {
        DeathReason::Rejected => "rejected",
        DeathReason::Expired => "expired",
        DeathReason::MaxLen => "maxlen",
        DeathReason::DeliveryLimit => "delivery_limit",
    }
}

pub(crate) fn text(value: impl AsRef<[u8]>) -> AMQPValue {
    AMQPValue::LongString(LongString::from(value.as_ref().to_vec()))
}

fn get_field<'a>(table: &'a FieldTable, key: &str) -> Option<&'a AMQPValue> {
    table
        .inner()
        .iter()
        .find(|(name, _)| name.as_str() == key)
        .map(|(_, value)| value)
}

fn field_equals(table: &FieldTable, key: &str, expected: &str) -> bool {
    matches!(get_field(table, key), Some(AMQPValue::LongString(s)) if s.as_bytes() == expected.as_bytes())
}

impl DeadLetterProperties {
    /// Adds a dead-lettering event to the message's history, and removes its `expiration`.
    pub fn record_death(message: &Message, death: &Death<'_>) -> Self {
        let mut properties: Properties = RawProperties(message.properties.clone()).decode();
        let mut headers = properties.headers.take().unwrap_or_default();
        let mut history = if message.flags.dead_lettered {
            parse_history(&headers)
        } else {
            Vec::new()
        };
        record_receives(
            &mut headers,
            death.receives.as_ref(),
            message.flags.dead_lettered,
        );
        let reason = death_reason(death.reason);
        let existing = history.iter().position(|entry| {
            field_equals(entry, "queue", death.queue) && field_equals(entry, "reason", reason)
        });
        let entry = match existing {
            Some(at) => increment_count(history.remove(at)),
            None => new_entry(message, &headers, properties.expiration.as_ref(), death),
        };
        history.insert(0, entry);
        let exchange = String::from_utf8_lossy(&message.exchange).into_owned();
        if !message.flags.dead_lettered || get_field(&headers, "x-first-death-reason").is_none() {
            headers.insert("x-first-death-reason".into(), text(reason));
            headers.insert("x-first-death-queue".into(), text(death.queue));
            headers.insert("x-first-death-exchange".into(), text(&exchange));
        }
        headers.insert("x-last-death-reason".into(), text(reason));
        headers.insert("x-last-death-queue".into(), text(death.queue));
        headers.insert("x-last-death-exchange".into(), text(&exchange));
        let values: Vec<_> = history.iter().cloned().map(AMQPValue::FieldTable).collect();
        headers.insert(
            "x-death".into(),
            AMQPValue::FieldArray(FieldArray::from(values)),
        );
        properties.headers = Some(headers);
        properties.expiration = None;
        Self {
            properties: leveret_amqp::native::with_section_of(
                properties.encode(),
                &message.properties,
            ),
            history,
        }
    }

    /// Returns whether sending the message to `target` would form a cycle that contains no rejection. Such a target is skipped.
    pub fn would_cycle(&self, target: &str, reason: DeathReason) -> bool {
        if reason == DeathReason::Rejected {
            return false;
        }
        match self
            .history
            .iter()
            .position(|entry| field_equals(entry, "queue", target))
        {
            Some(at) => !self
                .history
                .iter()
                .take(at + 1)
                .any(|entry| field_equals(entry, "reason", "rejected")),
            None => false,
        }
    }
}

/// Returns the routing keys that a consumer may see: the message's own key, plus those in `CC` unless the key was replaced.
pub(crate) fn routing_keys(message: &Message, headers: Option<&FieldTable>) -> Vec<Bytes> {
    let mut keys = vec![message.routing_key.clone()];
    if message.flags.rekeyed {
        return keys;
    }
    if let Some(AMQPValue::FieldArray(more)) = headers.and_then(|headers| get_field(headers, "CC"))
    {
        for value in more.as_slice() {
            if let AMQPValue::LongString(key) = value {
                keys.push(Bytes::copy_from_slice(key.as_bytes()));
            }
        }
    }
    keys
}

fn parse_history(headers: &FieldTable) -> Vec<FieldTable> {
    let Some(AMQPValue::FieldArray(entries)) = get_field(headers, "x-death") else {
        return Vec::new();
    };
    let tables = entries.as_slice().iter().filter_map(|entry| match entry {
        AMQPValue::FieldTable(table) => Some(table.clone()),
        _ => None,
    });
    tables.collect()
}

/// Updates the entry for a repeated queue and reason. Only its count changes.
fn increment_count(mut entry: FieldTable) -> FieldTable {
    let count = match get_field(&entry, "count") {
        Some(AMQPValue::LongLongInt(count)) => *count,
        _ => 0,
    };
    entry.insert(
        "count".into(),
        AMQPValue::LongLongInt(count.saturating_add(1)),
    );
    entry
}

fn new_entry(
    message: &Message,
    headers: &FieldTable,
    expiration: Option<&Bytes>,
    death: &Death<'_>,
) -> FieldTable {
    let mut entry = FieldTable::default();
    entry.insert("count".into(), AMQPValue::LongLongInt(1));
    entry.insert("reason".into(), text(death_reason(death.reason)));
    entry.insert("queue".into(), text(death.queue));
    entry.insert("time".into(), AMQPValue::Timestamp(death.now.0 / 1_000));
    entry.insert("exchange".into(), text(&message.exchange));
    let keys: Vec<_> = routing_keys(message, Some(headers))
        .iter()
        .map(text)
        .collect();
    entry.insert(
        "routing-keys".into(),
        AMQPValue::FieldArray(FieldArray::from(keys)),
    );
    if let Some(expiration) = expiration {
        entry.insert("original-expiration".into(), text(expiration));
    }
    entry
}
