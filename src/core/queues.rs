//! Queue methods: declare, delete, purge, consume, cancel. Two steps where both worlds change: the topology says
//! what exists, the set holds what is in it. A crash between the two is mended when the node starts.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp::{FieldTable, ProtocolError, ReplyCode};
use leveret_base::{ChannelId, SessionId, SetId};
use leveret_cluster::SetHandle;
use leveret_queue::set::{Command, Reply};
use leveret_session::{self as session, ChannelAnswer};
use leveret_topology::{
    DeclareQueue, Permission, QueueKind, QueueRecord, Resource, TopologyCommand, TopologyReply,
    check_owner,
};
use leveret_trace as trace;

use super::connection::{Connection, Posted};
use super::node::{Node, random_name};
use super::replies::Replies;
use super::requests::stopping;
use super::stream::no_stream;

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// Who asks.
#[derive(Clone)]
pub(super) struct Asker {
    pub node: Arc<Node>,
    pub session: SessionId,
    pub user: Arc<str>,
    pub vhost: Arc<str>,
}

pub(super) fn soft(code: ReplyCode, text: String) -> ProtocolError {
    ProtocolError::new(code, text)
}

pub(super) fn no_queue(queue: &str, vhost: &str) -> ProtocolError {
    soft(
        ReplyCode::NotFound,
        format!("no queue '{queue}' in vhost '{vhost}'"),
    )
}

pub(super) fn count(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

impl Asker {
    pub(super) fn set(&self, set: SetId) -> Result<&SetHandle, ProtocolError> {
        self.node.cluster.set(set).ok_or_else(stopping)
    }

    /// The queue, if the user may do this to it and no other connection owns it.
    pub(super) fn find(
        &self,
        queue: &str,
        permission: Permission,
    ) -> Result<Arc<QueueRecord>, ProtocolError> {
        self.node.cluster.topology.read(|topology| {
            let resource = Resource::Queue(queue);
            topology.check_permission(&self.user, &self.vhost, resource, permission)?;
            let record = topology
                .shared_queue(&self.vhost, queue)
                .ok_or_else(|| no_queue(queue, &self.vhost))?;
            check_owner(record, self.session)?;
            Ok(Arc::clone(record))
        })
    }

    /// queue.declare; the record if it is this connection's own.
    async fn declare(
        &self,
        request: session::QueueDeclaration,
    ) -> Result<(ChannelAnswer, Option<leveret_base::QueueId>), ProtocolError> {
        if request.queue.starts_with(REPLY_TO) {
            return Ok((self.declare_reply_to(request.queue)?, None));
        }
        if request.passive {
            let record = self.node.cluster.topology.read(|topology| {
                let (vhost, queue) = (&self.vhost, &request.queue);
                topology.check_any_permission(&self.user, vhost, Resource::Queue(queue))?;
                topology
                    .check_queue_passive(vhost, queue, self.session)
                    .cloned()
            })?;
            return Ok((self.counts(&record).await?, None));
        }
        let (record, created) = self.declare_record(request).await?;
        let own = record.exclusive.map(|_| record.id);
        if !created {
            return Ok((self.counts(&record).await?, own));
        }
        self.node.stats.queues_created.inc();
        self.create(&record).await?;
        Ok((
            ChannelAnswer::QueueDeclared {
                queue: record.name,
                messages: 0,
                consumers: 0,
            },
            own,
        ))
    }

    pub(super) async fn create(&self, record: &QueueRecord) -> Result<(), ProtocolError> {
        let (queue, defaults) = (record.id, &self.node.options.queue_defaults);
        let topology = &self.node.cluster.topology;
        let config = topology.read(|topology| record.config(defaults, topology.level()));
        if config.groups {
            // A set that does not know them yet would make a queue without.
            for set in record.sets() {
                self.node.raise(self.set(set)?);
            }
        }
        let config = Box::new(config);
        let create = Command::Create {
            queue,
            config: config.clone(),
        };
        self.ask_parts(record, &create).await?;
        tracing::debug!(
            vhost = &*record.vhost,
            queue = record.name,
            "queue declared"
        );
        // Policies that changed in between found no queue to tell.
        let now = topology.read(|topology| {
            let record = topology.queue_by_id(queue)?;
            Some(Box::new(record.config(defaults, topology.level())))
        });
        if let Some(now) = now.filter(|now| *now != config) {
            let configure = Command::Configure { queue, config: now };
            self.ask_parts(record, &configure).await?;
        }
        Ok(())
    }

    /// A queue never gets message groups later: it is made once the cluster knows them, or not at all.
    pub(super) async fn await_groups(
        &self,
        queue: &str,
        arguments: &FieldTable,
        upgraded_within: Duration,
    ) -> Result<(), ProtocolError> {
        let topology = &self.node.cluster.topology;
        let exists = || topology.read(|topology| topology.queue(&self.vhost, queue).is_some());
        let asked = QueueRecord::wants_groups(arguments) && !exists();
        match !asked || self.node.knows_groups(upgraded_within).await {
            true => Ok(()),
            false => {
                let text = format!(
                    "queue '{queue}' cannot have x-message-groups yet: it can once every node runs a release that knows them; \
                     try again then"
                );
                Err(soft(ReplyCode::PreconditionFailed, text))
            }
        }
    }

    pub(super) async fn declare_record(
        &self,
        request: session::QueueDeclaration,
    ) -> Result<(QueueRecord, bool), ProtocolError> {
        let server_named = request.queue.is_empty();
        let name = if server_named {
            format!("amq.gen-{}", random_name())
        } else {
            request.queue
        };
        self.node.cluster.topology.read(|topology| {
            let resource = Resource::Queue(&name);
            topology.check_permission(&self.user, &self.vhost, resource, Permission::Configure)?;
            let limit = self.node.options.objects.queues;
            match limit.filter(|limit| topology.queue_count() >= u64::from(*limit)) {
                Some(limit) if topology.queue(&self.vhost, &name).is_none() => {
                    let text = format!(
                        "cannot declare queue '{name}': queue limit in cluster ({limit}) is reached"
                    );
                    Err(soft(ReplyCode::PreconditionFailed, text))
                }
                _ => Ok(()),
            }
        })?;
        self.await_groups(&name, &request.arguments, Duration::ZERO)
            .await?;
        let cluster = &self.node.cluster;
        let transient = request.exclusive || !request.durable;
        let sets = if transient {
            vec![cluster.local()]
        } else {
            let parts = QueueRecord::wanted_parts(&request.arguments);
            cluster.place_new(&self.vhost, &name, parts).await
        };
        let command = TopologyCommand::DeclareQueue(DeclareQueue {
            vhost: self.vhost.to_string(),
            name,
            relaxed: self.node.options.objects.relaxed_redeclaration,
            server_named,
            durable: request.durable,
            exclusive: request.exclusive,
            auto_delete: request.auto_delete,
            arguments: request.arguments,
            session: self.session,
            node: cluster.pipe.node,
            incarnation: cluster.pipe.incarnation,
            sets,
            user: self.user.to_string(),
        });
        self.node.stats.queues_declared.inc();
        match self.change(command).await? {
            TopologyReply::Queue { record, created } => Ok((*record, created)),
            _ => Err(soft(ReplyCode::InternalError, String::new())),
        }
    }

    /// The pseudo-queue of direct reply-to only answers whether somebody waits.
    fn declare_reply_to(&self, queue: String) -> Result<ChannelAnswer, ProtocolError> {
        // Of a requester elsewhere only its node is known.
        let elsewhere = Replies::node_of(queue.as_bytes()).is_some_and(|at| self.node.is_other(at));
        let here = || self.node.replies.is_open(&self.vhost, queue.as_bytes());
        let alive = queue == REPLY_TO || elsewhere || here();
        if alive {
            Ok(ChannelAnswer::QueueDeclared {
                queue,
                messages: 0,
                consumers: 1,
            })
        } else {
            Err(no_queue(&queue, &self.vhost))
        }
    }

    async fn counts(&self, record: &QueueRecord) -> Result<ChannelAnswer, ProtocolError> {
        let inspect = Command::Inspect {
            queue: record.id,
            touch: true,
        };
        let replies = self.ask_parts(record, &inspect).await?;
        if replies.iter().all(|reply| *reply == Reply::NoQueue) {
            // A declare that lost its connection between its two steps: the second is made up for here.
            self.create(record).await?;
        }
        let (mut messages, mut consumers) = (0, 0);
        for reply in replies {
            if let Reply::Counts {
                ready,
                consumers: attached,
                ..
            } = reply
            {
                messages += ready;
                // A consumer is attached to every part.
                consumers = attached.max(consumers);
            }
        }
        if record.kind == QueueKind::Stream {
            consumers = 0;
        }
        let messages = count(messages);
        Ok(ChannelAnswer::QueueDeclared {
            queue: record.name.clone(),
            messages,
            consumers,
        })
    }

    /// queue.purge.
    pub async fn purge(&self, queue: &str) -> Result<ChannelAnswer, ProtocolError> {
        let record = self.find(queue, Permission::Read)?;
        no_stream(&record, "queue.purge")?;
        let purge = Command::Purge { queue: record.id };
        let replies = self.ask_parts(&record, &purge).await?;
        let counts = replies.iter().filter_map(|reply| match reply {
            Reply::Count(messages) => Some(*messages),
            _ => None,
        });
        match counts.reduce(|all, one| all + one) {
            Some(messages) => {
                self.node
                    .note_queue(trace::Kind::Purged, &record, &self.user, messages);
                Ok(ChannelAnswer::Count(count(messages)))
            }
            None => Err(no_queue(queue, &self.vhost)),
        }
    }

    /// queue.delete. A missing queue is success.
    pub async fn delete_queue(
        &self,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<ChannelAnswer, ProtocolError> {
        let record = match self.find(queue, Permission::Configure) {
            Ok(record) => record,
            Err(error) if error.code == ReplyCode::NotFound => return Ok(ChannelAnswer::Count(0)),
            Err(error) => return Err(error),
        };
        if record.kind == QueueKind::Quorum && (if_unused || if_empty) {
            let flag = if if_unused { "if-unused" } else { "if-empty" };
            let text = format!(
                "cannot delete {}. queue.delete operations with {flag} flag set are not supported by quorum queues",
                record.title()
            );
            return Err(soft(ReplyCode::NotImplemented, text));
        }
        // A stream goes whatever is in it and whoever reads it.
        let asks = record.kind != QueueKind::Stream;
        let (if_unused, if_empty) = (if_unused && asks, if_empty && asks);
        let messages = match self.delete_parts(&record, if_unused, if_empty).await? {
            Reply::Count(messages) => messages,
            Reply::InUse => {
                let text = format!("{} in use", record.title());
                return Err(soft(ReplyCode::PreconditionFailed, text));
            }
            Reply::NotEmpty => {
                let text = format!("{} not empty", record.title());
                return Err(soft(ReplyCode::PreconditionFailed, text));
            }
            _ => 0,
        };
        self.node.stats.queues_deleted.inc();
        tracing::debug!(
            vhost = &*record.vhost,
            queue = record.name,
            messages,
            "queue deleted"
        );
        self.change(TopologyCommand::DeleteQueue { id: record.id })
            .await?;
        Ok(ChannelAnswer::Count(count(messages)))
    }
}

impl Connection {
    pub(super) fn declare_queue(&mut self, channel: ChannelId, request: session::QueueDeclaration) {
        let asker = self.asker();
        self.task(async move {
            let (answer, exclusive) = match asker.declare(request).await {
                Ok((answer, exclusive)) => (answer, exclusive),
                Err(error) => (ChannelAnswer::Failed(error), None),
            };
            Some(Posted::Declared {
                channel,
                answer,
                exclusive,
            })
        });
    }
}
