//! `basic.consume` and `basic.cancel`: attaches a consumer to its queue's set, and detaches it.

pub(crate) mod backlog;
pub(crate) mod claim;
pub(crate) mod consumer;
pub(crate) mod credit;
pub(crate) mod deliver;
pub(crate) mod entry_loader;
pub(crate) mod get;
pub(crate) mod lease_ahead;
pub(crate) mod loading;
pub(crate) mod no_ack;
pub(crate) mod parts;
pub(crate) mod receipt;
mod receipt_tags;
mod send_window;
pub(crate) mod settle;
pub(crate) mod stream_cursor;
pub(crate) mod traced_deliveries;

use std::sync::Arc;

use leveret_amqp::value::as_text;
use leveret_base::limits::WINDOW_MESSAGES;
use leveret_base::{BrokerError, ChannelId, ClusterLevel, ConsumerId, ErrorCode, QueueId, SetId};
use leveret_client::{ChannelAnswer, ConsumeRequest};
use leveret_queue::set::{Command, ConsumerConfig, Credit, Reply};
use leveret_topology::{
    ConsumerArguments, Permission, QueueKind, QueueRecord, TopologyCommand, UNLIMITED_LEASE,
};

use crate::connection::consume::consumer::{HolderKind, LocalConsumer};
use crate::connection::consume::credit::LinkProgress;
use crate::connection::consume::no_ack::Announcements;
use crate::connection::consume::parts::prefetch_per_part;
use crate::connection::consume::stream_cursor::StreamCursor;
use crate::connection::{Connection, Posted};
use crate::node::random_name;
use crate::rules::answers::{channel_error, consumer_features_unavailable, no_queue};
use crate::rules::headers::SEQUENCE_HEADER_ARGUMENT;
use crate::rules::stream::check_consume;

impl Connection {
    /// Registers a new lease holder for a queue, in the node's registry and in this connection.
    fn add_consumer(
        &mut self,
        channel: ChannelId,
        record: &QueueRecord,
        set: SetId,
        kind: HolderKind,
    ) -> ConsumerId {
        let consumer = self
            .node
            .cluster
            .registry
            .register_consumer(&self.context.mailbox);
        let parts = match kind {
            HolderKind::Opening => vec![(set, consumer)],
            _ => Vec::new(),
        };
        let handle = self.node.cluster.set(set);
        let entry = LocalConsumer {
            parts,
            announcements: Announcements::new(handle.map_or(0, |handle| handle.outbox().epoch())),
            has_delivery_counts: record.kind == QueueKind::Quorum,
            stream: record.kind == QueueKind::Stream,
            ..LocalConsumer::new(channel, set, kind, record.id, consumer)
        };
        self.consumers.all.insert(consumer, Box::new(entry));
        consumer
    }

    fn count_consumers(&self, change: i64) {
        self.node.stats.consumers.add(change);
        self.node
            .stats
            .consumers_by_protocol
            .add(self.context.tally.protocol, change);
    }

    pub(super) fn consume(&mut self, channel: ChannelId, request: &ConsumeRequest) {
        let checked = self
            .caller()
            .find_queue(&request.queue, Permission::Read)
            .and_then(|record| {
                let mut arguments = ConsumerArguments::parse(&record, &request.arguments)?;
                arguments.apply_defaults(&record, &self.node.options.queue_defaults);
                check_consume(&record, request)?;
                self.check_consumer_features(&record, &arguments)?;
                Ok((record, arguments))
            });
        let (record, arguments) = match checked {
            Ok(checked) => checked,
            Err(error) => {
                return self.fail_or_retry(channel, error, || {
                    leveret_client::ChannelRequest::Consume(request.clone())
                });
            }
        };
        let consumer = self.add_consumer(channel, &record, record.set(), HolderKind::Opening);
        self.count_consumers(1);
        self.consumers
            .credit
            .extend(request.credit.map(|credit| (consumer, credit)));
        self.consumers.may_drop |= request.no_ack && record.set().is_local();
        let is_sixth = self.level() >= ClusterLevel::SIXTH;
        let has_cursor = is_sixth && record.kind == QueueKind::Stream;
        let leases_by_credit = is_sixth
            && !has_cursor
            && request.credit.is_some()
            && request.prefetch == 0
            && !request.no_ack;
        let is_settled_on_send = request.sends_settled && leases_by_credit;
        let window = request.no_ack || request.prefetch == 0 || has_cursor;
        let reads = arguments.reads_retained(&record);
        let receipts = arguments.receipts && !request.no_ack && self.level() >= ClusterLevel::THIRD;
        let header = request
            .arguments
            .inner()
            .get(SEQUENCE_HEADER_ARGUMENT)
            .and_then(as_text);
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            entry.sequence =
                header.map(|header| (header.into(), self.node.source_id(record.id, record.set())));
            (entry.reads_retained, entry.receipts) =
                (reads, (receipts && !reads).then(Box::default));
            entry.groups = record.has_groups();
            entry.no_ack = request.no_ack;
            entry.announcements.is_settled_on_send = is_settled_on_send;
            entry.window = window.then(Default::default);
            entry.cursor = has_cursor.then(|| Box::new(StreamCursor::new(consumer)));
            entry.link = leases_by_credit.then(LinkProgress::default);
            entry.prefetch = u32::from(request.prefetch);
            entry.arguments = request.arguments.clone();
            entry.filter = arguments.filter.map(Arc::new);
        }
        let config = ConsumerConfig {
            session: self.context.caller.session,
            channel: channel.0,
            no_ack: request.no_ack,
            // An in-memory set sends its entries with the deliveries, so it need not keep them until they are sent.
            until_sent: request.no_ack && !reads && !record.set().is_local(),
            read_only: reads,
            keep_leases: arguments.keep_leases && !request.no_ack,
            exclusive: request.exclusive && record.kind == QueueKind::Classic,
            priority: arguments.priority,
            credit: if has_cursor || leases_by_credit {
                Credit::Window(0)
            } else if window {
                Credit::Window(WINDOW_MESSAGES)
            } else {
                Credit::Prefetch(prefetch_per_part(
                    request.prefetch,
                    record.active_sets().count(),
                ))
            },
            // If such a lease ended while its delivery waits for the client, the message would be sent twice.
            visibility: is_settled_on_send
                .then_some(UNLIMITED_LEASE)
                .or(arguments.visibility),
            start: arguments.start,
            timeout_action: arguments.timeout_action,
        };
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            entry.config = Some(config);
        }
        let tag = if request.tag.is_empty() {
            format!("amq.ctag-{}", random_name())
        } else {
            request.tag.clone()
        };
        let (set, no_ack) = (record.set(), request.no_ack);
        let Some(handle) = self.node.cluster.set(set) else {
            return;
        };
        let reply = handle.send_request(&Command::Subscribe {
            consumer,
            queue: record.id,
            config,
        });
        let node = Arc::clone(&self.node);
        self.spawn_task(async move {
            let reply = match config.exclusive {
                true => reply.reply().await,
                // After a failover, the consumer attaches to the new partition, and to this one when its set returns.
                false => node
                    .unless_skipped(record.id, set, reply.reply())
                    .await
                    .unwrap_or(Ok(Reply::Subscribed)),
            };
            let answer = match reply {
                Ok(Reply::Subscribed) => ChannelAnswer::Consuming {
                    consumer,
                    tag,
                    no_ack,
                    token: None,
                },
                Ok(Reply::ExclusiveUse) => {
                    let text = format!("{} in exclusive use", record.title());
                    ChannelAnswer::Failed(channel_error(ErrorCode::AccessRefused, text))
                }
                Ok(Reply::Late) => ChannelAnswer::Failed(consumer_features_unavailable()),
                Ok(_) => ChannelAnswer::Failed(no_queue(&record.name, &record.vhost)),
                Err(_) => ChannelAnswer::Failed(BrokerError::shutdown()),
            };
            Some(Posted::Consuming {
                channel,
                consumer,
                answer,
            })
        });
    }

    pub(super) fn consume_replies(&mut self, channel: ChannelId, tag: String) {
        let consumer = self
            .node
            .cluster
            .registry
            .register_consumer(&self.context.mailbox);
        let (set, queue) = (self.node.cluster.local(), QueueId(0));
        let entry = LocalConsumer {
            no_ack: true,
            ..LocalConsumer::new(channel, set, HolderKind::Replies, queue, consumer)
        };
        self.consumers.all.insert(consumer, Box::new(entry));
        self.count_consumers(1);
        self.node.start_reply_relay();
        let inbox = self.rare.posted.sender();
        let token = self.node.replies.open(
            self.node.cluster.node(),
            &self.context.caller.vhost,
            channel,
            consumer,
            move |reply| inbox.send(Posted::Reply(reply)),
            Arc::clone(&self.reply_bytes),
        );
        self.consumers.reply_tokens.insert(consumer, token.clone());
        let tag = if tag.is_empty() {
            format!("amq.ctag-{}", random_name())
        } else {
            tag
        };
        let token = Some(token);
        let answer = ChannelAnswer::Consuming {
            consumer,
            tag,
            no_ack: true,
            token,
        };
        self.frontend.answer_channel(channel, answer);
    }

    pub(super) fn cancel(&mut self, channel: ChannelId, consumer: ConsumerId) {
        self.recall(consumer);
        let known = self
            .consumers
            .all
            .get(&consumer)
            .filter(|entry| entry.kind != HolderKind::Replies);
        let parts = known.map(|entry| entry.parts.clone());
        let Some(parts) = parts.filter(|parts| !parts.is_empty()) else {
            self.forget_consumer(consumer);
            return self.frontend.answer_channel(channel, ChannelAnswer::Done);
        };
        // The consumer may already have been detached from its first partition.
        for part in self.part_consumers(consumer) {
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.cancelling = true;
            }
        }
        let replies: Vec<_> = parts
            .into_iter()
            .filter_map(|(set, consumer)| {
                let handle = self.node.cluster.set(set)?;
                Some(handle.send_request(&Command::Unsubscribe { consumer }))
            })
            .collect();
        let caller = self.caller();
        self.spawn_task(async move {
            let mut deleted_queue = None;
            for reply in replies {
                if let Some(Reply::Unsubscribed { deleted }) =
                    caller.node.unless_unavailable(reply).await
                {
                    deleted_queue = deleted_queue.or(deleted);
                }
            }
            if let Some(queue) = deleted_queue {
                caller.drop_parts(queue);
                let delete = TopologyCommand::DeleteQueue { id: queue };
                if let Err(error) = caller.change_topology(delete).await {
                    return Some(Posted::Answer(channel, ChannelAnswer::Failed(error)));
                }
            }
            Some(Posted::Unsubscribed { channel, consumer })
        });
    }
}

impl Connection {
    /// Checks that the cluster's feature level and the queue support the consumer's arguments.
    fn check_consumer_features(
        &self,
        record: &QueueRecord,
        arguments: &ConsumerArguments,
    ) -> Result<(), BrokerError> {
        let reads = arguments.reads_retained(record);
        if (reads || arguments.keep_leases) && self.level() < ClusterLevel::THIRD {
            return Err(consumer_features_unavailable());
        }
        match reads {
            true => self.caller().check_retains_messages(record),
            false => Ok(()),
        }
    }
}
