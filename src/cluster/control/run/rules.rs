//! The thresholds and the pure rules that several parts of the control plane share.

mod move_error;
mod queues;

use std::time::Duration;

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

pub(crate) const UNSUPPORTED: &str = "this node's release does not support the request";
