//! The loop around one session: bytes and answers in, bytes and requests out. Everything that can happen to a
//! connection is in the one `select!` of [`Session::wait`].
//!
//! Bounds: the read buffer, the output (deliveries stop at [`DELIVER_HIGH`], reading at [`OUTPUT_HIGH`]), one mailbox bounded by
//! credit, one request in flight per channel. When an outbox this connection feeds is full its socket is not read.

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
use leveret_topology::user_shown;

use super::clients::{Client, Order};
use super::consumer::Consumers;
use super::firehose::Traced;
use super::node::Node;
use super::publish::Publisher;
use super::pushed::TouchedSets;
use super::replies::DirectReply;
use super::socket::READ_BYTES_MIN;
use super::story::Story;
use super::tally::Tally;
use leveret_net::wire::{TlsView, UNREAD_COUNTED, Wire};

/// Past this much unsent output nothing is delivered: it goes to the socket while it is still in the processor's cache.
const DELIVER_HIGH: usize = 120 * 1024;
/// Past this much nothing is read either.
const OUTPUT_HIGH: usize = 1024 * 1024;

/// The socket of a publisher that trickles is read again when anything else happens, or after this time.
const GATHER: Duration = Duration::from_millis(1);

/// After reading so much a connection lets other tasks run. The proposer that it woke waits on the same thread: else the disk would
/// stand still until a publisher's whole window is read.
const TURN_BYTES: usize = 256 * 1024;

/// What a connection's own tasks, and repliers, post to it.
#[derive(Debug)]
pub(super) enum Posted {
    /// The end of a request.
    Answer(ChannelId, ChannelAnswer),
    /// The end of a basic.get on this queue.
    Got(ChannelId, QueueId, ChannelAnswer),
    /// consume-ok, or why not.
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
    /// The transaction is through.
    Committed(ChannelId),
    /// The channel's leftovers are gone.
    ChannelClosed(ChannelId),
    /// The connection's leftovers are gone.
    AllClosed,
    /// The login is decided, or the vhost opened.
    Connection(ConnectionAnswer),
    /// A direct reply.
    Reply(DirectReply),
}

/// Deliveries and answers, in order.
#[derive(Debug)]
pub(super) enum Work {
    Deliver(SetId, Delivery, Option<Bytes>),
    /// What waits for this consumer, as far as its client may have it.
    Next(ConsumerId),
    Posted(Posted),
}

/// Between whom a connection is.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    /// The client's address, as a balancer says it if one does.
    pub peer: SocketAddr,
    /// Ours.
    pub local: SocketAddr,
    /// It is the broker itself: its login is not checked.
    pub trusted: bool,
}

/// One client connection.
pub(super) struct Connection {
    pub node: Arc<Node>,
    pub session: session::Session,
    pub id: SessionId,
    pub peer: SocketAddr,
    /// Its address here.
    pub local: SocketAddr,
    pub trusted: bool,
    /// Its TLS, if any.
    pub tls: Option<Arc<TlsView>>,
    /// Since it is open: what others may know of it and ask of it.
    pub client: Option<Arc<Client>>,
    order: mpsc::UnboundedSender<Order>,
    orders: mpsc::UnboundedReceiver<Order>,
    pub user: Arc<str>,
    pub vhost: Arc<str>,
    pub mailbox: Arc<Mailbox>,
    /// In boxes: a channel keeps room for 32, also while it is empty.
    pub post: mpsc::UnboundedSender<Box<Posted>>,
    posted: mpsc::UnboundedReceiver<Box<Posted>>,
    pub work: VecDeque<Work>,
    events: Vec<Event>,
    pub consumers: Consumers,
    pub publisher: Publisher,
    pub pushed: TouchedSets,
    pub traced: Traced,
    pub story: Story,
    pub exclusive: HashSet<QueueId>,
    pub reply_bytes: Arc<AtomicUsize>,
    pub tasks: JoinSet<()>,
    /// Cancelled when the client has left and its unfinished requests are abandoned.
    pub abandoned: CancellationToken,
    /// A delivery's entry on its way from the disk.
    pub loading: Option<Loading>,
    /// The entry that came, held until its run is delivered.
    pub loaded: Option<(SetId, u64, Bytes)>,
    pub tally: Tally,
    /// Nothing of it is left anywhere.
    pub over: bool,
    pub input: BytesMut,
    /// The session did not want all of the input when it was last offered.
    pub input_refused: bool,
    pub read_bytes: usize,
    /// Bytes read since it last let others run for [`TURN_BYTES`].
    pub read_in_turn: usize,
    /// What lay unread when that was last looked at, bytes.
    pub unread: usize,
}

/// An entry on its way from the disk.
#[derive(Debug)]
pub(super) struct Loading {
    pub set: SetId,
    pub index: u64,
    pub read: tokio::task::JoinHandle<Result<Bytes, ReadError>>,
}

/// Runs a connection to its end.
pub(super) async fn run(node: Arc<Node>, mut wire: Wire, ends: Ends) {
    let now = SystemClock.now();
    let (post, posted) = mpsc::unbounded_channel();
    let (order, orders) = mpsc::unbounded_channel();
    let access = node.access.load();
    let tls = wire.view(access.name_from);
    let config = Arc::clone(match tls {
        Some(_) => &access.session_tls,
        None => &access.session,
    });
    drop(access);
    let mut connection = Connection {
        id: node.cluster.registry.session(),
        session: session::Session::new(config, now),
        peer: ends.peer,
        local: ends.local,
        trusted: ends.trusted,
        tls,
        client: None,
        order,
        orders,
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
        publisher: Publisher::default(),
        pushed: TouchedSets::default(),
        traced: Traced::default(),
        story: Story::default(),
        exclusive: HashSet::default(),
        reply_bytes: Arc::default(),
        tasks: JoinSet::new(),
        abandoned: CancellationToken::new(),
        loading: None,
        loaded: None,
        tally: Tally::default(),
        over: false,
        input: BytesMut::new(),
        input_refused: false,
        read_bytes: READ_BYTES_MIN,
        read_in_turn: 0,
        unread: 0,
        node,
    };
    let ended = connection.drive(&mut wire).await;
    // In a box: an open connection does not keep the room for it.
    Box::pin(finish(connection, wire, ended)).await;
}

async fn finish(connection: Connection, wire: Wire, ended: End) {
    connection.note_end(&ended);
    match (ended, connection.session.linger()) {
        (End::Closed, Some(limit)) => {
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
        (End::GivenUp, _) => wire.reset(),
        _ => wire.close(),
    }
    connection.clean_up().await;
}

/// Why the loop ended.
#[derive(Debug)]
pub(super) enum End {
    /// Both sides closed as the protocol says.
    Closed,
    /// The client closed the socket, or it broke.
    Lost(Option<io::Error>),
    /// The client neither reads nor speaks.
    GivenUp,
}

impl Connection {
    async fn drive(&mut self, wire: &mut Wire) -> End {
        let mut alarm = self.node.alarm.clone();
        alarm.mark_unchanged();
        self.obey_alarm();
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut armed = None;
        let supervisor = self.node.supervisor.clone();
        let mut told_to_stop = false;
        loop {
            if self.session.is_abandoned() {
                return End::GivenUp;
            }
            self.step();
            match self.write(wire) {
                // There is room again: what waited for it goes on before anything else.
                Ok(true) if self.can_go_on() => continue,
                Ok(_) => {}
                Err(error) => return End::Lost(Some(error)),
            }
            if self.read_in_turn >= TURN_BYTES {
                self.read_in_turn = 0;
                tokio::task::yield_now().await;
            }
            let output_empty = self.session.output().is_empty() && !wire.owes();
            if self.session.is_closed() && output_empty {
                return End::Closed;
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
            self.rest_small();
            let gathers = std::mem::take(&mut self.publisher.trickles);
            let interest = match (may_read && !gathers, output_empty) {
                (true, true) => Some(Interest::READABLE),
                (true, false) => Some(Interest::READABLE | Interest::WRITABLE),
                (false, false) => Some(Interest::WRITABLE),
                (false, true) => None,
            };
            tokio::select! {
                ready = wire.ready(interest) => match ready {
                    Ok(ready) if ready.is_readable() && may_read => match self.read(wire) {
                        Ok(true) => {}
                        Ok(false) => return End::Lost(None),
                        Err(error) => return End::Lost(Some(error)),
                    },
                    Ok(_) => {}
                    Err(error) => return End::Lost(Some(error)),
                },
                () = self.mailbox.ready() => {}
                Some(posted) = self.posted.recv() => {
                    self.take_events();
                    self.work.push_back(Work::Posted(*posted));
                }
                Some(order) = self.orders.recv() => self.obey(order),
                (set, index, read) = loaded(&mut self.loading) => self.loading_done(set, index, read),
                () = room(full.as_deref()) => {}
                () = switched(&self.node.cluster.topology, paused) => {}
                () = until(self.consumers.say_at) => {
                    self.consumers.say_at = None;
                    self.say_sent(|_, _| true);
                }
                () = until(self.consumers.tires_at) => self.tire(),
                () = until(self.pushed.later_at) => self.kick_later(),
                () = until(gathers.then(|| Instant::now() + GATHER)) => {}
                () = wire.left(), if self.session.is_blocked() => return End::Lost(None),
                () = &mut timer => {
                    armed = None;
                    let now = SystemClock.now();
                    // While nothing is read, what comes still shows that the client lives.
                    if !may_read {
                        let before = std::mem::replace(&mut self.unread, wire.unread());
                        if self.unread > before || self.unread == UNREAD_COUNTED {
                            self.session.note_received(now);
                        }
                    }
                    self.session.handle_timeout(now);
                    self.give_buffers_back();
                    timer.as_mut().reset(tokio::time::Instant::now() + Duration::from_secs(3_600));
                }
                changed = alarm.changed() => if changed.is_ok() {
                    self.obey_alarm();
                },
                () = supervisor.stopping(), if !told_to_stop => {
                    told_to_stop = true;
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
            self.follow_queues();
        }
        self.do_work();
        self.handle_requests();
        if self.input_refused && self.wants_input() {
            self.take_input(SystemClock.now());
        }
        self.session.flush_confirms();
        self.kick();
        // A kick of the local set may have answered at once.
        self.take_events();
        self.do_work();
        self.session.flush_confirms();
        self.kick();
        self.report();
    }

    /// Sorts what replicas sent: verdicts are cheap and done at once, deliveries wait their turn.
    fn take_events(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        self.mailbox.take(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Deliver(set, delivery, body) => match self.consumers.quick {
                    true => self.comes(set, delivery, body),
                    false => self.work.push_back(Work::Deliver(set, delivery, body)),
                },
                Event::GivenUp(set, seq) => self.publisher.confirms.given_up(set, seq),
                Event::Lost(set) => self.lost(set),
                Event::Skipped(set, skipped) => self.skipped(set, &skipped),
                Event::Refused(set, seq) => {
                    self.publisher.confirms.refused(set, seq);
                    self.note_refused(set, seq);
                }
                Event::Applied(set, seq) => self.applied(set, seq),
                Event::Cancelled(consumer) => self.cancelled(consumer),
                Event::TimedOut(late) => self.timed_out(late),
                Event::Redeemed(consumer, no) => self.redeemed(consumer, no),
                Event::Recalled(consumer) => self.recalled(consumer),
                Event::Available(_) | Event::Repeats(..) => {}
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

    pub(super) fn posted_now(&mut self) -> Result<Posted, mpsc::error::TryRecvError> {
        self.posted.try_recv().map(|posted| *posted)
    }

    fn note_end(&self, end: &End) {
        let name = self.session.name().unwrap_or_default();
        let (peer, local, user, vhost) = (self.peer, self.local, &*self.user, &*self.vhost);
        let user = user_shown(user);
        let ends = format!("{peer} -> {local}, vhost: '{vhost}', user: '{user}'");
        match end {
            End::Closed => tracing::info!(name, "closing AMQP connection ({ends})"),
            End::Lost(_) if user.is_empty() => {
                tracing::debug!(%peer, "client left before it logged in")
            }
            End::Lost(None) => {
                tracing::warn!(
                    name,
                    "closing AMQP connection ({ends}): client unexpectedly closed TCP connection"
                );
            }
            End::GivenUp => {
                let reason = self.session.close_reason().unwrap_or_default();
                tracing::warn!(name, "closing AMQP connection ({ends}): {reason}");
            }
            End::Lost(Some(error)) => {
                tracing::warn!(name, %error, "closing AMQP connection ({ends})");
            }
        }
    }

    /// Who gives it orders.
    pub(super) fn order(&self) -> mpsc::UnboundedSender<Order> {
        self.order.clone()
    }

    pub(super) fn replied(&self, size: usize) {
        self.reply_bytes.fetch_sub(size, Ordering::Relaxed);
    }
}

async fn loaded(loading: &mut Option<Loading>) -> (SetId, u64, Result<Bytes, ReadError>) {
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

async fn switched(topology: &SharedTopology, paused_at: Option<u64>) {
    match paused_at {
        // Boxed, because few connections ever wait here.
        Some(version) => Box::pin(topology.changed_since(version)).await,
        None => std::future::pending().await,
    }
}

async fn room(full: Option<&leveret_cluster::Outbox<leveret_queue::set::Reply>>) {
    match full {
        Some(outbox) => outbox.room().await,
        None => std::future::pending().await,
    }
}
