//! What a node's store begins with, and how each set in it is kept.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::config::Config;
use leveret_base::{NodeId, SetId};
use leveret_cluster::KnownToPeers;
use leveret_log::OsDisk;
use leveret_raft::GroupOptions;
use leveret_topology::{Hashing, Seed, hash_password};

/// The topology's log is small: its segments are too.
const TOPOLOGY_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;
/// Its entries are read once, and by followers that lag.
const TOPOLOGY_CACHE_BYTES: usize = 128 * 1024;

/// What an empty store begins with: nothing, if definitions are to say it.
pub fn seed(config: &Config) -> Option<Seed> {
    if config.definitions.is_some() {
        tracing::info!(
            "the default user and virtual host are not created, because definitions will be imported"
        );
        return None;
    }
    Some(Seed {
        user: config.default_user.clone(),
        password_hash: hash_password(Hashing::Sha256, rand::random(), &config.default_pass),
        tags: config.default_user_tags.clone(),
        vhost: config.default_vhost.clone(),
        permissions: config.default_permissions.clone(),
        default_queue_type: config.default_queue_type.clone(),
    })
}

/// What a set is started with, by its id and folder.
pub type SetOptions = Box<dyn Fn(SetId, PathBuf) -> GroupOptions + Send + Sync>;

/// How this node keeps its sets; `known` is what it has of them at the start.
pub fn group_options(config: &Config, node: NodeId, known: KnownToPeers) -> SetOptions {
    let (segment, snapshot) = (config.segment_bytes, config.snapshot_every_bytes);
    let heartbeat = Duration::from_millis(config.cluster.heartbeat_ms);
    // It is about the replicas that are here at the start.
    let known = Mutex::new(known.held);
    Box::new(move |set: SetId, dir: PathBuf| {
        let options = GroupOptions::new(set, node, dir, Arc::new(OsDisk));
        let mut options = options.with_heartbeat(heartbeat);
        options.acknowledged = known.lock().remove(&set);
        options.log.segment_size_bytes = segment;
        if set == SetId::TOPOLOGY {
            options.log.segment_size_bytes = segment.min(TOPOLOGY_SEGMENT_BYTES);
            options.log.cache_bytes = TOPOLOGY_CACHE_BYTES;
        }
        options.snapshot_every_bytes = snapshot;
        options.on_fatal = Arc::new(|set, reason| {
            // What was acknowledged is on disk; going on could acknowledge what is not.
            tracing::error!(%set, reason, "the node must stop, because a replica failed and cannot safely continue");
            std::process::exit(70);
        });
        options
    })
}
