//! The byte stream of a client: a TCP socket, or a pipe in memory in a simulation.

use std::io;
use std::task::{Context, Poll};

use bytes::{BufMut, BytesMut};
use socket2::SockRef;
use tokio::io::{Interest, ReadBuf, Ready};
use tokio::net::TcpStream;

#[cfg(feature = "sim")]
use crate::pipe::PipeEnd;

/// The stream underneath a [`Wire`](crate::wire::Wire).
#[derive(Debug)]
pub enum WireStream {
    Tcp(TcpStream),
    #[cfg(feature = "sim")]
    Memory(PipeEnd),
}

impl From<TcpStream> for WireStream {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(stream)
    }
}

#[cfg(feature = "sim")]
impl From<PipeEnd> for WireStream {
    fn from(end: PipeEnd) -> Self {
        Self::Memory(end)
    }
}

impl WireStream {
    pub fn try_read_buf(&self, into: &mut BytesMut) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => read_socket(stream, into),
            #[cfg(feature = "sim")]
            Self::Memory(end) => end.try_read_buf(into),
        }
    }

    pub fn try_write(&self, from: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_write(from),
            #[cfg(feature = "sim")]
            Self::Memory(end) => end.try_write(from),
        }
    }

    pub fn try_write_vectored(&self, from: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_write_vectored(from),
            #[cfg(feature = "sim")]
            Self::Memory(end) => from.first().map_or(Ok(0), |first| end.try_write(first)),
        }
    }

    pub fn socket(&self) -> Option<SockRef<'_>> {
        match self {
            Self::Tcp(stream) => Some(stream.into()),
            #[cfg(feature = "sim")]
            Self::Memory(_) => None,
        }
    }

    /// Awaits `wait` with the socket removed from the event loop.
    pub async fn unwatched_during(self, wait: impl Future<Output = ()>) -> io::Result<Self> {
        match self {
            Self::Tcp(stream) => {
                let stream = stream.into_std()?;
                wait.await;
                TcpStream::from_std(stream).map(Self::Tcp)
            }
            #[cfg(feature = "sim")]
            Self::Memory(_) => {
                wait.await;
                Ok(self)
            }
        }
    }

    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        match self {
            // This is cheaper than `TcpStream::ready`, which registers and removes a waiter each time.
            Self::Tcp(stream) if interest == Interest::READABLE => {
                std::future::poll_fn(|context| stream.poll_read_ready(context))
                    .await
                    .map(|()| Ready::READABLE)
            }
            _ => self.full_readiness(interest).await,
        }
    }

    /// Like [`Self::ready`], but the result also tells whether the client has closed its side.
    pub async fn full_readiness(&self, interest: Interest) -> io::Result<Ready> {
        match self {
            Self::Tcp(stream) => stream.ready(interest).await,
            #[cfg(feature = "sim")]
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
            #[cfg(feature = "sim")]
            Self::Memory(end) => Poll::Ready(Ok(end.unread().min(into.remaining()))),
        }
    }
}

/// A read that does not fill the buffer has emptied the socket, so this clears the readiness without a second, empty read.
fn read_socket(stream: &TcpStream, into: &mut BytesMut) -> io::Result<usize> {
    /// The buffer of a large frame has room for megabytes of the next one, for which its connection has reserved no memory.
    const READ_BYTES_MAX: usize = 512 * 1024;
    let mut count = 0;
    let read = stream.try_io(Interest::READABLE, || {
        count = stream.try_read_buf(&mut (&mut *into).limit(READ_BYTES_MAX))?;
        match (1..READ_BYTES_MAX).contains(&count) && into.len() < into.capacity() {
            true => Err(io::ErrorKind::WouldBlock.into()),
            false => Ok(count),
        }
    });
    if count > 0 { Ok(count) } else { read }
}
