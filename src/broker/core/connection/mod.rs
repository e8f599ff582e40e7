//! The core's state for one connection. Front ends reach it through [`crate::ClientHandle`].
//!
//! [`Connection`] only passes requests and events to its parts, which know nothing of each other:
//!
//! | Part | Job |
//! | --- | --- |
//! | [`ChannelPublisher`] | Publishes and confirms |
//! | [`Transactions`] | Transactions, whose commits use both of the parts around them |
//! | [`Receivers`] | Consumers and gets |
//! | [`Gate`], [`UnroutedPublishes`] | Hold back requests that have to wait |
//! | [`Registration`] | Limits, statistics and events |
//! | [`AuthorizationState`], [`NodeSignals`] | Permissions that end; commands, alarms and deadlines |

mod audit_events;
pub(crate) mod authorization;
mod definitions;
mod gate;
pub(crate) mod handle;
pub(crate) mod handover;
mod lifecycle;
mod publisher;
mod registration;
mod requests;
mod signals;
mod transactions;
mod unrouted;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::time::Instant;

use leveret_base::{BrokerError, ErrorCause, HashSet, QueueId};
use leveret_client::{ChannelState, Frontend};
use leveret_control::{Event, LeaseStatus};
use leveret_topology::Principal;

use crate::consume::Receivers;
use crate::node::Broker;
use crate::node::access::clients::{ChannelView, ConnectionCommand, ConnectionDetails, Endpoints};
use crate::node::caller::Caller;
use crate::node::limits::half_read::{HalfRead, HalfReadTicket};
use crate::node::lost_queues::EXCLUSIVE_QUEUE_LOST;
use crate::publish::context::ClientContext;
use crate::work::{ClientIo, PendingWork, Posted, RequestTasks, Work};
use authorization::AuthorizationState;
use gate::Gate;
use publisher::ChannelPublisher;
use registration::Registration;
use signals::NodeSignals;
use transactions::Transactions;
use unrouted::UnroutedPublishes;

/// One client connection. Its methods are implemented for `dyn Frontend`, so they are compiled once for all protocols.
pub(crate) struct Connection<F: ?Sized = dyn Frontend> {
    publisher: ChannelPublisher,
    transactions: Transactions,
    receivers: Receivers,
    gate: Gate,
    unrouted: UnroutedPublishes,
    suspension: Option<Box<handover::Suspension>>,
    /// The placement version at which it last looked for a handover.
    parts_version: u64,
    /// The status of the topology's lease when the current request began.
    lease: LeaseStatus,
    registration: Registration,
    authorization: AuthorizationState,
    signals: NodeSignals,
    /// A reusable buffer for the mailbox's events.
    events: Vec<Event>,
    /// The exclusive queues that it has declared.
    exclusive: HashSet<QueueId>,
    /// The room for its half-read messages, if they are large.
    half_read: Option<Box<HalfReadTicket>>,
    /// Whether its resources have all been released.
    cleaned_up: bool,
    io: ClientIo<F>,
}

impl<F> Connection<F> {
    pub fn new(node: &Arc<Broker>, endpoints: Endpoints, frontend: F) -> Self {
        let context =
            ClientContext::new(Caller::new(node, Principal::default(), ""), Some(endpoints));
        let waker = Waker::from(Arc::clone(&context.mailbox));
        let stopping = Box::pin(node.supervisor.stopped());
        Self {
            publisher: ChannelPublisher::new(false),
            transactions: Transactions::default(),
            receivers: Receivers::new(node),
            gate: Gate::default(),
            unrouted: UnroutedPublishes::default(),
            suspension: None,
            parts_version: 0,
            lease: LeaseStatus::Renewing,
            registration: Registration::new(endpoints),
            authorization: AuthorizationState::default(),
            signals: NodeSignals::new(node.alarm.clone(), stopping, waker.clone()),
            events: Vec::new(),
            exclusive: HashSet::default(),
            half_read: None,
            cleaned_up: false,
            io: ClientIo {
                node: Arc::clone(node),
                context,
                work: PendingWork::default(),
                tasks: RequestTasks::new(waker),
                is_client_gone: false,
                frontend,
            },
        }
    }
}

impl Connection {
    /// Passes pending confirms, answers and deliveries to the front end, and retries a paused request.
    fn drain(&mut self) {
        if self.suspension.is_some() && !self.try_end_suspension() {
            return;
        }
        self.take_events();
        self.receivers.consumers.follow_placement(&mut self.io);
        self.process_work_queue();
        self.resume();
        if self.parts_version != self.io.node.topology().parts_version() {
            self.suspend_if_awaited();
        }
    }

    /// Sends the connection's commands to their broker sets.
    fn flush(&mut self) {
        self.io.context.flush_commands();
        if self.suspension.is_some() {
            return;
        }
        // The local set applies commands at once, so it may have produced results already.
        self.take_events();
        self.process_work_queue();
        self.io.context.flush_commands();
    }

    /// Handles the events from replicas. Confirms are cheap and handled at once, and deliveries are added to the pending work.
    fn take_events(&mut self) {
        let (receivers, io) = (&mut self.receivers, &mut self.io);
        io.context.mailbox.take(&mut self.events);
        for event in self.events.drain(..) {
            match event {
                Event::Deliver(set, delivery, entry) => {
                    receivers.consumers.on_delivery(io, set, delivery, entry)
                }
                Event::Applied(..)
                | Event::Refused(..)
                | Event::OutcomeUnknown(..)
                | Event::Rerouted(..) => self.publisher.on_event(io, &event),
                Event::Lost(set) => receivers.on_set_lost(io, set),
                Event::SkippedEntries(set, skipped) => receivers.on_skipped(io, set, &skipped),
                Event::Cancelled(consumer) => receivers.on_cancelled(io, consumer),
                Event::TimedOut(timed_out) => receivers.on_timed_out(io, timed_out),
                Event::SettledByReceipt(consumer, no) => {
                    receivers.on_settled_by_receipt(io, consumer, no)
                }
                Event::Recalled(consumer) => receivers.consumers.on_recalled(consumer),
                Event::Available(queue) => receivers.on_pool_available(io, queue),
                Event::Duplicate(..) => {}
            }
        }
    }

    fn process_work_queue(&mut self) {
        self.do_work();
        self.receivers.consumers.charge_payloads(&self.io);
    }

    /// Processes the pending work until it is done or has to wait: for room in the output buffer, for reads, or for a broker set to confirm
    /// its leases.
    fn do_work(&mut self) {
        while self.io.frontend.has_room() {
            let (consumers, io) = (&mut self.receivers.consumers, &mut self.io);
            match io.work.pop() {
                None => return,
                Some(Work::Posted(posted)) => self.on_posted(posted),
                Some(Work::ReadStream(consumer)) => consumers.read_stream(io, consumer),
                Some(Work::Next(consumer)) => {
                    if let Some(end) = consumers.pool_end(consumer) {
                        self.take_events();
                        self.receivers.consumers.claim(&mut self.io, consumer, end);
                    }
                }
                Some(Work::Get { channel, queue }) => self.get(channel, queue, false),
                Some(Work::Send(consumer, until)) => {
                    if !consumers.send(io, consumer, until) {
                        return io.work.push_front(Work::Send(consumer, until));
                    }
                }
            }
        }
        self.receivers.consumers.drop_excess_backlog(&mut self.io);
    }

    fn on_posted(&mut self, posted: Posted) {
        let io = &mut self.io;
        match posted {
            Posted::Answer(channel, answer) => io.frontend.answer_channel(channel, answer),
            Posted::Got(channel, queue, answer) => {
                self.receivers.gets.answer(io, channel, queue, answer)
            }
            Posted::Declared {
                channel,
                answer,
                exclusive,
            } => {
                self.exclusive.extend(exclusive);
                io.frontend.answer_channel(channel, answer);
            }
            Posted::Commit(channel, number, progress) => {
                self.on_commit_progress(channel, number, progress)
            }
            Posted::ChannelClosed(channel) => self.on_channel_closed(channel),
            Posted::LeaseRenewed => self.on_lease_renewed(),
            Posted::AllClosed => io.frontend.released(),
            Posted::Consumer(consumer, result) => {
                self.receivers.consumers.on_result(io, consumer, result)
            }
            Posted::Read(consumer, read) => self.receivers.consumers.on_read(io, consumer, *read),
            Posted::Reply(reply) => self.receivers.replies.deliver(io, &reply),
        }
    }

    /// Returns whether the front end must stop reading. If so, [`Self::ready`] completes when the cause has gone.
    fn is_backpressured(&mut self) -> bool {
        let context = &self.io.context;
        let full = context
            .has_published
            .then(|| self.io.node.cluster.full_outbox(&context.mailbox));
        self.gate.set_full_outbox(full.flatten());
        self.gate.is_backpressured()
    }

    /// Waits for the next event. This is cancel-safe: nothing is awaited after an event has been taken.
    async fn ready(&mut self) {
        if self.suspension.is_some() {
            return Box::pin(self.await_end_of_suspension()).await;
        }
        let deadlines = [
            self.receivers.consumers.deadline(),
            self.io.context.routes.valid_until,
            self.authorization.deadline(),
            self.half_read.as_ref().map(|ticket| ticket.check_at),
        ];
        if let Some(at) = deadlines.into_iter().flatten().min() {
            self.signals.arm(at);
        }
        if self.gate.is_backpressured() {
            // Boxed, because few connections ever wait here.
            return Box::pin(self.ready_or_resumed()).await;
        }
        poll_fn(|context| self.poll_mailbox(context)).await;
    }

    /// Also waits for room in an outbox, and for the queue of a paused request.
    async fn ready_or_resumed(&mut self) {
        let (node, full) = (Arc::clone(&self.io.node), self.gate.full_outbox());
        let paused = self.gate.awaited_version();
        let event = poll_fn(|context| match self.gate.poll_fetch(context) {
            true => Poll::Ready(()),
            false => self.poll_mailbox(context),
        });
        tokio::select! {
            () = event => {}
            () = async { if let Some(outbox) = &full { outbox.wait_for_room().await } }, if full.is_some() => {}
            () = node.cluster.topology().changed_since(paused.unwrap_or(0)), if paused.is_some() => {}
        }
    }

    fn poll_mailbox(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if std::task::ready!(self.io.context.mailbox.poll_ready(context)) {
            self.handle_signals();
        }
        Poll::Ready(())
    }

    fn handle_signals(&mut self) {
        for posted in self.io.tasks.take_results() {
            // A result follows the events that the replicas produced before it.
            self.take_events();
            match posted {
                Posted::Read(..) => self.on_posted(posted),
                _ => self.io.work.push(Work::Posted(posted)),
            }
        }
        for command in self.signals.take_commands() {
            match command {
                ConnectionCommand::Close(reason) => self.io.frontend.shut_down(&reason),
                ConnectionCommand::LostQueues(lost)
                    if self.exclusive.iter().any(|id| lost.contains(id)) =>
                {
                    self.io
                        .frontend
                        .shut_down(&BrokerError::forced(EXCLUSIVE_QUEUE_LOST))
                }
                ConnectionCommand::LostQueues(_) => {}
                ConnectionCommand::CheckConsumers => self.check_consumers(),
                ConnectionCommand::Hold => self.update_blocked(),
                // The requester may have timed out.
                ConnectionCommand::Describe(sender) => drop(sender.send(self.details())),
            }
        }
        let is_due = self.signals.poll();
        self.apply_alarms();
        if is_due {
            self.handle_deadlines(Instant::now());
        }
    }

    fn handle_deadlines(&mut self, now: Instant) {
        let io = &mut self.io;
        if let Some(ticket) = self.half_read.as_mut().filter(|one| one.check_at <= now) {
            let is_held = self.gate.is_blocked() || self.gate.is_backpressured();
            let has_alarm = io.node.alarm.borrow().memory;
            if let Some(reason) = ticket.check(is_held, has_alarm, now) {
                self.half_read = None;
                io.frontend.shut_down(&BrokerError::forced(reason));
            }
        }
        self.receivers.consumers.on_deadline(io, now);
        if io.context.routes.valid_until.is_some_and(|at| at <= now) {
            io.context.routes.clear();
        }
        let user = &io.context.caller.user;
        if self.authorization.has_expired(user, now) {
            let peer = self.registration.endpoints().peer;
            tracing::warn!(%peer, "closing a connection, because the token of user '{user}' has expired");
            io.frontend.shut_down(
                &BrokerError::forced("credential expired").caused_by(ErrorCause::CredentialExpired),
            );
        }
    }

    /// If the alarms have changed, blocks or unblocks the connection. It routes its paused request and all later ones again, because other
    /// broker sets may be full now.
    #[inline]
    fn apply_alarms(&mut self) {
        if self.signals.take_alarm_change() {
            self.io.context.routes.clear();
            self.gate.retry_routing();
            self.update_blocked();
        }
    }

    /// Blocks or unblocks publishing according to the alarms and any operator's hold.
    fn update_blocked(&mut self) {
        let held = self.registration.client().and_then(|client| client.held());
        let alarm = *self.io.node.alarm.borrow();
        self.io
            .frontend
            .set_blocked(self.gate.update_blocked(held.as_deref(), alarm));
    }

    /// See [`crate::ClientHandle::reserve_input`].
    fn reserve_input(&mut self, input: HalfRead) -> bool {
        let (node, waker) = (&self.io.node, self.signals.waker());
        let enter = || Box::new(node.alarms.half_read.enter(Instant::now()));
        let bytes_max = node.access.load().max_message_size as usize;
        let ticket = self.half_read.get_or_insert_with(enter);
        // AMQP 1.0 reads settlements during a block. Only the transfers that are already on their way arrive with them.
        ticket.reserve(input, bytes_max, waker)
            || (self.gate.is_blocked() && !self.receivers.consumers.is_empty())
    }

    fn details(&self) -> ConnectionDetails {
        let frontend = &self.io.frontend;
        let view = |state: ChannelState| ChannelView {
            consumers: self.receivers.consumers.describe(frontend, &state),
            state,
        };
        ConnectionDetails {
            channels: frontend.channel_states().into_iter().map(view).collect(),
            protocol: frontend.describe(),
        }
    }
}
