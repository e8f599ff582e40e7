//! Uploads the block files and the objects of a backup while it is restored, so that they need no room on the disk.
//!
//! Each broker set gets a new directory, which only the restored cluster knows. The set applies the actions that its leader would commit.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::runtime::Handle;

use crate::sets::tier::new_home;
use leveret_base::SetId;
use leveret_bucket::{Bucket, with_retries};
use leveret_log::{BlockFileInfo, BlockIndex};
use leveret_queue::batch;
use leveret_queue::set::SetMachine;
use leveret_queue::set::tier::{ObjectPlace, TierAction, TierHome, TierObject};
use leveret_raft::RestoredMessages;
use leveret_replication::tier::{TierError, verified};

/// The uploads of one restore.
pub struct RestoreUploads<'a> {
    bucket: &'a Bucket,
    runtime: Handle,
    report: &'a dyn Fn(String),
    /// Whether the bucket accepts writes, once the restore has needed it.
    is_usable: Option<bool>,
    homes: BTreeMap<SetId, TierHome>,
    /// The objects that the backup of the current set has in its log, by their entries.
    in_log: BTreeMap<u64, TierObject>,
}

impl<'a> RestoreUploads<'a> {
    /// The requests run on `runtime`, which must have its own threads. `report` receives notes for the operator.
    #[must_use]
    pub fn new(bucket: &'a Bucket, runtime: Handle, report: &'a dyn Fn(String)) -> Self {
        Self {
            bucket,
            runtime,
            report,
            is_usable: None,
            homes: BTreeMap::new(),
            in_log: BTreeMap::new(),
        }
    }

    /// Returns the bucket's location, if the restored node needs it.
    pub(super) fn location(&self) -> Option<&str> {
        Some(&self.homes.values().next()?.location)
    }

    pub(super) fn begin_set(&mut self, machine: &SetMachine) {
        let in_log = machine
            .tier()
            .objects()
            .filter_map(|object| match object.place {
                ObjectPlace::Log(index) => Some((index, object)),
                _ => None,
            });
        self.in_log = in_log.collect();
    }

    /// Returns whether these messages of a cluster's set are now in the bucket. Blocks.
    pub(super) fn take(
        &mut self,
        (cluster, set): (u64, SetId),
        machine: &mut SetMachine,
        messages: RestoredMessages<'_>,
    ) -> Result<bool, TierError> {
        let (file, old) = match messages {
            RestoredMessages::BlockFile(file) => {
                let end = machine.applied_index();
                let may_add =
                    |info: BlockFileInfo| machine.tier().may_add(info.first, info.last, end);
                if !BlockFileInfo::of_verified(file).is_some_and(may_add) {
                    return Ok(false);
                }
                (file.clone(), None)
            }
            RestoredMessages::Entry(index, payload) => match self.in_log.remove(&index) {
                Some(object) => (verified(object, chunks_of(payload)?)?, Some(object.id)),
                None => return Ok(false),
            },
        };
        if !self.is_bucket_usable() {
            return Ok(false);
        }
        let home = self.homes.entry(set).or_insert_with(|| {
            let home = new_home(self.bucket, cluster, set);
            (self.report)(format!("set {set}: uploading to {}", home.url("")));
            machine.apply_tier_action(TierAction::SetHome(Some(home.clone())), &mut Vec::new());
            home
        });
        let (index_at, (first, last)) = BlockIndex::find(&file).map_err(TierError::failed)?;
        let id = machine.tier().new_id(rand::random());
        let (object, key) = (
            TierObject::of(id, ObjectPlace::Bucket, &file, index_at),
            home.key(id),
        );
        let tail = self.runtime.block_on(async {
            with_retries(|| self.bucket.put(&key, file.clone())).await?;
            with_retries(|| self.bucket.get(&key, index_at..object.bytes)).await
        })?;
        if tail != file[index_at as usize..] {
            return Err(TierError::Corrupt(id));
        }
        let action = old.map_or(TierAction::Add(object, first, last), |old| {
            TierAction::Relocate(old, object)
        });
        machine.apply_tier_action(action, &mut Vec::new());
        Ok(machine.tier().object(id).is_some())
    }

    /// Returns whether [`Self::take`] would take a block file for these entries.
    pub(super) fn takes_entries(&mut self, machine: &SetMachine, first: u64, last: u64) -> bool {
        machine.tier().may_add(first, last, machine.applied_index())
            && self.in_log.range(first..=last).next().is_none()
            && self.is_bucket_usable()
    }

    /// A restore must also work while the bucket is down, or with a read-only key.
    fn is_bucket_usable(&mut self) -> bool {
        *self.is_usable.get_or_insert_with(|| {
            let probed = self.runtime.block_on(self.bucket.probe_writes());
            let warn =
                |error: &_| (self.report)(format!("all messages go to the disk, because {error}"));
            probed.inspect_err(warn).is_ok()
        })
    }

    /// Deletes the uploads of one set, or of all. Blocks.
    pub(super) fn discard(&mut self, only: Option<SetId>) {
        let homes = std::mem::take(&mut self.homes).into_iter();
        let (discarded, kept): (BTreeMap<_, _>, _) =
            homes.partition(|(set, _)| only.is_none_or(|only| only == *set));
        self.homes = kept;
        for home in discarded.values() {
            let deleted = self.runtime.block_on(async {
                let objects = self.bucket.list(&home.directory).await?;
                let keys = Vec::from_iter(objects.iter().map(|(name, _)| home.key(name)));
                self.bucket.delete(&keys).await
            });
            if let Err(error) = deleted {
                (self.report)(format!(
                    "delete {} with an S3 client, because {error}",
                    home.url("")
                ));
            }
        }
    }
}

/// Joins the chunks of an object that an entry holds.
fn chunks_of(payload: &Bytes) -> Result<Bytes, TierError> {
    let mut bytes = Vec::with_capacity(payload.len());
    for slot in 0..batch::message_count(payload) {
        bytes.extend_from_slice(batch::view(payload, slot).map_err(TierError::failed)?.body);
    }
    Ok(bytes.into())
}
