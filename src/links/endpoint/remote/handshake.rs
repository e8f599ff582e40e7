//! The client's side of the AMQP 0-9-1 handshake.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, Open, StartOk, TuneOk};

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable, Frame, Method};
use leveret_core::Broker;

use super::methods::short;
use super::socket::{FRAME_MAX, Incoming, Socket};
use super::{CONNECTION, refusal};
use crate::stream::BrokerStream;
use crate::{BrokerUri, EndpointError, UNEXPECTED_ANSWER};

/// The user name and password that RabbitMQ's client uses by default.
const DEFAULT_USER: &str = "guest";
/// The default of RabbitMQ's client. A broker requeues the deliveries of a lost connection after two of these intervals.
const DEFAULT_HEARTBEAT_S: u16 = 10;
const CAPABILITIES: [&str; 6] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "exchange_exchange_bindings",
    "publisher_confirms",
];

/// The results of a handshake.
#[derive(Clone)]
pub(super) struct Negotiated {
    pub server_properties: Arc<FieldTable>,
    pub frame_max: u32,
    pub channel_max: u16,
}

/// Connects, logs in and opens the URI's vhost.
pub(super) async fn connect(
    node: &Broker,
    uri: &BrokerUri,
    name: &str,
) -> Result<(Socket, Negotiated), EndpointError> {
    let mut socket = Socket::new(BrokerStream::connect(node, uri, &node.options.link_tls).await?);
    socket.output().extend_from_slice(b"AMQP\x00\x00\x09\x01");
    let start = next_method(&mut socket).await.map_err(|error| match error {
        EndpointError::Connection(text) => EndpointError::Connection(format!(
            "the server did not start an AMQP 0-9-1 handshake: {text}"
        )),
        other => other,
    });
    let AMQPMethod::Start(start) = start? else {
        return Err(UNEXPECTED_ANSWER);
    };
    let (user, password) = uri
        .login
        .as_ref()
        .map_or((DEFAULT_USER, DEFAULT_USER), |(user, password)| {
            (user, password)
        });
    let (mechanism, response) = match uri.external {
        true => ("EXTERNAL", String::new()),
        false => ("PLAIN", format!("\0{user}\0{password}")),
    };
    let capabilities = table(CAPABILITIES.map(|name| (name, AMQPValue::Boolean(true))));
    let client_properties = table([
        ("connection_name", long_string(name)),
        ("product", long_string(leveret_core::LINK_PRODUCT)),
        ("version", long_string(env!("CARGO_PKG_VERSION"))),
        ("capabilities", AMQPValue::FieldTable(capabilities)),
    ]);
    let start_ok = StartOk {
        client_properties,
        mechanism: mechanism.into(),
        response: response.into(),
        locale: "en_US".into(),
    };
    send_method(&mut socket, AMQPMethod::StartOk(start_ok));
    let AMQPMethod::Tune(tune) = next_method(&mut socket).await? else {
        return Err(UNEXPECTED_ANSWER);
    };
    let tune_ok = TuneOk {
        channel_max: lowest_limit([tune.channel_max, uri.channel_max.unwrap_or(0)]),
        frame_max: lowest_limit([tune.frame_max, uri.frame_max.unwrap_or(0), FRAME_MAX]),
        heartbeat: uri.heartbeat.unwrap_or(DEFAULT_HEARTBEAT_S),
    };
    socket.tune(tune_ok.heartbeat);
    let negotiated = Negotiated {
        server_properties: Arc::new(start.server_properties),
        frame_max: tune_ok.frame_max,
        channel_max: lowest_limit([tune_ok.channel_max, u16::MAX]),
    };
    send_method(&mut socket, AMQPMethod::TuneOk(tune_ok));
    let virtual_host = short(&uri.vhost)?;
    send_method(&mut socket, AMQPMethod::Open(Open { virtual_host }));
    match next_method(&mut socket).await? {
        AMQPMethod::OpenOk(_) => Ok((socket, negotiated)),
        _ => Err(UNEXPECTED_ANSWER),
    }
}

/// Returns the lowest of some limits, where 0 means none.
fn lowest_limit<T: Copy + Default + Ord, const N: usize>(limits: [T; N]) -> T {
    limits
        .into_iter()
        .filter(|limit| *limit != T::default())
        .min()
        .unwrap_or_default()
}

fn send_method(socket: &mut Socket, method: AMQPMethod) {
    socket.send(CONNECTION, &AMQPClass::Connection(method));
}

async fn next_method(socket: &mut Socket) -> Result<AMQPMethod, EndpointError> {
    loop {
        let incoming = poll_fn(|cx| match socket.poll_flush(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => socket.poll_frame(cx),
        });
        match incoming.await? {
            Incoming::Frame(Frame::Heartbeat { .. }) => {}
            Incoming::Frame(Frame::Method {
                method: Method::Other(method),
                ..
            }) => match *method {
                AMQPClass::Connection(AMQPMethod::Close(close)) => {
                    socket.acknowledge_close();
                    return Err(refusal(close.reply_code, close.reply_text.as_str()));
                }
                AMQPClass::Connection(method) => return Ok(method),
                _ => return Err(UNEXPECTED_ANSWER),
            },
            _ => return Err(UNEXPECTED_ANSWER),
        }
    }
}
