//! The connections that have appended the commands of one batch.

use std::sync::Arc;

use crate::mailbox::Mailbox;

/// Consecutive commands of one connection.
#[derive(Debug)]
struct CommandRun {
    first_seq: u64,
    mailbox: Arc<Mailbox>,
    /// Whether an earlier run of the batch has the same connection.
    is_repeated: bool,
}

#[derive(Debug, Default)]
pub(super) struct Contributors {
    runs: Vec<CommandRun>,
}

impl Contributors {
    /// Records that the command `seq` is from this connection. `batch` identifies the batch among those of all broker sets.
    #[inline]
    pub fn add(&mut self, seq: u64, from: &Arc<Mailbox>, batch: u64) {
        let last = self.runs.last();
        if !last.is_some_and(|run| Arc::ptr_eq(&run.mailbox, from)) {
            self.runs.push(CommandRun {
                first_seq: seq,
                mailbox: Arc::clone(from),
                is_repeated: from.test_and_mark(batch),
            });
        }
    }

    /// Returns the connection that has appended the publish `seq`.
    pub fn sender_of(&self, seq: u64) -> Option<&Arc<Mailbox>> {
        let after = self.runs.partition_point(|run| run.first_seq <= seq);
        self.runs[..after].last().map(|run| &run.mailbox)
    }

    /// Returns the connections. One that alternates between broker sets may occur more than once.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Mailbox>> {
        let first_runs = self.runs.iter().filter(|run| !run.is_repeated);
        first_runs.map(|run| &run.mailbox)
    }
}
