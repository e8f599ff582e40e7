//! The end of a connection whose session another connection wants.
//!
//! It first handles what its client has already sent. That may end with a DISCONNECT, which discards the will.

use leveret_base::{Millis, Timestamp};
use leveret_client::Frontend;

use super::{MqttSession, TAKEN_OVER};
use crate::codec::reason;

/// The longest time for which it goes on.
pub(crate) const LEAVE_TIME_MAX: Millis = Millis(3_000);
/// An idle connection ends after this long without a packet.
const QUIET_TIME: Millis = Millis(3);

pub(super) struct Departure {
    deadline: Timestamp,
    /// Whether the connection was idle at the last check, and has had no packet since.
    is_quiet: bool,
}

impl MqttSession {
    pub(super) fn begin_leaving(&mut self) {
        if self.departure.is_none() {
            self.departure = Some(Departure {
                deadline: self.io.timers.now().plus(LEAVE_TIME_MAX),
                is_quiet: false,
            });
            self.io.timers.set_own(QUIET_TIME);
        }
    }

    pub(super) fn note_packet(&mut self) {
        if let Some(departure) = &mut self.departure {
            departure.is_quiet = false;
        }
    }

    pub(super) fn leave_if_done(&mut self) {
        let is_idle = (self.io.needs_input && self.is_idle()) || self.is_blocked();
        let Some(departure) = &mut self.departure else {
            return;
        };
        if std::mem::replace(&mut departure.is_quiet, is_idle)
            || departure.deadline <= self.io.timers.now()
        {
            self.dismiss(reason::SESSION_TAKEN_OVER, TAKEN_OVER);
        } else {
            self.io.timers.set_own(QUIET_TIME);
        }
    }
}
