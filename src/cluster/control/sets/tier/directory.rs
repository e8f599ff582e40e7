//! A broker set's directory in the bucket. A set has one only while it needs it, so an empty cluster leaves an empty bucket.
//!
//! Each term begins with a directory all the same. Writing its token reveals a missing permission before the first upload.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::PROBE_INTERVAL;
use super::leader::TierLeader;
use super::ownership::{OWNER, read_token};
use crate::sets::services::Tiering;
use leveret_base::SetId;
use leveret_bucket::Bucket;
use leveret_queue::set::tier::{ObjectId, TierAction, TierHome};
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::tier::TierError;

const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
const DIRECTORY_WAIT_MAX: Duration = Duration::from_secs(5);
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a directory that no other set or cluster has.
pub(crate) fn new_home(bucket: &Bucket, cluster: u64, set: SetId) -> TierHome {
    TierHome {
        location: bucket.location(),
        directory: format!("{cluster:016x}/{}-{:016x}", set.0, rand::random::<u64>()),
    }
}

impl TierLeader {
    /// Asks for a directory, and returns whether the set may write to it now.
    pub(super) fn want_directory(&self) -> bool {
        *self.directory_wanted_at.lock() = Instant::now();
        self.may_write.load(Relaxed)
    }

    /// Gives the set a directory in the configured bucket, or takes an unused one away. Returns whether the set has one.
    pub(super) async fn choose_home(&self, bucket: &Bucket) -> Result<bool, TierError> {
        let Ok(_uploads) = self.upload_start.try_write() else {
            return self.read(|machine| machine.tier().home().is_some());
        };
        let (home, is_used, is_occupied) = self.read(|machine| {
            let tier = machine.tier();
            let is_used = tier.in_bucket().next().is_some();
            (tier.home().cloned(), is_used, tier.occupies_bucket())
        })?;
        let is_retired = self.cluster.topology().read(|topology| {
            topology.members().is_retiring(self.set)
                && topology.queue_table().partitions_in(self.set) == 0
        });
        let idle_for = self.directory_wanted_at.lock().elapsed();
        let is_wanted = !is_retired && idle_for < self.options().round().max(PROBE_INTERVAL);
        if let Some(home) = &home {
            let is_here = home.location == bucket.location();
            if is_used || (is_here && (is_occupied || is_wanted)) {
                return Ok(true);
            }
            self.may_write.store(false, Relaxed);
            if is_here && self.check_token().await?.is_some() {
                bucket.delete(&[home.key(OWNER)]).await?;
            }
        }
        let new =
            is_wanted.then(|| new_home(bucket, self.cluster.tiering().id_in_bucket(), self.set));
        if new != home {
            self.commit(TierAction::SetHome(new)).await?;
        }
        Ok(is_wanted)
    }

    /// Records an upload, which keeps the directory in place, and returns the ID of its object.
    pub(super) async fn begin_upload(&self) -> Result<ObjectId, TierError> {
        let begun = async {
            loop {
                let uploads = self.upload_start.read().await;
                if self.want_directory() {
                    return uploads;
                }
                drop(uploads);
                sleep(DIRECTORY_CHECK_INTERVAL).await;
            }
        };
        let _uploads = timeout(DIRECTORY_WAIT_MAX, begun)
            .await
            .map_err(|_| TierError::failed("the broker set cannot write to the bucket"))?;
        let id = self.read(|machine| machine.tier().new_id(rand::random()))?;
        self.commit(TierAction::BeginUpload(id)).await.map(|()| id)
    }
}

impl Tiering<'_> {
    pub(super) fn id_in_bucket(self) -> u64 {
        self.cluster.options().membership.formation.cluster
    }

    /// Fails if this node's server has nothing of a set that has objects.
    pub(super) async fn check_server(self, set: SetId) -> Result<(), TierError> {
        let Some(home) = self.needed_home_of(set) else {
            return Ok(());
        };
        let bucket = self.cluster.tier().node.bucket_of(&home)?;
        if read_token(bucket, &home.key(OWNER)).await?.is_none()
            && bucket.list(&home.directory).await?.is_empty()
            // A replica that is behind may still know a directory that its set has left.
            && self.needed_home_of(set) == Some(home)
        {
            return Err(TierError::failed(
                "this node's bucket lacks the objects of a broker set; check leveret.tier.endpoint on all nodes",
            ));
        }
        Ok(())
    }

    /// Handles [`PeerRequest::ReadBucket`].
    pub(crate) async fn read_bucket(self, set: SetId) -> PeerResponse {
        let Some(home) = self.read_tier(set, |tier| tier.home().cloned()).flatten() else {
            return PeerResponse::Acknowledged;
        };
        match async {
            read_token(self.cluster.tier().node.bucket_of(&home)?, &home.key(OWNER)).await
        }
        .await
        {
            Ok(token) => PeerResponse::Text(token.unwrap_or(0).to_string()),
            Err(error) => PeerResponse::Refused(error.to_string()),
        }
    }

    /// Returns whether a set has left its directory, according to a majority of its members and to all that respond.
    pub(crate) async fn has_left_bucket(self, set: SetId) -> bool {
        if self.cluster.tier().bucket().is_none() {
            return true;
        }
        let (members, links) = (self.cluster.members_of(set), &self.cluster.options().links);
        let ask = |&node| async move {
            if node == self.cluster.node() {
                return timeout(MEMBER_TIMEOUT, self.read_bucket(set)).await.ok();
            }
            let response = links.ask(node, PeerRequest::ReadBucket(set), MEMBER_TIMEOUT);
            response.await.ok()
        };
        let responses = Vec::from_iter(
            join_all(members.iter().map(ask))
                .await
                .into_iter()
                .flatten(),
        );
        2 * responses.len() > members.len()
            && responses
                .iter()
                .all(|one| *one == PeerResponse::Acknowledged)
    }

    /// Deletes the directories of the sets that the cluster has removed or given up.
    pub(super) async fn delete_removed_directories(self, bucket: &Bucket) -> Result<(), TierError> {
        let directory = format!("{:016x}", self.id_in_bucket());
        let set_of = |key: &str| Some(SetId(key.split_once('-')?.0.parse().ok()?));
        let mut keys = Vec::from_iter(
            bucket
                .list(&directory)
                .await?
                .into_iter()
                .map(|(key, _)| key),
        );
        self.cluster.topology().read(|topology| {
            keys.retain(|key| set_of(key).is_some_and(|set| topology.members().is_removed(set)));
        });
        let keys = Vec::from_iter(keys.iter().map(|key| format!("{directory}/{key}")));
        Ok(bucket.delete(&keys).await?)
    }
}
