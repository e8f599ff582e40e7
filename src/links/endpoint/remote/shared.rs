//! A connection to another broker that many endpoints share, each with one channel.
//!
//! A task owns the socket, and always reads it, so that no endpoint holds up another. Each endpoint's prefetch bounds its input.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, channel, connection};
use bytes::BytesMut;
use futures_util::FutureExt;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::Instant;

use leveret_amqp::{Frame, Method};
use leveret_base::ChannelId;
use leveret_core::Broker;

use super::handshake::{self, Negotiated};
use super::socket::{Incoming, Socket};
use super::{methods, refusal};
use crate::{BrokerUri, EndpointError};

/// After a failure to connect, further endpoints get the same error for this long.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
const CLOSED: EndpointError = EndpointError::Other("the connection was closed");

type Input = Result<Incoming, EndpointError>;

/// An endpoint's request to the connection's task.
enum ChannelOrder {
    Reserve(mpsc::UnboundedSender<Input>, oneshot::Sender<ChannelId>),
    /// The sender is dropped when these frames have been written.
    Write(ChannelId, BytesMut, oneshot::Sender<()>),
    Close(ChannelId),
}

#[derive(Clone)]
pub(super) struct OpenConnection {
    orders: mpsc::UnboundedSender<ChannelOrder>,
    pub negotiated: Negotiated,
    /// Whether the broker blocks the connection.
    pub blocked: Arc<AtomicBool>,
    /// The number of body frames that all channels of the connection have received.
    pub body_frames: Arc<AtomicU64>,
}

/// A connection that its first endpoint opens, and that the next one opens again after a failure. It closes when this value and all its
/// endpoints have been dropped.
pub struct SharedConnection {
    /// The broker and the vhost.
    pub uri: BrokerUri,
    name: String,
    current: parking_lot::Mutex<Option<OpenConnection>>,
    /// The last failure to connect. It is locked during an attempt.
    failure: Mutex<Option<(Instant, EndpointError)>>,
}

impl SharedConnection {
    /// `name` is the client-provided connection name.
    #[must_use]
    pub fn new(uri: BrokerUri, name: &str) -> Arc<Self> {
        Arc::new(Self {
            uri,
            name: name.to_owned(),
            current: None.into(),
            failure: Mutex::default(),
        })
    }

    /// Returns the number of channels that the broker allows, or `None` unless the connection is open.
    #[must_use]
    pub fn channel_max(&self) -> Option<u16> {
        self.open().map(|open| open.negotiated.channel_max)
    }

    fn open(&self) -> Option<OpenConnection> {
        self.current
            .lock()
            .clone()
            .filter(|open| !open.orders.is_closed())
    }

    pub(super) async fn connect(&self, node: &Broker) -> Result<OpenConnection, EndpointError> {
        let mut failure = self.failure.lock().await;
        if let Some(open) = self.open() {
            return Ok(open);
        }
        if let Some((_, error)) = failure
            .as_ref()
            .filter(|(at, _)| at.elapsed() < RECONNECT_DELAY)
        {
            return Err(error.clone());
        }
        let opened = handshake::connect(node, &self.uri, &self.name).await;
        let (socket, negotiated) =
            opened.inspect_err(|error| *failure = Some((Instant::now(), error.clone())))?;
        let (orders, received) = mpsc::unbounded_channel();
        let open = OpenConnection {
            orders,
            negotiated,
            blocked: Arc::default(),
            body_frames: Arc::default(),
        };
        let task = Multiplexer {
            socket,
            orders: received,
            channels: BTreeMap::new(),
            channel_max: open.negotiated.channel_max,
            writers: Vec::new(),
            blocked: Arc::clone(&open.blocked),
            body_frames: Arc::clone(&open.body_frames),
        };
        node.supervisor.spawn("shared connection", task.run());
        *self.current.lock() = Some(open.clone());
        Ok(open)
    }
}

impl OpenConnection {
    /// Reserves a channel, which the caller must open.
    pub async fn reserve_channel(&self) -> Result<SharedChannel, EndpointError> {
        let ((sender, input), (reply, id)) = (mpsc::unbounded_channel(), oneshot::channel());
        self.orders
            .send(ChannelOrder::Reserve(sender, reply))
            .map_err(|_| CLOSED)?;
        let id = id
            .await
            .map_err(|_| EndpointError::Other("the connection has no free channel"))?;
        Ok(SharedChannel {
            id,
            output: BytesMut::new(),
            orders: self.orders.clone(),
            input,
            written: None,
        })
    }
}

/// One endpoint's side of a shared connection. Dropping it sends its output, and closes the channel.
pub(super) struct SharedChannel {
    pub id: ChannelId,
    pub output: BytesMut,
    orders: mpsc::UnboundedSender<ChannelOrder>,
    input: mpsc::UnboundedReceiver<Input>,
    written: Option<oneshot::Receiver<()>>,
}

impl SharedChannel {
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Input> {
        self.input
            .poll_recv(cx)
            .map(|input| input.unwrap_or(Err(CLOSED)))
    }

    fn send_output(&mut self) {
        if !self.output.is_empty() {
            let (sender, written) = oneshot::channel();
            // A failure arrives as input.
            drop(self.orders.send(ChannelOrder::Write(
                self.id,
                std::mem::take(&mut self.output),
                sender,
            )));
            self.written = Some(written);
        }
    }

    /// Completes when all output has been written.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.send_output();
        if let Some(written) = &mut self.written {
            _ = ready!(written.poll_unpin(cx));
            self.written = None;
        }
        Poll::Ready(())
    }

    /// Closes the channel after its output. The broker's answer arrives as input.
    pub fn close(&mut self) {
        self.send_output();
        drop(self.orders.send(ChannelOrder::Close(self.id)));
    }
}

impl Drop for SharedChannel {
    fn drop(&mut self) {
        self.close();
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChannelStage {
    Reserved,
    Open,
    Closing,
    Closed,
}

struct Multiplexer {
    socket: Socket,
    orders: mpsc::UnboundedReceiver<ChannelOrder>,
    channels: BTreeMap<u16, (ChannelStage, mpsc::UnboundedSender<Input>)>,
    channel_max: u16,
    writers: Vec<oneshot::Sender<()>>,
    blocked: Arc<AtomicBool>,
    body_frames: Arc<AtomicU64>,
}

impl Multiplexer {
    async fn run(mut self) {
        if let Err(error) = poll_fn(|cx| self.poll(cx)).await {
            self.orders.close();
            self.channels
                .values()
                .for_each(|(_, input)| drop(input.send(Err(error.clone()))));
        }
    }

    /// Completes when nobody uses the connection any more.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), EndpointError>> {
        // The last orders of a dropped endpoint must be handled before its channel's number is used again.
        let unused: Vec<u16> = self
            .channels
            .iter()
            .filter_map(|(id, (_, input))| input.is_closed().then_some(*id))
            .collect();
        let mut reservations = Vec::new();
        loop {
            match tokio::task::unconstrained(poll_fn(|cx| self.orders.poll_recv(cx))).poll_unpin(cx)
            {
                Poll::Ready(Some(ChannelOrder::Reserve(input, reply))) => {
                    reservations.push((input, reply))
                }
                Poll::Ready(Some(ChannelOrder::Write(id, frames, written))) => {
                    self.write(id, &frames, written)
                }
                Poll::Ready(Some(ChannelOrder::Close(id))) => self.close(id),
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending => break,
            }
        }
        self.channels
            .retain(|id, (stage, _)| *stage == ChannelStage::Closing || !unused.contains(id));
        for (input, reply) in reservations {
            if let Some(id) = (1..=self.channel_max).find(|id| !self.channels.contains_key(id)) {
                self.channels.insert(id, (ChannelStage::Reserved, input));
                _ = reply.send(ChannelId(id));
            }
        }
        // Writing comes first, because a busy broker could keep the reads going.
        self.flush(cx)?;
        while let Poll::Ready(incoming) = self.socket.poll_frame(cx) {
            self.receive(incoming?)?;
        }
        self.socket.poll_heartbeats(cx, true)?;
        self.flush(cx)?;
        Poll::Pending
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Result<(), EndpointError> {
        if self.socket.poll_flush(cx)?.is_ready() {
            self.writers.clear();
        }
        Ok(())
    }

    /// Discards the frames of a closed channel, over which the broker would close the whole connection.
    fn write(&mut self, id: ChannelId, frames: &[u8], written: oneshot::Sender<()>) {
        if let Some((stage @ (ChannelStage::Reserved | ChannelStage::Open), _)) =
            self.channels.get_mut(&id.0)
        {
            *stage = ChannelStage::Open;
            self.socket.output().extend_from_slice(frames);
            self.writers.push(written);
        }
    }

    fn close(&mut self, id: ChannelId) {
        if let Some((stage @ ChannelStage::Open, _)) = self.channels.get_mut(&id.0) {
            *stage = ChannelStage::Closing;
            let close = channel::Close {
                reply_code: 200,
                ..channel::Close::default()
            };
            self.socket
                .send(id, &AMQPClass::Channel(channel::AMQPMethod::Close(close)));
        }
    }

    fn receive(&mut self, incoming: Incoming) -> Result<(), EndpointError> {
        let id = incoming.channel();
        self.body_frames.fetch_add(
            matches!(incoming, Incoming::Frame(Frame::Body { .. })).into(),
            Ordering::Relaxed,
        );
        let mut channel = self.channels.get_mut(&id.0);
        if let Incoming::Frame(Frame::Method {
            method: Method::Other(method),
            ..
        }) = &incoming
        {
            match (&**method, &mut channel) {
                (AMQPClass::Connection(connection::AMQPMethod::Close(close)), _) => {
                    self.socket.acknowledge_close();
                    return Err(refusal(close.reply_code, close.reply_text.as_str()));
                }
                (AMQPClass::Connection(method), _) => self.blocked.store(
                    matches!(method, connection::AMQPMethod::Blocked(_)),
                    Ordering::Relaxed,
                ),
                (AMQPClass::Channel(channel::AMQPMethod::Close(_)), Some((stage, _))) => {
                    self.socket.send(id, &methods::channel_close_ok());
                    // If both sides have closed the channel at once, the broker's answer is still to come.
                    if *stage == ChannelStage::Open {
                        *stage = ChannelStage::Closed;
                    }
                }
                (AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)), Some((stage, _))) => {
                    *stage = ChannelStage::Closed
                }
                _ => {}
            }
        }
        if let Some((_, input)) = channel {
            drop(input.send(Ok(incoming)));
        }
        Ok(())
    }
}
