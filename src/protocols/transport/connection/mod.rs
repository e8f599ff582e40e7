//! The event loop of one connection, for every protocol. It moves bytes between the socket and the session, and requests from the session
//! to the core.
//!
//! The socket is read only when the session needs more input, so the input buffer holds at most one packet and one read. An idle
//! connection has no buffers. What a client sent before it closed its socket is still handled.

mod blocked_output;
mod close;
mod login;
mod socket;
mod spare_buffers;
mod writing;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::Interest;
use tokio::time::{Instant, Sleep, sleep, timeout};

use leveret_base::{Clock, Millis, SystemClock, Timestamp};
use leveret_client::FailedOperation;
use leveret_core::{ClientHandle, Principal};
use leveret_net::wire::{TlsView, Wire};
use leveret_runtime::BoxedTask;

use self::blocked_output::BlockedOutput;
pub(crate) use self::close::log_session_close;
use self::login::LoginStep;
use self::socket::SocketTraffic;
use crate::websocket::put_close;
use crate::{
    AcceptedUpgrade, CloseCode, IncomingConnection, ProtocolSession, SessionOutput, SessionPublish,
    SessionRequest, SocketEnd,
};

/// Reading and parsing stop above this much unsent output.
const OUTPUT_HIGH: usize = 1024 * 1024;
/// A publisher counts as sending small writes if a read returns fewer bytes than this while it has more than this many unapplied publishes.
const SMALL_READ_BYTES: usize = 8 * 1024;
const SMALL_READ_PUBLISHES: u64 = 16;
/// Such publishes would wait behind those in flight anyway. They are left in the socket until the connection's next event or for this
/// long, and then taken in one read.
const READ_COALESCE_DELAY: Duration = Duration::from_millis(1);
/// The time for sending the last output of a session that has ended, unless it has a write timeout.
const CLOSE_TIMEOUT: Millis = Millis(3_000);
/// A client that seems silent gets this long. After a pause of the node, timers fire before the sockets have been polled.
const LAST_INPUT_WAIT: Duration = Duration::from_millis(50);
const NO_DEADLINE: Millis = Millis(3_600_000);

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
    tls: Option<Arc<TlsView>>,
    websocket: Option<Box<AcceptedUpgrade>>,
    input: BytesMut,
    traffic: SocketTraffic,
    blocked: Option<Box<BlockedOutput>>,
    /// The user, between the two halves of a login.
    user: Option<Principal>,
    /// See [`IncomingConnection::trusted_user`].
    trusted_user: Option<Principal>,
    /// Whether a login or a renewal waits for its backend. The session's further requests wait too.
    is_logging_in: bool,
    context: C,
    start_task: StartTask<S, C>,
    tasks: Vec<BoxedTask<Completion<S::TaskResult>>>,
    /// The end of the time for closing.
    ends_at: Option<Timestamp>,
    /// Whether nothing more will be read.
    is_lost: bool,
    /// Whether nothing more will be written. The client's last packets may still wait in the socket.
    is_unwritable: bool,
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
    let (io, wire) = (session.io(), incoming.wire);
    io.output.prefers_text = websocket.as_ref().map(|upgrade| upgrade.prefers_text);
    let idle_limit = websocket.as_ref().map(|upgrade| upgrade.idle_timeout);
    io.timers
        .start(SystemClock.now(), login_timeout, idle_limit);
    // The state has an allocation of its own. Inside the future, it would take its space twice.
    let mut connection = Box::new(SessionConnection {
        tls: wire.view(incoming.accepted.broker().access.load().name_from),
        client: ClientHandle::new(incoming.accepted, incoming.endpoints, session),
        websocket: websocket.map(Box::new),
        input: incoming.received,
        traffic: SocketTraffic::new(),
        blocked: None,
        user: None,
        trusted_user: incoming.trusted_user,
        is_logging_in: false,
        context,
        start_task,
        tasks: Vec::new(),
        ends_at: None,
        is_lost: false,
        is_unwritable: false,
        is_closing: false,
    });
    let mut wire = Some(wire);
    Box::pin(async move {
        if !connection.input.is_empty() {
            connection.client.record_read(connection.input.len());
        }
        wire.iter_mut()
            .for_each(|wire| connection.decode_websocket(wire));
        connection.drive(&mut wire).await;
        connection.log_close();
        let last_task = finish(&connection.context, &mut connection.client);
        connection.close(wire, last_task).await;
    })
}

/// What the loop waits for.
#[derive(Clone, Copy)]
struct Interests {
    /// Whether the session would take input.
    is_listening: bool,
    /// Whether the socket is read, which also needs room for output.
    is_reading: bool,
    has_output: bool,
    /// Whether an alarm holds a publish. The loop then watches for the client's departure, as it does from `abandonable_at` on.
    is_blocked: bool,
    abandonable_at: Option<Instant>,
}

/// The reason why the loop has woken up.
enum Wakeup<R> {
    Readable,
    SocketFailed,
    Completed(Completion<R>),
    /// The timer has expired while the loop `is_listening` to the client, and while it `is_reading` the socket.
    Timer {
        is_listening: bool,
        is_reading: bool,
    },
    Other,
}

impl<S: ProtocolSession, C: Send + 'static> SessionConnection<S, C> {
    #[inline]
    fn session(&mut self) -> &mut S {
        self.client.frontend()
    }

    /// Runs until the connection ends. `socket` is then empty if an error has closed it.
    async fn drive(&mut self, socket: &mut Option<Wire>) {
        let mut timer = std::pin::pin!(sleep(Duration::ZERO));
        let (mut armed_at, mut wakeup) = (None, Wakeup::Other);
        while let Some(wire) = socket {
            let read = self.begin_event(wire, std::mem::replace(&mut wakeup, Wakeup::Other));
            let now = self.session().io().timers.now();
            if self.ends_at.is_some_and(|at| at <= now) {
                return;
            }
            let has_many_publishes = self.step();
            let had_room = self.session().has_room();
            let buffer_bytes = self.session().io().output.memory_bytes();
            self.write(wire);
            if self.blocked.is_some() || self.is_behind(buffer_bytes) {
                // Boxed, because few connections ever wait here.
                Box::pin(self.handle_blocked_output(wire, buffer_bytes, now)).await;
                if self.session().io().socket_end == SocketEnd::Reset {
                    // The release of its resources may take long.
                    (self.session().io().output, self.blocked) = (SessionOutput::default(), None);
                    return;
                }
            }
            let io = self.client.frontend().io();
            let resumes = io.budget.has_deferred_work() && io.output.bytes.len() < OUTPUT_HIGH;
            if self.traffic.takes_turn(resumes) {
                tokio::task::yield_now().await;
            }
            if !had_room
                && self.session().has_room()
                && (self.client.has_pending_output() || self.session().has_pending_output())
            {
                continue;
            }
            let Some(interests) = self.interests(wire) else {
                return;
            };
            let due = self.next_due().unwrap_or(now.plus(NO_DEADLINE));
            // The timer may fire early. That is cheaper than resetting it for every packet.
            if armed_at.is_none_or(|at| due < at) {
                armed_at = Some(due);
                let wait = Duration::from_millis(due.since(now).0);
                timer.as_mut().reset(Instant::now() + wait);
            }
            self.release_buffers();
            let sends_small_writes = (1..SMALL_READ_BYTES).contains(&read) && has_many_publishes;
            if sends_small_writes && !interests.has_output && self.client.recent_publishes() > 0 {
                let Some(wire) = socket.take() else { return };
                let event = async { _ = timeout(READ_COALESCE_DELAY, self.client.ready()).await };
                *socket = wire.unwatched_during(event).await.ok();
                continue;
            }
            let Some(next) = self
                .wait(wire, timer.as_mut(), &mut armed_at, interests, resumes)
                .await
            else {
                return;
            };
            wakeup = next;
        }
    }

    /// Returns what the loop waits for, or `None` if the connection has ended.
    #[inline]
    fn interests(&mut self, wire: &Wire) -> Option<Interests> {
        let (is_paused, is_backpressured) = (self.is_paused(), self.client.is_backpressured());
        let (is_waiting, is_blocked) = (
            !self.session().io().needs_input,
            self.session().is_blocked(),
        );
        let abandonable_at = self.client.abandonable_at(is_waiting);
        let half_read = (!is_waiting).then(|| self.client.frontend().half_read(&self.input));
        let lacks_memory = !self.client.reserve_input(half_read);
        let io = self.client.frontend().io();
        let has_output =
            !self.is_unwritable && (io.output.unsent_bytes() > 0 || wire.has_pending_output());
        io.timers.set_unsent(has_output);
        let has_ended = (self.is_closing && (!has_output || io.socket_end == SocketEnd::Reset))
            || (self.is_lost && io.needs_input && io.is_settled && !is_paused)
            || (self.is_unwritable && is_blocked);
        let is_held = is_paused || is_backpressured || lacks_memory || io.hold.stops_reading();
        let is_listening = io.needs_input && !(is_held || self.is_lost || self.is_closing);
        (!has_ended).then_some(Interests {
            is_listening,
            is_reading: is_listening && io.output.bytes.len() < OUTPUT_HIGH,
            has_output,
            is_blocked,
            abandonable_at,
        })
    }

    #[inline]
    fn next_due(&mut self) -> Option<Timestamp> {
        let blocked = self.blocked.as_ref().and_then(|blocked| blocked.check_at());
        let timers = self.session().io().timers.next();
        let due = [timers, self.ends_at, self.traffic.check_at(), blocked];
        due.into_iter().flatten().min()
    }

    /// Waits for the next event, unless the session `resumes` its work. Returns `None` if a client that is not being read has left.
    #[inline]
    async fn wait(
        &mut self,
        wire: &Wire,
        timer: Pin<&mut Sleep>,
        armed_at: &mut Option<Timestamp>,
        interests: Interests,
        resumes: bool,
    ) -> Option<Wakeup<S::TaskResult>> {
        let Interests {
            is_listening,
            is_reading,
            has_output,
            is_blocked,
            abandonable_at,
        } = interests;
        let interest = match (is_reading, has_output) {
            (true, true) => Some(Interest::READABLE | Interest::WRITABLE),
            (true, false) => Some(Interest::READABLE),
            (false, true) => Some(Interest::WRITABLE),
            (false, false) => None,
        };
        tokio::select! {
            ready = wire.ready(interest) => return Some(match ready {
                Ok(ready) if ready.is_readable() && is_reading => Wakeup::Readable,
                Ok(_) => Wakeup::Other,
                Err(_) => Wakeup::SocketFailed,
            }),
            () = self.client.ready() => return Some(Wakeup::Other),
            () = std::future::ready(()), if resumes => return Some(Wakeup::Other),
            completion = next_completion(&mut self.tasks) => return Some(Wakeup::Completed(completion)),
            () = peer_closed(wire, abandonable_at), if is_blocked || abandonable_at.is_some() => return None,
            () = timer => *armed_at = None,
        }
        let is_silent = self.session().io().timers.is_silent_at(SystemClock.now());
        Some(
            match is_silent && has_last_input(wire).await && is_reading {
                true => Wakeup::Readable,
                false => Wakeup::Timer {
                    is_listening,
                    is_reading,
                },
            },
        )
    }

    /// Reads the clock, and handles the reason for the wakeup. Returns the number of bytes that it has read.
    fn begin_event(&mut self, wire: &mut Wire, wakeup: Wakeup<S::TaskResult>) -> usize {
        let (now, io) = (SystemClock.now(), self.client.frontend().io());
        io.timers.set_now(now);
        self.traffic.begin_event(now, &mut io.output);
        match wakeup {
            Wakeup::Readable => return self.read(wire),
            Wakeup::SocketFailed => self.lose(),
            Wakeup::Completed(Completion::Login(step)) => self.finish_login_step(*step),
            Wakeup::Completed(Completion::Task(result)) => self.session().task_done(result),
            Wakeup::Timer {
                is_listening,
                is_reading,
            } => {
                // A client is not silent while the broker refuses to read from it, or while its bytes arrive unread.
                if (!is_listening && self.session().has_room())
                    || (!is_reading && self.traffic.has_new_unread(wire))
                {
                    self.session().io().timers.received();
                }
                self.session().handle_timers();
            }
            Wakeup::Other => {}
        }
        0
    }

    #[inline]
    fn is_paused(&self) -> bool {
        self.client.is_paused() || self.is_logging_in
    }

    /// Does all that can be done without waiting, within the budget of one turn. Returns whether that has added to many unapplied
    /// publishes.
    fn step(&mut self) -> bool {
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
        let publishes = self.client.recent_publishes();
        self.start_requests();
        let has_many_publishes =
            self.client.recent_publishes() > publishes.max(SMALL_READ_PUBLISHES);
        self.client.flush();
        // A flush may answer requests at once, and so allow further ones.
        while self.start_requests() {
            self.client.flush();
        }
        self.session().flush_output();
        self.client.report_statistics();
        let io = self.client.frontend().io();
        if let Some((_, code)) = io.closed.as_ref().filter(|_| !self.is_closing) {
            self.is_closing = true;
            if !io.timers.limits_writes() {
                self.ends_at = Some(io.timers.now().plus(CLOSE_TIMEOUT));
            }
            if self.websocket.is_some() {
                put_close(&mut io.output.bytes, *code);
            }
        }
        has_many_publishes
    }

    /// Passes the session's requests on, until one has to wait. Returns whether there was any.
    fn start_requests(&mut self) -> bool {
        let mut started = false;
        while !self.is_paused()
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
                SessionRequest::Commit(channel, messages, settlements) => {
                    self.client.commit(channel, messages, settlements)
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
        let io = self.client.frontend().io();
        if io.needs_input {
            io.hold.partial_bytes = self.input.len();
        }
        started
    }

    /// Returns the number of bytes that it has read.
    fn read(&mut self, wire: &mut Wire) -> usize {
        let upgrade = self.websocket.as_mut();
        let buffer = upgrade.map_or(&mut self.input, |upgrade| &mut upgrade.decoder.received);
        match self.traffic.read(wire, buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(0) => self.lose(),
            Err(error) => {
                tracing::debug!(%error, "failed to read from a client's socket");
                self.lose();
            }
            Ok(read) => {
                self.session().io().timers.received();
                self.client.record_read(read);
                self.decode_websocket(wire);
                self.traffic.record_buffer(&self.input);
                return read;
            }
        }
        0
    }

    fn decode_websocket(&mut self, wire: &mut Wire) {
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
                self.write(wire);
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
        self.is_lost = true;
        self.stop_writing();
    }

    /// Frees the buffers of a low-traffic connection between frames, so that thousands of them use little memory.
    fn release_buffers(&mut self) {
        let undecoded = self.websocket.as_mut().map(|one| &mut one.decoder.received);
        if self.traffic.release_input(&mut self.input, undecoded) {
            self.session().release_input();
        }
        self.traffic
            .release_output(&mut self.client.frontend().io().output.bytes);
        if self.traffic.is_quiet() {
            if self.tasks.is_empty() {
                self.tasks = Vec::new();
            }
            self.session().shrink_buffers();
            self.client.shrink_buffers();
        }
    }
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

/// Waits briefly for the socket to become readable, and returns whether it has.
async fn has_last_input(wire: &Wire) -> bool {
    // Boxed, because few connections ever wait here.
    let readable = Box::pin(timeout(
        LAST_INPUT_WAIT,
        wire.ready(Some(Interest::READABLE)),
    ));
    readable.await.is_ok()
}

/// Completes when a client that is not being read has closed its socket.
async fn peer_closed(wire: &Wire, not_before: Option<Instant>) {
    // Boxed, because few connections ever wait here.
    Box::pin(async move {
        if let Some(at) = not_before {
            tokio::time::sleep_until(at).await;
        }
        wire.peer_closed().await;
    })
    .await;
}
