//! Applies a length limit to all available partitions of a queue together, while one of them is held.
//!
//! With `drop-head`, older partitions drop their head for the messages in held ones. Otherwise held ones count the older messages before
//! they accept a publish.

use super::{MoveError, Mover, QueueSnapshot};
use leveret_base::{ClusterLevel, SetId};
use leveret_queue::set::{Command, Overflow, PartChange, Reply};
use leveret_replication::peer::control::TransferCall;
use leveret_topology::QueueRecord;

/// The version of the policies, and the bytes in each available partition.
pub(super) type PartitionSizes = (u64, Vec<(SetId, u64)>);

impl Mover {
    pub(super) fn available_sets(&self, record: &QueueRecord) -> Vec<SetId> {
        self.cluster.topology().read(|topology| {
            record
                .sets()
                .filter(|set| !topology.scheduling().is_unavailable(*set))
                .collect()
        })
    }

    fn shares_length_limit(&self, record: &QueueRecord) -> bool {
        self.cluster.config_of(record).has_length_limit() && self.level() >= ClusterLevel::SEVENTH
    }

    /// Shares the limit again if the sizes are no longer `shared`. An idle queue therefore causes no log writes.
    pub(super) async fn refresh_length_limit(
        &self,
        queue: &QueueSnapshot,
        shared: &mut Option<PartitionSizes>,
    ) -> Result<(), MoveError> {
        if !self.shares_length_limit(&queue.record) {
            return Ok(());
        }
        let (sets, mut sizes) = (
            self.available_sets(&queue.record),
            (self.cluster.topology().policies_version(), Vec::new()),
        );
        for &set in &sets {
            let report = self
                .ask_source(queue.record.id, set, TransferCall::Measure, 0)
                .await?;
            sizes.1.push((set, report.queue_bytes));
        }
        if shared.as_ref() != Some(&sizes) {
            self.share_length_limit(queue, sets).await?;
            *shared = Some(sizes);
        }
        Ok(())
    }

    /// Shares the limit among the partitions in `sets`, of which the oldest comes first.
    pub(super) async fn share_length_limit(
        &self,
        queue: &QueueSnapshot,
        mut sets: Vec<SetId>,
    ) -> Result<(), MoveError> {
        if !self.shares_length_limit(&queue.record) {
            return Ok(());
        }
        let (are_newer, mut size) = (
            self.cluster.config_of(&queue.record).overflow == Overflow::DropHead,
            (0, 0),
        );
        if are_newer {
            sets.reverse();
        }
        for set in sets {
            let command = Command::ChangePart {
                queue: queue.record.id,
                epoch: queue.epoch,
                change: PartChange::CountOthers { are_newer, size },
            };
            if let Reply::Size(count, bytes) = self.command_set(set, &command).await? {
                size = (size.0 + count, size.1 + bytes);
            }
        }
        Ok(())
    }
}
