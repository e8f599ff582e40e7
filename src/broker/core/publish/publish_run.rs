//! The fast path for consecutive messages that have the same route and only need to be stored in one broker set. They are routed once, and
//! appended under one lock. Every other message takes the path in [`crate::publish::message`], with the same result.

use leveret_amqp::{PlainContent, is_plain};
use leveret_base::ChannelId;
use leveret_client::PublishRun;
use leveret_client::admission::check_size;
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};

use crate::node::Broker;
use crate::node::receipt::RECEIPTS_EXCHANGE;
use crate::node::replies::ADDRESS_PREFIX;
use crate::publish::context::ClientContext;
use crate::publish::message::MessageRef;
use crate::publish::message_keys::KEYS_EXCHANGE;
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::Route;

/// Publishes one message of a run, with the number of its confirm if it wants one. Returns `false`, and does nothing, if the message must
/// be published by itself.
pub type AppendToRun<'a> = dyn FnMut(PlainContent<'_>, Option<u64>) -> bool + 'a;

impl ClientContext {
    /// Appends a run that an AMQP 0-9-1 session has checked. Returns `false`, and does nothing, if its route does not allow the fast path.
    pub(crate) fn append_run(&mut self, channel: ChannelId, run: &PublishRun) -> bool {
        let names = (
            &run.plain.method.exchange[..],
            &run.plain.method.routing_key[..],
        );
        let first = run.requests().next().filter(|_| self.allows_runs(names));
        let route = first.and_then(|first| self.route(&MessageRef::from(&first)).ok());
        route.is_some_and(|route| {
            self.append_all(channel, names, &route, |append| {
                for (content, at) in run.plain.contents().zip(0..) {
                    append(content, run.confirm.map(|first| first + at));
                }
            })
        })
    }

    /// Appends the messages that `offer` provides, if the last publish had this exchange and routing key and its route allows that.
    pub(crate) fn continue_run(
        &mut self,
        node: &Broker,
        channel: ChannelId,
        names: (&[u8], &[u8]),
        offer: &mut dyn FnMut(&mut AppendToRun<'_>),
    ) {
        let (_publishing, access) = (node.cluster.topology().publishing(), node.access.load());
        let is_allowed = self.allows_runs(names) && !access.interceptors.rewrites_publishes();
        let Some(route) = self.routes.last_route(node, names).filter(|_| is_allowed) else {
            return;
        };
        self.append_all(channel, names, &route, |append| {
            offer(&mut |content, confirm| {
                let is_admitted = is_plain(content.properties)
                    && check_size(content.body.len() as u64, access.max_message_size).is_ok();
                if is_admitted {
                    append(content, confirm);
                }
                is_admitted
            });
        });
    }

    fn allows_runs(&mut self, (exchange, routing_key): (&[u8], &[u8])) -> bool {
        exchange != RECEIPTS_EXCHANGE.as_bytes()
            && exchange != KEYS_EXCHANGE.as_bytes()
            && !routing_key.starts_with(ADDRESS_PREFIX)
            && !self.firehose_enabled()
    }

    /// Calls `messages` while the outbox is locked, and returns whether it did.
    fn append_all(
        &mut self,
        channel: ChannelId,
        (exchange, routing_key): (&[u8], &[u8]),
        route: &Route,
        messages: impl FnOnce(&mut dyn FnMut(PlainContent<'_>, Option<u64>)),
    ) -> bool {
        let Some((set, queues)) = route.simple_target() else {
            return false;
        };
        let Some(handle) = self.caller.node.cluster.set(set) else {
            return false;
        };
        // Runs are appended only under the topology's lease.
        self.publisher.require_queue(false);
        let mut outbox = handle.outbox().lock_for(&self.mailbox);
        messages(&mut |content, confirm| {
            let options = PublishOptions {
                priority: content.priority(),
                ..PublishOptions::default()
            };
            let parts = MessageParts {
                flags: MessageFlags::default(),
                exchange,
                routing_key,
                bcc_keys: &[],
                properties: content.properties,
                body: &[content.body],
            };
            let pushed = outbox.publish(queues, options, &parts);
            let ticket = confirm.map(|number| ConfirmTicket::new(channel, number));
            self.publisher.track(set, pushed, ticket);
            self.tally
                .received(channel, content.body.len(), confirm.is_some());
            self.tally.record_routed(&route.meter, route.queues);
        });
        drop(outbox);
        self.has_published = true;
        self.mark_for_flush(set);
        true
    }
}
