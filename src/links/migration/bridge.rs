//! Moves the messages of one queue, with their exchange, routing key and properties.
//!
//! While the queue has other consumers at the side that it leaves, the bridge consumes with a lower priority, and only for idle consumers
//! at the other side. Otherwise it takes everything that fits below the destination's length limit. Every redelivery counts towards a
//! quorum queue's delivery limit, so the bridge fetches only messages that it has room for, and moves them before it stops.

mod convert;
mod delay_queue;
mod handle;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_api_types::migration::QueueState;
use leveret_client::{ChannelRequest, ExchangeDeclaration};
use leveret_core::{
    Broker, DirectClient, IGNORE_LIMITS_ARGUMENT, Overflow, QueueDemand, SEQUENCE_HEADER_ARGUMENT,
};
use leveret_endpoint::{
    AckMode, BrokerUri, DeclaredQueue, Delivery, Disposition, Endpoint, EndpointError, Link, Relay,
    RelayEvent, Settled, SharedConnection, bind_queue, passive_declaration, run_link,
};

pub(crate) use self::handle::{BridgeHandle, BridgeProgress};
use super::room::{LengthLimits, Room, estimated_bytes};
use super::source::{CONNECTION_NAME, QueueKey};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
const DEMAND_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const PREFETCH_MAX: u16 = 1000;
/// The prefetch while consumers at the other side compete for the messages.
const DEMAND_PREFETCH: u16 = 100;
/// A consumer is replaced when the room at the destination allows this many times its prefetch.
const PREFETCH_GROWTH: u16 = 4;
/// A stream is copied at most this far beyond its stored offset, so that this cluster recognises what is copied again after a failure.
const STREAM_LEAD_MAX: i64 = 50_000;
/// The prefix of the fanout exchanges through which an abort returns messages with their routing keys.
pub(crate) const RETURN_EXCHANGE: &str = "leveret.migration.return.";

/// Where a bridge takes its messages from and brings them to.
pub(crate) enum Direction {
    /// From the source to this cluster.
    In(Arc<SharedConnection>),
    /// From this cluster to the source.
    Back(Arc<SharedConnection>),
    /// From this holding queue to its queue.
    Held(String),
}

/// The fixed description of a bridge.
pub(crate) struct BridgePlan {
    pub queue: QueueKey,
    pub direction: Direction,
    /// The prefetch until the bridge has seen the size of the messages.
    pub prefetch: u16,
    /// The bytes that a later prefetch aims at.
    pub prefetch_bytes: u64,
    /// Whether the bridge must not consume beside other consumers.
    pub waits_for_consumers: bool,
    pub has_dead_letter_exchange: bool,
    /// The queue's limits at the source. They apply to the messages that move back.
    pub source_limits: LengthLimits,
    /// Whether a `drop-head` queue takes the messages even if that pushes out its oldest.
    pub may_overflow: bool,
    /// For a stream: a number that identifies it as the source of this migration.
    pub stream: Option<u128>,
}

struct Bridge {
    stop: CancellationToken,
    node: Arc<Broker>,
    plan: BridgePlan,
    progress: Arc<Mutex<BridgeProgress>>,
    sequence_header: String,
    return_exchange: String,
}

pub(crate) fn start(
    node: &Arc<Broker>,
    plan: BridgePlan,
    progress: BridgeProgress,
) -> BridgeHandle {
    let progress = Arc::new(Mutex::new(BridgeProgress {
        state: QueueState::Other("connecting".to_owned()),
        last_active: Some(Instant::now()),
        ..progress
    }));
    let (stop, id) = (
        CancellationToken::new(),
        node.topology().read(|topology| {
            topology
                .queue(&plan.queue.0, &plan.queue.1)
                .map(|queue| queue.id.0)
        }),
    );
    let (sequence_header, return_exchange) = (
        format!("x-{:016x}", rand::random::<u64>()),
        format!("{RETURN_EXCHANGE}{}", id.unwrap_or(0)),
    );
    let bridge = Bridge {
        stop: stop.clone(),
        node: Arc::clone(node),
        plan,
        progress: Arc::clone(&progress),
        sequence_header,
        return_exchange,
    };
    node.supervisor.spawn("migration bridge", bridge.run());
    BridgeHandle {
        progress,
        _stop: stop.drop_guard(),
    }
}

impl Link for &Bridge {
    const STOP_TIMEOUT: Duration = STOP_TIMEOUT;

    async fn connect(&mut self) -> Result<Relay, EndpointError> {
        self.open().await
    }

    async fn transfer(
        &mut self,
        relay: &mut Relay,
        _: &CancellationToken,
    ) -> Result<(), EndpointError> {
        self.move_until_stopped(relay).await
    }

    async fn finish(&mut self, mut relay: Relay) -> Result<(), EndpointError> {
        let moved = relay.pause().await?;
        self.update(|progress| progress.moved += moved);
        if matches!(self.plan.direction, Direction::Back(_)) {
            let exchange = self.return_exchange.clone();
            relay
                .to
                .call(ChannelRequest::DeleteExchange {
                    exchange,
                    if_unused: false,
                })
                .await?;
        }
        relay.finish().await.map(drop)
    }

    fn reconnect_delay(&self, _: Duration) -> Option<Duration> {
        Some(RETRY_DELAY)
    }

    fn report_failure(&mut self, error: &EndpointError, _: Option<Duration>) {
        let state = match error.is_exclusive_use() {
            true => QueueState::Other("waiting for its exclusive consumer to leave".to_owned()),
            false => QueueState::Failed(error.to_string()),
        };
        if self.progress.lock().state != state {
            let activity = match &state {
                QueueState::Failed(error) => format!("retrying after an error: {error}"),
                other => other.to_string(),
            };
            let (vhost, queue) = &self.plan.queue;
            tracing::warn!(vhost, queue, "a queue's migration is {activity}");
        }
        self.update(|progress| (progress.state, progress.counts) = (state, None));
    }
}

impl Bridge {
    async fn run(self) {
        let is_closed = run_link(&self.node, &mut &self, &self.stop).await;
        self.update(|progress| progress.is_closed = is_closed);
    }

    fn update(&self, change: impl FnOnce(&mut BridgeProgress)) {
        change(&mut self.progress.lock());
    }

    fn source_queue(&self) -> &str {
        match &self.plan.direction {
            Direction::Held(queue) => queue,
            _ => &self.plan.queue.1,
        }
    }

    /// Without a `connection`, the end is in this cluster.
    async fn open_end(
        &self,
        end: &'static str,
        connection: Option<&SharedConnection>,
    ) -> Result<Endpoint, EndpointError> {
        if let Some(connection) = connection {
            return Endpoint::open_channel(&self.node, end, connection).await;
        }
        let (vhost, queue) = &self.plan.queue;
        Endpoint::connect(
            &self.node,
            end,
            &BrokerUri::local(vhost),
            &format!("{CONNECTION_NAME} (queue: {queue})"),
        )
        .await
    }

    async fn open(&self) -> Result<Relay, EndpointError> {
        let queue = &self.plan.queue.1;
        let (from, to) = match &self.plan.direction {
            Direction::In(connection) => (Some(&**connection), None),
            Direction::Back(connection) => (None, Some(&**connection)),
            Direction::Held(_) => (None, None),
        };
        let mut from = self.open_end("source", from).await?;
        let mut to = from.serve_during(self.open_end("destination", to)).await?;
        if matches!(self.plan.direction, Direction::Back(_)) {
            let declaration = ExchangeDeclaration {
                exchange: self.return_exchange.clone(),
                kind: "fanout".to_owned(),
                passive: false,
                durable: true,
                auto_delete: true,
                internal: false,
                arguments: FieldTable::default(),
            };
            from.serve_during(to.call_all([
                ChannelRequest::DeclareExchange(declaration),
                bind_queue(queue, &self.return_exchange, ""),
            ]))
            .await?;
        }
        Ok(Relay::new(from, to, AckMode::OnConfirm))
    }

    /// Returns the destination's demand, and the room below its length limits.
    async fn destination(
        &self,
        relay: &mut Relay,
        largest: Option<u64>,
    ) -> Result<(QueueDemand, Room), EndpointError> {
        let client = DirectClient::operator(&self.node, &self.plan.queue.0);
        let (_, record) = client
            .queue(&self.plan.queue.1)
            .ok_or(EndpointError::Other(
                "the queue does not exist in this cluster",
            ))?;
        let demand = match self.plan.direction {
            Direction::Back(_) => {
                let queue = relay
                    .from
                    .serve_during(relay.to.inspect_queue(&self.plan.queue.1))
                    .await?;
                QueueDemand {
                    ready: queue.ready,
                    ready_bytes: estimated_bytes(
                        queue.ready,
                        self.progress.lock().listed_size,
                        largest,
                    ),
                    wants_messages: queue.ready == 0 && queue.consumers > 0,
                }
            }
            _ => {
                relay
                    .from
                    .serve_during(async { Ok(client.demand(&record).await?) })
                    .await?
            }
        };
        let config = Some(self.node.queue_config(&record))
            .filter(|config| {
                config.stream.is_none()
                    && !(self.plan.may_overflow && config.overflow == Overflow::DropHead)
            })
            .unwrap_or_default();
        let mut limits = LengthLimits {
            messages: config.max_length,
            bytes: config.max_length_bytes,
        };
        if matches!(self.plan.direction, Direction::Back(_)) {
            // The limits here apply too, because a source without statistics does not report its policies.
            limits = limits.stricter(self.plan.source_limits);
        }
        let room = limits.room(demand).at_most(self.stream_room());
        // The demand may not include the messages in flight.
        let is_known = !room.is_limited() || relay.in_flight() == 0;
        Ok((demand, if is_known { room } else { Room::NONE }))
    }

    /// Moves messages until the job stops the bridge, and then those that it has fetched.
    async fn move_until_stopped(&self, relay: &mut Relay) -> Result<(), EndpointError> {
        let (mut next_count, mut others) = (Instant::now(), 0);
        let mut intake = Intake {
            largest: self.progress.lock().next_message_bytes,
            ..Intake::default()
        };
        loop {
            if next_count <= Instant::now() {
                let counted_at = Some(Instant::now());
                let mut counts = relay
                    .to
                    .serve_during(
                        relay
                            .from
                            .declare_queue(passive_declaration(self.source_queue())),
                    )
                    .await?;
                counts.consumers = counts
                    .consumers
                    .saturating_sub(relay.from.is_consuming().into());
                if self.plan.stream.is_some() {
                    counts = DeclaredQueue::default();
                }
                let (pending, now) = (
                    relay.pending() + u64::from(intake.waiting.is_some()),
                    Instant::now(),
                );
                (others, next_count) = (counts.consumers, now + COUNT_INTERVAL);
                self.update(|progress| {
                    progress.last_active = (counts.ready + counts.consumers + pending > 0)
                        .then_some(now)
                        .or(progress.last_active);
                    (progress.counts, progress.pending) = (Some(counts), pending);
                    progress.counted_at = counted_at;
                });
            }
            let (demand, room) = self.destination(relay, intake.largest).await?;
            let (is_stopping, is_stream) = (self.stop.is_cancelled(), self.plan.stream.is_some());
            let (is_delay_queue, next_bytes, must_yield) = {
                let progress = self.progress.lock();
                (
                    progress.is_delay_queue(),
                    progress.next_message_bytes,
                    progress.must_yield,
                )
            };
            let is_full = !room.fits(next_bytes.unwrap_or(1));
            let has_alarm = matches!(self.plan.direction, Direction::In(_))
                && self.node.alarm.borrow().reason().is_some();
            let prefetch_max = intake.prefetch_max(&self.plan);
            let (prefetch, state) = match others {
                1.. if self.plan.waits_for_consumers => (0, "waiting for its consumers to move"),
                _ if is_full => (0, "waiting for room at the destination"),
                _ if has_alarm => (0, "waiting for a resource alarm to end"),
                1.. => (
                    DEMAND_PREFETCH * u16::from(demand.wants_messages),
                    "shared with consumers that have not moved",
                ),
                0 if is_delay_queue => (
                    DEMAND_PREFETCH * u16::from(demand.wants_messages),
                    "its messages wait to expire",
                ),
                0 => (prefetch_max, "bridged"),
            };
            let activity = relay.obstacle().unwrap_or(state);
            self.update(|progress| progress.state = QueueState::Other(activity.to_owned()));
            let prefetch = match prefetch.min(prefetch_max) {
                _ if is_stopping || must_yield => 0,
                prefetch if is_stream => prefetch,
                prefetch if relay.is_unbatched() => prefetch.min(1),
                prefetch => prefetch.min(room.prefetch(intake.largest)),
            };
            // A stream's consumer is kept, because a new one would start at an offset of its own.
            let must_cancel = prefetch == 0
                || room.count(intake.largest).max(1) < intake.prefetch.into()
                || prefetch / PREFETCH_GROWTH >= intake.prefetch
                || intake.prefetch / PREFETCH_GROWTH > prefetch_max;
            if must_cancel && !is_stream {
                self.cancel(relay).await?;
            }
            let has_messages = relay.pending() > 0 || intake.waiting.is_some();
            self.update(|progress| {
                progress.is_full = is_full && relay.in_flight() == 0;
                progress.has_yielded = must_yield
                    && progress.must_yield
                    && (is_stream || progress.is_full || !has_messages);
                // Only a consumer's silence shows that a stream has no more messages.
                if is_stream && (prefetch == 0 || !relay.from.is_consuming()) {
                    progress.last_active = Some(Instant::now());
                }
            });
            if is_stopping && (is_stream || is_full || !has_messages) {
                return Ok(());
            }
            if prefetch > 0 && !relay.from.is_consuming() && !has_messages {
                self.consume(relay, prefetch).await?;
                intake.prefetch = prefetch;
            }
            let until = if state != "bridged" || room.is_limited() || is_stopping {
                Instant::now() + DEMAND_INTERVAL
            } else {
                next_count
            };
            let room = if is_full { Room::NONE } else { room };
            self.move_until(relay, until, room, demand, &mut intake)
                .await?;
        }
    }

    fn stream_room(&self) -> Option<u64> {
        let progress = self.progress.lock();
        let next = progress.next_offset?;
        let lead = next - progress.stored_offset.unwrap_or(next);
        Some((STREAM_LEAD_MAX - lead).max(0).unsigned_abs())
    }

    /// Cancels the consumer, if there is one. RabbitMQ requeues the deliveries that reach its channel after the cancellation, so a request
    /// first lets them arrive.
    async fn cancel(&self, relay: &mut Relay) -> Result<(), EndpointError> {
        if relay.from.is_consuming() {
            let inspect = relay.from.inspect_queue(self.source_queue());
            relay.to.serve_during(inspect).await?;
        }
        relay.cancel().await
    }

    async fn consume(&self, relay: &mut Relay, prefetch: u16) -> Result<(), EndpointError> {
        let offset = self
            .progress
            .lock()
            .next_offset
            .map_or(long_string("first"), AMQPValue::LongLongInt);
        let arguments = match self.plan.stream {
            Some(_) => table([("x-stream-offset", offset)]),
            None => table([
                ("x-priority", AMQPValue::LongLongInt(-1)),
                (IGNORE_LIMITS_ARGUMENT, AMQPValue::Boolean(true)),
                (SEQUENCE_HEADER_ARGUMENT, long_string(&self.sequence_header)),
            ]),
        };
        relay
            .to
            .serve_during(
                relay
                    .from
                    .consume(self.source_queue(), "", prefetch, &arguments),
            )
            .await
    }

    /// Moves messages that fit into `room` until the deadline. With a limit, it also waits for their confirms, so that the next count
    /// includes them.
    async fn move_until(
        &self,
        relay: &mut Relay,
        mut until: Instant,
        mut room: Room,
        demand: QueueDemand,
        intake: &mut Intake,
    ) -> Result<(), EndpointError> {
        let (is_limited, mut is_stopping) = (room.is_limited(), self.stop.is_cancelled());
        let waiting = intake.waiting.take_if(|delivery| room.fits(size(delivery)));
        let (mut batch, mut has_moved) = (Vec::from_iter(waiting), false);
        loop {
            if self.leave_to_expire(relay, &batch, demand).await? {
                return Ok(());
            }
            if let Some(bytes) = batch.iter().map(size).max() {
                intake.largest = intake.largest.max(Some(bytes));
                intake.seen = (
                    intake.seen.0 + batch.len() as u64,
                    intake.seen.1 + batch.iter().map(size).sum::<u64>(),
                );
                let fits = room.fits(bytes);
                self.update(|progress| progress.next_message_bytes = (!fits).then_some(bytes));
                if fits {
                    room.take(batch.len() as u64, bytes);
                } else {
                    (intake.waiting, room) = (batch.pop(), Room::NONE);
                }
                // Each acknowledgement lets the source deliver another message.
                if self.plan.stream.is_none() && room.count(intake.largest) < intake.prefetch.into()
                {
                    self.cancel(relay).await?;
                }
                has_moved |= fits;
                relay.forward(std::mem::take(&mut batch), |delivery| {
                    Disposition::Publish(self.convert(delivery, demand))
                });
            }
            let must_wait = is_limited && relay.in_flight() > 0;
            let has_more = relay.from.is_consuming() || relay.pending() > 0;
            let may_take = has_more && intake.waiting.is_none() && Instant::now() < until;
            let limit = if may_take { room.batch_max() } else { 0 };
            if limit == 0 && has_moved && !must_wait {
                return Ok(());
            }
            tokio::select! {
                () = self.stop.cancelled(), if !is_stopping => (until, is_stopping) = (Instant::now(), true),
                event = relay.next(limit) => match event? {
                    RelayEvent::Deliveries(deliveries) => batch = deliveries,
                    RelayEvent::Answer(_) | RelayEvent::Settled(Settled { forwarded: 0, .. }) => {}
                    RelayEvent::Settled(Settled { forwarded: count, .. }) => self.update(|progress| {
                        (progress.moved, progress.last_active) = (progress.moved + count, Some(Instant::now()));
                        progress.next_offset = progress.next_offset.map(|next| next.saturating_add_unsigned(count));
                    }),
                },
                () = sleep_until(if must_wait { until.max(Instant::now() + STOP_TIMEOUT) } else { until }) => return Ok(()),
            }
        }
    }
}

/// The state of a bridge's consumer.
#[derive(Default)]
struct Intake {
    prefetch: u16,
    /// The size of the largest message so far.
    largest: Option<u64>,
    /// A message that did not fit into the destination.
    waiting: Option<Delivery>,
    /// The number of messages so far, and their bytes.
    seen: (u64, u64),
}

impl Intake {
    fn prefetch_max(&self, plan: &BridgePlan) -> u16 {
        let mean_size = self.seen.1.checked_div(self.seen.0);
        mean_size.map_or(plan.prefetch, |size| {
            prefetch_for(plan.prefetch_bytes, size)
        })
    }
}

pub(crate) fn prefetch_for(bytes: u64, mean_size: u64) -> u16 {
    (bytes / mean_size.max(1)).clamp(1, PREFETCH_MAX.into()) as u16
}

fn size(delivery: &Delivery) -> u64 {
    delivery.message.body.len() as u64
}
