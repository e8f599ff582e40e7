//! One non-blocking interface to a client's socket, with or without TLS.
//!
//! rustls is driven as a sans-I/O state machine, so the connection loop is the same in both cases and plain TCP has no overhead.
//! `WouldBlock` means that the socket's readiness has been cleared, so a task that waits for it will be woken. Plaintext buffered in rustls
//! counts as readable.
//!
//! rustls buffers at most 64 KiB of output and one record of input. The handshake is complete before a [`Wire`] is created.

use std::io::{self, BufRead, Write};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use rustls::ServerConnection;
use tokio::io::{Interest, ReadBuf, Ready};

use super::stream::WireStream;
use super::tls::{NameFrom, PeerCertificate};

const TLS_READ_BYTES_MIN: usize = 4096;
/// The interval at which a socket that is not being read is checked for a disconnect.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of bytes discarded per read.
const DISCARD_BYTES: usize = 4096;

/// The maximum number of unread bytes that [`Wire::unread`] counts.
pub const UNREAD_COUNT_MAX: usize = 1024;

/// A client's socket, and its TLS state if it has any.
pub struct Wire {
    stream: WireStream,
    tls: Option<Box<TlsState>>,
}

struct TlsState {
    connection: ServerConnection,
    /// Whether rustls may have buffered plaintext.
    has_plaintext: bool,
}

/// The TLS details shown for a connection.
#[derive(Debug, PartialEq, Eq)]
pub struct TlsView {
    /// The protocol version, such as `tlsv1.3`.
    pub version: &'static str,
    /// The suite's parts, as RabbitMQ shows them: key exchange, cipher, hash.
    pub suite: [String; 3],
    /// The client's certificate, if it presented one.
    pub peer: Option<PeerCertificate>,
}

/// Adapts the socket to the `Write` trait that rustls uses.
struct Socket<'a>(&'a WireStream);

impl Write for Socket<'_> {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        self.0.try_write(from)
    }

    fn write_vectored(&mut self, records: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Wire {
    pub fn plain(stream: impl Into<WireStream>) -> Self {
        let stream = stream.into();
        Self { stream, tls: None }
    }

    /// Wraps a socket whose TLS handshake is complete.
    pub fn tls(stream: impl Into<WireStream>, connection: ServerConnection) -> Self {
        let has_plaintext = true;
        Self {
            stream: stream.into(),
            tls: Some(Box::new(TlsState {
                connection,
                has_plaintext,
            })),
        }
    }

    /// Returns the connection's TLS details, or `None` without TLS.
    pub fn view(&self, from: NameFrom) -> Option<Arc<TlsView>> {
        let connection = &self.tls.as_ref()?.connection;
        let version = match connection.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_2) => "tlsv1.2",
            _ => "tlsv1.3",
        };
        let suite = connection.negotiated_cipher_suite();
        let suite = suite.map(|suite| format!("{:?}", suite.suite()));
        let peer = connection.peer_certificates();
        let peer = peer.and_then(|chain| PeerCertificate::new(chain.first()?, from));
        Some(Arc::new(TlsView {
            version,
            suite: split_suite_name(&suite.unwrap_or_default()),
            peer,
        }))
    }

    /// Appends received bytes, up to about `want`. Returns 0 only at the end of the stream.
    pub fn read(&mut self, into: &mut BytesMut, want: usize) -> io::Result<usize> {
        into.reserve(want);
        match &mut self.tls {
            None => self.stream.try_read_buf(into),
            Some(tls) => tls.read(&self.stream, into, want),
        }
    }

    /// Accepts at least one byte for sending, and returns the number accepted.
    pub fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            None => self.stream.try_write(from),
            Some(tls) => tls.write(&self.stream, from),
        }
    }

    /// Like [`Self::write`], for several slices. With TLS it accepts nothing, because each slice would become a separate record.
    pub fn write_vectored(&mut self, from: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match &self.tls {
            None => self.stream.try_write_vectored(from),
            Some(_) => Ok(0),
        }
    }

    /// Returns whether accepted bytes are still waiting to be written to the socket.
    pub fn has_pending_output(&self) -> bool {
        self.tls
            .as_ref()
            .is_some_and(|tls| tls.connection.wants_write())
    }

    /// Writes as much pending output as the socket accepts.
    pub fn flush(&mut self) -> io::Result<()> {
        match &mut self.tls {
            None => Ok(()),
            Some(tls) => tls.flush(&self.stream),
        }
    }

    /// Awaits `wait` with the socket removed from the event loop. Otherwise each packet would wake a thread, even though nothing reads it.
    pub async fn unwatched_during(self, wait: impl Future<Output = ()>) -> io::Result<Self> {
        let Self { stream, tls } = self;
        let stream = stream.unwatched_during(wait).await?;
        Ok(Self { stream, tls })
    }

    /// Closes the connection, sending a TLS `close_notify` if that is possible without blocking.
    pub fn close(mut self) {
        if let Some(tls) = &mut self.tls {
            tls.connection.send_close_notify();
            // The client may be gone.
            drop(tls.flush(&self.stream));
        }
    }

    /// Resets the connection. The client's next write fails, and unsent output is discarded.
    pub fn reset(self) {
        if let Some(socket) = self.stream.socket() {
            // If this fails, the socket is already closed.
            drop(socket.set_linger(Some(Duration::ZERO)));
        }
    }

    /// Discards input until the client closes its side, and then closes the connection.
    pub async fn linger(mut self) {
        let mut dropped = BytesMut::new();
        while self.ready(Some(Interest::READABLE)).await.is_ok() {
            match self.read(&mut dropped, DISCARD_BYTES) {
                Ok(0) => break,
                Ok(_) => dropped.clear(),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => break,
            }
        }
        self.close();
    }

    /// Like [`Self::linger`], but first tells the client that nothing more will be sent.
    pub async fn shut_down_and_linger(mut self) {
        if let Some(tls) = &mut self.tls {
            tls.connection.send_close_notify();
            // The client may be gone.
            drop(tls.flush(&self.stream));
        }
        if self
            .stream
            .socket()
            .is_some_and(|socket| socket.shutdown(std::net::Shutdown::Write).is_ok())
        {
            self.linger().await;
        }
    }

    /// Completes when the client has closed its side, even if unread input remains.
    pub async fn peer_closed(&self) {
        loop {
            let ready = self
                .stream
                .full_readiness(Interest::READABLE)
                .now_or_never();
            if ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed)) {
                return;
            }
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
    }

    pub async fn ready(&self, interest: Option<Interest>) -> io::Result<Ready> {
        let Some(interest) = interest else {
            return std::future::pending().await;
        };
        if interest.is_readable() && self.tls.as_ref().is_some_and(|tls| tls.has_plaintext) {
            return Ok(Ready::READABLE);
        }
        self.stream.ready(interest).await
    }

    /// Returns the number of received bytes that have not been read, up to [`UNREAD_COUNT_MAX`].
    pub fn unread(&self) -> usize {
        let mut context = Context::from_waker(Waker::noop());
        let mut bytes = [0; UNREAD_COUNT_MAX];
        let peeked = self
            .stream
            .poll_peek(&mut context, &mut ReadBuf::new(&mut bytes));
        match peeked {
            Poll::Ready(Ok(count)) => count,
            _ => 0,
        }
    }
}

impl TlsState {
    /// Reads until it has `want` bytes of plaintext, or has some and has emptied the socket. rustls would read only 4 KiB at a time.
    fn read(&mut self, stream: &WireStream, into: &mut BytesMut, want: usize) -> io::Result<usize> {
        let before = into.len();
        let (mut has_ended, mut may_have_more) = (self.drain(into)?, false);
        while !has_ended && (into.len() == before || (may_have_more && into.len() - before < want))
        {
            let mut received = BytesMut::with_capacity(want.max(TLS_READ_BYTES_MIN));
            has_ended = match stream.try_read_buf(&mut received) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && into.len() > before => {
                    break;
                }
                // An end of stream without `close_notify` counts as a normal close. AMQP has its own closing handshake.
                read => read? == 0,
            };
            may_have_more = received.len() == received.capacity();
            let mut rest = &received[..];
            while !has_ended && !rest.is_empty() {
                self.connection.read_tls(&mut rest)?;
                self.process(stream)?;
                has_ended = self.drain(into)?;
            }
        }
        Ok(into.len() - before)
    }

    fn process(&mut self, stream: &WireStream) -> io::Result<()> {
        self.has_plaintext = true;
        if let Err(error) = self.connection.process_new_packets() {
            // Try to send the TLS alert. It does not matter whether it arrives.
            drop(self.flush(stream));
            return Err(io::Error::new(io::ErrorKind::InvalidData, error));
        }
        Ok(())
    }

    /// Appends all plaintext. Returns whether the client has closed the stream.
    fn drain(&mut self, into: &mut BytesMut) -> io::Result<bool> {
        while self.has_plaintext {
            let mut reader = self.connection.reader();
            match reader.fill_buf() {
                Ok([]) => return Ok(true),
                Ok(plaintext) => {
                    into.extend_from_slice(plaintext);
                    let count = plaintext.len();
                    reader.consume(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.has_plaintext = false
                }
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    fn write(&mut self, stream: &WireStream, from: &[u8]) -> io::Result<usize> {
        self.flush(stream)?;
        match self.connection.writer().write(from)? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            taken => {
                self.flush(stream)?;
                Ok(taken)
            }
        }
    }

    fn flush(&mut self, stream: &WireStream) -> io::Result<()> {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut Socket(stream)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Splits a name such as `TLS13_AES_256_GCM_SHA384` into key exchange, cipher and hash.
fn split_suite_name(suite: &str) -> [String; 3] {
    let (exchange, rest) = match suite.split_once("_WITH_") {
        Some((exchange, rest)) => (exchange.trim_start_matches("TLS_"), rest),
        None => ("any", suite.trim_start_matches("TLS13_")),
    };
    let (cipher, hash) = rest.rsplit_once('_').unwrap_or((rest, ""));
    [exchange, cipher, hash].map(str::to_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suite_name_splits_into_key_exchange_cipher_and_hash() {
        let cases = [
            ("TLS13_AES_256_GCM_SHA384", ["any", "aes_256_gcm", "sha384"]),
            (
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                ["ecdhe_rsa", "aes_128_gcm", "sha256"],
            ),
        ];
        for (suite, want) in cases {
            assert_eq!(split_suite_name(suite), want);
        }
    }
}
