//! Applies a length limit to all available partitions of a queue together, while one of them is held.
//!
//! With `drop-head`, older partitions drop their head for the messages in held ones. Otherwise held ones count the older messages before
//! they accept a publish.

use super::{Mover, QueueSnapshot};
use crate::rules::MoveError;
use leveret_base::SetId;
use leveret_queue::set::{Overflow, PartChange};
use leveret_replication::peer::control::TransferCall;
use leveret_topology::QueueRecord;

/// The version of the policies, and the bytes and the ready messages in each available partition.
pub(super) type PartitionSizes = (u64, Vec<(SetId, u64, u64)>);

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
        self.cluster.policies().config_of(record).has_length_limit()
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
        let sizes = self.partition_sizes(&queue.record).await?;
        if shared.as_ref() != Some(&sizes) {
            self.share_length_limit(queue, self.available_sets(&queue.record))
                .await?;
            *shared = Some(sizes);
        }
        Ok(())
    }

    /// Reads the sizes from any replicas, without a log write.
    pub(super) async fn partition_sizes(
        &self,
        record: &QueueRecord,
    ) -> Result<PartitionSizes, MoveError> {
        let (version, mut sizes) = (self.cluster.topology().policies_version(), Vec::new());
        for set in self.available_sets(record) {
            let report = self
                .ask_source(record.id, set, TransferCall::Measure, 0)
                .await?;
            sizes.push((set, report.queue_bytes, report.ready));
        }
        Ok((version, sizes))
    }

    /// Shares the limit among the partitions in `sets`.
    pub(super) async fn share_length_limit(
        &self,
        queue: &QueueSnapshot,
        sets: Vec<SetId>,
    ) -> Result<(), MoveError> {
        let (record, mut sizes) = (&queue.record, Vec::new());
        if !self.shares_length_limit(record) {
            return Ok(());
        }
        let drops_head = self.cluster.policies().config_of(record).overflow == Overflow::DropHead;
        let has_limit_per_partition = record.has_groups() && record.max_parts() > 1;
        for set in sets {
            let Some(part) = self.survey_part(queue, set).await? else {
                continue;
            };
            // A partition that delivers may be empty by the time that an older one drops messages for it.
            let counts = !has_limit_per_partition && (part.status.held || !drops_head);
            sizes.push((set, if counts { part.size } else { (0, 0) }));
        }
        let total = sizes
            .iter()
            .fold((0, 0), |sum, (_, size)| (sum.0 + size.0, sum.1 + size.1));
        for (set, own) in sizes {
            let size = (total.0 - own.0, total.1 - own.1);
            self.command_part(queue, set, PartChange::CountOthers { size })
                .await?;
        }
        Ok(())
    }
}
