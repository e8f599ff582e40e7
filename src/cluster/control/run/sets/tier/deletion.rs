//! Deletes released objects. No other code deletes a block file from the bucket.
//!
//! Each deletion needs three proofs of [ownership](super::ownership): the bucket has a token of this set, this round's listing of its
//! subdirectory has shown only its own uploads, and a majority of the members vouch for the set.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use super::leader::TierLeader;
use super::ownership::NEW_DIRECTORY;
use super::rewrite::IDS_PER_ACTION_MAX;
use leveret_bucket::BucketError;
use leveret_queue::set::tier::{ObjectId, OwnerId, TierAction};
use leveret_replication::tier::TierError;

const UNEXPECTED_OBJECT: &str =
    "the broker set's directory has an object that the set has not uploaded";

impl TierLeader {
    pub(super) async fn delete_released(&self) -> Result<(), TierError> {
        let (round, is_due) = self.read(|machine| {
            (
                machine.tier().round(),
                machine.tier().deletable().next().is_some(),
            )
        })?;
        if !is_due {
            return Ok(());
        }
        if self.listed_round.load(Relaxed) < round {
            self.list_objects().await?;
        }
        self.check_majority().await?;
        // The listing may have taken long.
        if self.check_token().await?.is_none() {
            return Ok(());
        }
        // The set may have taken a new owner ID during these checks.
        let released = self.read(|machine| {
            let released = Vec::from_iter(machine.tier().deletable().take(IDS_PER_ACTION_MAX));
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

    /// Returns the sizes of the objects in the set's directory. The set takes a new owner ID if one of them is unexpected.
    pub(super) async fn list_objects(&self) -> Result<BTreeMap<ObjectId, u64>, TierError> {
        let ((home, bucket), round) = (self.home()?, self.read(|machine| machine.tier().round())?);
        let listed = bucket.list(&home.directory).await?.into_iter();
        let listed: BTreeMap<_, _> = listed
            .filter_map(|(name, bytes)| Some((ObjectId::from_key(&name)?, bytes)))
            .collect();
        let unexpected = self.read(|machine| {
            Vec::from_iter(
                listed
                    .keys()
                    .copied()
                    .filter(|id| machine.tier().is_unexpected(*id)),
            )
        })?;
        for id in unexpected {
            match bucket.get(&home.key(id), 0..1).await {
                // The set has deleted and forgotten the object since it was listed.
                Err(BucketError::Missing) => continue,
                found => found?,
            };
            self.commit(TierAction::SetOwner(OwnerId(rand::random())))
                .await?;
            tracing::warn!(set = self.set.0, object = %id, "tiered storage: {UNEXPECTED_OBJECT}; {NEW_DIRECTORY}");
            break;
        }
        self.listed_round.fetch_max(round, Relaxed);
        Ok(listed)
    }
}
