//! An endpoint on another broker. The AMQP client is lapin, and this file provides its transport.
//!
//! With TLS, lapin uses one end of a local socket pair, and a separate task relays the bytes through rustls. Frames are limited to
//! [`FRAME_MAX`], because lapin buffers 32 of them in each direction.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use async_compat::CompatExt;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, FuturesOrdered};
use futures_util::{FutureExt, StreamExt};
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions,
    BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions, QueueBindOptions,
    QueueDeclareOptions,
};
use lapin::tcp::AsyncTcpStream;
use lapin::uri::{
    AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo, SASLMechanism,
};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, Consumer, Event,
    PublisherConfirm,
};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use leveret_amqp::{FieldTable, Properties, RawProperties, ShortString};
use leveret_client::QueueDeclaration;
use leveret_core::{Broker, Publication};
use leveret_net::tls::{self, TlsClientOptions, build_client};
use leveret_runtime::socket_pair;

use super::endpoint::{BlockedProbe, DeclaredQueue, Delivery, PublishOutcome, Settle};
use super::error::ShovelError;
use super::uri::ShovelUri;

/// The maximum frame size in bytes. A message's properties must fit into one frame, so this is RabbitMQ's default.
const FRAME_MAX: u32 = 128 * 1024;
/// The user name and password that RabbitMQ's client uses by default.
const DEFAULT_USER: &str = "guest";

/// A connection to another broker. [`super::endpoint::Endpoint`] documents its methods.
pub(super) struct RemoteEndpoint {
    consumer: Option<Consumer>,
    /// Deliveries that were taken from the consumers when one replaced the other.
    buffered: VecDeque<Delivery>,
    /// `None` without publisher confirms.
    confirms: Option<FuturesOrdered<PublisherConfirm>>,
    /// The connection's events, once it publishes.
    events: BoxStream<'static, Event>,
    channel: Channel,
    connection: Connection,
}

impl RemoteEndpoint {
    /// Returns the negotiated maximum frame size.
    pub(super) fn frame_max(&self) -> u32 {
        self.connection.configuration().frame_max()
    }

    pub(super) async fn open(
        node: &Arc<Broker>,
        uri: &ShovelUri,
        (host, port): &(String, u16),
        name: &str,
    ) -> Result<Self, ShovelError> {
        let stream = match &uri.tls {
            None => TcpStream::connect((host.as_str(), *port)).await?,
            Some(tls) => connect_tls(node, host, *port, tls).await?,
        };
        stream.set_nodelay(true)?;
        let connection = handshake(uri, stream, name).await?;
        Ok(Self {
            consumer: None,
            buffered: VecDeque::new(),
            confirms: None,
            events: stream::empty().boxed(),
            channel: connection.create_channel().await?,
            connection,
        })
    }

    pub(super) async fn declare_queue(
        &mut self,
        declaration: QueueDeclaration,
    ) -> Result<DeclaredQueue, ShovelError> {
        let options = QueueDeclareOptions {
            passive: declaration.passive,
            durable: declaration.durable,
            exclusive: declaration.exclusive,
            auto_delete: declaration.auto_delete,
            nowait: false,
        };
        let (queue, arguments) = (declaration.queue.as_str().into(), declaration.arguments);
        let declared = self.channel.queue_declare(queue, options, arguments).await;
        // A failed declaration closes its channel.
        if declared.is_err()
            && declaration.passive
            && let Ok(channel) = self.connection.create_channel().await
        {
            self.channel = channel;
        }
        let queue = declared?;
        Ok(DeclaredQueue {
            name: queue.name().to_string(),
            ready: queue.message_count().into(),
        })
    }

    pub(super) async fn bind_queue(
        &mut self,
        queue: &str,
        exchange: &str,
        key: &str,
    ) -> Result<(), ShovelError> {
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let (queue, exchange, key) = (queue.into(), exchange.into(), key.into());
        let channel = &self.channel;
        Ok(channel
            .queue_bind(queue, exchange, key, options, arguments)
            .await?)
    }

    pub(super) async fn consume(
        &mut self,
        queue: &str,
        prefetch: u16,
        arguments: &FieldTable,
    ) -> Result<(), ShovelError> {
        let channel = &self.channel;
        if self.consumer.is_none() {
            channel
                .basic_qos(prefetch, BasicQosOptions::default())
                .await?;
        }
        let options = BasicConsumeOptions::default();
        let new = channel
            .basic_consume(queue.into(), "".into(), options, arguments.clone())
            .await?;
        let Some(mut old) = self.consumer.replace(new) else {
            return Ok(());
        };
        channel
            .basic_cancel(old.tag(), BasicCancelOptions::default())
            .await?;
        let mut arrived = Vec::new();
        while let Some(delivery) = old.next().await {
            arrived.push(from_lapin(delivery?));
        }
        while let Some(delivery) = self.try_next_delivery()? {
            arrived.push(delivery);
        }
        // The two consumers received messages alternately, so restore the delivery order.
        arrived.sort_unstable_by_key(|delivery| delivery.tag);
        self.buffered = arrived.into();
        Ok(())
    }

    pub(super) async fn cancel(&mut self) -> Result<(), ShovelError> {
        if let Some(tag) = self.consumer.as_ref().map(Consumer::tag) {
            self.channel
                .basic_cancel(tag, BasicCancelOptions::default())
                .await?;
        }
        Ok(())
    }

    pub(super) async fn next_delivery(&mut self) -> Result<Delivery, ShovelError> {
        if let Some(delivery) = self.buffered.pop_front() {
            return Ok(delivery);
        }
        let consumer = self
            .consumer
            .as_mut()
            .ok_or(ShovelError::ConsumerCancelled)?;
        let delivery = consumer
            .next()
            .await
            .ok_or(ShovelError::ConsumerCancelled)?;
        Ok(from_lapin(delivery?))
    }

    pub(super) fn try_next_delivery(&mut self) -> Result<Option<Delivery>, ShovelError> {
        self.next_delivery().now_or_never().transpose()
    }

    pub(super) async fn settle(&mut self, settle: Settle) -> lapin::Result<()> {
        let channel = &self.channel;
        let ack = |multiple| BasicAckOptions { multiple };
        let requeue = |multiple| BasicNackOptions {
            multiple,
            requeue: true,
        };
        match settle {
            Settle::Ack(tag) => channel.basic_ack(tag, ack(false)).await,
            Settle::AckThrough(tag) => channel.basic_ack(tag, ack(true)).await,
            Settle::Requeue(tag) => channel.basic_nack(tag, requeue(false)).await,
            Settle::RequeueAll => channel.basic_nack(0, requeue(true)).await,
        }
    }

    pub(super) async fn start_publishing(
        &mut self,
        confirms: bool,
    ) -> Result<BlockedProbe, ShovelError> {
        if confirms {
            self.channel
                .confirm_select(ConfirmSelectOptions::default())
                .await?;
            self.confirms = Some(FuturesOrdered::new());
        }
        self.events = self.connection.events_listener().boxed();
        let status = self.connection.status().clone();
        Ok(Box::new(move || status.blocked()))
    }

    pub(super) async fn publish(
        &mut self,
        messages: Vec<Publication>,
        mandatory: bool,
    ) -> lapin::Result<()> {
        let options = BasicPublishOptions {
            mandatory,
            ..BasicPublishOptions::default()
        };
        let mut sending = Vec::with_capacity(messages.len());
        for message in &messages {
            sending.push(self.channel.basic_publish(
                short_string(&message.exchange),
                short_string(&message.routing_key),
                options,
                &message.body,
                lapin_properties(&message.properties),
            ));
        }
        for sent in join_all(sending).await {
            let confirm = sent?;
            if let Some(confirms) = &mut self.confirms {
                confirms.push_back(confirm);
            }
        }
        Ok(())
    }

    pub(super) async fn next_outcomes(&mut self) -> Result<Vec<PublishOutcome>, ShovelError> {
        let mut none = FuturesOrdered::new();
        let confirms = self.confirms.as_mut().unwrap_or(&mut none);
        loop {
            tokio::select! {
                Some(first) = confirms.next() => {
                    let mut outcomes = vec![outcome(&first?)];
                    while let Some(Some(more)) = confirms.next().now_or_never() {
                        outcomes.push(outcome(&more?));
                    }
                    return Ok(outcomes);
                }
                Some(event) = self.events.next() => {
                    if let Event::Error(error) = event {
                        return Err(error.into());
                    }
                }
                else => return Err(ShovelError::Other("the connection to the destination has ended")),
            }
        }
    }

    /// The channel stays open until the end. A dropped channel closes itself, and the connection cannot be closed while it does.
    pub(super) async fn close(&mut self) -> Result<(), ShovelError> {
        Ok(self.connection.close(200, "finished shovel".into()).await?)
    }
}

fn outcome(confirmation: &Confirmation) -> PublishOutcome {
    match confirmation {
        Confirmation::Ack(Some(_)) => PublishOutcome::Returned,
        Confirmation::Nack(_) => PublishOutcome::Refused,
        Confirmation::Ack(None) | Confirmation::NotRequested => PublishOutcome::Confirmed,
    }
}

fn bytes(text: &ShortString) -> Bytes {
    Bytes::copy_from_slice(text.as_str().as_bytes())
}

/// lapin's strings must be UTF-8, so invalid sequences are replaced.
fn short_string(bytes: &[u8]) -> ShortString {
    ShortString::try_new(String::from_utf8_lossy(bytes).into_owned()).unwrap_or_default()
}

fn from_lapin(delivery: lapin::message::Delivery) -> Delivery {
    let message = Publication {
        exchange: bytes(&delivery.exchange),
        routing_key: bytes(&delivery.routing_key),
        properties: raw_properties(&delivery.properties),
        body: delivery.data.into(),
    };
    let tag = delivery.delivery_tag;
    Delivery { tag, message }
}

fn raw_properties(from: &BasicProperties) -> RawProperties {
    let text = |text: &Option<ShortString>| text.as_ref().map(bytes);
    let properties = Properties {
        content_type: text(from.content_type()),
        content_encoding: text(from.content_encoding()),
        headers: from.headers().clone(),
        delivery_mode: *from.delivery_mode(),
        priority: *from.priority(),
        correlation_id: text(from.correlation_id()),
        reply_to: text(from.reply_to()),
        expiration: text(from.expiration()),
        message_id: text(from.message_id()),
        timestamp: *from.timestamp(),
        kind: text(from.kind()),
        user_id: text(from.user_id()),
        app_id: text(from.app_id()),
        cluster_id: text(from.cluster_id()),
    };
    properties.encode()
}

fn lapin_properties(raw: &RawProperties) -> BasicProperties {
    type P = BasicProperties;
    fn set<T>(to: P, value: Option<T>, with: fn(P, T) -> P) -> P {
        value.into_iter().fold(to, with)
    }
    let text = |text: Option<Bytes>| text.as_deref().map(short_string);
    let (from, mut to) = (raw.decode(), P::default());
    to = set(to, text(from.content_type), P::with_content_type);
    to = set(to, text(from.content_encoding), P::with_content_encoding);
    to = set(to, from.headers, P::with_headers);
    to = set(to, from.delivery_mode, P::with_delivery_mode);
    to = set(to, from.priority, P::with_priority);
    to = set(to, text(from.correlation_id), P::with_correlation_id);
    to = set(to, text(from.reply_to), P::with_reply_to);
    to = set(to, text(from.expiration), P::with_expiration);
    to = set(to, text(from.message_id), P::with_message_id);
    to = set(to, from.timestamp, P::with_timestamp);
    to = set(to, text(from.kind), P::with_type);
    to = set(to, text(from.user_id), P::with_user_id);
    to = set(to, text(from.app_id), P::with_app_id);
    set(to, text(from.cluster_id), P::with_cluster_id)
}

async fn handshake(
    uri: &ShovelUri,
    stream: TcpStream,
    name: &str,
) -> Result<Connection, ShovelError> {
    let default_login = || (DEFAULT_USER.to_owned(), DEFAULT_USER.to_owned());
    let (username, password) = uri.login.clone().unwrap_or_else(default_login);
    let (host, port) = uri.host.clone().unwrap_or_default();
    let address = AMQPUri {
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority {
            userinfo: AMQPUserInfo { username, password },
            host,
            port,
        },
        vhost: uri.vhost.clone(),
        query: AMQPQueryString {
            frame_max: Some(uri.frame_max.unwrap_or(FRAME_MAX).min(FRAME_MAX)),
            channel_max: uri.channel_max,
            heartbeat: uri.heartbeat,
            connection_timeout: None,
            auth_mechanism: uri.external.then_some(SASLMechanism::External),
        },
    };
    let properties = ConnectionProperties::default().with_connection_name(name.into());
    let runtime = lapin::runtime::default_runtime()?;
    // lapin calls the connector only once, because its automatic recovery is off.
    let stream = Mutex::new(Some(stream));
    let connector = async move |_, _| {
        let stream = stream.lock().take();
        let stream = stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))?;
        Ok(AsyncTcpStream::Plain(stream.compat()))
    };
    Ok(Connection::connector(address, runtime, connector, properties).await?)
}

async fn connect_tls(
    node: &Arc<Broker>,
    host: &str,
    port: u16,
    options: &TlsClientOptions,
) -> Result<TcpStream, ShovelError> {
    let config = build_client(options)?;
    let server_name = options.server_name.as_deref().unwrap_or(host);
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let mut outer = tls::connect(Arc::new(config), server_name, stream).await?;
    let peer = format!("{host}:{port}");
    let (client, mut inner) = socket_pair().await?;
    node.supervisor.spawn("shovel tls", async move {
        // When either side closes, the socket pair closes and lapin notices.
        match tokio::io::copy_bidirectional(&mut inner, &mut outer).await {
            // In TLS 1.3, the other broker refuses a client certificate only after the handshake.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let error = tls::describe_error(&error);
                tracing::warn!(%peer, %error, "a shovel's TLS connection failed");
            }
            Err(error) => tracing::debug!(%peer, %error, "a shovel's TLS connection ended"),
            Ok(_) => {}
        }
    });
    Ok(client)
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::AMQPValue;

    #[test]
    fn every_property_survives_the_conversion_to_lapin_and_back() {
        let mut headers = FieldTable::default();
        headers.insert("number".into(), AMQPValue::LongInt(7));
        let all = Properties {
            content_type: Some("a".into()),
            content_encoding: Some("b".into()),
            headers: Some(headers),
            delivery_mode: Some(2),
            priority: Some(3),
            correlation_id: Some("c".into()),
            reply_to: Some("d".into()),
            expiration: Some("4".into()),
            message_id: Some("e".into()),
            timestamp: Some(5),
            kind: Some("f".into()),
            user_id: Some("g".into()),
            app_id: Some("h".into()),
            cluster_id: Some("i".into()),
        };
        for raw in [all.encode(), Properties::default().encode()] {
            assert_eq!(raw_properties(&lapin_properties(&raw)), raw);
        }
    }
}
