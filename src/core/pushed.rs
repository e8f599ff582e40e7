//! What a connection appended to the pipes of sets, and when it is sent on its way.

use std::time::Duration;

use tokio::time::Instant;

use leveret_base::SetId;
use leveret_queue::set::Command;

use super::connection::Connection;

/// Settlements that nobody waits for go on their way with what comes next, or after this time.
const SETTLE_WITHIN: Duration = Duration::from_millis(5);

/// Sets with something that was not sent on its way yet.
#[derive(Default)]
pub(super) struct TouchedSets {
    /// At the end of this step.
    now: Vec<SetId>,
    /// There is only what nobody waits for.
    later: Vec<SetId>,
    /// When `later` goes, if nothing else takes it along.
    pub later_at: Option<Instant>,
}

impl TouchedSets {
    /// All of them.
    pub(super) fn sets(&self) -> impl Iterator<Item = SetId> {
        let later = self.later.iter().filter(|set| !self.now.contains(set));
        self.now.iter().chain(later).copied()
    }
}

impl Connection {
    /// Appends a command to a set; its number in the pipe.
    pub(super) fn push(&mut self, set: SetId, command: &Command) -> u64 {
        self.touch(set);
        let handle = self.node.cluster.set(set);
        handle.map_or(0, |handle| handle.push(command).seq)
    }

    /// As [`Self::push`], for what nobody waits for.
    pub(super) fn push_later(&mut self, set: SetId, command: &Command) -> u64 {
        if !self.pushed.later.contains(&set) {
            self.pushed.later.push(set);
        }
        self.pushed
            .later_at
            .get_or_insert_with(|| Instant::now() + SETTLE_WITHIN);
        let handle = self.node.cluster.set(set);
        handle.map_or(0, |handle| handle.outbox().push_unhurried(command).seq)
    }

    pub(super) fn touch(&mut self, set: SetId) {
        if !self.pushed.now.contains(&set) {
            self.pushed.now.push(set);
        }
    }

    pub(super) fn kick(&mut self) {
        self.tell_story();
        for set in self.pushed.now.drain(..) {
            if let Some(handle) = self.node.cluster.set(set) {
                handle.kick();
            }
        }
    }

    /// Sends on its way what nothing else has taken along.
    pub(super) fn kick_later(&mut self) {
        self.pushed.later_at = None;
        for set in self.pushed.later.drain(..) {
            let handle = self.node.cluster.set(set);
            if let Some(handle) = handle.filter(|handle| handle.outbox().depth().0 > 0) {
                handle.kick();
            }
        }
    }
}
