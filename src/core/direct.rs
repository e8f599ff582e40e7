//! What is done for a user without a connection: the HTTP APIs' declares and gets, with the same checks and the same words as for
//! a client.
//!
//! Shape: an [`Asker`] with a session of its own; a get holds its leases only until the answer is complete. Not here: JSON, tags,
//! publishing ([`super::send`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use leveret_amqp::{FieldTable, ProtocolError, RawProperties};
use leveret_base::{ClusterLevel, QueueId};
use leveret_queue::set::{Command, Outcome, Reply};
use leveret_session::{self as session, ChannelAnswer};
use leveret_topology::{
    Bind, DeclareExchange, DeclareQueue, Destination, OPERATOR, Permission, QueueRecord, Removed,
    TopologyCommand, TopologyReply,
};

use super::deadline::{allow_wait, note_progress, optional_step};
use super::get::Withheld;
use super::holder::LeaseHolder;
use super::node::Node;
use super::queues::Asker;
use super::stream::no_stream;

/// Longer than an upgrade takes once the last node runs the new release: definitions are not sent a second time.
const UPGRADED_WITHIN: Duration = Duration::from_secs(90);

/// Somebody who acts in a vhost.
pub struct Direct(pub(super) Asker);

/// What happens to messages after they were got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    /// They are gone.
    Consumed,
    /// They are visible again.
    Requeued,
    /// As rejected: dead-lettered or dropped.
    Rejected,
}

/// A message that was got.
#[derive(Debug)]
pub struct Got {
    /// Handed out before.
    pub redelivered: bool,
    /// Where it was published.
    pub exchange: Bytes,
    /// With which key.
    pub routing_key: Bytes,
    /// Its properties.
    pub properties: RawProperties,
    /// Its body.
    pub body: Bytes,
    /// Messages ready after it.
    pub left: u32,
}

/// The reason why a publish was not confirmed.
#[derive(Clone, Debug)]
pub enum Refused {
    /// The message or its destination is invalid, or the broker does not accept messages now (506).
    Error(ProtocolError),
    /// A queue refused it.
    Nack,
    /// No confirm came in time. The text names the cause.
    Timeout(String),
}

impl From<ProtocolError> for Refused {
    fn from(error: ProtocolError) -> Self {
        Self::Error(error)
    }
}

impl Direct {
    /// `user` in `vhost`.
    #[must_use]
    pub fn new(node: &Arc<Node>, user: &str, vhost: &str) -> Self {
        Self(Asker {
            node: Arc::clone(node),
            session: node.cluster.registry.session(),
            user: Arc::from(user),
            vhost: Arc::from(vhost),
        })
    }

    /// Whoever runs the node, in `vhost`.
    #[must_use]
    pub fn operator(node: &Arc<Node>, vhost: &str) -> Self {
        Self::new(node, OPERATOR, vhost)
    }

    /// queue.declare.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn declare_queue(
        &self,
        queue: String,
        durable: bool,
        auto_delete: bool,
        arguments: FieldTable,
    ) -> Result<(), ProtocolError> {
        let request = session::QueueDeclaration {
            queue,
            passive: false,
            durable,
            exclusive: false,
            auto_delete,
            arguments,
        };
        let (record, created) = self.0.declare_record(request).await?;
        if created {
            self.0.node.stats.queues_created.inc();
            self.0.create(&record).await?;
        }
        Ok(())
    }

    /// queue.delete; a missing queue is success.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn delete_queue(
        &self,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<(), ProtocolError> {
        let deleted = self.0.delete_queue(queue, if_unused, if_empty).await;
        deleted.map(drop)
    }

    /// queue.purge.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn purge(&self, queue: &str) -> Result<(), ProtocolError> {
        self.0.purge(queue).await.map(drop)
    }

    /// exchange.declare.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn declare_exchange(
        &self,
        exchange: String,
        kind: String,
        flags: [bool; 3],
        arguments: FieldTable,
    ) -> Result<(), ProtocolError> {
        let [durable, auto_delete, internal] = flags;
        let request = session::ExchangeDeclaration {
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

    /// exchange.delete; a missing exchange is success.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn delete_exchange(
        &self,
        exchange: String,
        if_unused: bool,
    ) -> Result<(), ProtocolError> {
        let deleted = self.0.delete_exchange(exchange, if_unused).await;
        deleted.map(drop)
    }

    /// queue.bind, exchange.bind, or their opposites.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn bind(
        &self,
        source: String,
        destination: Destination,
        routing_key: String,
        arguments: FieldTable,
        bind: bool,
    ) -> Result<(), ProtocolError> {
        let command = Bind {
            vhost: self.0.vhost.to_string(),
            source,
            destination,
            routing_key,
            arguments,
            session: self.0.session,
        };
        let topology = &self.0.node.cluster.topology;
        topology.read(|topology| topology.check_bind(&self.0.user, &command))?;
        self.0.change_binding(command, bind).await
    }

    /// Makes a queue without asking for rights.
    ///
    /// # Errors
    /// What the topology refuses.
    pub async fn import_queue(
        &self,
        name: String,
        durable: bool,
        auto_delete: bool,
        arguments: FieldTable,
    ) -> Result<(), ProtocolError> {
        if QueueRecord::wants_groups(&arguments) && self.0.node.level() < ClusterLevel::FIFTH {
            allow_wait(UPGRADED_WITHIN);
        }
        self.0
            .await_groups(&name, &arguments, UPGRADED_WITHIN)
            .await?;
        let cluster = &self.0.node.cluster;
        let sets = match durable {
            true => {
                let parts = QueueRecord::wanted_parts(&arguments);
                cluster.place_new(&self.0.vhost, &name, parts).await
            }
            false => vec![cluster.local()],
        };
        let command = TopologyCommand::DeclareQueue(DeclareQueue {
            vhost: self.0.vhost.to_string(),
            name,
            relaxed: false,
            server_named: false,
            durable,
            exclusive: false,
            auto_delete,
            arguments,
            session: self.0.session,
            node: cluster.pipe.node,
            incarnation: cluster.pipe.incarnation,
            sets,
            user: String::new(),
        });
        if let TopologyReply::Queue { record, created } = self.0.change(command).await?
            && created
        {
            self.0.node.stats.queues_created.inc();
            self.0.create(&record).await?;
        }
        Ok(())
    }

    /// Makes an exchange without asking for rights.
    ///
    /// # Errors
    /// What the topology refuses.
    pub async fn import_exchange(
        &self,
        name: String,
        kind: String,
        flags: [bool; 3],
        arguments: FieldTable,
    ) -> Result<(), ProtocolError> {
        let [durable, auto_delete, internal] = flags;
        let history = name.clone();
        let pipe = self.0.node.cluster.pipe;
        let command = TopologyCommand::DeclareExchange(DeclareExchange {
            vhost: self.0.vhost.to_string(),
            name,
            kind,
            durable,
            auto_delete,
            internal,
            arguments,
            user: String::new(),
            node: pipe.node,
            incarnation: pipe.incarnation,
        });
        self.0.change(command).await?;
        self.0.keep_history(&history).await
    }

    /// Makes a binding without asking for rights.
    ///
    /// # Errors
    /// What the topology refuses.
    pub async fn import_binding(
        &self,
        source: String,
        destination: Destination,
        routing_key: String,
        arguments: FieldTable,
    ) -> Result<(), ProtocolError> {
        let bind = TopologyCommand::Bind(Bind {
            vhost: self.0.vhost.to_string(),
            source,
            destination,
            routing_key,
            arguments,
            session: self.0.session,
        });
        self.0.change(bind).await.map(drop)
    }

    /// Any other change of the topology, without a check. Contents of queues that went with it go too.
    ///
    /// # Errors
    /// What the topology answers.
    pub async fn change(&self, command: TopologyCommand) -> Result<Removed, ProtocolError> {
        match self.0.change(command).await? {
            TopologyReply::Removed(removed) => Ok(removed),
            _ => Ok(Removed::default()),
        }
    }

    /// Gets up to `count` messages, all before any of them is settled.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn get(
        &self,
        queue: &str,
        count: usize,
        settled: Settled,
        bytes_max: usize,
    ) -> Result<Vec<Got>, ProtocolError> {
        let record = self.0.find(queue, Permission::Read)?;
        no_stream(&record, "basic.get")?;
        self.take(&record, (count, bytes_max), settled).await
    }

    /// What is at the head of a queue, which stays there; nobody's rights are asked for.
    ///
    /// # Errors
    /// If its set gives no answer.
    pub(super) async fn look(
        &self,
        record: &QueueRecord,
        count: usize,
    ) -> Result<Vec<Got>, ProtocolError> {
        self.take(record, (count, usize::MAX), Settled::Requeued)
            .await
    }

    /// Leases messages and then settles them all. If it fails or is dropped before that, the holders requeue their messages.
    async fn take(
        &self,
        record: &QueueRecord,
        (count, bytes_max): (usize, usize),
        settled: Settled,
    ) -> Result<Vec<Got>, ProtocolError> {
        let no_ack = settled == Settled::Consumed;
        let (mut messages, mut bytes, mut holders) = (Vec::new(), 0, Vec::new());
        for set in record.sets() {
            let mut holder = LeaseHolder::new(&self.0, set)?;
            let mut withheld = Withheld::default();
            while messages.len() < count && bytes < bytes_max {
                let get = Command::Get {
                    queue: record.id,
                    holder: holder.id,
                    session: self.0.session,
                    channel: 1,
                    no_ack,
                };
                // Twice would be one message more than is counted.
                let reply = holder.handle.asking(&get).answer_once();
                let reply = match no_ack && !messages.is_empty() {
                    // The messages so far have left the queue for good, so the client must get them and not an error.
                    true => match optional_step(reply).await {
                        Some(Ok(reply)) => reply,
                        _ => return Ok(messages),
                    },
                    false => reply.await?,
                };
                note_progress();
                // The leases of this call would keep a moving queue from delivering more.
                let may_wait = no_ack || messages.is_empty();
                if reply == Reply::Late && may_wait && withheld.retry().await {
                    continue;
                }
                // A part may have ended since its place was looked up.
                if matches!(reply, Reply::GotNothing | Reply::NoQueue | Reply::Late) {
                    break;
                }
                if let Reply::Got { delivery, .. } = &reply
                    && !no_ack
                {
                    holder.last_lease = delivery.first_no;
                }
                let got = self
                    .0
                    .got(Some(reply), &holder.handle, record, no_ack)
                    .await?;
                if let ChannelAnswer::Got {
                    redelivered,
                    exchange,
                    routing_key,
                    properties,
                    body,
                    messages: left,
                    traced,
                    ..
                } = got
                {
                    if traced {
                        self.note_got(record, redelivered, &properties, settled);
                    }
                    bytes += body.len();
                    messages.push(Got {
                        redelivered,
                        exchange,
                        routing_key,
                        properties,
                        body,
                        left,
                    });
                }
            }
            holders.push(holder);
        }
        let outcome = match settled {
            Settled::Consumed => return Ok(messages),
            Settled::Rejected => Outcome::Reject,
            Settled::Requeued => Outcome::Requeue { failed: false },
        };
        for mut holder in holders {
            holder.settle(outcome);
            holder.close().await;
        }
        Ok(messages)
    }

    /// A queue's figures by asking its sets, wherever they are: ready, unsettled, consumers.
    ///
    /// # Errors
    /// If a set gives no answer.
    pub async fn counts(&self, record: &QueueRecord) -> Result<[u64; 3], ProtocolError> {
        let inspect = Command::Inspect {
            queue: record.id,
            touch: false,
        };
        let mut all = [0; 3];
        for reply in self.0.ask_parts(record, &inspect).await? {
            if let Reply::Counts {
                ready,
                unsettled,
                consumers,
            } = reply
            {
                all[0] += ready;
                all[1] += unsettled;
                all[2] = all[2].max(u64::from(consumers));
            }
        }
        Ok(all)
    }

    /// The queue's id and record, if it exists and the user may see it.
    #[must_use]
    pub fn queue(&self, name: &str) -> Option<(QueueId, QueueRecord)> {
        let topology = &self.0.node.cluster.topology;
        let record = topology.read(|topology| topology.queue(&self.0.vhost, name).cloned())?;
        Some((record.id, record))
    }
}
