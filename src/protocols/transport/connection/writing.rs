//! Writes a connection's output to its socket, and keeps what the client has not accepted.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;

use leveret_base::{Millis, Timestamp};
use leveret_net::wire::Wire;

use super::blocked_output::{self, BlockedOutput};
use super::{SessionConnection, socket};
use crate::ProtocolSession;

/// The time for handling the last input of a client that has left.
const DRAIN_TIMEOUT: Millis = Millis(30_000);

impl<S: ProtocolSession, C: Send + 'static> SessionConnection<S, C> {
    pub(super) fn stop_writing(&mut self) {
        if !std::mem::replace(&mut self.is_unwritable, true) {
            self.client.stop_deliveries();
            let timers = &mut self.client.frontend().io().timers;
            timers.stop();
            self.ends_at = Some(timers.now().plus(DRAIN_TIMEOUT));
        }
    }

    /// Writes as much output as the socket accepts.
    pub(super) fn write(&mut self, wire: &mut Wire) {
        let (was_full, mut sizes) = (!self.session().has_room(), (0, 0));
        let io = self.client.frontend().io();
        let count = |bytes| sizes = (sizes.0 + 1, sizes.1 + bytes);
        let result = match (self.is_unwritable, io.output.bytes_in_file) {
            (true, _) => Err(io::ErrorKind::BrokenPipe.into()),
            (false, 0) => socket::write(wire, &mut io.output, count),
            (false, _) => Ok(()),
        };
        self.end_write(result, sizes, was_full);
    }

    fn end_write(&mut self, result: io::Result<()>, (writes, bytes): (u64, usize), was_full: bool) {
        if result.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
            self.session().io().output.clear();
            self.blocked = None;
            self.stop_writing();
        }
        if writes > 0 {
            let io = self.client.frontend().io();
            io.timers.sent();
            if was_full {
                io.timers.received();
            }
            if let Some(blocked) = &mut self.blocked {
                blocked.record_progress(io.timers.now());
            }
            self.client.count_writes(writes, bytes);
        }
    }

    /// Returns whether the output that the client has not accepted counts towards the memory budget, if it is in a buffer of this size.
    #[inline]
    pub(super) fn is_behind(&mut self, buffer_bytes: usize) -> bool {
        let session = self.session();
        let unsent = session.io().output.unsent_bytes();
        let kept = if unsent > 0 {
            unsent.max(buffer_bytes)
        } else {
            0
        };
        blocked_output::counts(kept + session.held_bytes())
    }

    /// Sends output from its file, and accounts for the rest. The buffer had `buffer_bytes` before the last write.
    pub(super) async fn handle_blocked_output(
        &mut self,
        wire: &mut Wire,
        buffer_bytes: usize,
        now: Timestamp,
    ) {
        if let Some(blocked) = &mut self.blocked {
            let output = &mut self.client.frontend().io().output;
            let result = blocked.send_from_file(wire, output).await;
            let written = *result.as_ref().unwrap_or(&0);
            self.end_write(result.map(drop), ((written > 0).into(), written), true);
        }
        let bytes = &mut self.session().io().output.bytes;
        if blocked_output::counts(buffer_bytes) && !blocked_output::counts(bytes.len()) {
            // A small rest must not keep a large buffer.
            *bytes = BytesMut::from(&bytes[..]);
        }
        if self.is_unwritable || !self.is_behind(0) {
            self.blocked = None;
            return;
        }
        let (node, session) = (Arc::clone(self.client.broker()), self.client.frontend());
        let new = || Box::new(BlockedOutput::new(&node.memory, now));
        let (blocked, held_bytes) = (self.blocked.get_or_insert_with(new), session.held_bytes());
        let io = session.io();
        if !blocked
            .account(
                &node.memory,
                &mut io.output,
                (buffer_bytes, held_bytes),
                now,
            )
            .await
        {
            io.abandon(
                "the client does not accept its messages, and the node has no room to keep them",
            );
        }
    }
}
