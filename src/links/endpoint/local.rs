//! An endpoint in this cluster. It uses the core's client API from its user's task, without a socket.

use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use parking_lot::Mutex;

use leveret_amqp::value::{long_string, table};
use leveret_base::{BrokerError, ErrorCode};
use leveret_client::{ChannelRequest, Credentials};
use leveret_core::{
    Broker, ClientHandle, ConnectionInfo, Endpoints, LoginRequest, LoginTransport, Principal,
};

use super::inbox::{Confirms, Inbox};
use super::local_channel::{CHANNEL, LocalChannel};
use super::{BrokerUri, EndpointError, Outgoing, Settle};

const MECHANISM: &str = "PLAIN";
const LOGIN_REFUSED: &str =
    "Login was refused using authentication mechanism PLAIN. For details see the broker logfile.";

static PORTS_IN_USE: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// The port number that makes the name of a local connection unique: `127.0.0.1:PORT -> 127.0.0.1:0`. No socket is bound to it, and no
/// network connection has the server port 0.
struct NominalPort(u16);

impl NominalPort {
    /// Starts at a random number, so that a restarted endpoint or one on another node rarely repeats a name.
    fn reserve() -> Option<Self> {
        let start = rand::random_range(1..=u16::MAX);
        let mut in_use = PORTS_IN_USE.lock();
        let mut ports = (start..=u16::MAX).chain(1..start);
        ports.find(|port| in_use.insert(*port)).map(Self)
    }

    fn endpoints(&self) -> Endpoints {
        Endpoints {
            peer: (Ipv4Addr::LOCALHOST, self.0).into(),
            local: (Ipv4Addr::LOCALHOST, 0).into(),
        }
    }
}

impl Drop for NominalPort {
    fn drop(&mut self) {
        PORTS_IN_USE.lock().remove(&self.0);
    }
}

/// A connection to this cluster. [`super::Endpoint`] documents its methods.
pub(super) struct LocalEndpoint {
    /// `None` only while the endpoint is dropped.
    connection: Option<(ClientHandle<LocalChannel>, NominalPort)>,
    /// Requests that wait for the answer to an earlier one.
    requests: VecDeque<ChannelRequest>,
    /// Messages that wait until the core allows publishing.
    unsent: VecDeque<Outgoing>,
}

/// Returns the user that the URI names, or the operator if it has no credentials.
async fn log_in(
    node: &Broker,
    uri: &BrokerUri,
    peer: SocketAddr,
) -> Result<Principal, BrokerError> {
    let Some((user, password)) = uri.login.clone() else {
        return Ok(Principal::operator());
    };
    let request = LoginRequest {
        transport: LoginTransport::Connection,
        mechanism: MECHANISM,
        credentials: Credentials::Password {
            user,
            password: password.into(),
        },
        peer,
        tls: None,
        vhost: None,
        client_id: None,
    };
    let user = node.login(request).await;
    user.map_err(|_| BrokerError::new(ErrorCode::AccessRefused, LOGIN_REFUSED))
}

fn connection_info(name: &str) -> ConnectionInfo {
    let properties = table([
        ("connection_name", long_string(name)),
        ("product", long_string(leveret_core::LINK_PRODUCT)),
    ]);
    ConnectionInfo {
        protocol: "AMQP 0-9-1",
        name: name.to_owned(),
        mechanism: MECHANISM.to_owned(),
        properties: Arc::new(properties),
        ..ConnectionInfo::default()
    }
}

impl LocalEndpoint {
    pub(super) async fn open(
        node: &Arc<Broker>,
        uri: &BrokerUri,
        name: &str,
    ) -> Result<Self, EndpointError> {
        let port =
            NominalPort::reserve().ok_or(EndpointError::Other("too many local connections"))?;
        let endpoints = port.endpoints();
        let user = log_in(node, uri, endpoints.peer).await?;
        node.await_vhost_decision(&user, &uri.vhost).await;
        let client =
            ClientHandle::new(node.accept_connection(), endpoints, LocalChannel::default());
        let mut endpoint = Self {
            connection: Some((client, port)),
            requests: VecDeque::new(),
            unsent: VecDeque::new(),
        };
        let info = connection_info(name);
        endpoint.client().open(user, &uri.vhost, info)?;
        Ok(endpoint)
    }

    fn client(&mut self) -> &mut ClientHandle<LocalChannel> {
        match &mut self.connection {
            Some((client, _)) => client,
            None => unreachable!("only `drop` takes the connection"),
        }
    }

    fn channel(&mut self) -> &mut LocalChannel {
        self.client().frontend()
    }

    pub(super) fn inbox(&mut self) -> &mut Inbox {
        &mut self.channel().inbox
    }

    pub(super) fn cluster_name(&mut self) -> String {
        self.client().broker().cluster_name()
    }

    pub(super) fn step(&mut self) {
        // A busy endpoint may never wait, but it must still notice alarms and the commands of the management API.
        self.client().ready().now_or_never();
        self.client().drain();
        self.send_settlements();
        self.send_publishes();
        loop {
            self.start_request();
            self.client().flush();
            if self.requests.is_empty() || self.channel().awaits_answer {
                break;
            }
        }
        self.client().report_statistics();
    }

    pub(super) async fn ready(&mut self) {
        self.client().ready().await;
    }

    fn send_settlements(&mut self) {
        let settlements = std::mem::take(&mut self.channel().settlements);
        if !settlements.is_empty() {
            let request = ChannelRequest::Settle(settlements);
            self.client().request(CHANNEL, request);
        }
    }

    fn send_publishes(&mut self) {
        while self.client().can_publish()
            && self.inbox().failure.is_none()
            && let Some(Outgoing {
                message,
                mandatory,
                link,
            }) = self.unsent.pop_front()
        {
            let number = self.inbox().confirms.as_mut().map(Confirms::add);
            if let Err(error) = self
                .client()
                .forward(CHANNEL, message, mandatory, number, link)
            {
                self.inbox().fail(error);
            }
        }
        let blocked = !self.unsent.is_empty() && self.channel().publishing_forbidden;
        self.inbox().blocked.store(blocked, Ordering::Relaxed);
    }

    fn start_request(&mut self) {
        if self.channel().awaits_answer {
            return;
        }
        let Some(request) = self.requests.pop_front() else {
            return;
        };
        self.channel().awaits_answer = true;
        if let ChannelRequest::Consume(consume) = &request {
            self.channel().prefetch = consume.prefetch;
        }
        match request {
            ChannelRequest::Close => self.client().release(),
            request => self.client().request(CHANNEL, request),
        }
    }

    pub(super) fn send(&mut self, request: ChannelRequest) {
        self.requests.push_back(request);
    }

    pub(super) fn settle(&mut self, settle: Settle) {
        self.channel().settle(settle);
    }

    pub(super) fn publish(&mut self, messages: impl IntoIterator<Item = Outgoing>) {
        self.unsent.extend(messages);
    }

    pub(super) fn has_unsent(&self) -> bool {
        let connection = self.connection.as_ref();
        !self.unsent.is_empty() || connection.is_some_and(|(client, _)| client.is_paused())
    }
}

impl Drop for LocalEndpoint {
    fn drop(&mut self) {
        // Without their acks, messages that the destination has confirmed would be forwarded again.
        self.send_settlements();
        let Some((client, port)) = self.connection.take() else {
            return;
        };
        let Endpoints { peer, local } = client.endpoints();
        let (vhost, user) = (client.vhost(), client.user());
        if !vhost.is_empty() {
            tracing::info!(
                "closing internal connection ({peer} -> {local}, vhost: '{vhost}', user: '{user}')"
            );
        }
        // The cleanup waits for the broker sets, which must not delay a status or a restart.
        let node = Arc::clone(client.broker());
        node.supervisor.spawn("endpoint close", async move {
            client.close().await;
            drop(port);
        });
    }
}
