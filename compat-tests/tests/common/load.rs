//! Publishers with confirms and consumers on several nodes, whose history is recorded.
//!
//! A client whose connection breaks records that in [`Load::errors`], and reconnects to the next of its nodes.

pub mod queues;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use compat_tests::history::{self, History, Message};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions,
    BasicPublishOptions, BasicQosOptions, BasicRejectOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use queues::{ConsumerRole, QueueKind, declare_kinds};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed client tries the next node.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of acks between two synchronous methods that prove them committed.
const ACKS_PER_CHECK: usize = 40;
const BODY_BYTES: usize = 200;

/// The nodes, queues and behaviour of the clients.
#[derive(Clone)]
pub struct LoadPlan {
    /// AMQP URLs of all nodes, by number.
    pub urls: Vec<String>,
    /// The queues, by number; declared before.
    pub queues: Vec<String>,
    /// The kind of each queue. Queues not listed are plain.
    pub kinds: Vec<QueueKind>,
    /// Nodes that publishers use.
    pub publish_at: Vec<usize>,
    /// Nodes that consumers use.
    pub consume_at: Vec<usize>,
    /// Publishers per queue; each begins at another node.
    pub publishers: usize,
    /// Consumers per queue; each begins at another node.
    pub consumers: usize,
    /// Unconfirmed messages of a publisher.
    pub window: usize,
    /// A publisher pauses this long after each window.
    pub pause: Duration,
    /// A client that gets no response within this time switches to another node.
    pub timeout: Duration,
    /// One in this many deliveries is requeued; 0 means none.
    pub requeue_one_in: u64,
    /// The parameters for the history check.
    pub rules: history::CheckRules,
}

impl LoadPlan {
    /// One publisher and one consumer per queue, on different nodes of `nodes`.
    pub fn new(urls: Vec<String>, queues: Vec<String>, nodes: &[usize]) -> Self {
        let mut other = nodes.to_vec();
        other.rotate_left(1);
        Self {
            urls,
            queues,
            kinds: Vec::new(),
            publish_at: nodes.to_vec(),
            consume_at: other,
            publishers: 1,
            consumers: 1,
            window: 16,
            pause: Duration::from_millis(10),
            timeout: Duration::from_secs(30),
            requeue_one_in: 0,
            rules: history::CheckRules::default(),
        }
    }
}

/// A client's connection broke, or it got no answer.
#[derive(Clone, Debug)]
#[expect(dead_code, reason = "printed when a run fails")]
pub struct ClientError {
    /// The node it used.
    pub node: usize,
    /// The time in the history, in milliseconds.
    pub at_ms: u32,
    /// The error message.
    pub text: String,
}

struct Shared {
    plan: LoadPlan,
    history: Arc<History>,
    /// Queue and time of each confirm.
    confirms: Mutex<Vec<(u16, u32)>>,
    errors: Mutex<Vec<ClientError>>,
}

/// Running publishers and consumers.
pub struct Load {
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<()>>,
    consumers: Vec<JoinHandle<()>>,
    stop_publishing: watch::Sender<bool>,
    stop_consuming: watch::Sender<bool>,
}

type Stop = watch::Receiver<bool>;
type Failure = Box<dyn std::error::Error + Send + Sync>;

impl Load {
    /// Starts the clients.
    pub fn start(plan: LoadPlan, history: Arc<History>) -> Self {
        let (stop_publishing, publishing) = watch::channel(false);
        let (stop_consuming, consuming) = watch::channel(false);
        let shared = Arc::new(Shared {
            plan,
            history,
            confirms: Mutex::default(),
            errors: Mutex::default(),
        });
        let (mut publishers, mut consumers) = (Vec::new(), Vec::new());
        for queue in 0..shared.plan.queues.len() {
            let number = u16::try_from(queue).unwrap();
            let kind = shared.plan.kinds.get(queue).copied().unwrap_or_default();
            let roles = kind.roles(shared.plan.consumers);
            for (slot, role) in roles.into_iter().enumerate() {
                let (shared, stop) = (Arc::clone(&shared), consuming.clone());
                let task = consume(shared, number, role, queue + slot, stop);
                consumers.push(tokio::spawn(task));
            }
            for slot in 0..shared.plan.publishers {
                let task = publish(
                    Arc::clone(&shared),
                    number,
                    queue + slot,
                    publishing.clone(),
                );
                publishers.push(tokio::spawn(task));
            }
        }
        Self {
            shared,
            publishers,
            consumers,
            stop_publishing,
            stop_consuming,
        }
    }

    /// Milliseconds of the history.
    pub fn now_ms(&self) -> u32 {
        self.shared.history.now_ms()
    }

    /// Confirms since the clients started.
    pub fn confirmed(&self) -> usize {
        self.shared.confirms.lock().unwrap().len()
    }

    /// The lowest number of confirms that any queue has had since `from_ms`.
    pub fn min_confirms_since(&self, from_ms: u32) -> usize {
        let mut counts = vec![0; self.shared.plan.queues.len()];
        for (queue, at) in self.shared.confirms.lock().unwrap().iter() {
            counts[usize::from(*queue)] += usize::from(*at >= from_ms);
        }
        counts.into_iter().min().unwrap_or(0)
    }

    /// For each queue, the end and the length of its longest gap between confirms since `from_ms`.
    pub fn longest_confirm_gaps(&self, from_ms: u32) -> Vec<(u32, u32)> {
        let confirms = self.shared.confirms.lock().unwrap();
        let mut longest = vec![(from_ms, 0); self.shared.plan.queues.len()];
        let mut last = vec![from_ms; longest.len()];
        for (queue, at) in confirms.iter().filter(|(_, at)| *at >= from_ms) {
            let queue = usize::from(*queue);
            let gap = at - last[queue];
            if gap > longest[queue].1 {
                longest[queue] = (*at, gap);
            }
            last[queue] = *at;
        }
        longest
    }

    /// The errors that clients have seen.
    pub fn errors(&self) -> Vec<ClientError> {
        self.shared.errors.lock().unwrap().clone()
    }

    /// Stops the publishers after their outstanding confirms have arrived.
    pub async fn stop_publishing(&mut self) {
        self.stop_publishing.send_replace(true);
        for task in self.publishers.drain(..) {
            task.await.expect("a publisher that does not panic");
        }
    }

    /// Stops the consumers.
    pub async fn stop_consuming(&mut self) {
        self.stop_consuming.send_replace(true);
        for task in self.consumers.drain(..) {
            task.await.expect("a consumer that does not panic");
        }
    }
}

impl Shared {
    fn record_error(&self, node: usize, failure: &Failure) {
        self.errors.lock().unwrap().push(ClientError {
            node,
            at_ms: self.history.now_ms(),
            text: failure.to_string(),
        });
    }

    async fn connect(&self, node: usize) -> Result<Connection, Failure> {
        let url = &self.plan.urls[node];
        let connecting = Connection::connect(url, ConnectionProperties::default());
        Ok(tokio::time::timeout(CONNECT_TIMEOUT, connecting).await??)
    }
}

/// Runs `session` on one node after another until `stop` is set.
async fn run_with_failover<F: Future<Output = Result<(), Failure>>>(
    shared: &Shared,
    nodes: &[usize],
    begin: usize,
    stop: &Stop,
    mut session: impl FnMut(usize) -> F,
) {
    for attempt in begin.. {
        if *stop.borrow() {
            return;
        }
        let node = nodes[attempt % nodes.len()];
        if let Err(failure) = session(node).await {
            shared.record_error(node, &failure);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn publish(shared: Arc<Shared>, queue: u16, begin: usize, stop: Stop) {
    let nodes = shared.plan.publish_at.clone();
    run_with_failover(&shared, &nodes, begin, &stop, |node| {
        publish_session(&shared, queue, node, stop.clone())
    })
    .await;
}

async fn publish_session(
    shared: &Shared,
    queue: u16,
    node: usize,
    stop: Stop,
) -> Result<(), Failure> {
    let plan = &shared.plan;
    let connection = shared.connect(node).await?;
    let channel = with_timeout(plan, connection.create_channel()).await?;
    with_timeout(
        plan,
        channel.confirm_select(ConfirmSelectOptions::default()),
    )
    .await?;
    let publisher = shared.history.new_publisher();
    let mut number = 0;
    while !*stop.borrow() {
        let mut window = Vec::with_capacity(plan.window);
        for _ in 0..plan.window {
            number += 1;
            let message = Message { publisher, number };
            let body = history::body(message, queue, BODY_BYTES);
            shared.history.attempt(message, queue);
            let sending = channel.basic_publish(
                "".into(),
                plan.queues[usize::from(queue)].as_str().into(),
                BasicPublishOptions::default(),
                &body,
                BasicProperties::default().with_delivery_mode(2),
            );
            window.push((message, with_timeout(plan, sending).await?));
        }
        for (message, confirm) in window {
            let confirmed = matches!(with_timeout(plan, confirm).await?, Confirmation::Ack(_));
            shared.history.answered(message, confirmed);
            if confirmed {
                // Read the time under the lock, so that the list stays sorted.
                let mut confirms = shared.confirms.lock().unwrap();
                confirms.push((queue, shared.history.now_ms()));
            }
        }
        tokio::time::sleep(plan.pause).await;
    }
    with_timeout(plan, connection.close(200, "done".into())).await
}

/// Awaits a response with a timeout. Every wait needs one, because a call on a connection that has just broken may never return.
async fn with_timeout<T>(
    plan: &LoadPlan,
    response: impl IntoFuture<Output = lapin::Result<T>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(plan.timeout, response.into_future()).await {
        Ok(response) => Ok(response?),
        Err(_) => Err("no answer in time".into()),
    }
}

async fn consume(shared: Arc<Shared>, queue: u16, role: ConsumerRole, begin: usize, stop: Stop) {
    let nodes = shared.plan.consume_at.clone();
    run_with_failover(&shared, &nodes, begin, &stop, |node| {
        let (shared, stop) = (Arc::clone(&shared), stop.clone());
        async move {
            let connection = shared.connect(node).await?;
            let history = &shared.history;
            let consumer = history.start_consumer_with_mode(role.mode(), queue, node);
            let session = ConsumerSession {
                shared: &shared,
                role,
                name: role.queue(&shared.plan.queues[usize::from(queue)]),
                consumer,
            };
            let ended = session.run(&connection, stop).await;
            if ended.is_ok() {
                history.stop_consumer(consumer);
            } else {
                history.consumer_connection_lost(consumer);
                // A connection that is merely dropped may stay open and keep its deliveries.
                let closing = connection.close(200, "gives up".into());
                drop(tokio::time::timeout(CONNECT_TIMEOUT, closing).await);
            }
            ended?;
            with_timeout(&shared.plan, connection.close(200, "done".into())).await
        }
    })
    .await;
}

/// One consumer on one connection.
struct ConsumerSession<'a> {
    shared: &'a Shared,
    role: ConsumerRole,
    /// The queue name.
    name: String,
    /// Its number in the history.
    consumer: u16,
}

impl ConsumerSession<'_> {
    async fn run(&self, connection: &Connection, mut stop: Stop) -> Result<(), Failure> {
        let (plan, name) = (&self.shared.plan, self.name.as_str());
        let channel = with_timeout(plan, connection.create_channel()).await?;
        let limit = channel.basic_qos(self.role.prefetch(), BasicQosOptions::default());
        with_timeout(plan, limit).await?;
        let options = BasicConsumeOptions {
            no_ack: self.role == ConsumerRole::NoAck,
            ..BasicConsumeOptions::default()
        };
        let subscribing =
            channel.basic_consume(name.into(), "".into(), options, FieldTable::default());
        let mut deliveries = with_timeout(plan, subscribing).await?;
        let mut acked = Vec::new();
        let mut seen = 0_u64;
        loop {
            let delivery = tokio::select! {
                biased;
                () = stop_requested(&mut stop) => None,
                delivery = deliveries.next() => Some(delivery),
            };
            let Some(delivery) = delivery else {
                break;
            };
            let delivery = delivery.ok_or("the consumer was cancelled")??;
            seen += 1;
            if let Some(message) = self.handle_delivery(delivery, seen).await? {
                acked.push(message);
            }
            if acked.len() == ACKS_PER_CHECK {
                self.commit_acks(&channel, &mut acked).await?;
            }
        }
        if self.role == ConsumerRole::NoAck {
            // Deliveries sent before the cancel arrive before the stream ends, and must be recorded.
            let tag = deliveries.tag();
            let cancelling = channel.basic_cancel(tag, BasicCancelOptions::default());
            with_timeout(plan, cancelling).await?;
            while let Some(delivery) = tokio::time::timeout(plan.timeout, deliveries.next()).await?
            {
                self.handle_delivery(delivery?, 0).await?;
            }
        }
        self.commit_acks(&channel, &mut acked).await
    }

    /// Handles the `seen`th delivery according to the role. Returns the message if it was acknowledged and must not be redelivered.
    async fn handle_delivery(
        &self,
        delivery: Delivery,
        seen: u64,
    ) -> Result<Option<Message>, Failure> {
        let Self {
            shared, consumer, ..
        } = *self;
        let (plan, history) = (&shared.plan, &shared.history);
        let Some((message, _)) = history::parse(&delivery.data) else {
            history.unreadable(consumer);
            return Ok(None);
        };
        history.delivered(message, consumer, delivery.redelivered);
        let ack = BasicAckOptions::default();
        match self.role {
            ConsumerRole::NoAck => Ok(None),
            ConsumerRole::Rejects if seen.is_multiple_of(2) => {
                let reject = BasicRejectOptions { requeue: false };
                with_timeout(plan, delivery.reject(reject)).await?;
                Ok(None)
            }
            ConsumerRole::Rejects | ConsumerRole::DeadLetters => {
                with_timeout(plan, delivery.ack(ack)).await?;
                Ok(None)
            }
            ConsumerRole::Acks(_)
                if plan.requeue_one_in > 0 && seen.is_multiple_of(plan.requeue_one_in) =>
            {
                history.requeued(message, consumer);
                let requeue = BasicNackOptions {
                    requeue: true,
                    ..BasicNackOptions::default()
                };
                with_timeout(plan, delivery.nack(requeue)).await?;
                Ok(None)
            }
            ConsumerRole::Acks(_) => {
                history.acked(message, consumer);
                with_timeout(plan, delivery.ack(ack)).await?;
                Ok(Some(message))
            }
        }
    }

    /// A passive declare follows the acks on the same path, so its response proves that they are committed.
    async fn commit_acks(
        &self,
        channel: &Channel,
        acked: &mut Vec<Message>,
    ) -> Result<(), Failure> {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::durable()
        };
        let name = self.name.as_str().into();
        let declaring = channel.queue_declare(name, passive, FieldTable::default());
        with_timeout(&self.shared.plan, declaring).await?;
        for message in acked.drain(..) {
            self.shared.history.ack_committed(message, self.consumer);
        }
        Ok(())
    }
}

async fn stop_requested(stop: &mut Stop) {
    // The sender lives as long as the load.
    drop(stop.wait_for(|stop| *stop).await);
}

/// Declares plain queues, at `url`.
pub async fn declare(url: &str, prefix: &str, count: usize) -> Vec<String> {
    declare_kinds(url, prefix, &vec![QueueKind::Plain; count]).await
}

/// The number of ready messages in `queue`, according to the node at `url`.
pub async fn depth(url: &str, queue: &str) -> u32 {
    let connection = Connection::connect(url, ConnectionProperties::default())
        .await
        .expect("connected");
    let channel = connection.create_channel().await.expect("a channel");
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::durable()
    };
    let queue = channel
        .queue_declare(queue.into(), passive, FieldTable::default())
        .await
        .expect("declared");
    queue.message_count()
}

/// Waits until every confirmed message was delivered and nothing more arrives. Then stops the consumers and checks the history.
pub async fn drain(load: &mut Load, limit: Duration) -> history::Report {
    let begin = std::time::Instant::now();
    let (history, rules) = (Arc::clone(&load.shared.history), load.shared.plan.rules);
    let mut events = 0;
    while begin.elapsed() < limit {
        let quiet = std::mem::replace(&mut events, history.len()) == history.len();
        if quiet && history::check(&history, rules).lost == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    load.stop_consuming().await;
    history::check(&history, rules)
}
