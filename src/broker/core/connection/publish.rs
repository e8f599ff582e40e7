//! A connection's publishes: returns, confirms, and the wait for a moving queue. [`crate::publish::publisher`] appends the messages.

use leveret_base::{BrokerError, ChannelId};
use leveret_client::{FailedOperation, Frontend, OutgoingMessage, PublishRequest, PublishRun};
use leveret_cluster::Event;

use crate::connection::Connection;
use crate::connection::transactions::Transactions;
use crate::node::receipt::RECEIPTS_EXCHANGE;
use crate::observe::meters::MessageCounter;
use crate::observe::tally::Tally;
use crate::publish::confirms::{ConfirmOutcome, PublishResult};
use crate::publish::publisher::{ConfirmTicket, MessageRef};
use crate::publish::routes::Route;

impl Connection {
    /// Publishes messages outside a transaction, stopping at the first one that fails the channel.
    pub(super) fn publish_each(
        &mut self,
        channel: ChannelId,
        publishes: impl IntoIterator<Item = PublishRequest>,
    ) {
        let mut publishes = publishes.into_iter();
        while let Some(publish) = publishes.next() {
            match self.publish(channel, &publish) {
                Ok(None) => {}
                Ok(Some(version)) => {
                    let rest = std::iter::once(publish).chain(publishes);
                    return self.pause(channel, rest.collect(), None, version);
                }
                Err(error) => {
                    if let Some(fetch) = self.fetch_for(&error) {
                        let rest = std::iter::once(publish).chain(publishes);
                        return self.pause_until(fetch, channel, rest.collect(), None);
                    }
                    return self
                        .frontend
                        .fail_channel(channel, error, FailedOperation::Publish);
                }
            }
        }
    }

    /// Like [`Self::publish_each`], but takes the fast path if it can.
    pub(crate) fn publish_run(&mut self, channel: ChannelId, run: &PublishRun) {
        if !self.context.append_run(channel, run) {
            self.publish_each(channel, run.requests());
        }
    }

    /// Publishes one message. If it has to wait instead, returns [`Self::pending_switch`].
    fn publish(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
    ) -> Result<Option<u64>, BrokerError> {
        if publish.exchange == RECEIPTS_EXCHANGE.as_bytes() {
            return self.publish_receipt(channel, publish).map(|()| None);
        }
        let route = self.context.route(&MessageRef::from(publish));
        if let Some(version) = route
            .as_ref()
            .ok()
            .and_then(|route| self.pending_switch(route))
        {
            return Ok(Some(version));
        }
        // A publish that waits for a permission is counted when it is retried.
        if route.is_ok() || self.context.caller.user.remote().is_none() {
            self.context
                .tally
                .received(channel, publish.body.size, publish.confirm.is_some());
        }
        let ticket = publish
            .confirm
            .map(|number| ConfirmTicket { number, tx: false });
        self.send(channel, publish, &*route?, ticket);
        Ok(None)
    }

    /// Returns the topology version in which a route is being switched or has no disk space. A node that is shutting down does not wait.
    pub(super) fn pending_switch(&mut self, route: &Route) -> Option<u64> {
        let version = route
            .switching
            .or(route.full)
            .filter(|_| !self.node.supervisor.is_stopping())?;
        if route.full.is_some() {
            self.gate.wait_for_disk();
        }
        Some(version)
    }

    /// Appends a routed message. If no queue takes it, returns it to the publisher or drops it, and confirms it at once. A message that is
    /// too large for one of its queues is nacked, like one that a full queue refuses, unless a link sent it and another queue takes it.
    pub(crate) fn send(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
        route: &Route,
        mut ticket: Option<ConfirmTicket>,
    ) {
        let message = MessageRef::from(publish);
        let plan = self.context.plan(&message, route);
        let is_settled_by_others = self.context.publisher.is_link && !plan.targets.is_empty();
        let is_refused = !route.limits.is_complete() && !is_settled_by_others;
        if let Some(ticket) = ticket.take_if(|_| is_refused) {
            self.report_outcome(channel, ticket, PublishResult::Refused);
        }
        if !self.context.append(channel, &message, &plan, ticket) && !is_refused {
            self.handle_unroutable(channel, publish);
        }
        if let Some(ticket) = ticket.filter(|_| plan.targets.is_empty()) {
            self.report_outcome(channel, ticket, PublishResult::Stored);
        }
    }

    /// Reports the outcome of a publish that waits for no broker set.
    fn report_outcome(&mut self, channel: ChannelId, ticket: ConfirmTicket, result: PublishResult) {
        let outcome = ConfirmOutcome {
            channel,
            numbers: ticket.number..=ticket.number,
            result,
            tx: ticket.tx,
        };
        let mut report = outcome_reporter(&mut self.frontend, &mut self.transactions);
        report(&mut self.context.tally, outcome);
    }

    fn handle_unroutable(&mut self, channel: ChannelId, publish: &PublishRequest) {
        self.context.tally.unroutable(channel, publish.mandatory);
        if publish.mandatory {
            let message = OutgoingMessage {
                exchange: &publish.exchange,
                routing_key: &publish.routing_key,
                properties: &publish.properties.0,
                body: &publish.body.parts.concat(),
                source: None,
            };
            self.frontend.return_message(channel, message);
        }
    }

    /// Sends the confirms and answers the commits that an event decides.
    pub(crate) fn on_publish_event(&mut self, event: &Event) {
        let report = outcome_reporter(&mut self.frontend, &mut self.transactions);
        self.context.on_publish_event(event, report);
        self.answer_commits();
    }
}

/// Returns a function that passes an outcome on to the publisher or to its transaction.
#[inline]
fn outcome_reporter(
    frontend: &mut dyn Frontend,
    transactions: &mut Transactions,
) -> impl FnMut(&mut Tally, ConfirmOutcome) {
    move |tally, outcome| {
        let (channel, numbers) = (outcome.channel, outcome.numbers);
        match (outcome.tx, outcome.result == PublishResult::Stored) {
            (true, accepted) => transactions.record_outcome(channel, numbers, accepted),
            (false, true) => {
                let count = numbers.end() - numbers.start() + 1;
                tally.count(channel, MessageCounter::Confirm, count);
                frontend.confirm(channel, numbers);
            }
            (false, false) => {
                tally.touch(channel);
                numbers.for_each(|number| frontend.nack_publish(channel, number));
            }
        }
    }
}
