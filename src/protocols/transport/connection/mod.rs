//! The event loop of one MQTT or STOMP connection. It moves bytes between the socket and the session, and requests from the session to the
//! core.
//!
//! The socket is read only when the session needs more input, so the input buffer holds at most one packet and one read. An idle
//! connection has no buffers. What a client sent before it closed its socket is still handled.

mod login;

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::Interest;
use tokio::time::{Instant, sleep_until, timeout};

use leveret_client::FailedOperation;
use leveret_core::{ClientHandle, Endpoints, Principal};
use leveret_net::wire::Wire;
use leveret_runtime::BoxedTask;

use self::login::LoginStep;
use crate::websocket::put_close;
use crate::{
    AcceptedUpgrade, CloseCode, IncomingConnection, ProtocolSession, SessionPublish, SessionRequest,
};

/// The bounds of the read size. It grows while reads fill the buffer.
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;
/// Reading and parsing stop above this much unsent output.
const OUTPUT_HIGH: usize = 1024 * 1024;
/// A connection yields after reading this many bytes, so that the disk works while it keeps reading.
const YIELD_AFTER_BYTES: usize = 256 * 1024;
/// The time for sending the last output of a session that has ended, and for the client to close its socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const LAST_TASK_DELAY_MAX: Duration = Duration::from_millis(200);
/// The time for handling the last input of a client that has left.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const NO_DEADLINE: Duration = Duration::from_secs(3600);

enum Completion<R> {
    Login(Box<LoginStep>),
    Task(R),
}

/// Starts one of a protocol's own tasks.
type StartTask<S, C> = fn(
    &C,
    &mut ClientHandle<S>,
    <S as ProtocolSession>::Task,
) -> BoxedTask<<S as ProtocolSession>::TaskResult>;

struct SessionConnection<S: ProtocolSession, C> {
    client: ClientHandle<S>,
    wire: Wire,
    websocket: Option<Box<AcceptedUpgrade>>,
    input: BytesMut,
    /// The user, between the two halves of a login.
    user: Option<Principal>,
    read_bytes: usize,
    read_since_yield: usize,
    context: C,
    start_task: StartTask<S, C>,
    tasks: Vec<BoxedTask<Completion<S::TaskResult>>>,
    last_received: Instant,
    last_sent: Instant,
    /// The end of the time for the login, or for closing.
    deadline: Option<Instant>,
    /// Whether nothing more will be read.
    is_lost: bool,
    is_closing: bool,
}

/// Runs a connection to its end. `start_task` performs the session's own tasks. `finish` gets the session when it has ended, and returns
/// work that runs while the connection's resources are released.
pub fn run_session<S: ProtocolSession, C: Send + 'static>(
    incoming: IncomingConnection,
    (mut session, websocket): (S, Option<AcceptedUpgrade>),
    login_timeout: Duration,
    (context, start_task): (C, StartTask<S, C>),
    finish: fn(&C, &mut ClientHandle<S>) -> Option<BoxedTask>,
) -> BoxedTask {
    let now = Instant::now();
    session.io().output.prefers_text = websocket.as_ref().map(|upgrade| upgrade.prefers_text);
    // The state has an allocation of its own. Inside the future, it would take its space twice.
    let mut connection = Box::new(SessionConnection {
        client: ClientHandle::new(incoming.accepted, incoming.endpoints, session),
        wire: incoming.wire,
        websocket: websocket.map(Box::new),
        input: incoming.received,
        user: None,
        read_bytes: READ_BYTES_MIN,
        read_since_yield: 0,
        context,
        start_task,
        tasks: Vec::new(),
        last_received: now,
        last_sent: now,
        deadline: Some(now + login_timeout),
        is_lost: false,
        is_closing: false,
    });
    Box::pin(async move {
        connection.decode_websocket();
        connection.drive().await;
        connection.log_close();
        let last_task = finish(&connection.context, &mut connection.client);
        connection.close(last_task).await;
    })
}

impl<S: ProtocolSession, C: Send + 'static> SessionConnection<S, C> {
    fn session(&mut self) -> &mut S {
        self.client.frontend()
    }

    async fn drive(&mut self) {
        let mut timer = std::pin::pin!(sleep_until(Instant::now()));
        loop {
            self.step();
            let had_room = self.session().has_room();
            self.write();
            let io = self.session().io();
            let resumes = io.budget.has_deferred_work() && io.output.bytes.len() < OUTPUT_HIGH;
            if resumes {
                self.read_since_yield = 0;
                tokio::task::yield_now().await;
            }
            if !had_room
                && self.session().has_room()
                && (self.client.has_pending_output() || self.session().has_pending_output())
            {
                continue;
            }
            if self.read_since_yield >= YIELD_AFTER_BYTES {
                self.read_since_yield = 0;
                tokio::task::yield_now().await;
            }
            let (is_backpressured, is_paused) =
                (self.client.is_backpressured(), self.client.is_paused());
            let io = self.client.frontend().io();
            let has_output =
                !self.is_lost && (!io.output.bytes.is_empty() || self.wire.has_pending_output());
            if (self.is_closing && !has_output)
                || (self.is_lost && io.needs_input && io.is_settled && !is_paused)
            {
                return;
            }
            let waits_for_client =
                io.needs_input && !is_backpressured && !self.is_lost && !self.is_closing;
            let may_read = waits_for_client && io.output.bytes.len() < OUTPUT_HIGH;
            let interest = match (may_read, has_output) {
                (true, true) => Some(Interest::READABLE | Interest::WRITABLE),
                (true, false) => Some(Interest::READABLE),
                (false, true) => Some(Interest::WRITABLE),
                (false, false) => None,
            };
            self.release_buffers();
            // The timer may fire early. That is cheaper than resetting it for every packet.
            let due = self.next_deadline();
            if due < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due);
            }
            let is_blocked = self.session().is_blocked();
            tokio::select! {
                ready = self.wire.ready(interest) => match ready {
                    Ok(ready) if ready.is_readable() && may_read => self.read(),
                    Ok(_) => {}
                    Err(_) => self.lose(),
                },
                () = self.client.ready() => {}
                () = std::future::ready(()), if resumes => {}
                completion = next_completion(&mut self.tasks) => match completion {
                    Completion::Login(step) => self.finish_login_step(*step),
                    Completion::Task(result) => self.session().task_done(result),
                },
                () = peer_closed(&self.wire, is_blocked) => return,
                () = &mut timer => {
                    // A client is not silent while the broker refuses to read from it.
                    if !waits_for_client && self.client.frontend().has_room() {
                        self.last_received = Instant::now();
                    }
                    if !self.handle_timer() {
                        return;
                    }
                }
            }
        }
    }

    /// Does all that can be done without waiting, within the budget of one turn.
    fn step(&mut self) {
        // This comes before the deliveries, so that their output cannot starve the client's requests.
        let io = self.session().io();
        if io.output.bytes.len() < OUTPUT_HIGH {
            io.budget.renew();
        } else {
            io.budget.withhold();
        }
        if self.client.is_stopping() && !self.is_closing {
            self.session().stop();
        }
        self.client.drain();
        // A flush may answer requests at once, and so allow further ones.
        loop {
            self.start_requests();
            self.client.flush();
            if !self.start_requests() {
                break;
            }
        }
        self.session().flush_output();
        self.client.report_statistics();
        let io = self.client.frontend().io();
        if let Some((_, code)) = io.closed.as_ref().filter(|_| !self.is_closing) {
            (self.is_closing, self.deadline) = (true, Some(Instant::now() + CLOSE_TIMEOUT));
            if self.websocket.is_some() {
                put_close(&mut io.output.bytes, *code);
            }
        }
    }

    /// Passes the session's requests on, until one has to wait. Returns whether there was any.
    fn start_requests(&mut self) -> bool {
        let mut started = false;
        while !self.client.is_paused()
            && let Some(request) = self.client.frontend().poll_request(&mut self.input)
        {
            started = true;
            match request {
                SessionRequest::Channel(channel, request) => self.client.request(channel, request),
                SessionRequest::Publish(
                    channel,
                    SessionPublish {
                        message,
                        mandatory,
                        confirm,
                        sequence,
                    },
                ) => {
                    if let Err(error) = self
                        .client
                        .publish_once(channel, message, mandatory, confirm, sequence)
                    {
                        self.session()
                            .fail_channel(channel, error, FailedOperation::Publish);
                    }
                }
                SessionRequest::ContinueRun(channel, exchange, routing_key) => {
                    self.client.continue_run(
                        channel,
                        (&exchange, &routing_key),
                        |session, append| session.continue_run(&mut self.input, append),
                    );
                }
                SessionRequest::Login(login) => self.start_login(*login),
                SessionRequest::Authenticate(login) => self.start_authentication(login.0, login.1),
                SessionRequest::Open(open) => self.start_open(open.0, open.1),
                SessionRequest::Renew(secret) => self.start_renewal(secret),
                SessionRequest::Release => self.client.release(),
                SessionRequest::Seek(consumer, start, group) => {
                    self.client.seek(consumer, start, group)
                }
                SessionRequest::Task(task) => {
                    let task = (self.start_task)(&self.context, &mut self.client, task);
                    self.tasks
                        .push(Box::pin(async { Completion::Task(task.await) }));
                }
            }
        }
        started
    }

    fn read(&mut self) {
        let buffer = self
            .websocket
            .as_mut()
            .map_or(&mut self.input, |upgrade| &mut upgrade.decoder.received);
        match self.wire.read(buffer, self.read_bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => self.lose(),
            Ok(read) => {
                if read >= self.read_bytes {
                    self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
                } else if read < self.read_bytes / 4 {
                    self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
                }
                self.read_since_yield += read;
                self.last_received = Instant::now();
                self.client.record_read(read);
                self.decode_websocket();
            }
        }
    }

    fn decode_websocket(&mut self) {
        let (io, Some(upgrade)) = (self.client.frontend().io(), &mut self.websocket) else {
            return;
        };
        match upgrade
            .decoder
            .decode(&mut self.input, &mut io.output.bytes)
        {
            Ok(()) => {}
            Err(CloseCode::Normal) => {
                put_close(&mut io.output.bytes, CloseCode::Normal);
                self.write();
                self.lose();
            }
            Err(code) => io.close(
                format!(
                    "a WebSocket frame is not acceptable (status {})",
                    code as u16
                ),
                code,
            ),
        }
    }

    fn lose(&mut self) {
        if !std::mem::replace(&mut self.is_lost, true) {
            self.deadline = Some(Instant::now() + DRAIN_TIMEOUT);
        }
    }

    /// Writes as much output as the socket accepts.
    fn write(&mut self) {
        let mut result = self.wire.flush();
        while result.is_ok() && !self.is_lost && !self.session().io().output.bytes.is_empty() {
            let output = &mut self.client.frontend().io().output;
            let was_full = !output.has_room();
            output.expected_bytes = output.bytes.len();
            result = self.wire.write(&output.bytes).and_then(|written| {
                self.client.frontend().io().output.bytes.advance(written);
                self.client.count_write(written);
                self.last_sent = Instant::now();
                if was_full {
                    self.last_received = self.last_sent;
                }
                if written == 0 {
                    Err(io::ErrorKind::WriteZero.into())
                } else {
                    Ok(())
                }
            });
        }
        // After a failed write, the socket is still read to its end, because the client's last packets may be waiting there.
        if self.is_lost || result.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
            self.session().io().output.bytes.clear();
        }
    }

    fn release_buffers(&mut self) {
        let is_quiet = self.read_bytes == READ_BYTES_MIN;
        let received = self
            .websocket
            .as_mut()
            .map(|upgrade| &mut upgrade.decoder.received);
        let inputs = [&mut self.input]
            .into_iter()
            .chain(received)
            .filter(|_| is_quiet);
        for buffer in inputs
            .chain([&mut self.client.frontend().io().output.bytes])
            .filter(|buffer| buffer.is_empty())
        {
            *buffer = BytesMut::new();
        }
        if self.tasks.is_empty() {
            self.tasks = Vec::new();
        }
        if is_quiet {
            self.client.shrink_buffers();
        }
    }

    /// Returns the times at which the client has been silent for too long, and at which a heartbeat is due.
    fn idle_deadlines(&mut self) -> [Option<Instant>; 2] {
        let (io, is_open) = (self.client.frontend().io(), self.deadline.is_none());
        let silence_limit = io
            .silence_limit
            .or(self.websocket.as_ref().map(|upgrade| upgrade.idle_timeout));
        [
            silence_limit.map(|limit| self.last_received + limit),
            io.heartbeat.map(|interval| self.last_sent + interval),
        ]
        .map(|at| at.filter(|_| is_open))
    }

    fn next_deadline(&mut self) -> Instant {
        self.idle_deadlines()
            .into_iter()
            .flatten()
            .chain(self.deadline)
            .min()
            .unwrap_or_else(|| self.last_received.max(self.last_sent) + NO_DEADLINE)
    }

    /// Returns whether the connection goes on.
    fn handle_timer(&mut self) -> bool {
        let now = Instant::now();
        let [is_silent, needs_heartbeat] = self
            .idle_deadlines()
            .map(|at| at.is_some_and(|at| at <= now));
        if is_silent {
            self.session().timed_out();
        } else if needs_heartbeat {
            self.last_sent = now;
            self.session().send_heartbeat();
        } else if self.next_deadline() <= now && self.deadline.is_none() {
            self.last_sent = now;
        }
        let is_over = self.deadline.is_some_and(|at| at <= now);
        if is_over && !self.is_lost {
            self.session()
                .io()
                .close("the client did not log in in time", CloseCode::Normal);
        }
        !is_over
    }

    fn log_close(&mut self) {
        let Endpoints { peer, local } = self.client.endpoints();
        let (user, name) = (self.client.user().to_string(), S::NAME);
        let mut endpoints = format!(
            "{peer} -> {local}, vhost: '{}', user: '{user}'",
            self.client.vhost()
        );
        let client_id = self.session().client_id();
        if !client_id.is_empty() {
            endpoints += &format!(", client ID: '{:.100}'", printable(client_id));
        }
        match self
            .session()
            .io()
            .closed
            .as_ref()
            .map(|(reason, _)| reason.as_str())
        {
            Some("") => tracing::info!("closing {name} connection ({endpoints})"),
            Some(reason) => tracing::warn!(
                "closing {name} connection ({endpoints}): {}",
                printable(reason)
            ),
            None if user.is_empty() => tracing::debug!(%peer, "client left before it logged in"),
            None => tracing::warn!(
                "closing {name} connection ({endpoints}): client unexpectedly closed TCP connection"
            ),
        }
    }

    fn close(self, last_task: Option<BoxedTask>) -> BoxedTask {
        let Self {
            client,
            wire,
            is_lost,
            ..
        } = self;
        let stopped = client.broker().supervisor.stopped();
        // Closing a socket with unread input resets it, and the client may then lose the last packet.
        let close_socket = async move {
            if !is_lost {
                tokio::select! {
                    _ = timeout(CLOSE_TIMEOUT, wire.shut_down_and_linger()) => {}
                    () = stopped => {}
                }
            }
        };
        // The last task may announce the client's end, which should follow its last messages. An unavailable queue must not delay it long.
        let release = async {
            let mut closing = std::pin::pin!(client.close());
            let is_closed = timeout(LAST_TASK_DELAY_MAX, &mut closing).await.is_ok();
            let finish = async {
                if !is_closed {
                    closing.await;
                }
            };
            tokio::join!(biased; last_task.unwrap_or_else(|| Box::pin(async {})), finish);
        };
        Box::pin(async {
            tokio::join!(biased; release, close_socket);
        })
    }
}

/// Escapes control characters, so that a client's text stays on one line of the log.
fn printable(text: &str) -> String {
    text.chars()
        .map(|one| {
            if one.is_control() {
                one.escape_debug().to_string()
            } else {
                one.to_string()
            }
        })
        .collect()
}

fn next_completion<T>(tasks: &mut Vec<BoxedTask<T>>) -> impl Future<Output = T> + Send {
    poll_fn(move |context| {
        for at in 0..tasks.len() {
            if let Poll::Ready(completion) = tasks[at].as_mut().poll(context) {
                drop(tasks.remove(at));
                return Poll::Ready(completion);
            }
        }
        Poll::Pending
    })
}

/// Completes when a client that is not being read has closed its socket.
async fn peer_closed(wire: &Wire, is_blocked: bool) {
    match is_blocked {
        true => Box::pin(wire.peer_closed()).await,
        false => std::future::pending().await,
    }
}
