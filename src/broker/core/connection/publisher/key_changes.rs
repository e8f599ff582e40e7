//! Handles a publish that cancels or reschedules messages by their key. An ack means success, and a nack that no such message was waiting.

use leveret_amqp::value::as_text;
use leveret_base::{BrokerError, Clock, ErrorCode, WallClock};
use leveret_client::PublishRequest;
use leveret_queue::set::{Command, KeyChange};

use super::PublishWait;
use crate::publish::message_keys::message_key;
use crate::publish::publish_options::new_delay;
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::switching_version;
use crate::rules::answers::channel_error;
use crate::work::ClientIo;

pub(super) fn publish(
    io: &mut ClientIo,
    publish: &PublishRequest,
    ticket: Option<ConfirmTicket>,
) -> Result<Option<PublishWait>, BrokerError> {
    let (properties, invalid) = (&publish.properties, |text: &str| {
        channel_error(ErrorCode::PreconditionFailed, text.to_owned())
    });
    let key =
        message_key(properties).ok_or_else(|| invalid("the header x-message-key is missing"))?;
    let change = match properties.header(b"x-action").as_ref().and_then(as_text) {
        Some("cancel") => KeyChange::Cancel,
        Some("reschedule") => KeyChange::Reschedule(new_delay(properties, WallClock.now())?),
        _ => return Err(invalid("the header x-action must be cancel or reschedule")),
    };
    let record = io
        .context
        .caller
        .find_keyed_queue(&String::from_utf8_lossy(&publish.routing_key))?;
    if let Some(version) = io
        .node
        .topology()
        .read(|topology| switching_version(topology, [record.id].into_iter()))
    {
        return Ok(Some(PublishWait::Switch(version)));
    }
    let handles = record
        .sets()
        .map(|set| Some((set, io.node.cluster.set(set)?)))
        .collect::<Option<Vec<_>>>()
        .ok_or(leveret_control::SetUnavailable)?;
    io.context.has_published = true;
    // A partition without the message answers as if the queue were deleted, so one success is enough for an ack.
    io.context.publisher.require_queue(true);
    let ticket = ticket.map(|ticket| io.context.publisher.share(ticket, handles.len()));
    for (set, handle) in handles {
        io.context.publisher.append_command(
            (set, handle),
            &Command::ChangeByKey(record.id, key, change, None),
            ticket,
        );
        io.context.mark_for_flush(set);
    }
    io.context.publisher.require_queue(false);
    Ok(None)
}
