//! Deletes released objects, directly after a check of the set's [ownership](super::ownership).

use super::leader::{TierJob, TierLeader};
use super::rewrite::IDS_PER_ACTION_MAX;
use leveret_queue::set::tier::TierAction;
use leveret_replication::tier::TierError;

const TOO_MANY_UNUSED: &str = "a broker set has more unused objects in the bucket than leveret.tier.unused_limit, \
    so its uploads have stopped until its deletions succeed, or `leveret tier claim` allows them";

impl TierLeader {
    pub(super) async fn delete_released(&self) -> Result<(), TierError> {
        let released = self.read(|machine| {
            let released =
                Vec::from_iter(machine.tier().deletable().take(IDS_PER_ACTION_MAX.get()));
            debug_assert!(
                released
                    .iter()
                    .all(|id| machine.tier().object(*id).is_none()),
                "an object is in use"
            );
            released
        })?;
        if released.is_empty() || self.reader.tier.is_backing_up() {
            return Ok(());
        }
        let (home, bucket) = self.home()?;
        bucket
            .delete(&Vec::from_iter(released.iter().map(|id| home.key(id))))
            .await?;
        self.commit(TierAction::Forget(released)).await
    }

    /// Returns whether the unused objects that the set cannot delete are within their limit, and reports a problem otherwise.
    pub(super) fn check_unused_limit(&self) -> Result<bool, TierError> {
        let is_failing = self.has_problem(TierJob::Deletion);
        let unused = self.read(|machine| {
            let overdue = machine.tier().deletable().filter(|_| is_failing);
            machine.tier().unclaimed().chain(overdue).count()
        })?;
        let result = match unused > self.options().unused_limit {
            true => Err(TierError::failed(TOO_MANY_UNUSED)),
            false => Ok(()),
        };
        Ok(self.note(TierJob::UnusedLimit, result).is_some())
    }
}
