//! A connection's publishes outside transactions: their returns and confirms. [`crate::publish::message`] routes and appends the messages.

mod key_changes;
mod receipts;

use leveret_base::{BrokerError, ChannelId};
use leveret_client::{Frontend, OutgoingMessage, PublishRequest};
use leveret_control::{Event, LeaseStatus};
use leveret_queue::set::KeyRole;

use crate::node::Broker;
use crate::node::receipt::RECEIPTS_EXCHANGE;
use crate::observe::meters::MessageCounter;
use crate::observe::tally::Tally;
use crate::publish::confirms::{ConfirmOutcome, PublishResult};
use crate::publish::message::MessageRef;
use crate::publish::message_keys::KEYS_EXCHANGE;
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::Route;
use crate::work::ClientIo;

/// The reason why a publish must wait.
#[derive(Clone, Copy)]
pub(super) enum PublishWait {
    /// A target queue is being switched to another broker set in this version of the topology.
    Switch(u64),
    /// The disks of a target queue are full in this version of the topology.
    Disk(u64),
    /// This node's copy of the topology may be outdated.
    Lease,
}

impl PublishWait {
    /// A node that is shutting down does not wait.
    #[inline]
    pub fn of(node: &Broker, route: &Route) -> Option<Self> {
        let version = route.switching.or(route.full)?;
        let wait = if route.full.is_some() {
            Self::Disk(version)
        } else {
            Self::Switch(version)
        };
        (!node.supervisor.is_stopping()).then_some(wait)
    }
}

/// The publishing side of a connection's channels.
pub(super) struct ChannelPublisher {
    /// Whether the client is a shovel, a federation link or a migration ([`crate::LINK_PRODUCT`]).
    pub is_link: bool,
}

impl ChannelPublisher {
    pub fn new(is_link: bool) -> Self {
        Self { is_link }
    }

    /// Publishes one message outside a transaction, unless it has to wait.
    ///
    /// # Errors
    /// The error that closes the channel.
    #[inline]
    pub fn publish(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publish: &PublishRequest,
        lease: LeaseStatus,
    ) -> Result<Option<PublishWait>, BrokerError> {
        let ticket = publish
            .confirm
            .map(|number| ConfirmTicket::new(channel, number));
        if publish.exchange == RECEIPTS_EXCHANGE.as_bytes() {
            return receipts::publish(io, publish, ticket);
        }
        if publish.exchange == KEYS_EXCHANGE.as_bytes() {
            return if lease == LeaseStatus::Held {
                key_changes::publish(io, publish, ticket)
            } else {
                Ok(Some(PublishWait::Lease))
            };
        }
        let Some(route) = io
            .context
            .route_under(lease, &MessageRef::from(publish))
            .transpose()
        else {
            return Ok(Some(PublishWait::Lease));
        };
        if let Some(wait) = route
            .as_ref()
            .ok()
            .and_then(|route| PublishWait::of(&io.node, route))
        {
            return Ok(Some(wait));
        }
        // A publish that waits for a permission or for the lease is counted when it is retried.
        if route.is_ok()
            || (lease == LeaseStatus::Held && io.context.caller.user.remote().is_none())
        {
            io.context
                .tally
                .received(channel, publish.body.size, ticket.is_some());
        }
        self.send(io, channel, publish, &*route?, ticket);
        Ok(None)
    }

    /// Appends a routed message. If no queue takes it, returns it to the publisher or drops it, and confirms it at once. A message that is
    /// too large for one of its queues is nacked, like one that a full queue refuses, unless a link sent it and another queue takes it.
    fn send(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        publish: &PublishRequest,
        route: &Route,
        mut ticket: Option<ConfirmTicket>,
    ) {
        let message = MessageRef::from(publish);
        if self.is_link {
            io.context.key_role = KeyRole::Forwarded;
        }
        let plan = io.context.plan(&message, route);
        let is_settled_by_others = self.is_link && !route.unroutable;
        let is_refused = !route.limits.is_complete() && !is_settled_by_others;
        if let Some(ticket) = ticket.take_if(|_| is_refused) {
            self.report_outcome(io, ticket, PublishResult::Refused(None));
        }
        if !io.context.append(channel, &message, &plan, ticket) && !is_refused {
            handle_unroutable(io, channel, publish);
        }
        if let Some(ticket) = ticket.filter(|_| plan.targets.is_empty()) {
            self.report_outcome(io, ticket, PublishResult::Stored);
        }
    }

    /// Reports the outcome of a publish that waits for no broker set.
    fn report_outcome(&mut self, io: &mut ClientIo, ticket: ConfirmTicket, result: PublishResult) {
        let outcome = ConfirmOutcome {
            channel: ticket.channel,
            numbers: ticket.number..=ticket.number,
            result,
        };
        self.pass_on(&io.node, &mut io.frontend, &mut io.context.tally, outcome);
    }

    /// Passes an outcome on to the publisher.
    #[inline]
    fn pass_on(
        &mut self,
        node: &crate::Broker,
        frontend: &mut dyn Frontend,
        tally: &mut Tally,
        outcome: ConfirmOutcome,
    ) {
        let (channel, numbers) = (outcome.channel, outcome.numbers);
        let is_stored = outcome.result == PublishResult::Stored;
        if is_stored {
            tally.count(
                channel,
                MessageCounter::Confirm,
                numbers.end() - numbers.start() + 1,
            );
            frontend.confirm(channel, numbers);
        } else {
            tally.touch(channel);
            let full = match outcome.result {
                PublishResult::Refused(Some(queue)) => node.topology().read(|topology| {
                    Some(topology.queue_table().governing_queue(queue)?.name.clone())
                }),
                _ => None,
            };
            numbers.for_each(|number| match &full {
                Some(queue) => frontend.nack_for_queue(channel, number, queue),
                None => frontend.nack_publish(channel, number),
            });
        }
    }

    /// Sends the confirms that an event decides.
    pub fn on_event(&mut self, io: &mut ClientIo, event: &Event) {
        io.context.on_publish_event(event, |tally, outcome| {
            self.pass_on(&io.node, &mut io.frontend, tally, outcome)
        });
    }
}

/// Returns a message that no queue takes to its publisher, if that has asked for it.
pub(super) fn handle_unroutable(io: &mut ClientIo, channel: ChannelId, publish: &PublishRequest) {
    io.context.tally.unroutable(channel, publish.mandatory);
    if publish.mandatory {
        let message = OutgoingMessage {
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            properties: &publish.properties.0,
            body: &publish.body.parts.concat(),
            source: None,
        };
        io.frontend
            .return_message(channel, publish.confirm, message);
    }
}
