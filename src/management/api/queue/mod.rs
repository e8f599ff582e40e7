//! Queues, with their settings and statistics.

pub mod disk_usage;
pub mod head_timestamps;
pub mod queue_journal;
pub mod queue_pause;
pub mod queue_settings;
pub mod queue_stats;
pub mod queues;
pub mod quorum;
