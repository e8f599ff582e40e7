//! The event loop of one AMQP connection. It moves bytes between the socket and the session, and requests from the session to the core.
//! All events are handled in [`AmqpConnection::drive`].
//!
//! The read buffer is bounded, and reading stops at [`OUTPUT_HIGH`] bytes of output or when the core applies back-pressure.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::Interest;

use leveret_base::{Clock, Millis, SystemClock};
use leveret_core::{ClientHandle, Endpoints, Principal};
use leveret_net::wire::{TlsView, UNREAD_COUNT_MAX, Wire};
use leveret_session::{Request, Session};
use leveret_transport::IncomingConnection;

use crate::AmqpServer;
use crate::login::{PendingLogin, pending_login};
use crate::socket::READ_BYTES_MIN;

/// Reading stops above this much unsent output.
const OUTPUT_HIGH: usize = 1024 * 1024;

/// A publisher that sends many small writes is read again at the connection's next event, or after this delay.
const READ_COALESCE_DELAY: Duration = Duration::from_millis(1);

/// A connection yields after reading this many bytes. The proposer that it woke runs on the same thread, so the disk would otherwise be
/// idle until the publisher's whole window has been read.
const YIELD_AFTER_BYTES: usize = 256 * 1024;

/// One AMQP 0-9-1 connection.
pub(crate) struct AmqpConnection {
    pub client: ClientHandle<Session>,
    pub tls: Option<Arc<TlsView>>,
    /// The login that is being checked.
    pub login: Option<PendingLogin>,
    /// The user, between login and `connection.open`. It is set from the start for a simulated client.
    pub user: Option<Principal>,
    pub input: BytesMut,
    /// The session did not want all of the input when it was last offered.
    pub input_refused: bool,
    pub read_bytes: usize,
    /// Bytes read since it last yielded. See [`YIELD_AFTER_BYTES`].
    pub read_since_yield: usize,
    /// The number of unread bytes in the socket at the last check.
    pub unread: usize,
    /// Whether the client sends many publishes in small writes. They would wait behind those in flight anyway, so they are left in the
    /// socket briefly and then taken in one read.
    pub sends_small_writes: bool,
    /// The time of the current event.
    pub now: Millis,
    /// The number of recent events in quick succession.
    pub busy_events: u8,
}

/// Runs a connection to its end. If `user` is given, the client's credentials are not checked.
pub(crate) async fn run(
    server: Arc<AmqpServer>,
    IncomingConnection {
        accepted,
        wire,
        endpoints,
        received,
    }: IncomingConnection,
    started: Millis,
    user: Option<Principal>,
) {
    let tls = wire.view(server.broker.access.load().name_from);
    let session = Session::new(server.session_config(tls.is_some()), started);
    let mut connection = AmqpConnection {
        client: ClientHandle::new(accepted, endpoints, session),
        tls,
        login: None,
        user,
        input_refused: !received.is_empty(),
        input: received,
        read_bytes: READ_BYTES_MIN,
        read_since_yield: 0,
        unread: 0,
        sends_small_writes: false,
        now: started,
        busy_events: 0,
    };
    connection.client.record_read(connection.input.len());
    let mut wire = Some(wire);
    let ended = connection.drive(&mut wire).await;
    // Boxed, so that an open connection does not reserve space for this future.
    Box::pin(finish(connection, wire, ended)).await;
}

async fn finish(mut connection: AmqpConnection, wire: Option<Wire>, ended: CloseCause) {
    connection.log_close(&ended);
    let Some(wire) = wire else {
        return connection.client.close().await;
    };
    match (ended, connection.session().linger()) {
        (CloseCause::Closed, Some(limit)) => {
            let stopped = connection.client.broker().supervisor.stopped();
            let linger = async {
                tokio::select! {
                    () = wire.linger() => {}
                    () = tokio::time::sleep(Duration::from_millis(limit.0)) => {}
                    () = stopped => {}
                }
            };
            tokio::join!(connection.client.close(), linger);
            return;
        }
        (CloseCause::Unresponsive, _) => wire.reset(),
        _ => wire.close(),
    }
    connection.client.close().await;
}

/// The reason that the connection's loop ended.
#[derive(Debug)]
enum CloseCause {
    /// Both sides completed the close handshake.
    Closed,
    /// The client closed the socket, or it broke.
    Lost(Option<io::Error>),
    /// The client neither reads nor sends anything.
    Unresponsive,
}

impl AmqpConnection {
    #[inline]
    pub(crate) fn session(&mut self) -> &mut Session {
        self.client.frontend()
    }

    /// Runs until the connection ends. `socket` is then empty if an error has closed it.
    async fn drive(&mut self, socket: &mut Option<Wire>) -> CloseCause {
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut armed = None;
        let mut stop_requested = false;
        let mut is_readable = false;
        while let Some(wire) = socket {
            self.begin_event();
            if std::mem::take(&mut is_readable) {
                match self.read(wire) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => return CloseCause::Lost(Some(error)),
                }
            }
            if self.session().is_abandoned() {
                return CloseCause::Unresponsive;
            }
            if self.client.is_stopping() && !std::mem::replace(&mut stop_requested, true) {
                self.session().stop();
            }
            self.step();
            match self.write(wire) {
                // The output has room again, so the work that waited for it goes first.
                Ok(true) if self.can_resume() => continue,
                Ok(_) => {}
                Err(error) => return CloseCause::Lost(Some(error)),
            }
            if self.read_since_yield >= YIELD_AFTER_BYTES {
                self.read_since_yield = 0;
                tokio::task::yield_now().await;
            }
            let output_empty = self.session().output().is_empty() && !wire.has_pending_output();
            if self.session().is_closed() && output_empty {
                return CloseCause::Closed;
            }
            self.session()
                .note_unsent(!output_empty, || SystemClock.now());
            let due = self.session().poll_timeout();
            if due != armed {
                armed = due;
                let wait = due.map_or(3_600_000, |due| due.since(SystemClock.now()).0);
                timer
                    .as_mut()
                    .reset(tokio::time::Instant::now() + Duration::from_millis(wait));
            }
            let may_read = !self.client.is_backpressured()
                && self.login.is_none()
                && self.session().wants_input()
                && !self.session().is_closed()
                && self.session().output().len() < OUTPUT_HIGH;
            self.release_small_buffers();
            let coalesce_reads =
                std::mem::take(&mut self.sends_small_writes) && self.client.recent_publishes() > 0;
            if coalesce_reads && output_empty {
                let Some(wire) = socket.take() else { break };
                let event = async {
                    _ = tokio::time::timeout(READ_COALESCE_DELAY, self.client.ready()).await
                };
                match wire.unwatched_during(event).await {
                    Ok(wire) => *socket = Some(wire),
                    Err(error) => return CloseCause::Lost(Some(error)),
                }
                continue;
            }
            let interest = match (may_read, output_empty) {
                (true, true) => Some(Interest::READABLE),
                (true, false) => Some(Interest::READABLE | Interest::WRITABLE),
                (false, false) => Some(Interest::WRITABLE),
                (false, true) => None,
            };
            let is_blocked = self.session().is_blocked();
            tokio::select! {
                ready = wire.ready(interest) => match ready {
                    Ok(ready) => is_readable = ready.is_readable() && may_read,
                    Err(error) => return CloseCause::Lost(Some(error)),
                },
                () = self.client.ready() => {}
                result = pending_login(&mut self.login) => self.finish_login_step(result),
                () = wire.peer_closed(), if is_blocked => return CloseCause::Lost(None),
                () = &mut timer => {
                    armed = None;
                    let now = SystemClock.now();
                    // While the socket is not read, newly arrived bytes still show that the client is alive.
                    if !may_read {
                        let before = std::mem::replace(&mut self.unread, wire.unread());
                        if self.unread > before || self.unread == UNREAD_COUNT_MAX {
                            self.session().note_received(now);
                        }
                    }
                    self.session().handle_timeout(now);
                    self.release_large_buffers();
                    timer.as_mut().reset(tokio::time::Instant::now() + Duration::from_secs(3_600));
                }
            }
        }
        CloseCause::Lost(None)
    }

    /// Does all that can be done without waiting.
    fn step(&mut self) {
        self.client.drain();
        self.handle_requests();
        if self.input_refused && self.wants_input() {
            self.process_input(self.now);
        }
        self.session().flush_confirms();
        self.client.flush();
        self.session().flush_confirms();
        self.client.report_statistics();
    }

    /// Returns whether an earlier request has to end before the next can start.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.client.is_paused() || self.login.is_some()
    }

    /// Passes the session's requests to the core, until one has to wait. Returns whether there was any.
    pub(crate) fn handle_requests(&mut self) -> bool {
        let mut handled = false;
        while !self.is_paused()
            && let Some(request) = self.session().poll_request()
        {
            handled = true;
            match request {
                Request::Channel(channel, request) => self.client.request(channel, request),
                Request::Login {
                    mechanism,
                    credentials,
                } => self.start_login(mechanism, credentials),
                Request::Open { vhost } => self.start_open(vhost),
                Request::UpdateSecret { secret } => self.update_secret(secret),
                Request::CloseConnection => self.client.release(),
            }
        }
        handled
    }

    fn log_close(&mut self, end: &CloseCause) {
        let Endpoints { peer, local } = self.client.endpoints();
        let (user, vhost) = (self.client.user().to_string(), self.client.vhost());
        let endpoints = format!("{peer} -> {local}, vhost: '{vhost}', user: '{user}'");
        let session = self.session();
        let name = session.name();
        match end {
            CloseCause::Closed => tracing::info!(name, "closing AMQP connection ({endpoints})"),
            CloseCause::Lost(_) if user.is_empty() => {
                tracing::debug!(%peer, "client left before it logged in")
            }
            CloseCause::Lost(None) if session.close_reason().is_none() => {
                tracing::warn!(
                    name,
                    "closing AMQP connection ({endpoints}): client unexpectedly closed TCP connection"
                );
            }
            // Many clients close their socket instead of answering the broker's `connection.close`.
            CloseCause::Unresponsive | CloseCause::Lost(None) => {
                let reason = session.close_reason().unwrap_or_default();
                tracing::warn!(name, "closing AMQP connection ({endpoints}): {reason}");
            }
            CloseCause::Lost(Some(error)) => {
                tracing::warn!(name, %error, "closing AMQP connection ({endpoints})");
            }
        }
    }
}
