//! Declarations and gets for a user without an AMQP connection, as used by the HTTP APIs. They apply the same checks and return the same
//! error texts as for an AMQP client.
//!
//! A [`DirectClient`] is an [`Caller`] with its own session. A get holds its leases only until the response is complete. Publishing is in
//! [`crate::direct::send`], and JSON and user tags are handled by the HTTP layer.

pub(crate) mod admission;
pub(crate) mod attempts;
pub(crate) mod bindings;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod holder;
pub(crate) mod links;
pub(crate) mod message_keys;
pub(crate) mod message_trace;
pub(crate) mod peek;
pub(crate) mod pick;
pub(crate) mod queue_settings;
pub(crate) mod receipt;
pub(crate) mod receive;
pub(crate) mod send;

use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{FieldTable, RawProperties};
use leveret_base::{BrokerError, QueueId};
use leveret_client::{self as client, ChannelAnswer, SettleOutcome};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{
    DeclareExchange, DeclareQueue, Destination, Permission, Principal, QueueRecord, Removed,
    TopologyCommand, TopologyReply,
};

use crate::direct::holder::LeaseHolder;
use crate::node::Broker;
use crate::node::caller::Caller;
use crate::node::deadline::{optional_step, record_progress};
use crate::node::lease_pool::WithheldRetry;
use crate::rules::stream::check_not_stream;

/// Performs operations as a user in a vhost, without an AMQP connection.
pub struct DirectClient(pub(crate) Caller);

/// A message returned by a get.
#[derive(Debug)]
pub struct FetchedMessage {
    /// Whether the message was delivered before.
    pub redelivered: bool,
    /// The exchange that it was published to.
    pub exchange: Bytes,
    /// The routing key that it was published with.
    pub routing_key: Bytes,
    /// The message properties.
    pub properties: RawProperties,
    /// The message body.
    pub body: Bytes,
    /// The number of ready messages left after this one.
    pub remaining: u32,
}

/// The reason why a publish was not confirmed.
#[derive(Clone, Debug)]
pub enum PublishFailure {
    /// The message or its destination is invalid, or the broker does not accept messages now (506).
    Error(BrokerError),
    /// A queue refused it.
    Nack,
    /// A queue with `x-message-deduplication` has a message with the same key.
    Duplicate,
    /// No confirm came in time, or a queue could not be reached. The text names the cause.
    Timeout(String),
}

impl From<BrokerError> for PublishFailure {
    fn from(error: BrokerError) -> Self {
        Self::Error(error)
    }
}

impl DirectClient {
    /// Creates a client that acts as `user` in `vhost`.
    #[must_use]
    pub fn new(node: &Arc<Broker>, user: &Principal, vhost: &str) -> Self {
        Self(Caller::new(node, user.clone(), vhost))
    }

    /// Creates a client that acts as the node's operator in `vhost`.
    #[must_use]
    pub fn operator(node: &Arc<Broker>, vhost: &str) -> Self {
        Self(Caller::new(node, Principal::operator(), vhost))
    }

    /// Performs `queue.declare`.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn declare_queue(
        &self,
        queue: String,
        durable: bool,
        auto_delete: bool,
        arguments: FieldTable,
    ) -> Result<(), BrokerError> {
        let request = client::QueueDeclaration {
            queue,
            passive: false,
            durable,
            exclusive: false,
            auto_delete,
            arguments,
        };
        loop {
            let (record, created) = self.0.declare_record(request.clone()).await?;
            if self.0.ensure_queue_exists(&record, created).await? {
                return Ok(());
            }
        }
    }

    /// Performs `queue.delete`. Deleting a missing queue succeeds.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn delete_queue(
        &self,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<(), BrokerError> {
        let deleted = self
            .0
            .delete_queue(queue, if_unused, if_empty, std::future::pending())
            .await;
        deleted.map(drop)
    }

    /// Performs `queue.purge`.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn purge(&self, queue: &str) -> Result<(), BrokerError> {
        self.0.purge(queue).await.map(drop)
    }

    /// Like [`Self::purge`], but also removes the delayed messages.
    ///
    /// # Errors
    /// The same as for [`Self::purge`].
    pub async fn purge_waiting(&self, queue: &str) -> Result<(), BrokerError> {
        self.0.purge_waiting(queue).await.map(drop)
    }

    /// Like [`Self::purge`], but also removes the delayed, unacknowledged and retained messages.
    ///
    /// # Errors
    /// The same as for [`Self::purge`].
    pub async fn purge_all(&self, queue: &str) -> Result<(), BrokerError> {
        self.0.purge_all(queue).await.map(drop)
    }

    /// Performs `exchange.declare`.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn declare_exchange(
        &self,
        exchange: String,
        kind: String,
        flags: [bool; 3],
        arguments: FieldTable,
    ) -> Result<(), BrokerError> {
        let [durable, auto_delete, internal] = flags;
        let request = client::ExchangeDeclaration {
            exchange,
            kind,
            passive: false,
            durable,
            auto_delete,
            internal,
            arguments,
        };
        self.0.declare_exchange(request).await.map(drop)
    }

    /// Performs `exchange.delete`. Deleting a missing exchange succeeds.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn delete_exchange(
        &self,
        exchange: String,
        if_unused: bool,
    ) -> Result<(), BrokerError> {
        let deleted = self.0.delete_exchange(exchange, if_unused).await;
        deleted.map(drop)
    }

    /// Performs `queue.bind` or `exchange.bind`, or the matching unbind if `bind` is false.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn bind(
        &self,
        source: String,
        destination: Destination,
        routing_key: String,
        arguments: FieldTable,
        bind: bool,
    ) -> Result<(), BrokerError> {
        let is_queue = matches!(destination, Destination::Queue(_));
        let (Destination::Queue(destination) | Destination::Exchange(destination)) = destination;
        let request = leveret_client::BindingRequest {
            source,
            destination,
            routing_key,
            arguments,
        };
        self.0.bind(request, is_queue, bind).await.map(drop)
    }

    /// Returns whether the cluster has this queue, even if another node has only just declared it.
    ///
    /// # Errors
    /// As for [`Broker::sync_topology`].
    pub async fn has_queue(&self, name: &str) -> Result<bool, BrokerError> {
        self.0.node.sync_topology().await?;
        let topology = self.0.node.topology();
        Ok(topology.read(|topology| topology.queue(&self.0.vhost, name).is_some()))
    }

    /// Places and creates a queue without checking permissions.
    ///
    /// # Errors
    /// The topology rejected the declaration.
    pub async fn import_queue(&self, declare: DeclareQueue) -> Result<QueueRecord, BrokerError> {
        let cluster = &self.0.node.cluster;
        let mut declare = DeclareQueue {
            node: cluster.pipe().node,
            incarnation: cluster.pipe().incarnation,
            sets: vec![cluster.local()],
            ..declare
        };
        cluster.placer().place_new(&mut declare).await;
        let command = TopologyCommand::DeclareQueue(declare);
        while let TopologyReply::Queue { record, created } =
            self.0.change_topology(command.clone()).await?
        {
            if self.0.ensure_queue_exists(&record, created).await? {
                return Ok(*record);
            }
        }
        Err(BrokerError::shutdown())
    }

    /// Creates an exchange without checking permissions.
    ///
    /// # Errors
    /// The topology rejected the declaration.
    pub async fn import_exchange(&self, declare: DeclareExchange) -> Result<(), BrokerError> {
        let (name, pipe) = (declare.name.clone(), self.0.node.cluster.pipe());
        let command = TopologyCommand::DeclareExchange(DeclareExchange {
            node: pipe.node,
            incarnation: pipe.incarnation,
            ..declare
        });
        self.0.change_topology(command).await?;
        self.0.create_exchange_queue(&name).await
    }

    /// Applies any other topology command without checking permissions. Also deletes the messages of any queues that it removes.
    ///
    /// # Errors
    /// The topology rejected the command.
    pub async fn change_topology(&self, command: TopologyCommand) -> Result<Removed, BrokerError> {
        match self.0.change_topology(command).await? {
            TopologyReply::Removed(removed) => Ok(removed),
            _ => Ok(Removed::default()),
        }
    }

    /// Fetches up to `count` messages, all before any of them is settled with `settlement`.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn get(
        &self,
        queue: &str,
        count: usize,
        settlement: SettleOutcome,
        bytes_max: usize,
    ) -> Result<Vec<FetchedMessage>, BrokerError> {
        let record = self.0.find_queue(queue, Permission::Read)?;
        check_not_stream(&record, "basic.get")?;
        self.lease_and_settle(&record, (count, bytes_max), settlement)
            .await
    }

    /// Returns the messages at the head of a queue and leaves them in it. Does not check permissions.
    ///
    /// # Errors
    /// The queue's broker set is unavailable.
    pub(crate) async fn peek(
        &self,
        record: &QueueRecord,
        count: usize,
    ) -> Result<Vec<FetchedMessage>, BrokerError> {
        self.lease_and_settle(record, (count, usize::MAX), SettleOutcome::Requeue)
            .await
    }

    /// Leases messages and then settles them all. If it fails or is dropped before that, the holders requeue their messages.
    async fn lease_and_settle(
        &self,
        record: &QueueRecord,
        (count, bytes_max): (usize, usize),
        settlement: SettleOutcome,
    ) -> Result<Vec<FetchedMessage>, BrokerError> {
        let no_ack = settlement == SettleOutcome::Ack;
        let (mut messages, mut bytes, mut withheld) = (Vec::new(), 0, WithheldRetry::default());
        let (_use, record) = &self.0.node.use_queue(record).await;
        if let Some(touched) = self.0.node.touch_parts(record) {
            touched.await;
        }
        let holders = self
            .0
            .node
            .usable_sets(record)
            .into_iter()
            .map(|set| LeaseHolder::new(&self.0, set));
        let mut holders: Vec<_> = holders.collect::<Result<_, _>>()?;
        let mut turns: std::collections::VecDeque<_> = holders.iter_mut().collect();
        while let Some(holder) = turns.pop_front() {
            while messages.len() < count && bytes < bytes_max {
                let get = Command::Get {
                    queue: record.id,
                    holder: holder.id,
                    session: self.0.session,
                    channel: 1,
                    no_ack,
                };
                // A retry could take a second message that is never returned to the caller.
                let reply = holder.handle.send_request(&get).reply_without_retry();
                let reply = match no_ack && !messages.is_empty() {
                    // The messages so far have been removed from the queue, so the client must get them and not an error.
                    true => match optional_step(reply).await {
                        Some(Ok(reply)) => reply,
                        _ => return Ok(messages),
                    },
                    false => reply.await?,
                };
                record_progress();
                // The leases of this call would keep a moving queue from delivering more.
                let may_wait = no_ack || messages.is_empty();
                if matches!(reply, Reply::Late(_))
                    && may_wait
                    && withheld.retry(&self.0.node, record.id).await
                {
                    // A later partition may have the older messages.
                    turns.push_back(holder);
                    break;
                }
                // A partition may have been retired since the queue was looked up.
                if matches!(reply, Reply::GotNothing | Reply::NoQueue | Reply::Late(_)) {
                    break;
                }
                if let Reply::Got { delivery, .. } = &reply
                    && !no_ack
                {
                    holder.last_lease = delivery.first_no;
                }
                let answer = self
                    .0
                    .build_get_answer(Some(reply), &holder.handle, record, no_ack)
                    .await;
                let answer = match answer {
                    Err(_) if no_ack && !messages.is_empty() => return Ok(messages),
                    Ok(ChannelAnswer::GetEmpty) => break,
                    answer => answer?,
                };
                if let ChannelAnswer::GetOk {
                    redelivered,
                    exchange,
                    routing_key,
                    properties,
                    body,
                    messages: remaining,
                    traced,
                    ..
                } = answer
                {
                    if traced {
                        self.record_get(record, redelivered, &properties, settlement);
                    }
                    bytes += body.len() + properties.len();
                    messages.push(FetchedMessage {
                        redelivered,
                        exchange,
                        routing_key,
                        properties,
                        body,
                        remaining,
                    });
                }
            }
        }
        if no_ack {
            return Ok(messages);
        }
        for mut holder in holders {
            holder.settle(settlement);
            holder.close().await;
        }
        Ok(messages)
    }

    /// Queries a queue's broker sets, local or remote, for its numbers of ready messages, unsettled messages and consumers.
    ///
    /// # Errors
    /// A broker set is unavailable.
    pub async fn counts(&self, record: &QueueRecord) -> Result<[u64; 3], BrokerError> {
        let inspect = Command::Inspect {
            queue: record.id,
            touch: false,
        };
        let mut totals = [0; 3];
        for reply in self.0.request_all_parts(record, &inspect).await? {
            if let Reply::Counts {
                ready,
                unsettled,
                consumers,
            } = reply
            {
                totals[0] += ready;
                totals[1] += unsettled;
                totals[2] = totals[2].max(u64::from(consumers));
            }
        }
        Ok(totals)
    }

    /// Returns the queue's ID and record if it exists. Does not check permissions.
    #[must_use]
    pub fn queue(&self, name: &str) -> Option<(QueueId, QueueRecord)> {
        let topology = self.0.node.cluster.topology();
        let record = topology.read(|topology| topology.queue(&self.0.vhost, name).cloned())?;
        Some((record.id, record))
    }
}
