//! The thresholds and the pure rules that several parts of the control plane share.

mod move_error;
mod queues;

use std::time::Duration;

use leveret_topology::{MembersCommand, Part, QueueRecord};

pub(crate) use self::move_error::MoveError;
pub(crate) use self::queues::*;

/// A node that has not responded to a heartbeat for this long is unreachable.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// Time limit for one command to a broker set or the topology.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Above this disk use, a set's queues take their new messages elsewhere.
pub const DISK_FULL: u8 = 80;

/// The disk use of a set in which a member has a disk alarm.
pub const DISK_ALARM: u8 = 100;

/// Returns whether a set of a queue's home zone has the disk space to take the queue from a set in another zone.
pub fn has_room_at_home(disk_used_at_home: u8, disk_used_away: u8) -> bool {
    disk_used_at_home < DISK_ALARM && disk_used_at_home <= disk_used_away.max(DISK_FULL)
}

pub(crate) const UNSUPPORTED: &str = "this node's release does not support the request";

/// Returns the command that gives a queue these partitions, if it still has those of `record`.
pub(crate) fn replacement_of_parts(record: &QueueRecord, parts: Vec<Part>) -> MembersCommand {
    debug_assert!(
        parts.iter().any(|part| part.state.is_active()),
        "no partition accepts publishes: {parts:?}"
    );
    debug_assert!(
        parts
            .iter()
            .all(|part| parts.iter().filter(|other| other.set == part.set).count() == 1),
        "a set has two partitions: {parts:?}"
    );
    MembersCommand::ReplaceParts {
        queue: record.id,
        expected: record.parts.clone(),
        parts,
    }
}
