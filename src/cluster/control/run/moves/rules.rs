//! The features of a queue that limit how it can be placed. Operators' requests, the scheduler and failover all follow these rules.

use super::MoveError;
use leveret_base::ClusterLevel;
use leveret_queue::set::QueueConfig;
use leveret_topology::{FailoverMode, QueueKind, QueueRecord};

/// Whether a queue can leave a broker set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Movable {
    Always,
    WhenEmpty,
    Never,
}

/// The limits on a queue's placement. Each has the name of the feature that causes it.
pub(in crate::run) struct QueueRules {
    /// The reason why the queue can never have a second partition.
    pub(in crate::run) fixed: Option<MoveError>,
    /// A feature that requires all stored messages to be in one partition.
    pub one_backlog: Option<&'static str>,
    /// A feature that requires one partition to take all publishes.
    pub one_part: Option<&'static str>,
    retains: bool,
    deduplicates: bool,
    single_active: bool,
    /// Whether one partition can decide to delete the whole queue.
    deletes_itself: bool,
    failover: FailoverMode,
}

/// Returns whether a queue can move with its messages. No feature prevents that.
pub(super) fn can_transfer(record: &QueueRecord, level: ClusterLevel) -> bool {
    level >= ClusterLevel::SEVENTH && record.parts.len() == 1 && !record.is_local()
}

impl QueueRules {
    pub fn of(record: &QueueRecord, config: &QueueConfig) -> Self {
        let first = |features: &[(bool, &'static str)]| {
            features.iter().find_map(|(has, name)| has.then_some(*name))
        };
        let fixed = if record.is_local() {
            Some(MoveError::Local)
        } else if record.kind == QueueKind::Stream {
            Some(MoveError::Stream)
        } else {
            record.has_groups().then_some(MoveError::Groups)
        };
        let (retains, deduplicates) = (config.retain.is_some(), config.deduplication.is_some());
        let one_backlog = first(&[
            (retains, "rewind"),
            (
                config.max_length.is_some() || config.max_length_bytes.is_some(),
                "a length limit",
            ),
            (
                record.kind == QueueKind::Classic && config.max_priority.is_some(),
                "priorities",
            ),
        ]);
        let one_part = first(&[
            (deduplicates, "deduplication"),
            (config.single_active, "a single active consumer"),
            (fixed.is_some(), "a fixed broker set"),
        ]);
        Self {
            fixed,
            one_backlog,
            one_part: one_part.or(one_backlog),
            retains,
            deduplicates,
            single_active: config.single_active,
            deletes_itself: config.deletes_itself(),
            failover: record.failover_mode(),
        }
    }

    /// Returns whether the controller may move one of the queue's active partitions, in either way.
    pub fn movable(&self, record: &QueueRecord, level: ClusterLevel) -> Movable {
        match can_transfer(record, level) {
            true => Movable::Always,
            false => self.redirectable(record.active_sets().count()),
        }
    }

    /// Returns whether one of the queue's `active` partitions may leave its messages behind.
    pub fn redirectable(&self, active: usize) -> Movable {
        if self.fixed.is_some() || self.retains || (active > 1 && self.one_part.is_some()) {
            Movable::Never
        } else if self.one_backlog.is_some() {
            Movable::WhenEmpty
        } else {
            Movable::Always
        }
    }

    /// Returns what happens to the queue when one of its `active` partitions is unavailable. That partition's backlog and deduplication
    /// window cannot be read. It could also count as unused when it returns, and delete the queue with the messages confirmed meanwhile.
    pub fn failover(&self, active: usize) -> FailoverMode {
        match self.failover {
            _ if self.redirectable(active) != Movable::Always
                || self.deduplicates
                || self.deletes_itself =>
            {
                FailoverMode::Wait
            }
            FailoverMode::Available if self.single_active => FailoverMode::Ordered,
            FailoverMode::Ordered if active > 1 => FailoverMode::Available,
            mode => mode,
        }
    }

    /// Returns the reason why the controller never spreads the queue, if there is one.
    pub fn spread_limit(&self) -> Option<String> {
        self.one_part.map(|feature| self.reason(feature))
    }

    /// Returns the reason why [`Self::failover`] differs from the queue's policy, if it does.
    pub fn failover_limit(&self, active: usize) -> Option<String> {
        let deletion = self.deletes_itself.then_some("auto-delete or an expiry");
        let feature = self.one_backlog.or(deletion).or(self.one_part);
        (self.failover(active) != self.failover)
            .then(|| self.reason(feature.unwrap_or("several active partitions")))
    }

    fn reason(&self, feature: &str) -> String {
        let fixed = self.fixed.as_ref();
        fixed.map_or_else(|| format!("it has {feature}"), MoveError::to_string)
    }
}
