//! basic.consume and basic.cancel: a consumer is attached to its queue's set, and leaves it.

use std::sync::Arc;

use leveret_amqp::ReplyCode;
use leveret_base::limits::WINDOW_MESSAGES;
use leveret_base::{ChannelId, ClusterLevel, ConsumerId, QueueId, SetId};
use leveret_queue::set::{Command, ConsumerConfig, Credit, Reply};
use leveret_session::{ChannelAnswer, ConsumeRequest};
use leveret_topology::{ConsumerArguments, Permission, QueueKind, QueueRecord, TopologyCommand};

use super::connection::{Connection, Posted};
use super::consumer::{HolderKind, LocalConsumer};
use super::look::not_known_yet;
use super::node::random_name;
use super::parts::share;
use super::queues::{no_queue, soft};
use super::requests::stopping;
use super::stream::check_consume;

impl Connection {
    /// A holder of leases on a queue, known to the registry and to this connection.
    pub(super) fn add_consumer(
        &mut self,
        channel: ChannelId,
        record: &QueueRecord,
        set: SetId,
        kind: HolderKind,
    ) -> ConsumerId {
        let consumer = self.node.cluster.registry.consumer(&self.mailbox);
        let parts = match kind {
            HolderKind::Opening => vec![(set, consumer)],
            _ => Vec::new(),
        };
        let entry = LocalConsumer {
            parts,
            counts: record.kind == QueueKind::Quorum,
            stream: record.kind == QueueKind::Stream,
            ..LocalConsumer::new(channel, set, kind, record.id, consumer)
        };
        self.consumers.all.insert(consumer, entry);
        consumer
    }

    pub(super) fn consume(&mut self, channel: ChannelId, request: &ConsumeRequest) {
        let checked = self
            .asker()
            .find(&request.queue, Permission::Read)
            .and_then(|record| {
                let arguments = ConsumerArguments::parse(&record, &request.arguments)?;
                check_consume(&record, request)?;
                self.check_third(&record, &arguments)?;
                Ok((record, arguments))
            });
        let (record, arguments) = match checked {
            Ok(checked) => checked,
            Err(error) => {
                return self
                    .session
                    .answer_channel(channel, ChannelAnswer::Failed(error));
            }
        };
        let consumer = self.add_consumer(channel, &record, record.set(), HolderKind::Opening);
        self.node.stats.consumers.inc();
        let window = request.no_ack || request.prefetch == 0;
        let reads = arguments.reads_past(&record);
        let receipts = arguments.receipts && !request.no_ack && self.level() >= ClusterLevel::THIRD;
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            (entry.reads, entry.receipts) = (reads, receipts && !reads);
            entry.groups = record.has_groups();
            entry.no_ack = request.no_ack;
            entry.window = window;
            entry.prefetch = u32::from(request.prefetch);
            entry.arguments = request.arguments.clone();
            entry.filter = arguments.filter.map(Arc::new);
        }
        let config = ConsumerConfig {
            session: self.id,
            channel: channel.0,
            no_ack: request.no_ack,
            // A set in memory gives its entries along with deliveries.
            until_sent: request.no_ack && !reads && !record.set().is_local(),
            reads,
            outlived: arguments.outlived && !request.no_ack,
            exclusive: request.exclusive && record.kind == QueueKind::Classic,
            priority: arguments.priority,
            credit: if window {
                Credit::Window(WINDOW_MESSAGES)
            } else {
                Credit::Prefetch(share(request.prefetch, record.active_sets().count()))
            },
            visibility: arguments.visibility,
            start: arguments.start,
            overdue: arguments.overdue,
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
        let reply = handle.asking(&Command::Subscribe {
            consumer,
            queue: record.id,
            config,
        });
        self.task(async move {
            let answer = match reply.answer().await {
                Ok(Reply::Subscribed) => ChannelAnswer::Consuming {
                    consumer,
                    tag,
                    no_ack,
                    token: None,
                },
                Ok(Reply::ExclusiveUse) => {
                    let text = format!("{} in exclusive use", record.title());
                    ChannelAnswer::Failed(soft(ReplyCode::AccessRefused, text))
                }
                Ok(Reply::Late) => ChannelAnswer::Failed(not_known_yet()),
                Ok(_) => ChannelAnswer::Failed(no_queue(&record.name, &record.vhost)),
                Err(_) => ChannelAnswer::Failed(stopping()),
            };
            Some(Posted::Consuming {
                channel,
                consumer,
                answer,
            })
        });
    }

    pub(super) fn consume_replies(&mut self, channel: ChannelId, tag: String) {
        let consumer = self.node.cluster.registry.consumer(&self.mailbox);
        let (set, queue) = (self.node.cluster.local(), QueueId(0));
        let entry = LocalConsumer {
            no_ack: true,
            ..LocalConsumer::new(channel, set, HolderKind::Replies, queue, consumer)
        };
        self.consumers.all.insert(consumer, entry);
        self.node.stats.consumers.inc();
        self.node.expect_replies();
        let token = self.node.replies.open(
            self.node.cluster.node(),
            &self.vhost,
            channel,
            consumer,
            self.post.clone(),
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
        self.session.answer_channel(channel, answer);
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
            return self.session.answer_channel(channel, ChannelAnswer::Done);
        };
        // The consumer itself may have left its first part.
        for part in self.attached(consumer) {
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.leaving = true;
            }
        }
        let replies: Vec<_> = parts
            .into_iter()
            .filter_map(|(set, consumer)| {
                let handle = self.node.cluster.set(set)?;
                Some(handle.asking(&Command::Unsubscribe { consumer }))
            })
            .collect();
        let asker = self.asker();
        self.task(async move {
            let mut gone = None;
            for reply in replies {
                if let Ok(Reply::Unsubscribed { deleted }) = reply.answer().await {
                    gone = gone.or(deleted);
                }
            }
            if let Some(queue) = gone {
                asker.drop_parts(queue);
                let delete = TopologyCommand::DeleteQueue { id: queue };
                if let Err(error) = asker.change(delete).await {
                    return Some(Posted::Answer(channel, ChannelAnswer::Failed(error)));
                }
            }
            Some(Posted::Unsubscribed { channel, consumer })
        });
    }
}
