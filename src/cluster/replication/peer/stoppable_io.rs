//! Closes a peer's connection when the node stops.
//!
//! The HTTP/2 server runs each connection in its own task, which outlives the server. If a node restarts within one process, a peer on an
//! old connection would still talk to the stopped broker sets. So once the node stops, reads return end-of-file and writes fail.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use leveret_runtime::Supervisor;

/// A connection that reports end-of-file once the node stops.
pub(super) struct StoppableIo<IO> {
    io: IO,
    stopped: Pin<Box<dyn Future<Output = ()> + Send>>,
    is_stopped: bool,
}

impl<IO> StoppableIo<IO> {
    /// The connection ends when the node stops, or earlier when `closed` completes.
    pub(super) fn new(
        io: IO,
        supervisor: &Supervisor,
        closed: Option<impl Future<Output = ()> + Send + 'static>,
    ) -> Self {
        let stopped = supervisor.stopped();
        Self {
            io,
            stopped: Box::pin(async move {
                match closed {
                    Some(closed) => tokio::select! {
                        () = stopped => {}
                        () = closed => {}
                    },
                    None => stopped.await,
                }
            }),
            is_stopped: false,
        }
    }

    /// Returns whether the connection has been stopped. If not, `context` is woken when it is.
    fn poll_stopped(&mut self, context: &mut Context<'_>) -> bool {
        self.is_stopped = self.is_stopped || self.stopped.as_mut().poll(context).is_ready();
        self.is_stopped
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for StoppableIo<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.poll_stopped(context) {
            true => Poll::Ready(Ok(())),
            false => Pin::new(&mut self.io).poll_read(context, into),
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for StoppableIo<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.is_stopped {
            true => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            false => Pin::new(&mut self.io).poll_write(context, from),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.is_stopped {
            true => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            false => Pin::new(&mut self.io).poll_write_vectored(context, from),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod test {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_connection_that_waits_ends_when_the_node_stops() {
        let supervisor = Supervisor::default();
        let (mut far, near) = tokio::io::duplex(64);
        let mut near = StoppableIo::new(near, &supervisor, Some(std::future::pending()));
        far.write_all(b"a").await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), b'a');
        let mut rest = Vec::new();
        let reading = near.read_to_end(&mut rest);
        let (read, _) = tokio::join!(reading, supervisor.stop(Duration::from_secs(1)));
        assert_eq!(read.unwrap(), 0);
        far.write_all(b"b").await.unwrap();
        assert_eq!(near.read(&mut [0; 1]).await.unwrap(), 0);
        let error = near.write_all(b"c").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
