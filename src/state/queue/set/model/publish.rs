//! The options of a publish.

use super::deduplication::PublishIdentity;
#[cfg(doc)]
use leveret_base::ClusterLevel;
use leveret_base::{Millis, fields};

/// The options of a publish command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishOptions {
    /// Per-message TTL, ms.
    pub ttl: Option<Millis>,
    /// Priority property.
    pub priority: Option<u8>,
    /// Delay, ms.
    pub delay: Option<Millis>,
    /// The values by which duplicates are recognised.
    pub identity: PublishIdentity,
    /// The key of its message group, 0 for none (from [`ClusterLevel::FIFTH`] on).
    pub group: u32,
    /// The publisher requests fair queuing (from [`ClusterLevel::SIXTH`] on).
    pub fair: bool,
}

// Only a transaction uses this encoding. The batch builder packs the options of an ordinary publish.
fields!(PublishOptions {
    ttl,
    priority,
    delay,
    identity,
    group,
    fair
});
