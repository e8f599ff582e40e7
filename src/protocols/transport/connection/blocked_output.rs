//! Counts the output that a socket has not accepted towards the node's [memory budget](leveret_core::memory). If that has no room, the
//! output moves to a file, and is sent from there.

use std::io;
use std::task::{Context, Waker};

use bytes::BytesMut;
use tokio::io::Interest;

use leveret_base::{Millis, Timestamp};
use leveret_core::OutputFile;
use leveret_core::memory::{MemoryBudget, MemoryCharge, STALLED_AFTER};
use leveret_net::wire::Wire;

use super::spare_buffers::SPARE_BYTES_MAX;
use crate::SessionOutput;

const CHECK_AFTER: Millis = Millis(STALLED_AFTER.as_millis() as u64);
/// The size of one read from the file.
const PART_BYTES: usize = 128 * 1024;

/// The state of a connection whose client is behind.
#[derive(Debug)]
pub(super) struct BlockedOutput {
    charge: MemoryCharge,
    /// See [`MemoryBudget::overflow`].
    overflow: MemoryCharge,
    /// The output that precedes the buffer.
    file: Option<OutputFile>,
    progress_at: Timestamp,
    check_at: Timestamp,
}

/// Returns whether this much unsent output has to be counted.
#[inline]
pub(super) fn counts(bytes: usize) -> bool {
    bytes > SPARE_BYTES_MAX
}

impl BlockedOutput {
    pub fn new(budget: &MemoryBudget, now: Timestamp) -> Self {
        Self {
            charge: budget.waiting.charge(0),
            overflow: budget.overflow.charge(0),
            file: None,
            progress_at: now,
            check_at: now,
        }
    }

    fn bytes(&self) -> usize {
        self.charge.bytes() + self.overflow.bytes()
    }

    pub fn record_progress(&mut self, now: Timestamp) {
        self.progress_at = now;
    }

    /// Returns when [`Self::account`] must be called again.
    pub fn check_at(&self) -> Option<Timestamp> {
        (self.bytes() > 0).then_some(self.check_at)
    }

    /// Accounts for the output buffer, which had `size_before` before the last write, and for `held_bytes` that the session keeps. Returns
    /// `false` if the client must be disconnected.
    pub async fn account(
        &mut self,
        budget: &MemoryBudget,
        output: &mut SessionOutput,
        (size_before, held_bytes): (usize, usize),
        now: Timestamp,
    ) -> bool {
        let is_due = self.check_at <= now;
        if is_due {
            self.check_at = now.plus(CHECK_AFTER);
        }
        let is_stalled = now.since(self.progress_at) >= CHECK_AFTER;
        // A buffer that has been sent in part keeps its size.
        let buffer_bytes = match counts(output.bytes.len()) {
            true => size_before.max(self.bytes().saturating_sub(held_bytes)),
            false => 0,
        };
        if self
            .charge
            .try_resize(buffer_bytes + held_bytes, is_stalled)
        {
            self.overflow.resize(0);
            return true;
        }
        self.charge.resize(0);
        let may_move = buffer_bytes > 0
            && self.file.is_none()
            && output.large_bodies.bytes() == 0
            && (is_due || self.overflow.bytes() == 0);
        let has_moved = may_move && {
            let _charge = budget.transit(buffer_bytes).charge(buffer_bytes);
            self.move_to_file(budget, output).await
        };
        let bytes = held_bytes + if has_moved { 0 } else { buffer_bytes };
        let has_room = self.charge.try_resize(bytes, is_stalled);
        // A client that has read everything is only withholding credit.
        let is_stalled = is_stalled && output.unsent_bytes() > 0;
        (self.overflow).try_resize(if has_room { 0 } else { bytes }, is_stalled)
    }

    /// Returns whether it has succeeded.
    async fn move_to_file(&mut self, budget: &MemoryBudget, output: &mut SessionOutput) -> bool {
        let Some(files) = budget.output_files.get() else {
            return false;
        };
        let bytes = std::mem::take(&mut output.bytes).freeze();
        match files.write(bytes.clone()).await {
            Ok(file) => (output.bytes_in_file, self.file) = (bytes.len(), Some(file)),
            Err(error) => {
                tracing::debug!(%error, "cannot move a client's output to a file");
                output.bytes = BytesMut::from(bytes);
            }
        }
        self.file.is_some()
    }

    /// Sends the next part of the file, if the socket has room. Returns the number of bytes written.
    pub async fn send_from_file(
        &mut self,
        wire: &mut Wire,
        output: &mut SessionOutput,
    ) -> io::Result<usize> {
        let Some(file) = self.file.as_mut().filter(|_| is_writable(wire)) else {
            return Ok(0);
        };
        let part = file.read(PART_BYTES).await?;
        let mut written = 0;
        while written < part.len() {
            match wire.flush().and_then(|()| wire.write(&part[written..])) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        file.advance(written);
        output.bytes_in_file = file.unsent_bytes();
        self.file.take_if(|file| file.unsent_bytes() == 0);
        Ok(written)
    }
}

fn is_writable(wire: &Wire) -> bool {
    let ready = std::pin::pin!(wire.ready(Some(Interest::WRITABLE)));
    ready
        .poll(&mut Context::from_waker(Waker::noop()))
        .is_ready()
}
