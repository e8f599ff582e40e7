//! Keeps a copy of a cluster from deleting the original's objects.
//!
//! In each round, a leader commits a random token and then writes it to the set's `owner` object. A leader that finds an unknown token
//! writes the `conflict` object, which stops the uploads and deletions of both clusters. The delay of a deletion is counted in such rounds,
//! so neither an outage nor a wrong clock shortens it. Nothing depends on conditional writes, in which servers differ.
//! A leader also adds a token when its term begins or a fingerprint changes, so that an earlier copy is noticed at once.
//!
//! Tokens cannot reveal an original that is stopped. A set therefore also records the [fingerprints](super::fingerprint) of its members.
//! If they do not prove that it is the original, it takes a new owner ID, and deletes only the objects that it uploads from then on.
//! It does the same when an operator ends a conflict, so a claim on the wrong cluster deletes nothing that the other needs.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{sleep, timeout};

use super::leader::{TierJob, TierLeader};
use super::{CHECK_INTERVAL, PROBE_INTERVAL};
use crate::run::sets::Cluster;
use leveret_base::{NodeId, SetId};
use leveret_bucket::{Bucket, BucketError};
use leveret_queue::set::tier::{OwnerId, TierAction, TierHome};
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::tier::TierError;

const OWNER: &str = "owner";
const CONFLICT: &str = "conflict";
const OTHER_CLUSTER: &str = "another cluster uses the broker set's objects in the bucket, so uploads and deletions have stopped; \
    stop one of the clusters, and run `leveret tier claim` on the other";
const OTHER_SERVER: &str =
    "its bucket lacks the objects of the broker set; check leveret.tier.endpoint on all nodes";
const TOO_MANY_UNUSED: &str = "a broker set has more unused objects in the bucket than leveret.tier.unused_limit, \
    so its uploads have stopped until its old directories are gone and its own deletions succeed";
pub(super) const NEW_DIRECTORY: &str =
    "it uploads to a new directory, and will not delete its earlier objects";
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns `None` if the object does not exist.
async fn read_token(bucket: &Bucket, key: &str) -> Result<Option<u64>, TierError> {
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
        join(
            self.watch_fingerprints(),
            self.check_ownership_regularly(bucket),
        )
        .await;
    }

    async fn check_ownership_regularly(&self, bucket: &Bucket) {
        self.await_own_fingerprint().await;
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

    /// Gives the set a directory in the configured bucket, or forgets that of a retired set. Returns whether the set has one.
    async fn choose_home(&self, bucket: &Bucket) -> Result<bool, TierError> {
        let (home, is_used, is_occupied) = self.read(|machine| {
            let tier = machine.tier();
            (
                tier.home().cloned(),
                tier.in_bucket().next().is_some(),
                tier.occupies_bucket(),
            )
        })?;
        let is_retired = self.cluster.topology().read(|topology| {
            topology.members().is_retiring(self.set)
                && topology.queue_table().partitions_in(self.set) == 0
        });
        if is_retired && !is_occupied {
            // The `owner` object stays, because another cluster may still use the directory.
            if home.is_some() {
                self.commit(TierAction::SetHome(None)).await?;
            }
            return Ok(false);
        }
        if !is_used && home.is_none_or(|home| home.location != bucket.location()) {
            let directory = format!(
                "{:016x}/{}-{:016x}",
                self.cluster.options().membership.formation.cluster,
                self.set.0,
                rand::random::<u64>()
            );
            self.commit(TierAction::SetHome(Some(TierHome {
                location: bucket.location(),
                directory,
            })))
            .await?;
        }
        Ok(true)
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

    /// Returns whether the set may write to the bucket.
    async fn check_ownership(&self, bucket: &Bucket) -> Result<bool, TierError> {
        let members = self.cluster.ask_members_to_read(self.set).await;
        if !self.choose_home(bucket).await? {
            return Ok(false);
        }
        let (home, bucket) = self.home()?;
        let found = self.check_token().await?;
        let Some(token) = found else {
            let has_objects = self.read(|machine| machine.tier().in_bucket().next().is_some())?;
            let has_token = |(_, response): &(NodeId, _)| matches!(response, Some(PeerResponse::Text(token)) if token != "0");
            if (has_objects || members.iter().any(has_token))
                && bucket.list(&home.directory).await?.is_empty()
            {
                return Err(TierError::Failed(format!(
                    "{}: {OTHER_SERVER}",
                    self.cluster.options().name
                )));
            }
            return self.write_token(None).await.map(|()| false);
        };
        self.write_token(found).await?;
        let may_write = self.check_members(members, token)?;
        self.note(TierJob::Deletion, self.delete_released().await);
        Ok(self.check_unused_limit()? && may_write)
    }

    /// Returns whether the unused objects that the set cannot delete are within their limit, and reports a problem otherwise.
    pub(super) fn check_unused_limit(&self) -> Result<bool, TierError> {
        let unused = self.read(|machine| machine.tier().unused_directories())?;
        let overdue = match self.has_problem(TierJob::Deletion) {
            true => self.read(|machine| machine.tier().deletable().count())?,
            false => 0,
        };
        let result = match unused.values().sum::<usize>() + overdue > self.options().unused_limit {
            true => Err(TierError::failed(TOO_MANY_UNUSED)),
            false => Ok(()),
        };
        Ok(self.note(TierJob::UnusedLimit, result).is_some())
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

    /// Returns whether the members can read the bucket, which any of them may have to. Once the set has objects, a member that does not
    /// respond stops nothing, because the disks of the others would fill up.
    fn check_members(
        &self,
        members: Vec<(NodeId, Option<PeerResponse>)>,
        token: u64,
    ) -> Result<bool, TierError> {
        let (is_used, mut all_can_read) = (
            self.read(|machine| machine.tier().in_bucket().next().is_some())?,
            true,
        );
        for (node, response) in members {
            let reason = match response {
                Some(PeerResponse::Text(found)) if found == token.to_string() => continue,
                Some(PeerResponse::Text(_)) => OTHER_SERVER.to_owned(),
                Some(PeerResponse::Refused(reason)) => reason,
                _ => {
                    all_can_read = false;
                    continue;
                }
            };
            return Err(TierError::Failed(format!(
                "{}: {reason}",
                self.cluster.name_of(node)
            )));
        }
        Ok(all_can_read || is_used || self.may_write.load(Relaxed))
    }

    /// Ends a conflict, if there is one.
    pub(super) async fn claim(&self) -> Result<(), TierError> {
        let Ok((home, bucket)) = self.home() else {
            return Ok(());
        };
        let [owner, conflict] = [OWNER, CONFLICT].map(|name| home.key(name));
        let token = read_token(bucket, &owner).await?;
        let has_conflict = read_token(bucket, &conflict).await?.is_some()
            || self
                .read(|machine| token.is_some_and(|token| !machine.tier().knows_token(token)))?;
        if has_conflict {
            self.commit(TierAction::SetOwner(OwnerId(rand::random())))
                .await?;
            self.is_token_due.store(true, Relaxed);
            self.write_token(token).await?;
            bucket.delete(&[conflict]).await?;
            self.note(TierJob::Ownership, Ok(()));
        }
        Ok(())
    }
}

impl Cluster {
    /// Handles [`PeerRequest::ReadBucket`].
    pub(in crate::run) async fn read_bucket(&self, set: SetId) -> PeerResponse {
        let Some(home) = self.read_tier(set, |tier| tier.home().cloned()).flatten() else {
            return PeerResponse::Acknowledged;
        };
        match async { read_token(self.tier().node.bucket_of(&home)?, &home.key(OWNER)).await }.await
        {
            Ok(token) => PeerResponse::Text(token.unwrap_or(0).to_string()),
            Err(error) => PeerResponse::Refused(error.to_string()),
        }
    }

    /// Returns each node's response, if it has come in time. `respond` gives that of this node.
    /// It does not ask the members that a recovery has excluded.
    pub(super) async fn ask_each_node<F: Future<Output = PeerResponse>>(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        request: &PeerRequest,
        respond: impl Fn() -> F,
    ) -> Vec<(NodeId, Option<PeerResponse>)> {
        let (links, respond) = (&self.options().links, &respond);
        let ask = |node| async move {
            let response = match node == self.node() {
                true => timeout(MEMBER_TIMEOUT, respond()).await.ok(),
                false => links.ask(node, request.clone(), MEMBER_TIMEOUT).await.ok(),
            };
            (node, response)
        };
        join_all(nodes.into_iter().map(ask)).await
    }

    async fn ask_members_to_read(&self, set: SetId) -> Vec<(NodeId, Option<PeerResponse>)> {
        self.ask_each_node(self.members_of(set), &PeerRequest::ReadBucket(set), || {
            self.read_bucket(set)
        })
        .await
    }

    /// Returns whether a set has deleted all its objects, so that its removal leaves only its token in the bucket.
    pub(in crate::run) async fn has_left_bucket(&self, set: SetId) -> bool {
        self.tier().bucket().is_none()
            || self
                .ask_members_to_read(set)
                .await
                .iter()
                .all(|(_, response)| *response == Some(PeerResponse::Acknowledged))
    }
}
