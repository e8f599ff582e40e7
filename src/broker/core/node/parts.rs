//! The partitions of a queue, and how to wait for one whose broker set may be unavailable.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use leveret_base::{QueueId, SetId};
use leveret_control::{PendingReply, QueueUse};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{QueueRecord, Topology};

use crate::node::Broker;

/// The time to wait for the topology to show what happened to a missing partition.
pub(crate) const TOPOLOGY_UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

impl Broker {
    /// Returns the broker sets of a queue's partitions, without those that clients skip because they are unavailable.
    #[must_use]
    pub fn usable_sets(&self, record: &QueueRecord) -> Vec<SetId> {
        let mut sets: Vec<SetId> = record.sets().collect();
        if sets.len() > 1 {
            self.topology()
                .read(|topology| sets.retain(|set| !topology.skips_part(record.id, *set)));
        }
        sets
    }

    /// Returns a broker set that takes a queue's messages.
    #[must_use]
    pub fn active_set_of(&self, queue: QueueId) -> Option<SetId> {
        self.topology()
            .read(|topology| Some(topology.queue_table().target(queue)?.set))
    }

    /// Returns a queue's record in this node's copy of the topology.
    pub(crate) fn record_of(&self, queue: QueueId) -> Option<QueueRecord> {
        self.topology()
            .read(|topology| topology.queue_by_id(queue).cloned())
    }

    /// Keeps a queue from being transferred until the returned use is dropped. Also returns its record, which is read again if a
    /// partition has left its broker set. An operation must not begin a second use of the same queue, which would wait for the first.
    pub async fn use_queue<'a>(&self, record: &'a QueueRecord) -> (QueueUse, Cow<'a, QueueRecord>) {
        let begun = self.topology().use_queue(record.id).await;
        let has_left = |now: &&QueueRecord| {
            now.keys != record.keys || !record.sets().any(|set| now.has_part_in(set))
        };
        let moved = self
            .topology()
            .read(|topology| topology.queue_by_id(record.id).filter(has_left).cloned());
        (begun, moved.map_or(Cow::Borrowed(record), Cow::Owned))
    }

    /// Returns `set` if the queue still has a partition there, and otherwise a broker set that takes its messages.
    pub(crate) fn present_set(&self, queue: QueueId, set: SetId) -> SetId {
        let moved = self.topology().read(|topology| {
            Some(
                topology
                    .queue_by_id(queue)
                    .filter(|record| !record.has_part_in(set))?
                    .set(),
            )
        });
        moved.unwrap_or(set)
    }

    /// Restarts the `x-expires` timer of every partition of a queue that a client reads. The client may need only one of them, but the
    /// whole queue is deleted when its home expires.
    ///
    /// The client must wait for the returned future. Otherwise the home could expire a queue that is in use behind a network partition.
    pub(crate) fn touch_parts(
        self: &Arc<Self>,
        record: &QueueRecord,
    ) -> Option<impl Future<Output = ()> + use<>> {
        if record.parts.len() == 1 || self.queue_config(record).expires.is_none() {
            return None;
        }
        let (queue, home, touch) = (record.id, record.home, true);
        for handle in self
            .usable_sets(record)
            .into_iter()
            .filter(|set| *set != home)
            .filter_map(|set| self.cluster.set(set))
        {
            handle.push(&Command::Inspect { queue, touch });
            handle.kick();
        }
        if self
            .topology()
            .read(|topology| outlives_home(topology, queue, home))
        {
            return None;
        }
        let (node, reply) = (
            Arc::clone(self),
            self.cluster
                .set(home)?
                .send_request(&Command::Inspect { queue, touch })
                .reply(),
        );
        Some(Box::pin(async move {
            drop(node.unless_failed_over(queue, home, reply).await)
        }))
    }

    /// Waits for `reply` from a queue's home. Returns `None` if the queue no longer depends on that set, which is unavailable.
    pub(crate) async fn unless_failed_over<T>(
        &self,
        queue: QueueId,
        home: SetId,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        self.unless(|topology| outlives_home(topology, queue, home), reply)
            .await
    }

    /// Waits for `reply` from the partition of `queue` in `set`. Returns `None` if clients go on without that partition first.
    pub(crate) async fn unless_skipped<T>(
        &self,
        queue: QueueId,
        set: SetId,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        self.unless(|topology| topology.skips_part(queue, set), reply)
            .await
    }

    async fn unless<T>(
        &self,
        condition: impl Fn(&Topology) -> bool + Send + Sync,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            reply = reply => Some(reply),
            () = self.topology().until(condition) => None,
        }
    }

    /// Waits for the reply to a command that releases something. Returns `None` if the set is unavailable; the command then takes effect
    /// when the set returns.
    pub(crate) async fn unless_unavailable(&self, pending: PendingReply) -> Option<Reply> {
        // No queue has the ID 0, and the partitions of a queue that does not exist are skipped in every unavailable set.
        self.unless_skipped(QueueId(0), pending.set(), pending.reply())
            .await?
            .ok()
    }
}

fn outlives_home(topology: &Topology, queue: QueueId, home: SetId) -> bool {
    topology.skips_part(queue, home)
        && topology
            .queue_by_id(queue)
            .is_none_or(|record| record.home != home || !record.ends_with_home())
}
