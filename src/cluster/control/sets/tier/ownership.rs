//! Keeps a copy of a cluster from deleting the original's objects.
//!
//! A set is the original if it has its recorded [identity](SetIdentity), and finds one of its own tokens in the bucket.
//!
//! - A set with another identity takes a new owner ID. It deletes its earlier objects only after an operator has claimed them.
//! - In each round and each term, a leader commits a random token and then writes it to the set's `owner` object. A leader that finds an
//!   unknown token writes the `conflict` object, which stops the uploads and deletions of both clusters.
//!
//! The delay of a deletion is counted in rounds, so neither an outage nor a wrong clock shortens it. Nothing depends on conditional
//! writes, in which servers differ.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::sleep;

use super::leader::{TierJob, TierLeader};
use super::{CHECK_INTERVAL, PROBE_INTERVAL};
use leveret_bucket::{Bucket, BucketError};
use leveret_queue::set::tier::{OwnerId, SetIdentity, TierAction};
use leveret_replication::tier::TierError;

pub(super) const OWNER: &str = "owner";
const CONFLICT: &str = "conflict";
const OTHER_CLUSTER: &str = "another cluster uses the broker set's objects in the bucket, so uploads and deletions have stopped; \
    stop one of the clusters, and run `leveret tier claim` on the other";
const MAY_BE_COPY: &str =
    "the broker set may be a copy, because it has been recovered or a member has another name";
const NEW_DIRECTORY: &str = "it uploads to a new directory, and deletes its earlier objects only after `leveret tier claim`";

/// Returns `None` if the object does not exist.
pub(super) async fn read_token(bucket: &Bucket, key: &str) -> Result<Option<u64>, TierError> {
    match bucket.get(key, 0..32).await {
        Err(BucketError::Missing) => Ok(None),
        bytes => Ok(Some(String::from_utf8_lossy(&bytes?).parse().unwrap_or(0))),
    }
}

impl TierLeader {
    pub(super) async fn keep_ownership(&self) {
        let Some(bucket) = self.cluster.tier().bucket() else {
            self.has_checked_ownership.store(true, Relaxed);
            return std::future::pending().await;
        };
        loop {
            let may_write =
                self.note(TierJob::Ownership, self.check_ownership(bucket).await) == Some(true);
            self.may_write.store(may_write, Relaxed);
            self.has_checked_ownership.store(true, Relaxed);
            sleep(if may_write {
                PROBE_INTERVAL.min(self.options().round())
            } else {
                CHECK_INTERVAL
            })
            .await;
        }
    }

    /// Deletes the objects that are due. Returns whether the set may write to the bucket.
    async fn check_ownership(&self, bucket: &Bucket) -> Result<bool, TierError> {
        let _turn = self.ownership_turn.lock().await;
        let may_delete = self.record_identity().await?;
        if !self.choose_home(bucket).await? {
            return Ok(false);
        }
        let found = self.check_token().await?;
        if found.is_none() {
            self.cluster.tiering().check_server(self.set).await?;
        }
        self.write_token(found).await?;
        let deleted = match (may_delete, found) {
            (false, _) => Err(TierError::Failed(format!(
                "{MAY_BE_COPY}; it deletes no objects until this node has restarted"
            ))),
            (true, None) => Ok(()),
            (true, Some(_)) => self.delete_released().await,
        };
        self.note(TierJob::Deletion, deleted);
        self.check_unused_limit()
    }

    /// Takes a new owner ID if the set may be a copy. Returns `false` if that is due, but not yet possible.
    async fn record_identity(&self) -> Result<bool, TierError> {
        let (recorded, epoch) = self.read(|machine| {
            let tier = machine.tier();
            (tier.identity().cloned(), tier.epoch_at_level_7())
        })?;
        let members = self.members().into_iter();
        let names = self.cluster.topology().read(|topology| {
            let named = members.filter_map(|node| Some((node, topology.members().name_of(node)?)));
            named.collect()
        });
        let registered = SetIdentity { epoch, names };
        let mut current = registered.clone();
        current.epoch = leveret_raft::epoch_of(self.term);
        // The topology does not learn a node's new name at the start that converts its data.
        let own_name = current.names.get(&self.cluster.node());
        let has_own_name = own_name.is_none_or(|name| *name == self.cluster.options().name);
        let is_original = current.continues(recorded.as_ref().unwrap_or(&registered));
        let is_empty = !self.read(|machine| machine.tier().occupies_bucket())?;
        if !is_original {
            let owner = OwnerId(rand::random());
            self.commit(TierAction::SetOwner(owner)).await?;
            if !is_empty {
                let set = self.set.0;
                tracing::warn!(set, "tiered storage: {MAY_BE_COPY}; {NEW_DIRECTORY}");
            }
        }
        if recorded.as_ref() != Some(&current) {
            self.commit(TierAction::SetIdentity(current)).await?;
        }
        Ok(has_own_name || is_empty)
    }

    /// Returns the token in the bucket, if there is one. Fails if another cluster has used the directory.
    pub(super) async fn check_token(&self) -> Result<Option<u64>, TierError> {
        let (home, bucket) = self.home()?;
        let mut has_conflict = read_token(bucket, &home.key(CONFLICT)).await?.is_some();
        let found = read_token(bucket, &home.key(OWNER)).await?;
        if let Some(token) = found.filter(|_| !has_conflict)
            && !self.read(|machine| machine.tier().knows_token(token))?
        {
            // A commit proves that no later leader has written the token.
            self.commit(TierAction::Close(Vec::new())).await?;
            bucket
                .put(&home.key(CONFLICT), token.to_string().into())
                .await?;
            has_conflict = true;
        }
        if has_conflict {
            return Err(TierError::failed(OTHER_CLUSTER));
        }
        Ok(found)
    }

    /// Commits a new token if one is due, and writes the newest unless the leader has `found` it in the bucket.
    async fn write_token(&self, found: Option<u64>) -> Result<(), TierError> {
        let (renewed_at, newest) =
            self.read(|machine| (machine.tier().renewed_at, machine.tier().newest_token()))?;
        let is_round_over =
            Duration::from_millis(self.now()?.since(renewed_at).0) >= self.options().round();
        let is_due = self.is_token_due.swap(false, Relaxed) || is_round_over;
        let token = newest.filter(|_| !is_due).unwrap_or_else(rand::random);
        if Some(token) != newest {
            let action = if is_round_over {
                TierAction::Renew(found, token)
            } else {
                TierAction::AddToken(found, token)
            };
            self.commit(action)
                .await
                .inspect_err(|_| self.is_token_due.store(true, Relaxed))?;
        }
        if Some(token) != found {
            let (home, bucket) = self.home()?;
            bucket
                .put(&home.key(OWNER), token.to_string().into())
                .await?;
        }
        Ok(())
    }

    /// Makes the set the owner of all objects in its directory, and ends a conflict if there is one.
    pub(super) async fn claim(&self) -> Result<(), TierError> {
        let _turn = self.ownership_turn.lock().await;
        let Ok((home, bucket)) = self.home() else {
            return Ok(());
        };
        self.record_identity().await?;
        self.commit(TierAction::Claim).await?;
        let token = read_token(bucket, &home.key(OWNER)).await?;
        self.is_token_due.store(true, Relaxed);
        self.write_token(token).await?;
        bucket.delete(&[home.key(CONFLICT)]).await?;
        self.note(TierJob::Ownership, Ok(()));
        Ok(())
    }
}
