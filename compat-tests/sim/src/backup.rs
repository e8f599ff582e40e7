//! Takes backups during the load, and restores them on an extra node after the run.
//!
//! A backup must contain every message that was confirmed before it began and not consumed before it ended.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use leveret::base::NodeId;
use leveret::cluster::{self, BACKUP_END, Candidate};
use leveret::raft::GroupOptions;
use tokio::time::sleep;

use crate::clients::{pause, request};
use crate::exemptions::Exemption;
use crate::node::{self, Services};
use crate::world::{Phase, World};

/// Maximum number of backups per run.
const BACKUPS_MAX: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The id of a restored cluster.
const CLUSTER: u32 = 77;

pub struct Backup {
    began: Duration,
    ended: Duration,
    bytes: Vec<u8>,
}

pub async fn take(world: World) {
    let half = world.plan.load.as_millis() as u64 / 2;
    loop {
        pause(&world, 500..half.max(1000)).await;
        if world.phase() > Phase::Load || world.with(|state| state.backups.len()) == BACKUPS_MAX {
            return;
        }
        let (at, began) = (world.any_node(), world.now());
        // A slow reader gives messages more time to move between broker sets.
        let per_part = Duration::from_millis(world.pick(&[0, 2, 10]));
        world.note(&format!("a backup begins at n{}", at + 1));
        let read = move |services: Services| async move {
            let (mut parts, mut bytes) = (
                leveret::cluster::BackupWriter::new(&services.node.cluster).stream(),
                Vec::new(),
            );
            while let Some(part) = parts.next().await {
                bytes.extend_from_slice(&part.ok()?);
                sleep(per_part).await;
            }
            bytes.ends_with(&BACKUP_END).then_some(bytes)
        };
        let bytes = request(&world, at, TIMEOUT, read).await.flatten();
        world.note(&format!("the backup is complete: {}", bytes.is_some()));
        let ended = world.now();
        let backup = bytes.map(|bytes| Backup {
            began,
            ended,
            bytes,
        });
        world.with(|state| state.backups.extend(backup));
    }
}

impl Backup {
    /// Restores the backup onto a new disk of the extra node, which must be down.
    pub fn restore(&self, world: &World) -> Result<(), String> {
        let at = world.plan.restore_node();
        world.replace_disk(at);
        let (disk, token) = world.with(|state| {
            state.restored.clear();
            state.restores += 1;
            (state.nodes[at].disk.clone(), state.nodes[at].token)
        });
        let founder = Candidate {
            name: node::name(at),
            address: node::address(at),
            token,
            peers: Vec::new(),
            dns: None,
        };
        let options = |set, dir| {
            let mut options = GroupOptions::new(set, NodeId(0), dir, Arc::new(disk.clone()));
            (options.log.segment_size_bytes, options.log.spare_segments) = (64 << 10, 0);
            options
        };
        let sets = Path::new(node::DATA_DIR).join("sets");
        let restored = cluster::restore_with(&self.bytes[..], &sets, &founder, CLUSTER, &options);
        let membership = restored.map_err(|error| error.to_string())?.membership;
        world.with(|state| state.nodes[at].membership = Some(membership));
        Ok(())
    }

    /// Adds the messages that this backup must contain, and those that it may lack and does, to the run's counts.
    pub fn count_restored(&self, world: &World) {
        world.with(|state| {
            state.counts.restored += state.history.outstanding(self.began, self.ended).len() as u64;
            let unconsumed = state.history.unconsumed(self.began, self.ended);
            let lacking = unconsumed.filter(|(id, _)| !state.restored.contains(id));
            lacking
                .filter_map(|(_, excuse)| excuse)
                .for_each(Exemption::count);
        });
    }

    /// Checks what the restored node has delivered.
    pub fn check(&self, world: &World) -> Result<(), String> {
        world.with(|state| {
            let mut expected = state.history.outstanding(self.began, self.ended);
            expected.retain(|id| !state.restored.contains(id));
            expected.first().map_or(Ok(()), |first| {
                Err(format!(
                    "the backup from {:?} to {:?} lacks {} confirmed messages, the first is {first}",
                    self.began,
                    self.ended,
                    expected.len()
                ))
            })
        })
    }
}
