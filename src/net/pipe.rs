//! Clients of a simulation: connections over memory instead of sockets.
//!
//! Only under the feature `sim`. Invariants: what the broker has written can be read when its node is dead; nothing passes
//! after that moment. Not here: the client's side of AMQP.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{Interest, ReadBuf, Ready};
use tokio::net::TcpStream;
use tokio::sync::Notify;

/// One direction.
#[derive(Debug, Default)]
struct Way {
    bytes: Mutex<BytesMut>,
    closed: AtomicBool,
    came: Notify,
    room: Notify,
}

/// One end of a connection.
#[derive(Debug)]
pub struct PipeEnd {
    from: Arc<Way>,
    to: Arc<Way>,
    /// Bytes that may wait to be read.
    room: usize,
    dead: Arc<AtomicBool>,
}

/// A client's end, and the one to [`serve`]. The broker may write `room` bytes ahead; `dead` is set when its node dies.
#[must_use]
pub fn pair(room: usize, dead: Arc<AtomicBool>) -> (PipeEnd, PipeEnd) {
    let (up, down) = (Arc::<Way>::default(), Arc::<Way>::default());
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
    fn alive(&self) -> io::Result<()> {
        match self.dead.load(Ordering::Acquire) {
            true => Err(io::ErrorKind::ConnectionReset.into()),
            false => Ok(()),
        }
    }

    /// Appends what has come; 0 is the end.
    ///
    /// # Errors
    /// `WouldBlock` if nothing has.
    pub fn try_read_buf(&self, into: &mut BytesMut) -> io::Result<usize> {
        self.alive()?;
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

    /// Takes as much as there is room for.
    ///
    /// # Errors
    /// `WouldBlock` if there is none; the other side is gone.
    pub fn try_write(&self, from: &[u8]) -> io::Result<usize> {
        self.alive()?;
        if self.to.closed.load(Ordering::Acquire) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let mut bytes = self.to.bytes.lock();
        let count = from.len().min(self.room.saturating_sub(bytes.len()));
        if count == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        bytes.extend_from_slice(&from[..count]);
        self.to.came.notify_one();
        Ok(count)
    }

    fn now(&self) -> Ready {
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

    /// Waits until it can be read, or written, as `interest` says.
    ///
    /// # Errors
    /// The node is dead.
    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        loop {
            self.alive()?;
            let now = self.now();
            let reads = interest.is_readable() && now.is_readable();
            if reads || (interest.is_writable() && now.is_writable()) {
                return Ok(now);
            }
            tokio::select! {
                biased;
                () = self.from.came.notified() => {}
                () = self.to.room.notified() => {}
            }
        }
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        for way in [&self.from, &self.to] {
            way.closed.store(true, Ordering::Release);
            way.came.notify_one();
            way.room.notify_one();
        }
    }
}

/// What a [`Wire`] is over.
#[derive(Debug)]
pub enum WireStream {
    Tcp(TcpStream),
    Memory(PipeEnd),
}

impl From<TcpStream> for WireStream {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(stream)
    }
}

impl From<PipeEnd> for WireStream {
    fn from(end: PipeEnd) -> Self {
        Self::Memory(end)
    }
}

impl WireStream {
    pub fn try_read(&self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_read(into),
            // Only TLS reads so.
            Self::Memory(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub fn try_read_buf(&self, into: &mut BytesMut) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_read_buf(into),
            Self::Memory(end) => end.try_read_buf(into),
        }
    }

    pub fn try_write(&self, from: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_write(from),
            Self::Memory(end) => end.try_write(from),
        }
    }

    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        match self {
            Self::Tcp(stream) => stream.ready(interest).await,
            Self::Memory(end) => end.ready(interest).await,
        }
    }

    pub fn poll_peek(
        &self,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(stream) => stream.poll_peek(context, into),
            Self::Memory(end) => Poll::Ready(Ok(end.from.bytes.lock().len().min(into.remaining()))),
        }
    }
}
