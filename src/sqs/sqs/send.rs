//! Messages go in: one, or the entries of a batch together.
//!
//! Shape: what is wrong with an entry is said of that entry; the others are published at once and each answered when it is
//! confirmed. Invariants: what stands in the queue is what the digests in the answer are of. A FIFO queue knows a message by its
//! deduplication id: it drops a repeat, which is answered with the first one's message id and number.

use bytes::Bytes;

use super::fault::{self, Fault};
use super::fields::Fields;
use super::settings::{SIZE_BYTES, is_fifo};
use super::{Answer, BatchIds, Call, ITEM_BYTES, Said};
use crate::attributes::{self, Attributes, TRACE};
use crate::given::{number, word};
use crate::messages::SENDER;
use crate::sigv4::sha256;
use crate::{digest, xml};
use leveret_amqp::{AMQPValue, FieldTable, LongString, PERSISTENT, Properties, RawProperties};
use leveret_base::uuid::uuid_in;
use leveret_base::{Clock, WallClock};
use leveret_core::fifo::{DEDUPLICATION, GROUP, SCOPE, SEQUENCE};
use leveret_core::{MessageOrigin, PATIENT_WAIT, Publication, Sending};
use leveret_queue::set::First;
use leveret_topology::QueueRecord;

const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
const ENTRIES_MAX: usize = 10;
const ID_MAX: usize = 128;

/// What is the same for all messages of a request.
struct Destination<'a> {
    queue: &'a QueueRecord,
    routing_key: Bytes,
    size_max: u64,
    delay: Option<u64>,
    fifo: bool,
    /// Of a message that is nothing but a body; without an id.
    plain: RawProperties,
}

/// A message on its way, and what is answered when it is there.
struct Outgoing<'a> {
    publication: Publication<&'a str>,
    size: usize,
    answer: Taken,
}

/// What is answered for a message. Mostly without memory of its own: it waits for the disk, and may go on at another core.
struct Taken {
    id: [u8; 16],
    digest: [u8; 16],
    number: Option<String>,
    more: Vec<(&'static str, String)>,
}

impl Taken {
    fn say(&self, said: &mut Said) {
        if let Some(number) = &self.number {
            said.text("SequenceNumber", number);
        }
        for (name, text) in &self.more {
            said.text(name, text);
        }
        said.text("MessageId", uuid_in(self.id, &mut [0; 36]));
        said.text("MD5OfMessageBody", digest::hex(self.digest, &mut [0; 32]));
    }
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(value))
}

/// Empty if there is none, which is a fault of its message.
fn body_of(fields: Fields<'_>) -> &str {
    fields
        .text("MessageBody")
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// An id that a client gives a message of a FIFO queue, or a receive from one.
pub fn id<'a>(fields: Fields<'a>, name: &str) -> Result<Option<&'a str>, Fault> {
    let Some(id) = fields.text(name)? else {
        return Ok(None);
    };
    let good = (1..=ID_MAX).contains(&id.len()) && id.bytes().all(|c| c.is_ascii_graphic());
    match good {
        true => Ok(Some(id)),
        false => Err(Fault::value(
            id,
            name,
            &format!(
                "{name} can only include alphanumeric and punctuation characters. 1 to {ID_MAX} in length."
            ),
        )),
    }
}

/// A message of a FIFO queue has nothing by which a repeat is known.
fn unknown() -> Fault {
    let text = "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly";
    Fault::new(fault::VALUE, text)
}

impl Call {
    fn destination<'a>(&self, queue: &'a QueueRecord) -> Destination<'a> {
        let size_max = number(queue, "max-message-size").unwrap_or(SIZE_BYTES);
        Destination {
            queue,
            routing_key: queue.name.clone().into(),
            size_max: size_max.min(self.queues.node.access.load().session.max_message_size),
            delay: number(queue, "delay"),
            fifo: is_fifo(queue),
            plain: self.properties(FieldTable::default()),
        }
    }

    fn properties(&self, mut headers: FieldTable) -> RawProperties {
        headers.insert(SENDER.into(), text(&self.user));
        let properties = Properties {
            headers: Some(headers),
            delivery_mode: Some(PERSISTENT),
            ..Properties::default()
        };
        properties.encode()
    }

    /// One message, checked and ready; `digest` is that of its body.
    fn outgoing<'a>(
        &self,
        to: &Destination<'_>,
        fields: Fields<'a>,
        digest: [u8; 16],
    ) -> Result<Outgoing<'a>, Fault> {
        let body = fields.text("MessageBody")?.filter(|body| !body.is_empty());
        let body = body.ok_or_else(|| Fault::missing("MessageBody"))?;
        if !xml::can_say(body) {
            let text = "Invalid characters found. Valid unicode characters are #x9 | #xA | #xD | #x20 to #xD7FF | #xE000 to #xFFFD | \
                        #x10000 to #x10FFFF";
            return Err(Fault::new(fault::CONTENTS, text));
        }
        let given = fields.attributes("MessageAttributes")?;
        let system = fields.attributes("MessageSystemAttributes")?;
        if let Some(other) = system.keys().find(|name| *name != TRACE_ATTRIBUTE) {
            return Err(Fault::value(
                other,
                "MessageSystemAttributes",
                "Only AWSTraceHeader can be sent.",
            ));
        }
        let (size, size_max) = (body.len() + size_of(&given), to.size_max);
        if size as u64 > size_max {
            let text = format!(
                "One or more parameters are invalid. Reason: Message must be shorter than {size_max} bytes."
            );
            return Err(Fault::new(fault::VALUE, text));
        }
        let mut headers = FieldTable::default();
        attributes::add_to(&mut headers, &given);
        if let Some(trace) = system.get(TRACE_ATTRIBUTE) {
            headers.insert(TRACE.into(), text(&String::from_utf8_lossy(&trace.value)));
        }
        let mut answer = Taken {
            id: rand::random::<u128>().to_be_bytes(),
            digest,
            number: None,
            more: Vec::new(),
        };
        let delay = fields.number("DelaySeconds", 0..=900)?;
        if let Some(group) = id(fields, "MessageGroupId")? {
            headers.insert(GROUP.into(), text(group));
        }
        if to.fifo {
            answer.number = Some(self.in_order(to.queue, fields, body, &mut headers)?);
        } else if let Some(known) = id(fields, "MessageDeduplicationId")? {
            // Kept and given back: only FIFO queues drop repeats.
            headers.insert(DEDUPLICATION.into(), text(known));
        }
        // That of a FIFO queue counts, always.
        let delay = delay.filter(|_| !to.fifo);
        let delay = delay.map(|seconds| seconds * 1000);
        let delay = delay.or(to.delay);
        if let Some(delay) = delay.filter(|delay| *delay > 0) {
            let delay = i64::try_from(delay).unwrap_or(i64::MAX);
            headers.insert("x-delay".into(), AMQPValue::LongLongInt(delay));
        }
        for (name, attributes) in [
            ("MD5OfMessageAttributes", &given),
            ("MD5OfMessageSystemAttributes", &system),
        ] {
            if let Some(digest) = digest::of_attributes(attributes) {
                answer.more.push((name, digest));
            }
        }
        let own = (!headers.inner().is_empty()).then(|| self.properties(headers));
        let properties = own.as_ref().unwrap_or(&to.plain);
        let publication = Publication {
            exchange: Bytes::new(),
            routing_key: to.routing_key.clone(),
            properties: properties.with_message_id(uuid_in(answer.id, &mut [0; 36])),
            body,
        };
        Ok(Outgoing {
            publication,
            size,
            answer,
        })
    }

    /// Headers of a message of a FIFO queue; its sequence number.
    fn in_order(
        &self,
        queue: &QueueRecord,
        fields: Fields<'_>,
        body: &str,
        headers: &mut FieldTable,
    ) -> Result<String, Fault> {
        if id(fields, "MessageGroupId")?.is_none() {
            return Err(Fault::missing("MessageGroupId"));
        }
        let delay = fields.number("DelaySeconds", 0..=900)?;
        if let Some(delay) = delay.filter(|delay| *delay > 0) {
            let reason = "The request include parameter that is not valid for this queue type.";
            return Err(Fault::value(&delay.to_string(), "DelaySeconds", reason));
        }
        let known = self.deduplication(queue, fields, body)?;
        headers.insert(DEDUPLICATION.into(), text(&known));
        if let Some(scope) = word(queue, "text.DeduplicationScope") {
            headers.insert(SCOPE.into(), text(&scope));
        }
        let number = sequence_number();
        headers.insert(SEQUENCE.into(), text(&number));
        Ok(number)
    }

    /// What a message is known by: what the client says, or the digest of its body.
    fn deduplication(
        &self,
        queue: &QueueRecord,
        fields: Fields<'_>,
        body: &str,
    ) -> Result<String, Fault> {
        if let Some(id) = id(fields, "MessageDeduplicationId")? {
            return Ok(id.to_owned());
        }
        match queue.setting("content-based-deduplication") {
            Some(AMQPValue::Boolean(true)) => Ok(known_by(body)),
            _ => Err(unknown()),
        }
    }

    pub async fn send(self) -> Answer<Said> {
        let (queue, fields) = (self.queue()?, self.fields());
        let digest = digest::of_body(body_of(fields));
        let Outgoing {
            publication,
            answer,
            ..
        } = self.outgoing(&self.destination(&queue), fields, digest)?;
        let direct = self.direct(&queue.vhost);
        let sending = direct
            .send(MessageOrigin::Client, &[publication], PATIENT_WAIT)
            .await?;
        let mut said = self.say(2 * ITEM_BYTES);
        drop(self);
        for taken in confirmed(sending, vec![Ok(answer)]).await {
            taken?.say(&mut said);
        }
        Ok(Some(said))
    }

    pub async fn send_batch(self) -> Answer<Said> {
        let (ids, sending, answers) = self.batch_on_its_way().await?;
        Ok(Some(
            ids.answer(&confirmed(sending, answers).await, Taken::say),
        ))
    }

    async fn batch_on_its_way(
        self,
    ) -> Result<(BatchIds, Sending, Vec<Result<Taken, Fault>>), Fault> {
        let queue = self.queue()?;
        let entries = self.fields().entries(self.action, ENTRIES_MAX)?;
        let bodies = || entries.iter().map(|(_, fields)| body_of(*fields));
        let size: usize = bodies().map(str::len).sum();
        let too_long = |size: usize| {
            let text = format!(
                "Batch requests cannot be longer than {SIZE_BYTES} bytes. You have sent {size} bytes."
            );
            Err(Fault::new(fault::BATCH_TOO_LONG, text))
        };
        if size as u64 > SIZE_BYTES {
            return too_long(size);
        }
        let to = self.destination(&queue);
        let digests = entries.iter().zip(digest::of_bodies(bodies()));
        let ready: Vec<_> = digests
            .map(|((_, fields), digest)| self.outgoing(&to, *fields, digest))
            .collect();
        // Without these a FIFO queue takes nothing of a batch, as at Amazon.
        let needed = || [Fault::missing("MessageGroupId"), unknown()];
        let mut faults = ready.iter().filter_map(|one| one.as_ref().err());
        if let Some(fault) = faults.find(|fault| needed().contains(fault)) {
            return Err(fault.clone());
        }
        let all: usize = ready.iter().flatten().map(|outgoing| outgoing.size).sum();
        if all as u64 > SIZE_BYTES {
            return too_long(all);
        }
        let (mut publications, mut answers) = (
            Vec::with_capacity(ready.len()),
            Vec::with_capacity(ready.len()),
        );
        for one in ready {
            answers.push(one.map(|outgoing| {
                publications.push(outgoing.publication);
                outgoing.answer
            }));
        }
        let direct = self.direct(&queue.vhost);
        let sending = direct
            .send(MessageOrigin::Client, &publications, PATIENT_WAIT)
            .await?;
        Ok((BatchIds::of(&self, &entries), sending, answers))
    }
}

/// Waits for what was sent, which is what is good of `answers`; a repeat is answered as the first was.
async fn confirmed(
    sending: Sending,
    mut answers: Vec<Result<Taken, Fault>>,
) -> Vec<Result<Taken, Fault>> {
    let repeats = |of: usize, first: First| {
        if let Some(answer) = answers.iter_mut().flatten().nth(of) {
            answer.id = first.id.to_be_bytes();
            answer.number = Some(written(first.number));
        }
    };
    let sent = sending.confirmed(repeats).await;
    for (answer, sent) in answers.iter_mut().filter(|answer| answer.is_ok()).zip(sent) {
        match sent {
            Ok(true) => {}
            // It was deleted just now.
            Ok(false) => *answer = Err(Fault::no_queue()),
            Err(refused) => *answer = Err(refused.into()),
        }
    }
    answers
}

/// What a message is known by that has no id for it.
pub fn known_by(body: &str) -> String {
    sha256(body.as_bytes())
}

fn size_of(attributes: &Attributes) -> usize {
    attributes
        .iter()
        .map(|(name, attribute)| name.len() + attribute.size())
        .sum()
}

/// Twenty digits that rise with each message this node takes: the time, and dice for what comes in the same moment elsewhere.
pub fn sequence_number() -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = WallClock.now().0 << 20;
    let next = |last: u64| Some(now.max(last + 1));
    let last = LAST.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
    written(now.max(last.unwrap_or_default() + 1))
}

/// A sequence number as clients see it.
pub fn written(number: u64) -> String {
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
