//! Sends an operation on a whole queue to each of its partitions.

use futures_util::future::try_join_all;

use leveret_base::{BrokerError, ErrorCode, QueueId, SetId};
use leveret_control::{LeaseStatus, SetHandle, SetUnavailable};
use leveret_queue::set::LateReason;
use leveret_queue::set::{Command, Reply};
use leveret_topology::{QueueRecord, TopologyCommand};

use crate::node::caller::Caller;
use crate::rules::answers::channel_error;

impl Caller {
    /// Sends a command to every partition that is not skipped, and returns the replies in partition order.
    pub(crate) async fn request_all_parts(
        &self,
        record: &QueueRecord,
        command: &Command,
    ) -> Result<Vec<Reply>, BrokerError> {
        Ok(self.request_current_parts(record, command).await?.0)
    }

    /// Also returns whether every partition has replied. It follows a move, which a node without a topology lease may not know of yet.
    async fn request_current_parts(
        &self,
        record: &QueueRecord,
        command: &Command,
    ) -> Result<(Vec<Reply>, bool), BrokerError> {
        let (queue_use, record) = self.node.use_queue(record).await;
        let replies = self
            .ask_parts(&record, |_, set| set.send_request(command).reply())
            .await?;
        drop(queue_use);
        let is_complete = replies.len() == record.parts.len();
        if is_complete && replies.iter().all(|(_, reply)| *reply == Reply::NoQueue) {
            self.node.cluster.topology_barrier().await?;
            if let Some(moved) = self
                .node
                .record_of(record.id)
                .filter(|now| !now.sets().eq(record.sets()))
            {
                return Box::pin(self.request_current_parts(&moved, command)).await;
            }
        }
        Ok((
            replies.into_iter().map(|(_, reply)| reply).collect(),
            is_complete,
        ))
    }

    /// Marks a queue as used, and returns the counts of each partition that is not skipped.
    pub(super) async fn touch_and_count(
        &self,
        record: &QueueRecord,
    ) -> Result<Vec<(SetId, Reply)>, BrokerError> {
        let (_use, record) = &self.node.use_queue(record).await;
        let (cluster, queue) = (&self.node.cluster, record.id);
        // The leader would answer that this queue needs a log entry, so asking it first would only add a round trip.
        if self.node.queue_config(record).expires.is_some() {
            let touch = Command::Inspect { queue, touch: true };
            return self.ask_parts(record, |_, set| set.request(&touch)).await;
        }
        self.ask_parts(record, |_, set| cluster.touch_and_count(set, queue))
            .await
    }

    /// Returns the replies of the partitions that are not skipped. The caller must have begun a use of the queue.
    async fn ask_parts<'a, F: Future<Output = Result<Reply, SetUnavailable>>>(
        &'a self,
        record: &QueueRecord,
        ask: impl Fn(SetId, &'a SetHandle) -> F,
    ) -> Result<Vec<(SetId, Reply)>, BrokerError> {
        let mut pending = Vec::new();
        for set in self.node.usable_sets(record) {
            let reply = self
                .node
                .unless_skipped(record.id, set, ask(set, self.set(set)?));
            pending.push(async move {
                reply
                    .await
                    .map(|reply| reply.map(|reply| (set, reply)))
                    .transpose()
            });
        }
        Ok(try_join_all(pending).await?.into_iter().flatten().collect())
    }

    /// Sends each partition a command with a configuration. The commands are repeated if a set's leader knows a newer topology.
    pub(super) async fn send_configurations(
        &self,
        record: &QueueRecord,
        command_for: impl Fn(SetId) -> Command,
    ) -> Result<Vec<(SetId, Reply)>, BrokerError> {
        loop {
            let (queue_use, current) = self.node.use_queue(record).await;
            let replies = self
                .ask_parts(&current, |id, set| {
                    set.send_request(&command_for(id)).reply()
                })
                .await?;
            drop(queue_use);
            if replies
                .iter()
                .all(|(_, reply)| !matches!(reply, Reply::Late(_)))
            {
                return Ok(replies);
            }
            self.node.cluster.topology_barrier().await?;
        }
    }

    /// Like [`Self::request_all_parts`], for a command that must not leave out a partition.
    pub(crate) async fn request_every_part(
        &self,
        record: &QueueRecord,
        command: &Command,
    ) -> Result<Vec<Reply>, BrokerError> {
        if self.node.usable_sets(record).len() == record.parts.len() {
            let (replies, is_complete) = self.request_current_parts(record, command).await?;
            if is_complete {
                return Ok(replies);
            }
        }
        let (title, cause) = (record.title(), self.node.stall_cause());
        let text = format!(
            "a partition of {title} is unavailable: {cause}. Retry when the cluster has recovered."
        );
        Err(BrokerError::new(ErrorCode::ResourceError, text))
    }

    /// Deletes a queue in its broker sets, and then its record. Returns the number of ready messages. If the queue moves or fails over
    /// meanwhile, the conditions must hold for its new partition too.
    pub(super) async fn delete_everywhere(
        &self,
        mut record: QueueRecord,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<u64, BrokerError> {
        let (mut messages, mut done) = (0, Vec::new());
        loop {
            let mut rest = record.clone();
            rest.parts.retain(|part| !done.contains(&part.set));
            let refusal = |cause| {
                let mut text = format!("{} {cause}", record.title());
                if messages > 0 {
                    text += &format!(
                        "; its broker set had already deleted {messages} messages when the queue failed over"
                    );
                }
                channel_error(ErrorCode::PreconditionFailed, text)
            };
            match self.delete_parts(&rest, if_unused, if_empty).await? {
                Reply::InUse => return Err(refusal("in use")),
                Reply::NotEmpty => return Err(refusal("not empty")),
                Reply::Count(count) => {
                    (messages, done) = (messages + count, record.sets().collect());
                    self.change_topology(record.removal(done.clone())).await?;
                }
                _ => self.node.cluster.topology_barrier().await?,
            }
            match self.node.record_of(record.id) {
                Some(current) => record = current,
                None => return Ok(messages),
            }
        }
    }

    /// Deletes a queue's partitions. With `if_unused` or `if_empty`, it first checks them all and deletes none if one fails. That check is
    /// not atomic. A partition in a broker set that has stopped is deleted when that set returns.
    async fn delete_parts(
        &self,
        record: &QueueRecord,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<Reply, BrokerError> {
        let several = record.parts.len() > 1;
        if if_empty {
            let holding = self.holding_queue_of(record);
            for queue in holding.iter().chain(several.then_some(record)) {
                if self.has_waiting_messages(queue).await? {
                    return Ok(Reply::NotEmpty);
                }
            }
        }
        if several && (if_unused || if_empty) {
            let inspect = Command::Inspect {
                queue: record.id,
                touch: false,
            };
            for reply in self.request_every_part(record, &inspect).await? {
                match reply {
                    Reply::Counts { ready, .. } if if_empty && ready > 0 => {
                        return Ok(Reply::NotEmpty);
                    }
                    Reply::Counts { consumers, .. } if if_unused && consumers > 0 => {
                        return Ok(Reply::InUse);
                    }
                    _ => {}
                }
            }
        }
        let delete = Command::Delete {
            queue: record.id,
            if_unused: if_unused && !several,
            if_empty: if_empty && !several,
        };
        if several {
            self.node
                .cluster
                .check_sets_for_deletion(record.sets().collect())
                .await?;
        }
        let (_use, record) = &self.node.use_queue(record).await;
        let deletions = record
            .sets()
            .map(|set| self.delete_part(record.id, set, &delete));
        let mut total = 0;
        for reply in try_join_all(deletions).await?.into_iter().flatten() {
            match reply {
                Reply::Count(messages) => total += messages,
                Reply::NoQueue => {}
                other => return Ok(other),
            }
        }
        Ok(Reply::Count(total))
    }

    /// Returns `None` if the deletion may go on without this partition.
    async fn delete_part(
        &self,
        queue: QueueId,
        set: SetId,
        delete: &Command,
    ) -> Result<Option<Reply>, BrokerError> {
        let mut request = std::pin::pin!(self.set(set)?.request(delete));
        let is_conditional = *delete != Command::delete(queue);
        let reply = match self.node.unless_skipped(queue, set, &mut request).await {
            // This set alone can no longer check the condition, because the queue has failed over.
            None if is_conditional => Some(Ok(Reply::Late(LateReason::StaleEpoch))),
            None => self.node.cluster.await_if_serving_apart(set, request).await,
            reply => reply,
        };
        Ok(reply.transpose()?)
    }

    /// Returns the queue in which a migration holds this queue's new messages.
    pub(super) fn holding_queue_of(&self, record: &QueueRecord) -> Option<QueueRecord> {
        self.node.topology().read(|topology| {
            topology
                .queue(&record.vhost, &record.holding_queue())
                .cloned()
        })
    }

    /// Returns whether the queue has undelivered or delayed messages, or dead letters.
    async fn has_waiting_messages(&self, record: &QueueRecord) -> Result<bool, BrokerError> {
        let inspect = Command::InspectPart { queue: record.id };
        let replies = self.request_every_part(record, &inspect).await?;
        let has_waiting = |reply: &Reply| matches!(reply, Reply::Part(part) if part.undelivered + part.delayed + part.dead_letters > 0);
        Ok(replies.iter().any(has_waiting))
    }

    /// Completes the deletion of a queue that its home has deleted, unless the queue continues after a failover.
    pub(crate) async fn complete_deletion(&self, id: QueueId) -> Result<(), BrokerError> {
        let (cluster, record) = (&self.node.cluster, self.node.record_of(id));
        let removal = record.map(|record| record.removal(vec![record.home]));
        let mut removed = std::pin::pin!(
            self.change_topology(removal.unwrap_or(TopologyCommand::DeleteQueue { id }))
        );
        tokio::select! {
            biased;
            result = &mut removed => return result.map(drop),
            // Without the topology's quorum, no failover can happen, and the other partitions would keep confirming.
            _ = cluster.topology_lease().wait_for(|status| status == LeaseStatus::NoQuorum) => cluster.delete_other_partitions(id),
        }
        removed.await.map(drop)
    }
}
