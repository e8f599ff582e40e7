//! The bytes of a connection to another broker: TLS, buffers, heartbeats, and an orderly close when it is dropped.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use leveret_core::Broker;
use leveret_net::tls::{CertificateRefused, TlsClient, TlsClientOptions};
use leveret_runtime::Supervisor;

use crate::{BrokerUri, EndpointError};

const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

pub(crate) struct BrokerStream {
    pub output: BytesMut,
    pub input: BytesMut,
    stream: Box<dyn Stream>,
    /// Keeps the TLS files watched while the connection is open.
    _tls: Option<TlsClient>,
    /// The size of the next read buffer. It grows under load, so that an idle link needs little memory.
    read_bytes: usize,
    /// The times to send a heartbeat, and the silence after which the peer counts as lost.
    heartbeats: Option<(Interval, Duration)>,
    silence: Duration,
    supervisor: Supervisor,
}

/// Adds the remedy to the error about an unknown CA.
fn handshake_error(error: std::io::Error) -> EndpointError {
    if CertificateRefused::find(&error).is_some_and(|refused| refused.unknown_issuer) {
        return EndpointError::Connection(format!(
            "{error}; give the CA in the URI's cacertfile, or in amqp_client.ssl_options.cacertfile"
        ));
    }
    error.into()
}

impl BrokerStream {
    pub async fn connect(
        node: &Broker,
        uri: &BrokerUri,
        defaults: &TlsClientOptions,
    ) -> Result<Self, EndpointError> {
        let (host, port) = uri
            .host
            .as_ref()
            .ok_or(EndpointError::Other("the URI names no host"))?;
        let stream = TcpStream::connect((host.as_str(), *port)).await?;
        stream.set_nodelay(true)?;
        let (stream, tls): (Box<dyn Stream>, _) = match uri
            .tls
            .as_ref()
            .map(|tls| tls.with_defaults(defaults, host))
        {
            Some(options) => {
                let tls = options.open_shared().await?;
                let connected = tls
                    .connect(options.server_name.as_deref().unwrap_or(host), stream)
                    .await;
                (Box::new(connected.map_err(handshake_error)?), Some(tls))
            }
            None => (Box::new(stream), None),
        };
        Ok(Self {
            output: BytesMut::new(),
            input: BytesMut::new(),
            stream,
            _tls: tls,
            read_bytes: READ_BYTES_MIN,
            heartbeats: None,
            silence: Duration::ZERO,
            supervisor: node.supervisor.clone(),
        })
    }

    /// An `interval` of zero turns heartbeats off.
    pub fn set_heartbeats(&mut self, interval: Duration, silence_max: Duration) {
        self.heartbeats = (!interval.is_zero()).then(|| {
            let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            (ticks, silence_max)
        });
    }

    /// Completes when more input has arrived.
    pub fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), EndpointError>> {
        if self.input.capacity() - self.input.len() < READ_BYTES_MIN / 4 {
            self.input.reserve(self.read_bytes);
        }
        let room = self.input.capacity() - self.input.len();
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
        if read == 0 {
            return Poll::Ready(Err(EndpointError::Connection(
                "the connection was closed".to_owned(),
            )));
        }
        self.silence = Duration::ZERO;
        self.read_bytes = if read == room {
            self.read_bytes * 2
        } else {
            read * 2
        }
        .clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        Poll::Ready(Ok(()))
    }

    /// Completes when all output has been written.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), EndpointError>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))? {
                0 => {
                    return Poll::Ready(Err(
                        std::io::Error::from(std::io::ErrorKind::WriteZero).into()
                    ));
                }
                written => self.output.advance(written),
            }
        }
        Pin::new(&mut self.stream)
            .poll_flush(cx)
            .map_err(Into::into)
    }

    /// Sends the heartbeats that are due. The peer's silence counts only while the endpoint `is_reading`.
    pub fn poll_heartbeats(
        &mut self,
        cx: &mut Context<'_>,
        is_reading: bool,
        put_heartbeat: fn(&mut BytesMut),
    ) -> Result<(), EndpointError> {
        while let Some((ticks, silence_max)) = &mut self.heartbeats
            && ticks.poll_tick(cx).is_ready()
        {
            self.silence += ticks.period() * u32::from(is_reading);
            if self.silence > *silence_max {
                return Err(EndpointError::Connection(
                    "the broker has missed its heartbeats".to_owned(),
                ));
            }
            if self.output.is_empty() {
                put_heartbeat(&mut self.output);
            }
        }
        Ok(())
    }
}

impl Drop for BrokerStream {
    /// Sends the remaining output in the background. Without their acks, messages would be forwarded again.
    fn drop(&mut self) {
        if self.output.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (mut stream, output) = (
            std::mem::replace(&mut self.stream, Box::new(tokio::io::empty())),
            self.output.split(),
        );
        let close = async move {
            stream.write_all(&output).await?;
            stream.flush().await?;
            // Closing with unread input would reset the connection, and the broker might discard the output.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        self.supervisor.spawn("endpoint close", async {
            drop(tokio::time::timeout(CLOSE_TIMEOUT, close).await)
        });
    }
}
