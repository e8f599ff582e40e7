//! In-memory client connections, which replace sockets in simulations. Compiled only with the `sim` feature.
//!
//! Bytes that the broker wrote before its node died can still be read, and nothing is transferred afterwards. This file does not implement
//! the client side of AMQP.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{Interest, Ready};
use tokio::sync::Notify;

/// One direction of a connection.
#[derive(Debug, Default)]
struct Direction {
    bytes: Mutex<BytesMut>,
    closed: AtomicBool,
    data_available: Notify,
    room: Notify,
}

/// One end of a connection.
#[derive(Debug)]
pub struct PipeEnd {
    from: Arc<Direction>,
    to: Arc<Direction>,
    /// The maximum number of written bytes that may wait to be read.
    room: usize,
    dead: Arc<AtomicBool>,
}

/// Returns the client's end and the broker's end. The broker may write up to `room` unread bytes. `dead` is set when its node
/// dies.
#[must_use]
pub fn pair(room: usize, dead: Arc<AtomicBool>) -> (PipeEnd, PipeEnd) {
    let (up, down) = (Arc::<Direction>::default(), Arc::<Direction>::default());
    let client = PipeEnd {
        from: Arc::clone(&down),
        to: Arc::clone(&up),
        room: usize::MAX,
        dead: Arc::default(),
    };
    let server = PipeEnd {
        from: up,
        to: down,
        room,
        dead,
    };
    (client, server)
}

impl PipeEnd {
    fn check_alive(&self) -> io::Result<()> {
        match self.dead.load(Ordering::Acquire) {
            true => Err(io::ErrorKind::ConnectionReset.into()),
            false => Ok(()),
        }
    }

    /// Appends the received bytes. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// `WouldBlock` if no bytes are available.
    pub fn try_read_buf(&self, into: &mut BytesMut) -> io::Result<usize> {
        self.check_alive()?;
        let mut bytes = self.from.bytes.lock();
        let count = bytes.len();
        if count == 0 && !self.from.closed.load(Ordering::Acquire) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        into.extend_from_slice(&bytes);
        bytes.clear();
        self.from.room.notify_one();
        Ok(count)
    }

    /// Writes as many bytes as fit in the buffer.
    ///
    /// # Errors
    /// `WouldBlock` if the buffer is full, or `BrokenPipe` if the other end is closed.
    pub fn try_write(&self, from: &[u8]) -> io::Result<usize> {
        self.check_alive()?;
        if self.to.closed.load(Ordering::Acquire) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let mut bytes = self.to.bytes.lock();
        let count = from.len().min(self.room.saturating_sub(bytes.len()));
        if count == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        bytes.extend_from_slice(&from[..count]);
        self.to.data_available.notify_one();
        Ok(count)
    }

    /// Returns the number of received bytes that have not been read.
    pub(crate) fn unread(&self) -> usize {
        self.from.bytes.lock().len()
    }

    fn readiness(&self) -> Ready {
        let mut ready = Ready::EMPTY;
        if !self.from.bytes.lock().is_empty() {
            ready |= Ready::READABLE;
        }
        if self.from.closed.load(Ordering::Acquire) {
            ready |= Ready::READ_CLOSED;
        }
        let closed = self.to.closed.load(Ordering::Acquire);
        if closed || self.to.bytes.lock().len() < self.room {
            ready |= Ready::WRITABLE;
        }
        ready
    }

    /// Waits until this end is readable or writable, as specified by `interest`.
    ///
    /// # Errors
    /// The node is dead.
    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        loop {
            self.check_alive()?;
            let now = self.readiness();
            let reads = interest.is_readable() && now.is_readable();
            if reads || (interest.is_writable() && now.is_writable()) {
                return Ok(now);
            }
            tokio::select! {
                biased;
                () = self.from.data_available.notified() => {}
                () = self.to.room.notified() => {}
            }
        }
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        for way in [&self.from, &self.to] {
            way.closed.store(true, Ordering::Release);
            way.data_available.notify_one();
            way.room.notify_one();
        }
    }
}
