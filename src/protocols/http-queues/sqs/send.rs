//! Sending single messages and batches.
//!
//! An invalid entry fails by itself. The other entries are published together, and each succeeds when it is confirmed. The digests in the
//! response are those of the stored messages. A FIFO queue drops a message whose deduplication ID it has already seen, and the response
//! then has the original's message ID and sequence number.

use bytes::Bytes;

use super::error::{self, SqsError};
use super::fields::Fields;
use super::settings::{SIZE_BYTES, is_fifo};
use super::{ActionResult, BatchIds, ITEM_BYTES, ResponseWriter, SqsCall};
use crate::attributes::{self, TRACE};
use crate::messages::{SENDER, add_delay, attributes_size};
use crate::settings::{number_setting, text_setting};
use crate::sigv4::sha256;
use crate::{digest, xml};
use leveret_amqp::value::long_string;
use leveret_amqp::{AMQPValue, FieldTable, PERSISTENT, Properties, RawProperties};
use leveret_base::uuid::format_uuid;
use leveret_base::{Clock, WallClock};
use leveret_core::fifo::{DEDUPLICATION, FAIR, GROUP, SCOPE, SEQUENCE};
use leveret_core::{LONG_CONFIRM_TIMEOUT, MessageOrigin, PendingPublishes, Publication};
use leveret_queue::set::OriginalPublish;
use leveret_topology::QueueRecord;

const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
const ENTRIES_MAX: usize = 10;
const ID_MAX: usize = 128;

/// The settings shared by all messages of a request.
struct Destination<'a> {
    queue: &'a QueueRecord,
    routing_key: Bytes,
    size_max: u64,
    delay: Option<u64>,
    fifo: bool,
    /// The properties of a message that has only a body, without the message ID.
    plain: RawProperties,
}

/// A message that is ready to publish, and the result to return once it is confirmed.
struct Outgoing<'a> {
    publication: Publication<&'a str>,
    size: usize,
    result: SendResult,
}

/// The response fields for one message. It usually needs no heap allocation, which matters because it is held while waiting for the disk
/// and may be dropped on another core.
struct SendResult {
    id: [u8; 16],
    digest: [u8; 16],
    number: Option<String>,
    extra_fields: Vec<(&'static str, String)>,
}

impl SendResult {
    fn write_to(&self, writer: &mut ResponseWriter) {
        if let Some(number) = &self.number {
            writer.text("SequenceNumber", number);
        }
        for (name, text) in &self.extra_fields {
            writer.text(name, text);
        }
        writer.text("MessageId", format_uuid(self.id, &mut [0; 36]));
        writer.text("MD5OfMessageBody", digest::hex(self.digest, &mut [0; 32]));
    }
}

/// Returns the body, or an empty string if it is missing. The error is reported later, for that message alone.
fn body_of(fields: Fields<'_>) -> &str {
    fields
        .text("MessageBody")
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// Returns and validates a client-supplied group, deduplication or receive attempt ID.
pub fn fifo_id<'a>(fields: Fields<'a>, name: &str) -> Result<Option<&'a str>, SqsError> {
    let Some(fifo_id) = fields.text(name)? else {
        return Ok(None);
    };
    let valid =
        (1..=ID_MAX).contains(&fifo_id.len()) && fifo_id.bytes().all(|c| c.is_ascii_graphic());
    match valid {
        true => Ok(Some(fifo_id)),
        false => Err(SqsError::value(
            fifo_id,
            name,
            &format!(
                "{name} can only include alphanumeric and punctuation characters. 1 to {ID_MAX} in length."
            ),
        )),
    }
}

/// The error for a FIFO message that has no deduplication ID.
fn missing_deduplication_id() -> SqsError {
    let text = "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly";
    SqsError::new(error::VALUE, text)
}

/// Adds a FIFO message's headers, and returns its sequence number. Its deduplication ID is the client's, or else the digest of its body.
fn add_fifo_headers(
    queue: &QueueRecord,
    fields: Fields<'_>,
    body: &str,
    headers: &mut FieldTable,
) -> Result<String, SqsError> {
    let deduplication_id = match fifo_id(fields, "MessageDeduplicationId")? {
        Some(id) => id.to_owned(),
        None => match queue.setting("content-based-deduplication") {
            Some(AMQPValue::Boolean(true)) => content_deduplication_id(body),
            _ => return Err(missing_deduplication_id()),
        },
    };
    headers.insert(DEDUPLICATION.into(), long_string(&deduplication_id));
    if let Some(scope) = text_setting(queue, "text.DeduplicationScope") {
        headers.insert(SCOPE.into(), long_string(&scope));
    }
    let number = sequence_number();
    headers.insert(SEQUENCE.into(), long_string(&number));
    Ok(number)
}

impl SqsCall {
    fn destination<'a>(&self, queue: &'a QueueRecord) -> Destination<'a> {
        let size_max = number_setting(queue, "max-message-size").unwrap_or(SIZE_BYTES);
        Destination {
            queue,
            routing_key: queue.name.clone().into(),
            size_max: size_max.min(self.queues.node.access.load().max_message_size),
            delay: number_setting(queue, "delay"),
            fifo: is_fifo(queue),
            plain: self.properties(FieldTable::default()),
        }
    }

    fn properties(&self, mut headers: FieldTable) -> RawProperties {
        headers.insert(SENDER.into(), long_string(self.user.name()));
        if let Some(trace) = self
            .trace
            .as_deref()
            .filter(|_| !headers.contains_key(TRACE))
        {
            headers.insert(TRACE.into(), long_string(trace));
        }
        let properties = Properties {
            headers: Some(headers),
            delivery_mode: Some(PERSISTENT),
            ..Properties::default()
        };
        properties.encode()
    }

    /// Validates one message and prepares it for publishing. `digest` is the digest of its body.
    fn outgoing<'a>(
        &self,
        to: &Destination<'_>,
        fields: Fields<'a>,
        digest: [u8; 16],
    ) -> Result<Outgoing<'a>, SqsError> {
        let body = fields.require("MessageBody")?;
        if !xml::is_valid_text(body) {
            let text = "Invalid characters found. Valid unicode characters are #x9 | #xA | #xD | #x20 to #xD7FF | #xE000 to #xFFFD | \
                        #x10000 to #x10FFFF";
            return Err(SqsError::new(error::CONTENTS, text));
        }
        let user_attributes = fields.attributes("MessageAttributes")?;
        let system = fields.attributes("MessageSystemAttributes")?;
        if let Some(other) = system.keys().find(|name| *name != TRACE_ATTRIBUTE) {
            return Err(SqsError::value(
                other,
                "MessageSystemAttributes",
                "Only AWSTraceHeader can be sent.",
            ));
        }
        let (size, size_max) = (body.len() + attributes_size(&user_attributes), to.size_max);
        if size as u64 > size_max {
            let text = format!(
                "One or more parameters are invalid. Reason: Message must be shorter than {size_max} bytes."
            );
            return Err(SqsError::new(error::VALUE, text));
        }
        let mut headers = FieldTable::default();
        attributes::add_to_headers(&mut headers, &user_attributes);
        if let Some(trace) = system.get(TRACE_ATTRIBUTE) {
            let trace = String::from_utf8_lossy(&trace.value);
            headers.insert(TRACE.into(), long_string(&trace));
        }
        let mut result = SendResult {
            id: rand::random::<u128>().to_be_bytes(),
            digest,
            number: None,
            extra_fields: Vec::new(),
        };
        let delay = fields.number("DelaySeconds", 0..=900)?;
        let group = fifo_id(fields, "MessageGroupId")?;
        if let Some(group) = group {
            headers.insert(GROUP.into(), long_string(group));
            if !to.fifo {
                headers.insert(FAIR.into(), AMQPValue::Boolean(true));
            }
        }
        if to.fifo {
            if group.is_none() {
                return Err(SqsError::missing("MessageGroupId"));
            }
            if let Some(delay) = delay.filter(|delay| *delay > 0) {
                let reason = "The request include parameter that is not valid for this queue type.";
                return Err(SqsError::value(&delay.to_string(), "DelaySeconds", reason));
            }
            result.number = Some(add_fifo_headers(to.queue, fields, body, &mut headers)?);
        } else if let Some(deduplication_id) = fifo_id(fields, "MessageDeduplicationId")? {
            // The ID is stored and returned, but only FIFO queues drop duplicates.
            headers.insert(DEDUPLICATION.into(), long_string(deduplication_id));
        }
        // A FIFO queue always uses its own delay.
        add_delay(&mut headers, delay.filter(|_| !to.fifo), to.delay);
        for (name, attributes) in [
            ("MD5OfMessageAttributes", &user_attributes),
            ("MD5OfMessageSystemAttributes", &system),
        ] {
            if let Some(digest) = digest::of_attributes(attributes) {
                result.extra_fields.push((name, digest));
            }
        }
        let custom = (!headers.inner().is_empty()).then(|| self.properties(headers));
        let properties = custom.as_ref().unwrap_or(&to.plain);
        let publication = Publication {
            exchange: Bytes::new(),
            routing_key: to.routing_key.clone(),
            properties: properties.with_message_id(format_uuid(result.id, &mut [0; 36])),
            body,
        };
        Ok(Outgoing {
            publication,
            size,
            result,
        })
    }

    pub async fn send(self) -> ActionResult<ResponseWriter> {
        let (queue, fields) = (self.queue()?, self.fields());
        let digest = digest::of_body(body_of(fields));
        let Outgoing {
            publication,
            result,
            ..
        } = self.outgoing(&self.destination(&queue), fields, digest)?;
        let direct = self.direct(&queue.vhost);
        let sending = direct
            .send(MessageOrigin::Client, &[publication], LONG_CONFIRM_TIMEOUT)
            .await?;
        let mut writer = self.response_writer(2 * ITEM_BYTES);
        drop(self);
        for entry in await_confirms(sending, vec![Ok(result)]).await {
            entry?.write_to(&mut writer);
        }
        Ok(Some(writer))
    }

    pub async fn send_batch(self) -> ActionResult<ResponseWriter> {
        let (ids, sending, results) = self.start_batch().await?;
        Ok(Some(ids.write_results(
            &await_confirms(sending, results).await,
            SendResult::write_to,
        )))
    }

    async fn start_batch(
        self,
    ) -> Result<
        (
            BatchIds,
            PendingPublishes,
            Vec<Result<SendResult, SqsError>>,
        ),
        SqsError,
    > {
        let queue = self.queue()?;
        let entries = self.fields().entries(self.action, ENTRIES_MAX)?;
        let bodies = || entries.iter().map(|(_, fields)| body_of(*fields));
        let size: usize = bodies().map(str::len).sum();
        let too_long = |size: usize| {
            let text = format!(
                "Batch requests cannot be longer than {SIZE_BYTES} bytes. You have sent {size} bytes."
            );
            Err(SqsError::new(error::BATCH_TOO_LONG, text))
        };
        if size as u64 > SIZE_BYTES {
            return too_long(size);
        }
        let to = self.destination(&queue);
        let digests = entries.iter().zip(digest::of_bodies(bodies()));
        let ready: Vec<_> = digests
            .map(|((_, fields), digest)| self.outgoing(&to, *fields, digest))
            .collect();
        // As at Amazon, a missing FIFO parameter fails the entire batch.
        let fatal = || {
            [
                SqsError::missing("MessageGroupId"),
                missing_deduplication_id(),
            ]
        };
        let mut errors = ready.iter().filter_map(|one| one.as_ref().err());
        if let Some(error) = errors.find(|error| fatal().contains(error)) {
            return Err(error.clone());
        }
        let all: usize = ready.iter().flatten().map(|outgoing| outgoing.size).sum();
        if all as u64 > SIZE_BYTES {
            return too_long(all);
        }
        let (mut publications, mut results) = (
            Vec::with_capacity(ready.len()),
            Vec::with_capacity(ready.len()),
        );
        for one in ready {
            results.push(one.map(|outgoing| {
                publications.push(outgoing.publication);
                outgoing.result
            }));
        }
        let direct = self.direct(&queue.vhost);
        let sending = direct
            .send(MessageOrigin::Client, &publications, LONG_CONFIRM_TIMEOUT)
            .await?;
        Ok((BatchIds::from_entries(&self, &entries), sending, results))
    }
}

/// Waits for the confirms of the `Ok` entries of `results`. A duplicate gets the original's message ID and sequence number.
async fn await_confirms(
    sending: PendingPublishes,
    mut results: Vec<Result<SendResult, SqsError>>,
) -> Vec<Result<SendResult, SqsError>> {
    let on_duplicate = |index: usize, first: OriginalPublish| {
        if let Some(result) = results.iter_mut().flatten().nth(index) {
            result.id = first.id.to_be_bytes();
            result.number = Some(format_sequence_number(first.number));
        }
    };
    let sent = sending.confirmed(on_duplicate).await;
    for (result, sent) in results.iter_mut().filter(|result| result.is_ok()).zip(sent) {
        match sent {
            Ok(true) => {}
            // An unrouted message means that the queue has just been deleted.
            Ok(false) => *result = Err(SqsError::no_queue()),
            Err(refused) => *result = Err(refused.into()),
        }
    }
    results
}

/// Returns the deduplication ID for content-based deduplication.
pub fn content_deduplication_id(body: &str) -> String {
    sha256(body.as_bytes())
}

/// Returns a twenty-digit sequence number that increases with each message on this node. It is the time, with a counter in the low 20 bits.
pub fn sequence_number() -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = WallClock.now().0 << 20;
    let next = |last: u64| Some(now.max(last + 1));
    let last = LAST.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
    format_sequence_number(now.max(last.unwrap_or_default() + 1))
}

/// Formats a sequence number as clients see it.
pub fn format_sequence_number(number: u64) -> String {
    format!("{number:020}")
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn sequence_numbers_rise() {
        let numbers: Vec<String> = (0..1000).map(|_| sequence_number()).collect();
        assert!(numbers.windows(2).all(|pair| pair[0] < pair[1]));
        assert!(numbers.iter().all(|number| number.len() == 20));
    }
}
