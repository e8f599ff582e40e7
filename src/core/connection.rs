//! The event loop of one connection. It feeds bytes and results to the session, and takes bytes and requests from it. All events are
//! handled by the one `select!` in [`Connection::drive`].
//!
//! The read buffer is bounded. Deliveries stop at [`DELIVER_HIGH`] bytes of output, and reading stops at [`OUTPUT_HIGH`]. Credit bounds the
//! mailbox, and each channel has at most one request in flight. The socket is not read while an outbox that this connection feeds is full.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::Interest;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use leveret_base::{ChannelId, Clock, ConsumerId, HashSet, QueueId, SessionId, SetId, SystemClock};
use leveret_cluster::{Event, Mailbox, ReadError, SharedTopology};
use leveret_queue::set::Delivery;
use leveret_session::{self as session, ChannelAnswer, ConnectionAnswer};
use leveret_topology::display_user_name;

use super::clients::{Client, ConnectionCommand};
use super::consumer::Consumers;
use super::firehose::FirehoseState;
use super::flush::UnflushedSets;
use super::message_trace::ConnectionTrace;
use super::node::Broker;
use super::publish::PublisherState;
use super::replies::DirectReply;
use super::socket::READ_BYTES_MIN;
use super::tally::Tally;
use leveret_net::wire::{TlsView, UNREAD_COUNT_MAX, Wire};

/// Deliveries stop above this much unsent output, so that it reaches the socket while it is still in the CPU cache.
const DELIVER_HIGH: usize = 120 * 1024;
/// Reading also stops above this much unsent output.
const OUTPUT_HIGH: usize = 1024 * 1024;

/// A publisher that sends many small writes is read again at the connection's next event, or after this delay.
const READ_COALESCE_DELAY: Duration = Duration::from_millis(1);

/// A connection yields after reading this many bytes. The proposer that it woke runs on the same thread, so the disk would otherwise be
/// idle until the publisher's whole window has been read.
const YIELD_AFTER_BYTES: usize = 256 * 1024;

/// A message to a connection from its own tasks, or from the sender of a direct reply.
#[derive(Debug)]
pub(super) enum Posted {
    /// The result of a request.
    Answer(ChannelId, ChannelAnswer),
    /// The result of a `basic.get` on this queue.
    Got(ChannelId, QueueId, ChannelAnswer),
    /// The result of a `basic.consume`.
    Consuming {
        channel: ChannelId,
        consumer: ConsumerId,
        answer: ChannelAnswer,
    },
    /// The consumer is detached.
    Unsubscribed {
        channel: ChannelId,
        consumer: ConsumerId,
    },
    /// A queue was declared, exclusively for this connection if `exclusive`.
    Declared {
        channel: ChannelId,
        answer: ChannelAnswer,
        exclusive: Option<QueueId>,
    },
    /// The transaction has been committed.
    Committed(ChannelId),
    /// The channel's resources have been released.
    ChannelClosed(ChannelId),
    /// The connection's resources have been released.
    AllClosed,
    /// The result of a login or of opening the vhost.
    Connection(ConnectionAnswer),
    /// A direct reply.
    Reply(DirectReply),
}

/// An item in the connection's ordered queue of deliveries and results.
#[derive(Debug)]
pub(super) enum Work {
    Deliver(SetId, Delivery, Option<Bytes>),
    /// Send this consumer's buffered messages, as far as its prefetch allows.
    Next(ConsumerId),
    Posted(Posted),
}

/// The two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoints {
    /// The client's address, as reported by a load balancer if there is one.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
    /// Whether the client is the broker itself, whose login is not checked.
    pub trusted: bool,
}

/// One client connection.
pub(super) struct Connection {
    pub node: Arc<Broker>,
    pub session: session::Session,
    pub id: SessionId,
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
    pub trusted: bool,
    /// Its TLS, if any.
    pub tls: Option<Arc<TlsView>>,
    /// Its entry in the node's connection registry, once it is open.
    pub client: Option<Arc<Client>>,
    command_sender: mpsc::UnboundedSender<ConnectionCommand>,
    commands: mpsc::UnboundedReceiver<ConnectionCommand>,
    pub user: Arc<str>,
    pub vhost: Arc<str>,
    pub mailbox: Arc<Mailbox>,
    /// Messages are boxed, because a tokio channel reserves space for 32 even while it is empty.
    pub post: mpsc::UnboundedSender<Box<Posted>>,
    posted: mpsc::UnboundedReceiver<Box<Posted>>,
    pub work: VecDeque<Work>,
    events: Vec<Event>,
    pub consumers: Consumers,
    pub publisher: PublisherState,
    pub pushed: UnflushedSets,
    pub traced: FirehoseState,
    pub trace_events: ConnectionTrace,
    pub exclusive: HashSet<QueueId>,
    pub reply_bytes: Arc<AtomicUsize>,
    pub tasks: JoinSet<()>,
    /// Cancelled when the client has left and its unfinished requests are abandoned.
    pub abandoned: CancellationToken,
    /// The disk read in progress for a delivery's entry.
    pub loading: Option<Loading>,
    /// The entry that was read, kept until its run has been delivered.
    pub loaded: Option<(SetId, u64, Bytes)>,
    pub tally: Tally,
    /// Whether its resources have all been released.
    pub cleaned_up: bool,
    pub input: BytesMut,
    /// The session did not want all of the input when it was last offered.
    pub input_refused: bool,
    pub read_bytes: usize,
    /// Bytes read since it last yielded. See [`YIELD_AFTER_BYTES`].
    pub read_since_yield: usize,
    /// The number of unread bytes in the socket at the last check.
    pub unread: usize,
}

/// A disk read of an entry that is in progress.
#[derive(Debug)]
pub(super) struct Loading {
    pub set: SetId,
    pub index: u64,
    pub read: tokio::task::JoinHandle<Result<Bytes, ReadError>>,
}

/// Runs a connection to its end.
pub(super) async fn run(node: Arc<Broker>, mut wire: Wire, endpoints: Endpoints) {
    let now = SystemClock.now();
    let (post, posted) = mpsc::unbounded_channel();
    let (command_sender, commands) = mpsc::unbounded_channel();
    let access = node.access.load();
    let tls = wire.view(access.name_from);
    let config = Arc::clone(match tls {
        Some(_) => &access.session_tls,
        None => &access.session,
    });
    drop(access);
    let mut connection = Connection {
        id: node.cluster.registry.new_session_id(),
        session: session::Session::new(config, now),
        peer: endpoints.peer,
        local: endpoints.local,
        trusted: endpoints.trusted,
        tls,
        client: None,
        command_sender,
        commands,
        user: Arc::from(""),
        vhost: Arc::from(""),
        mailbox: Arc::default(),
        post,
        posted,
        work: VecDeque::new(),
        events: Vec::new(),
        consumers: Consumers {
            parts_version: node.cluster.topology.parts_version(),
            ..Consumers::default()
        },
        publisher: PublisherState::default(),
        pushed: UnflushedSets::default(),
        traced: FirehoseState::default(),
        trace_events: ConnectionTrace::default(),
        exclusive: HashSet::default(),
        reply_bytes: Arc::default(),
        tasks: JoinSet::new(),
        abandoned: CancellationToken::new(),
        loading: None,
        loaded: None,
        tally: Tally::default(),
        cleaned_up: false,
        input: BytesMut::new(),
        input_refused: false,
        read_bytes: READ_BYTES_MIN,
        read_since_yield: 0,
        unread: 0,
        node,
    };
    let ended = connection.drive(&mut wire).await;
    // Boxed, so that an open connection does not reserve space for this future.
    Box::pin(finish(connection, wire, ended)).await;
}

async fn finish(connection: Connection, wire: Wire, ended: CloseCause) {
    connection.log_close(&ended);
    match (ended, connection.session.linger()) {
        (CloseCause::Closed, Some(limit)) => {
            let stopped = connection.node.supervisor.stopped();
            let linger = async {
                tokio::select! {
                    () = wire.linger() => {}
                    () = tokio::time::sleep(Duration::from_millis(limit.0)) => {}
                    () = stopped => {}
                }
            };
            tokio::join!(connection.clean_up(), linger);
            return;
        }
        (CloseCause::Unresponsive, _) => wire.reset(),
        _ => wire.close(),
    }
    connection.clean_up().await;
}

/// The reason that the connection's loop ended.
#[derive(Debug)]
pub(super) enum CloseCause {
    /// Both sides completed the close handshake.
    Closed,
    /// The client closed the socket, or it broke.
    Lost(Option<io::Error>),
    /// The client neither reads nor sends anything.
    Unresponsive,
}

impl Connection {
    async fn drive(&mut self, wire: &mut Wire) -> CloseCause {
        let mut alarm = self.node.alarm.clone();
        alarm.mark_unchanged();
        self.update_blocked();
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut armed = None;
        let supervisor = self.node.supervisor.clone();
        let mut stop_requested = false;
        loop {
            if self.session.is_abandoned() {
                return CloseCause::Unresponsive;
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
            let output_empty = self.session.output().is_empty() && !wire.has_pending_output();
            if self.session.is_closed() && output_empty {
                return CloseCause::Closed;
            }
            self.session
                .note_unsent(!output_empty, || SystemClock.now());
            let due = self.session.poll_timeout();
            if due != armed {
                armed = due;
                let wait = due.map_or(3_600_000, |due| due.since(SystemClock.now()).0);
                timer
                    .as_mut()
                    .reset(tokio::time::Instant::now() + Duration::from_millis(wait));
            }
            let full = self.full_outbox();
            let paused = self.publisher.paused.as_ref().map(|paused| paused.version);
            let may_read = full.is_none()
                && paused.is_none()
                && self.session.wants_input()
                && !self.session.is_closed()
                && self.session.output().len() < OUTPUT_HIGH;
            self.release_small_buffers();
            let coalesce_reads = std::mem::take(&mut self.publisher.sends_small_writes);
            let interest = match (may_read && !coalesce_reads, output_empty) {
                (true, true) => Some(Interest::READABLE),
                (true, false) => Some(Interest::READABLE | Interest::WRITABLE),
                (false, false) => Some(Interest::WRITABLE),
                (false, true) => None,
            };
            tokio::select! {
                ready = wire.ready(interest) => match ready {
                    Ok(ready) if ready.is_readable() && may_read => match self.read(wire) {
                        Ok(true) => {}
                        Ok(false) => return CloseCause::Lost(None),
                        Err(error) => return CloseCause::Lost(Some(error)),
                    },
                    Ok(_) => {}
                    Err(error) => return CloseCause::Lost(Some(error)),
                },
                () = self.mailbox.ready() => {}
                Some(posted) = self.posted.recv() => {
                    self.take_events();
                    self.work.push_back(Work::Posted(*posted));
                }
                Some(command) = self.commands.recv() => self.handle_command(command),
                (set, index, read) = wait_for_load(&mut self.loading) => self.loading_done(set, index, read),
                () = outbox_room(full.as_deref()) => {}
                () = topology_changed(&self.node.cluster.topology, paused) => {}
                () = until(self.consumers.report_sent_at) => {
                    self.consumers.report_sent_at = None;
                    self.report_sent(|_, _| true);
                }
                () = until(self.consumers.recall_at) => self.recall_overdue(),
                () = until(self.pushed.deferred_deadline) => self.flush_deferred(),
                () = until(coalesce_reads.then(|| Instant::now() + READ_COALESCE_DELAY)) => {}
                () = wire.peer_closed(), if self.session.is_blocked() => return CloseCause::Lost(None),
                () = &mut timer => {
                    armed = None;
                    let now = SystemClock.now();
                    // While the socket is not read, newly arrived bytes still show that the client is alive.
                    if !may_read {
                        let before = std::mem::replace(&mut self.unread, wire.unread());
                        if self.unread > before || self.unread == UNREAD_COUNT_MAX {
                            self.session.note_received(now);
                        }
                    }
                    self.session.handle_timeout(now);
                    self.release_large_buffers();
                    timer.as_mut().reset(tokio::time::Instant::now() + Duration::from_secs(3_600));
                }
                changed = alarm.changed() => if changed.is_ok() {
                    self.update_blocked();
                },
                () = supervisor.stopping(), if !stop_requested => {
                    stop_requested = true;
                    self.session.stop();
                }
            }
        }
    }

    /// Does all that can be done without waiting.
    fn step(&mut self) {
        self.session.note_time(SystemClock.now());
        self.take_events();
        let parts = self.node.cluster.topology.parts_version();
        if parts != self.consumers.parts_version {
            self.consumers.parts_version = parts;
            self.attach_consumers_to_new_parts();
        }
        self.process_work_queue();
        self.handle_requests();
        if self.input_refused && self.wants_input() {
            self.process_input(SystemClock.now());
        }
        self.session.flush_confirms();
        self.flush_commands();
        // Kicking the local set may have produced results already.
        self.take_events();
        self.process_work_queue();
        self.session.flush_confirms();
        self.flush_commands();
        self.flush_stats();
    }

    /// Handles the events from replicas. Confirms are cheap and handled at once, and deliveries are added to the work queue.
    fn take_events(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        self.mailbox.take(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Deliver(set, delivery, body) => match self.consumers.leases_ahead {
                    true => self.enqueue_delivery(set, delivery, body),
                    false => self.work.push_back(Work::Deliver(set, delivery, body)),
                },
                Event::OutcomeUnknown(set, seq) => self.publisher.confirms.fail_up_to(set, seq),
                Event::Lost(set) => self.handle_set_lost(set),
                Event::SkippedEntries(set, skipped) => self.skipped(set, &skipped),
                Event::Refused(set, seq) => {
                    self.publisher.confirms.refused(set, seq);
                    self.record_refused(set, seq);
                }
                Event::Applied(set, seq) => self.on_pipe_applied(set, seq),
                Event::Cancelled(consumer) => self.cancelled(consumer),
                Event::TimedOut(timed_out) => self.timed_out(timed_out),
                Event::SettledByReceipt(consumer, no) => self.on_settled_by_receipt(consumer, no),
                Event::Recalled(consumer) => self.recalled(consumer),
                Event::Available(_) | Event::Duplicate(..) => {}
            }
        }
        self.events = events;
    }

    pub(super) fn output_low(&mut self) -> bool {
        self.session.output().len() < DELIVER_HIGH
    }

    pub(super) fn full_outbox(
        &self,
    ) -> Option<Arc<leveret_cluster::Outbox<leveret_queue::set::Reply>>> {
        if !self.publisher.active {
            return None;
        }
        self.node.cluster.full_outbox(&self.mailbox)
    }

    pub(super) fn try_recv_posted(&mut self) -> Result<Posted, mpsc::error::TryRecvError> {
        self.posted.try_recv().map(|posted| *posted)
    }

    fn log_close(&self, end: &CloseCause) {
        let name = self.session.name().unwrap_or_default();
        let (peer, local, user, vhost) = (self.peer, self.local, &*self.user, &*self.vhost);
        let user = display_user_name(user);
        let endpoints = format!("{peer} -> {local}, vhost: '{vhost}', user: '{user}'");
        match end {
            CloseCause::Closed => tracing::info!(name, "closing AMQP connection ({endpoints})"),
            CloseCause::Lost(_) if user.is_empty() => {
                tracing::debug!(%peer, "client left before it logged in")
            }
            CloseCause::Lost(None) => {
                tracing::warn!(
                    name,
                    "closing AMQP connection ({endpoints}): client unexpectedly closed TCP connection"
                );
            }
            CloseCause::Unresponsive => {
                let reason = self.session.close_reason().unwrap_or_default();
                tracing::warn!(name, "closing AMQP connection ({endpoints}): {reason}");
            }
            CloseCause::Lost(Some(error)) => {
                tracing::warn!(name, %error, "closing AMQP connection ({endpoints})");
            }
        }
    }

    /// Returns a sender of commands to this connection.
    pub(super) fn command_sender(&self) -> mpsc::UnboundedSender<ConnectionCommand> {
        self.command_sender.clone()
    }

    pub(super) fn release_reply_bytes(&self, size: usize) {
        self.reply_bytes.fetch_sub(size, Ordering::Relaxed);
    }
}

async fn wait_for_load(loading: &mut Option<Loading>) -> (SetId, u64, Result<Bytes, ReadError>) {
    match loading {
        Some(task) => {
            let read = (&mut task.read).await.unwrap_or(Err(ReadError::Stopping));
            let (set, index) = (task.set, task.index);
            *loading = None;
            (set, index, read)
        }
        None => std::future::pending().await,
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

async fn topology_changed(topology: &SharedTopology, paused_at: Option<u64>) {
    match paused_at {
        // Boxed, because few connections ever wait here.
        Some(version) => Box::pin(topology.changed_since(version)).await,
        None => std::future::pending().await,
    }
}

async fn outbox_room(full: Option<&leveret_cluster::Outbox<leveret_queue::set::Reply>>) {
    match full {
        Some(outbox) => outbox.wait_for_room().await,
        None => std::future::pending().await,
    }
}
