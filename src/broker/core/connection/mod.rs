//! The core's state for one connection. Front ends reach it through [`crate::ClientHandle`].
//!
//! Credit bounds the mailbox, and each channel has at most one request in flight.

pub(crate) mod answers;
pub(crate) mod audit_events;
pub(crate) mod authorization;
pub(crate) mod clients;
pub(crate) mod close;
pub(crate) mod consume;
pub(crate) mod events;
mod gate;
pub(crate) mod handle;
pub(crate) mod open;
pub(crate) mod paused;
pub(crate) mod publish;
pub(crate) mod requests;
mod tasks;
pub(crate) mod transactions;
pub(crate) mod wake;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use leveret_base::{ChannelId, ConsumerId, HashSet, QueueId, SetId};
use leveret_client::{ChannelAnswer, Frontend};
use leveret_cluster::Event;
use leveret_queue::set::Delivery;
use leveret_topology::Principal;

use crate::connection::authorization::AuthorizationState;
use crate::connection::consume::consumer::Consumers;
use crate::connection::consume::entry_loader::EntryLoader;
use crate::connection::consume::traced_deliveries::DeliveryTraces;
use crate::connection::gate::Gate;
use crate::connection::tasks::RequestTasks;
use crate::connection::transactions::Transactions;
use crate::connection::wake::RareEvents;
use crate::node::Broker;
use crate::node::access::clients::{Client, Endpoints};
use crate::node::caller::Caller;
use crate::node::replies::DirectReply;
use crate::publish::context::ClientContext;

/// A message to a connection from its own tasks, or from the sender of a direct reply.
#[derive(Debug)]
pub(crate) enum Posted {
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
    /// The broker sets have applied the commands of a commit, or their reply was lost.
    Committed {
        channel: ChannelId,
        first_number: u64,
        is_applied: bool,
    },
    /// The channel's resources have been released.
    ChannelClosed(ChannelId),
    /// The connection's resources have been released.
    AllClosed,
    /// The broker sets have applied a consumer's link credit, and have this many ready messages.
    CreditSet(ConsumerId, leveret_client::CreditReport, u64),
    /// The result of a read by a stream cursor of this generation.
    StreamRead(ConsumerId, u32, Option<Box<leveret_queue::set::StreamView>>),
    /// A no-ack consumer's deliveries up to this number may be sent.
    Announced(ConsumerId, u64),
    /// The queue of a no-ack consumer was deleted.
    QueueDeleted(ConsumerId),
    /// A no-ack consumer's broker set has cancelled it, and nothing more may be sent to it.
    Cancelled(ConsumerId),
    /// A lease whose messages could not be read is due to be given back.
    Unreadable(SetId, Delivery),
    /// A direct reply.
    Reply(DirectReply),
}

/// An item in the connection's ordered queue of deliveries and results.
#[derive(Debug)]
pub(crate) enum Work {
    Deliver(SetId, Delivery, Option<Bytes>),
    /// Send this consumer's buffered or pooled messages, as far as its prefetch allows.
    Next(ConsumerId),
    /// Announce this no-ack consumer's held deliveries to its broker set.
    Announce(ConsumerId),
    /// Read the next messages of this consumer's stream.
    ReadStream(ConsumerId),
    /// Repeat a `basic.get` that waited for a lease pool.
    Get {
        channel: ChannelId,
        queue: String,
    },
    Posted(Posted),
}

/// One client connection. Its methods are implemented for `dyn Frontend`, so they are compiled once for all protocols.
pub(crate) struct Connection<F: ?Sized = dyn Frontend> {
    node: Arc<Broker>,
    context: ClientContext,
    endpoints: Endpoints,
    /// Its entry in the node's connection registry, once it is open.
    client: Option<Arc<Client>>,
    rare: RareEvents,
    gate: Gate,
    transactions: Transactions,
    authorization: AuthorizationState,
    work: VecDeque<Work>,
    /// The length of `work` when it was last examined for deliveries to drop.
    checked_backlog: usize,
    events: Vec<Event>,
    consumers: Consumers,
    delivery_traces: DeliveryTraces,
    exclusive: HashSet<QueueId>,
    reply_bytes: Arc<AtomicUsize>,
    tasks: RequestTasks,
    loader: EntryLoader,
    /// Whether its resources have all been released.
    cleaned_up: bool,
    frontend: F,
}

impl<F> Connection<F> {
    pub fn new(node: &Arc<Broker>, endpoints: Endpoints, frontend: F) -> Self {
        let caller = Caller::new(node, Principal::default(), "");
        let context = ClientContext::new(caller, Some(endpoints));
        Self {
            node: Arc::clone(node),
            rare: RareEvents::new(node, &context.mailbox),
            context,
            endpoints,
            client: None,
            gate: Gate::default(),
            transactions: Transactions::default(),
            work: VecDeque::new(),
            checked_backlog: 0,
            events: Vec::new(),
            consumers: Consumers {
                parts_version: node.cluster.topology.parts_version(),
                ..Consumers::default()
            },
            delivery_traces: DeliveryTraces::default(),
            exclusive: HashSet::default(),
            reply_bytes: Arc::default(),
            authorization: AuthorizationState::default(),
            tasks: RequestTasks::default(),
            loader: EntryLoader::default(),
            cleaned_up: false,
            frontend,
        }
    }
}

impl Connection {
    /// Passes pending confirms, answers and deliveries to the front end, and retries a paused request.
    pub(crate) fn drain(&mut self) {
        self.take_events();
        let parts = self.node.cluster.topology.parts_version();
        if parts != self.consumers.parts_version {
            self.consumers.parts_version = parts;
            self.attach_consumers_to_new_parts();
        }
        self.process_work_queue();
        self.resume();
    }

    /// Sends the connection's commands to their broker sets.
    pub(crate) fn flush(&mut self) {
        self.context.flush_commands();
        // The local set applies commands at once, so it may have produced results already.
        self.take_events();
        self.process_work_queue();
        self.context.flush_commands();
    }

    /// Handles the events from replicas. Confirms are cheap and handled at once, and deliveries are added to the work queue.
    fn take_events(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        self.context.mailbox.take(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Deliver(set, delivery, body) => match self.consumers.leases_ahead {
                    true => self.enqueue_delivery(set, delivery, body),
                    false => self.work.push_back(Work::Deliver(set, delivery, body)),
                },
                Event::Applied(..)
                | Event::Refused(..)
                | Event::OutcomeUnknown(..)
                | Event::Rerouted(..) => self.on_publish_event(&event),
                Event::Lost(set) => self.handle_set_lost(set),
                Event::SkippedEntries(set, skipped) => self.skipped(set, &skipped),
                Event::Cancelled(consumer) => self.cancel_after_held(consumer),
                Event::TimedOut(timed_out) => self.timed_out(timed_out),
                Event::SettledByReceipt(consumer, no) => self.on_settled_by_receipt(consumer, no),
                Event::Recalled(consumer) => self.recalled(consumer),
                Event::Available(queue) => self.on_pool_available(queue),
                Event::Duplicate(..) => {}
            }
        }
        self.events = events;
    }

    /// Returns whether the front end must stop reading. If so, [`Self::ready`] completes when the cause has gone.
    fn is_backpressured(&mut self) -> bool {
        let context = &self.context;
        let full = context
            .publisher
            .active
            .then(|| self.node.cluster.full_outbox(&context.mailbox));
        self.gate.set_full_outbox(full.flatten());
        self.gate.is_backpressured()
    }

    fn release_reply_bytes(&self, size: usize) {
        self.reply_bytes.fetch_sub(size, Ordering::Relaxed);
    }
}
