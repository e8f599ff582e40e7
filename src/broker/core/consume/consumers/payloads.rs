//! Counts the payloads that a connection's consumers keep between its turns towards the node's [budget](crate::node::limits::memory). If
//! that has no room, they drop all of them.

use tokio::time::Instant;

use leveret_base::ConsumerId;

use super::{Consumers, expect_report};
use crate::consume::consumer::LocalConsumer;
use crate::node::limits::memory::{MemoryCharge, STALLED_AFTER};
use crate::work::{ClientIo, FinishedRead};

/// A stalled connection counts at least this much, because even a small payload may be part of a large buffer.
const STALLED_BYTES_MIN: usize = 1024 * 1024;

/// The memory of a connection's payloads.
#[derive(Debug, Default)]
pub(super) struct PayloadAccount {
    /// Their size. It may be too high until the next check.
    bytes: usize,
    charge: Option<MemoryCharge>,
    /// The time of the next check, while there are payloads.
    check_at: Option<Instant>,
    /// Whether a message has been sent since the last check, and whether none had been at that check.
    pub has_sent: bool,
    was_stalled: bool,
}

impl PayloadAccount {
    /// Runs `change`, and notes by how much it has changed the size of the consumer's payloads.
    #[inline]
    pub fn track<T>(
        &mut self,
        consumer: &mut LocalConsumer,
        change: impl FnOnce(&mut LocalConsumer) -> T,
    ) -> T {
        let before = consumer.payload_bytes();
        let result = change(consumer);
        self.bytes = (self.bytes + consumer.payload_bytes()).saturating_sub(before);
        result
    }

    pub fn forget(&mut self, consumer: &LocalConsumer) {
        self.bytes = self.bytes.saturating_sub(consumer.payload_bytes());
    }

    #[inline]
    pub fn check_at(&self) -> Option<Instant> {
        self.check_at
    }
}

impl Consumers {
    /// Handles [`crate::work::Posted::Read`].
    pub fn on_read(&mut self, io: &mut ClientIo, id: ConsumerId, read: FinishedRead) {
        let Some(consumer) = self.all.get_mut(&id) else {
            return;
        };
        let has_failed = self.payloads.track(consumer, |one| one.on_read(io, read));
        expect_report(&mut self.report_sent_at, consumer);
        if has_failed && consumer.link().is_some() {
            // The client has not used its credit for these messages.
            let main = consumer.main();
            self.request_leases(io, main, None);
        }
    }

    /// Accounts for the payloads that are left at the end of a turn.
    #[inline]
    pub fn charge_payloads(&mut self, io: &ClientIo) {
        let account = &mut self.payloads;
        if account.bytes > 0 || account.charge.is_some() {
            self.update_charge(io);
        }
    }

    fn update_charge(&mut self, io: &ClientIo) {
        let account = &mut self.payloads;
        if account.bytes == 0 {
            (account.charge, account.was_stalled) = (None, false);
            return;
        }
        let is_stalled = account.was_stalled && !account.has_sent;
        let bytes = account
            .bytes
            .max(usize::from(is_stalled) * STALLED_BYTES_MIN);
        let charge = (account.charge).get_or_insert_with(|| io.node.memory.waiting.charge(0));
        if charge.try_resize(bytes, is_stalled) {
            (account.check_at).get_or_insert_with(|| Instant::now() + STALLED_AFTER);
        } else {
            (account.charge, account.bytes) = (None, 0);
            self.all.values_mut().for_each(|one| one.drop_payloads());
        }
    }

    /// Finds out whether the client has stalled, if that is due.
    pub(super) fn check_payloads(&mut self, io: &mut ClientIo, now: Instant) {
        let account = &mut self.payloads;
        if account.check_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        account.was_stalled = !std::mem::take(&mut account.has_sent);
        if account.was_stalled {
            self.all
                .values_mut()
                .for_each(|one| one.drop_pooled_payloads());
        }
        account.bytes = self.all.values().map(|one| one.payload_bytes()).sum();
        // A consumer with a turn may be parked behind one of its other partitions, which waits for that turn.
        if io.frontend.has_room() {
            self.all.values_mut().for_each(|one| one.end_read_turn());
        }
        self.update_charge(io);
    }
}
