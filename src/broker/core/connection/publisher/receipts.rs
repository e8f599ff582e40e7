//! Handles a publish to the exchange for [receipts](crate::node::receipt), which settles the lease that the receipt names.

use leveret_amqp::AMQPValue;
use leveret_amqp::value::as_int;
use leveret_base::{BrokerError, ErrorCode};
use leveret_client::PublishRequest;

use super::PublishWait;
use crate::node::receipt::{HEADER, check_receipt, parse_outcome};
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::switching_version;
use crate::rules::answers::channel_error;
use crate::work::ClientIo;

pub(super) fn publish(
    io: &mut ClientIo,
    publish: &PublishRequest,
    ticket: Option<ConfirmTicket>,
) -> Result<Option<PublishWait>, BrokerError> {
    let receipt = match publish.properties.header(HEADER.as_bytes()) {
        Some(AMQPValue::LongString(text)) => text.as_bytes().to_vec(),
        _ => publish.body.parts.concat(),
    };
    let visibility = publish.properties.header(b"x-visibility-timeout");
    let action = String::from_utf8_lossy(&publish.routing_key);
    let outcome = parse_outcome(&action, visibility.as_ref().and_then(as_int));
    let outcome = outcome.map_err(|text| channel_error(ErrorCode::PreconditionFailed, text))?;
    let found = check_receipt(&io.node, &io.context.caller.user, &receipt, None)?;
    let queues = found.iter().map(|receipt| receipt.queue);
    if let Some(version) = io
        .node
        .topology()
        .read(|topology| switching_version(topology, queues))
    {
        return Ok(Some(PublishWait::Switch(version)));
    }
    let found = found.map(|receipt| receipt.command(&io.node, outcome));
    let found = found.and_then(|(set, command)| Some((set, io.node.cluster.set(set)?, command)));
    if let Some((set, handle, command)) = found {
        io.context.has_published = true;
        io.context
            .publisher
            .append_command((set, handle), &command, ticket);
        io.context.mark_for_flush(set);
    } else if let Some(ticket) = ticket {
        io.frontend.nack_publish(ticket.channel, ticket.number);
    }
    Ok(None)
}
