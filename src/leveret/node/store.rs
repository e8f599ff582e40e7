//! The initial data of a new cluster, and the storage options of each replica.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use leveret_base::{NodeId, SetId};
use leveret_log::{DiskReserve, ReservedDisk};
use leveret_raft::{CleanerTurns, GroupOptions};
use leveret_topology::{Hashing, InitialDefinitions, hash_password};

/// The topology's log is small, so it uses small segments.
const TOPOLOGY_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;
/// A small cache suffices, because topology entries are read only once and by lagging followers.
const TOPOLOGY_CACHE_BYTES: usize = 128 * 1024;

/// The least size of the disk reserve, for small segments.
const RESERVE_BYTES_MIN: u64 = 8 * 1024 * 1024;

/// Returns the size of the disk reserve.
pub fn reserve_bytes(config: &Config) -> u64 {
    config.segment_bytes.max(RESERVE_BYTES_MIN)
}

/// Returns the default user and vhost for an empty store, or `None` if definitions will be imported instead.
pub fn seed(config: &Config) -> Option<InitialDefinitions> {
    if config.definitions.is_some() {
        tracing::info!(
            "the default user and virtual host are not created, because definitions will be imported"
        );
        return None;
    }
    Some(InitialDefinitions {
        user: config.default_user.clone(),
        password_hash: hash_password(Hashing::Sha256, rand::random(), &config.default_pass),
        tags: config.default_user_tags.clone(),
        vhost: config.default_vhost.clone(),
        permissions: config.default_permissions.clone(),
        default_queue_type: config.default_queue_type.clone(),
    })
}

/// Builds a replica's options from its broker set ID and directory.
pub type SetOptions = Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>;

/// Returns the builder of replica options.
pub fn group_options(config: &Config, node: NodeId, reserve: &Arc<DiskReserve>) -> SetOptions {
    let disk = ReservedDisk(Arc::clone(reserve));
    let (segment, snapshot) = (config.segment_bytes, config.snapshot_every_bytes);
    // Entries that are kept for lagging members cannot be uploaded, and a disk with small segments may be small.
    let kept_max = config
        .bucket
        .as_ref()
        .map_or(u64::MAX, |_| segment.saturating_mul(4));
    let heartbeat = Duration::from_millis(config.cluster.heartbeat_ms);
    let cleaner_turns = CleanerTurns::default();
    Box::new(move |set: SetId, dir: PathBuf| {
        let options = GroupOptions::new(set, node, dir, Arc::new(disk.clone()));
        let mut options = options.with_heartbeat(heartbeat);
        options.log.segment_size_bytes = segment;
        if set == SetId::TOPOLOGY {
            options.log.segment_size_bytes = segment.min(TOPOLOGY_SEGMENT_BYTES);
            options.log.cache_bytes = TOPOLOGY_CACHE_BYTES;
        }
        options.snapshot_every_bytes = snapshot;
        options.keep_log_bytes = options.keep_log_bytes.min(kept_max);
        options.cleaner_turns = cleaner_turns.clone();
        options.on_fatal = Arc::new(|set, reason| {
            // Everything acknowledged so far is on disk. Continuing could acknowledge data that is not.
            tracing::error!(%set, reason, "the node must stop, because a replica failed and cannot safely continue");
            std::process::exit(70);
        });
        options
    })
}
