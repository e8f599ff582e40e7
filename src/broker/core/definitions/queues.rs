//! Queue methods: declare, delete and purge.
//!
//! Declaring or deleting takes two steps, because the topology records which queues exist and the broker sets hold their messages. A crash
//! between the steps is repaired later.

use std::sync::Arc;

use ::leveret_trace as trace;

use leveret_base::{BrokerError, ErrorCause, ErrorCode, QueueId};
use leveret_client::{self as client, ChannelAnswer};
use leveret_control::LeaseStatus;
use leveret_queue::set::{Command, Reply};
use leveret_topology::{
    DeclareQueue, Permission, QueueKind, QueueRecord, Resource, Topology, TopologyCommand,
    TopologyReply, check_owner,
};

use crate::definitions::queue_settings::APPLY_TIMEOUT;
use crate::node::caller::Caller;
use crate::node::deadline::optional_step;
use crate::node::random_name;
use crate::node::rejected::PendingDeadLetters;
use crate::node::replies::ReplyRegistry;
use crate::rules::answers::{channel_error, no_queue, saturating_count};
use crate::rules::stream::check_not_stream;

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

impl Caller {
    /// Returns the queue if the user has this permission on it and it is not exclusive to another connection. Refuses the holding
    /// queue of a delayed exchange.
    pub(crate) fn find_queue(
        &self,
        queue: &str,
        permission: Permission,
    ) -> Result<Arc<QueueRecord>, BrokerError> {
        let record = self.find_any_queue(queue, permission)?;
        record.check_not_delayed_queue()?;
        Ok(record)
    }

    /// Like [`Self::find_queue`], for the operations that a holding queue allows too.
    pub(crate) fn find_any_queue(
        &self,
        queue: &str,
        permission: Permission,
    ) -> Result<Arc<QueueRecord>, BrokerError> {
        self.node
            .cluster
            .topology()
            .read(|topology| self.find_queue_in(topology, queue, permission))
    }

    /// Like [`Self::find_any_queue`], but waits for the decision of a remote backend.
    async fn await_queue(
        &self,
        queue: &str,
        permission: Permission,
    ) -> Result<Arc<QueueRecord>, BrokerError> {
        self.authorized(|topology| self.find_queue_in(topology, queue, permission))
            .await
    }

    fn find_queue_in(
        &self,
        topology: &Topology,
        queue: &str,
        permission: Permission,
    ) -> Result<Arc<QueueRecord>, BrokerError> {
        topology.access(&self.user).check_permission(
            &self.vhost,
            Resource::Queue(queue),
            permission,
        )?;
        let record = topology
            .shared_queue(&self.vhost, queue)
            .ok_or_else(|| no_queue(queue, &self.vhost))?;
        check_owner(record, self.session)?;
        Ok(Arc::clone(record))
    }

    /// Handles `queue.declare`. Also returns the queue's ID if it is exclusive to this connection.
    pub(crate) async fn declare(
        &self,
        request: client::QueueDeclaration,
    ) -> Result<(ChannelAnswer, Option<leveret_base::QueueId>), BrokerError> {
        if request.queue.starts_with(REPLY_TO) {
            return Ok((self.declare_reply_to(request.queue)?, None));
        }
        if request.passive {
            let record = self
                .authorized(|topology| {
                    let (vhost, queue) = (&self.vhost, &request.queue);
                    topology
                        .access(&self.user)
                        .check_any_permission(vhost, Resource::Queue(queue))?;
                    topology
                        .check_queue_passive(vhost, queue, self.session)
                        .cloned()
                })
                .await?;
            let answer = self.declare_ok(&record).await?;
            return Ok((
                answer.ok_or_else(|| no_queue(&record.name, &self.vhost))?,
                None,
            ));
        }
        loop {
            let (record, created) = self.declare_record(request.clone()).await?;
            if let Some(answer) = self.complete_declaration(&record, created).await? {
                return Ok((answer, record.exclusive.map(|_| record.id)));
            }
        }
    }

    /// The second step of a declaration. Returns `None` if the queue was being deleted. Its record is then gone, and the caller declares a
    /// new queue.
    async fn complete_declaration(
        &self,
        record: &QueueRecord,
        created: bool,
    ) -> Result<Option<ChannelAnswer>, BrokerError> {
        if !created {
            return self.declare_ok(record).await;
        }
        self.node.stats.queues_created.inc();
        let exists = self.create_queue_parts(record).await?;
        Ok(exists.then(|| ChannelAnswer::QueueDeclared {
            queue: record.name.clone(),
            messages: 0,
            consumers: 0,
        }))
    }

    /// Like [`Self::complete_declaration`], for a caller that needs no counts. It therefore does not wait long for an existing queue.
    pub(crate) async fn ensure_queue_exists(
        &self,
        record: &QueueRecord,
        created: bool,
    ) -> Result<bool, BrokerError> {
        let completed = self.complete_declaration(record, created);
        if created {
            return Ok(completed.await?.is_some());
        }
        // A node that is starting has just compared its broker sets with the topology.
        if !self.node.cluster.lifecycle().is_serving() {
            return Ok(true);
        }
        match optional_step(tokio::time::timeout(APPLY_TIMEOUT, completed)).await {
            Some(Ok(answer)) => Ok(answer?.is_some()),
            _ => Ok(true),
        }
    }

    /// Creates a queue in its broker sets. If its home set has deleted it, this removes the record and returns false.
    pub(crate) async fn create_queue_parts(
        &self,
        record: &QueueRecord,
    ) -> Result<bool, BrokerError> {
        let (queue, config) = (record.id, Box::new(self.node.queue_config(record)));
        let creation = |set| self.node.cluster.policies().creation_of(record, set);
        if self
            .send_configurations(record, creation)
            .await?
            .contains(&(record.home, Reply::NoQueue))
        {
            self.node.cluster.sync_topology().await?;
            return match self.node.record_of(queue) {
                // The broker set has deleted what a move has left behind.
                Some(current) if current.home != record.home => {
                    Box::pin(self.create_queue_parts(&current)).await
                }
                // Its active partition was missing too, so a client has begun to delete it.
                Some(current) if !current.ends_with_home() && current.parts == record.parts => self
                    .change_topology(record.removal(record.sets().collect()))
                    .await
                    .map(|_| false),
                _ => self.complete_deletion(queue).await.map(|()| false),
            };
        }
        tracing::debug!(
            vhost = &*record.vhost,
            queue = record.name,
            "queue declared"
        );
        // A policy change in the meantime could not be applied, because the queue did not exist in its broker sets yet.
        self.configure_queue_parts(queue, Some(config)).await?;
        Ok(true)
    }

    pub(crate) async fn declare_record(
        &self,
        request: client::QueueDeclaration,
    ) -> Result<(QueueRecord, bool), BrokerError> {
        let cluster = &self.node.cluster;
        let mut declare = DeclareQueue {
            vhost: self.vhost.to_string(),
            relaxed: self.node.options.objects.relaxed_redeclaration,
            is_client_local: false,
            server_named: request.queue.is_empty() || self.may_use_reserved_names,
            name: match request.queue.is_empty() {
                true => format!("amq.gen-{}", random_name()),
                false => request.queue,
            },
            durable: request.durable,
            exclusive: request.exclusive,
            auto_delete: request.auto_delete,
            arguments: request.arguments,
            session: self.session,
            node: cluster.pipe().node,
            incarnation: cluster.pipe().incarnation,
            sets: vec![cluster.local()],
            user: String::new(),
        };
        let repeated = self.authorized_declaration(
            |topology| self.check_may_declare(topology, &declare.name),
            |topology| topology.repeated_queue(&declare).cloned(),
        );
        let repeated = repeated.await?;
        self.node.stats.queues_declared.inc();
        if let Some(record) = repeated {
            return Ok((record, false));
        }
        declare.is_client_local = declare.durable && cluster.placer().is_client_local(&declare);
        cluster.placer().place_new(&mut declare).await;
        let existing = self.authorized(|topology| {
            let existing = topology
                .access(&self.user)
                .authorize_queue_declaration(&declare);
            existing.map(Option::<&QueueRecord>::cloned)
        });
        if let Some(record) = existing.await? {
            return Ok((record, false));
        }
        match self
            .change_topology(TopologyCommand::DeclareQueue(declare))
            .await?
        {
            TopologyReply::Queue { record, created } => Ok((*record, created)),
            _ => Err(channel_error(ErrorCode::InternalError, String::new())),
        }
    }

    /// Checks the user's permission, and the cluster's limit on queues.
    fn check_may_declare(&self, topology: &Topology, name: &str) -> Result<(), BrokerError> {
        topology.access(&self.user).check_permission(
            &self.vhost,
            Resource::Queue(name),
            Permission::Configure,
        )?;
        let limit = self.node.options.objects.queues;
        match limit.filter(|_| topology.queue(&self.vhost, name).is_none()) {
            Some(limit) if topology.has_reached_queue_limit(None, limit.into()) => {
                let text = format!(
                    "cannot declare queue '{name}': queue limit in cluster ({limit}) is reached"
                );
                Err(channel_error(ErrorCode::PreconditionFailed, text)
                    .caused_by(ErrorCause::QueueLimit))
            }
            _ => Ok(()),
        }
    }

    /// Declaring the direct reply-to pseudo-queue only reports whether a requester is waiting.
    fn declare_reply_to(&self, queue: String) -> Result<ChannelAnswer, BrokerError> {
        // For a requester on another node, only the node's existence can be checked.
        let on_other_node =
            ReplyRegistry::node_of(queue.as_bytes()).is_some_and(|at| self.node.is_peer(at));
        let open_here = || self.node.replies.is_open(&self.vhost, queue.as_bytes());
        let alive = queue == REPLY_TO || on_other_node || open_here();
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

    /// Returns `None` if the queue has been deleted.
    async fn declare_ok(&self, record: &QueueRecord) -> Result<Option<ChannelAnswer>, BrokerError> {
        let mut replies = self.touch_and_count(record).await?;
        let has_skipped_home =
            record.parts.len() > 1 && replies.iter().all(|(set, _)| *set != record.home);
        if has_skipped_home
            && record.ends_with_home()
            && self.node.queue_config(record).deletes_itself()
        {
            // Behind a network partition, the home may have deleted the queue.
            let counts = self
                .node
                .cluster
                .touch_and_count(self.set(record.home)?, record.id);
            replies.push((record.home, counts.await?));
        }
        let is_missing_in = |set| replies.contains(&(set, Reply::NoQueue));
        if is_missing_in(record.home) && (is_missing_in(record.set()) || record.ends_with_home()) {
            // The queue may have moved or been deleted. Otherwise its declaration was interrupted, so complete the second step here.
            self.node.cluster.sync_topology().await?;
            match self.node.record_of(record.id) {
                Some(current) if current.parts == record.parts => {
                    if !self.create_queue_parts(record).await? {
                        return Ok(None);
                    }
                }
                Some(current) => return Box::pin(self.declare_ok(&current)).await,
                None => return Ok(None),
            }
        }
        let (mut messages, mut consumers) = (0, 0);
        for (_, reply) in replies {
            if let Reply::Counts {
                ready,
                consumers: attached,
                ..
            } = reply
            {
                messages += ready;
                // A consumer is attached to every partition.
                consumers = attached.max(consumers);
            }
        }
        if record.kind == QueueKind::Stream {
            consumers = 0;
        }
        let messages = saturating_count(messages);
        Ok(Some(ChannelAnswer::QueueDeclared {
            queue: record.name.clone(),
            messages,
            consumers,
        }))
    }

    /// Handles `queue.purge`.
    pub async fn purge(&self, queue: &str) -> Result<ChannelAnswer, BrokerError> {
        let record = self.await_queue(queue, Permission::Read).await?;
        if record.is_delayed_queue() {
            // A holding queue has no ready messages.
            return self.send_purge_all(&record).await;
        }
        self.send_purge(&record, |queue| Command::Purge { queue })
            .await
    }

    /// Removes a queue's messages in every state.
    pub async fn purge_all(&self, queue: &str) -> Result<ChannelAnswer, BrokerError> {
        let record = self.await_queue(queue, Permission::Read).await?;
        self.send_purge_all(&record).await
    }

    /// Removes a queue's ready and delayed messages.
    pub async fn purge_waiting(&self, queue: &str) -> Result<ChannelAnswer, BrokerError> {
        let record = self.await_queue(queue, Permission::Read).await?;
        if record.is_delayed_queue() {
            return self.send_purge_all(&record).await;
        }
        self.send_purge(&record, |queue| Command::PurgeWaiting { queue })
            .await
    }

    async fn send_purge_all(&self, record: &QueueRecord) -> Result<ChannelAnswer, BrokerError> {
        self.send_purge(record, |queue| Command::PurgeAll { queue })
            .await
    }

    /// Sends a purge to every partition, also of the queue's holding queue, and records it in the message trace.
    async fn send_purge(
        &self,
        record: &QueueRecord,
        purge: fn(QueueId) -> Command,
    ) -> Result<ChannelAnswer, BrokerError> {
        check_not_stream(record, "queue.purge")?;
        let mut replies = Vec::new();
        for queue in self.holding_queue_of(record).iter().chain([record]) {
            replies.extend(self.request_every_part(queue, &purge(queue.id)).await?);
        }
        let counts = replies.iter().filter_map(|reply| match reply {
            Reply::Count(messages) => Some(*messages),
            _ => None,
        });
        match counts.reduce(|total, part| total + part) {
            Some(messages) => {
                self.node.record_queue_event(
                    trace::Kind::Purged,
                    record,
                    self.user.name(),
                    messages,
                );
                Ok(ChannelAnswer::Count(saturating_count(messages)))
            }
            // The other side of a network partition may have the queue.
            None if self.node.lease_status() != LeaseStatus::Held => {
                self.node.await_lease().await?;
                let current = self.await_queue(&record.name, Permission::Read).await?;
                Box::pin(self.send_purge(&current, purge)).await
            }
            None => Err(no_queue(&record.name, &self.vhost)),
        }
    }

    /// Handles `queue.delete`. Deleting a missing queue succeeds. `has_left` ends the wait for its dead letters.
    pub async fn delete_queue(
        &self,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
        has_left: impl Future<Output = ()>,
    ) -> Result<ChannelAnswer, BrokerError> {
        self.node.await_lease().await?;
        if if_unused || if_empty {
            // A broker set that the queue has left would report it as empty and unused.
            self.node.cluster.sync_topology().await?;
        }
        let mut record = match self.await_queue(queue, Permission::Configure).await {
            Ok(record) => record,
            Err(error) if error.code == ErrorCode::NotFound => return Ok(ChannelAnswer::Count(0)),
            Err(error) => return Err(error),
        };
        if record.is_delayed_queue() {
            let messages = self.delete_delayed_queue(&record, if_empty).await?;
            return Ok(ChannelAnswer::Count(saturating_count(messages)));
        }
        if record.kind == QueueKind::Quorum && (if_unused || if_empty) {
            let flag = if if_unused { "if-unused" } else { "if-empty" };
            let text = format!(
                "cannot delete {}. queue.delete operations with {flag} flag set are not supported by quorum queues",
                record.title()
            );
            return Err(channel_error(ErrorCode::NotImplemented, text));
        }
        // A stream is deleted regardless of its messages and consumers.
        let has_conditions = record.kind != QueueKind::Stream;
        let (if_unused, if_empty) = (if_unused && has_conditions, if_empty && has_conditions);
        let dead_letters = PendingDeadLetters::of_queue(&self.node, &record);
        if !dead_letters.is_empty() {
            tokio::select! {
                () = dead_letters.published(&self.node) => {}
                () = has_left => {}
            }
            // The queue may have moved during the wait.
            self.node.cluster.sync_topology().await?;
            let Some(current) = self.node.record_of(record.id) else {
                return Ok(ChannelAnswer::Count(0));
            };
            record = Arc::new(current);
        }
        let messages = self
            .delete_everywhere(QueueRecord::clone(&record), if_unused, if_empty)
            .await?;
        self.node.stats.queues_deleted.inc();
        tracing::debug!(
            vhost = &*record.vhost,
            queue = record.name,
            messages,
            "queue deleted"
        );
        Ok(ChannelAnswer::Count(saturating_count(messages)))
    }
}

impl Caller {
    /// Removes auto-deleted queues from the topology.
    pub(crate) async fn forget_queues(&self, queues: impl IntoIterator<Item = QueueId>) {
        for id in queues {
            self.node.stats.queues_deleted.inc();
            if let Err(error) = self.complete_deletion(id).await {
                tracing::warn!(queue = %id, %error, "failed to remove a deleted queue from the topology");
            }
        }
    }
}

impl Caller {
    /// Checks that the queue retains consumed messages, which a rewind requires.
    pub(crate) fn check_retains_messages(&self, record: &QueueRecord) -> Result<(), BrokerError> {
        if self
            .node
            .cluster
            .policies()
            .config_of(record)
            .retain
            .is_some()
        {
            return Ok(());
        }
        let text = format!(
            "{} does not retain consumed messages; set the x-rewind argument or the rewind policy key",
            record.title()
        );
        Err(channel_error(ErrorCode::PreconditionFailed, text))
    }
}
