//! Moves the messages of one queue, with their exchange, routing key and properties.
//!
//! While the queue has other consumers at the side that it leaves, the bridge consumes with a lower priority, and only for idle consumers
//! at the other side. Otherwise it takes everything that fits below the destination's length limit. It requeues a message only when it
//! stops, because every redelivery counts towards a quorum queue's delivery limit.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use leveret_amqp::value::{as_int, long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_client::{
    BindingRequest, ChannelRequest, ExchangeDeclaration, LinkOptions, SourceSequence,
};
use leveret_core::{Broker, DirectClient, QueueDemand, SEQUENCE_HEADER_ARGUMENT, take_sequence};
use leveret_endpoint::{
    AckMode, BrokerUri, DeclaredQueue, Delivery, Endpoint, EndpointError, Outgoing, Relay,
    RelayEvent, passive_declaration,
};

use super::source::{CONNECTION_NAME, QueueKey};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
const DEMAND_INTERVAL: Duration = Duration::from_millis(100);
/// The prefetch while consumers at the other side compete for the messages.
const DEMAND_PREFETCH: u16 = 100;
/// A stream is copied at most this far beyond its stored offset, so that this cluster recognises what is copied again after a failure.
const STREAM_LEAD_MAX: i64 = 50_000;
/// The prefix of the fanout exchanges through which an abort returns messages with their routing keys.
const RETURN_EXCHANGE: &str = "leveret.migration.return.";
const ORIGINAL_EXCHANGE: &str = "x-original-exchange";

/// Where a bridge takes its messages from and brings them to.
#[derive(Clone, Debug)]
pub(crate) enum Direction {
    /// From the source to this cluster.
    In(BrokerUri),
    /// From this cluster to the source.
    Back(BrokerUri),
    /// From this holding queue to its queue.
    Held(String),
}

/// The fixed description of a bridge.
pub(crate) struct BridgePlan {
    pub queue: QueueKey,
    pub direction: Direction,
    pub prefetch: u16,
    /// Whether the bridge must not consume beside other consumers.
    pub waits_for_consumers: bool,
    pub has_dead_letter_exchange: bool,
    /// For a stream: a number that identifies it as the source of this migration.
    pub stream: Option<u128>,
}

/// The state that a bridge shares with the job.
#[derive(Clone, Debug, Default)]
pub(crate) struct BridgeProgress {
    pub state: String,
    /// The messages that were moved, and how many of them were redelivered, since the job last took these counts.
    pub moved: u64,
    pub redelivered: u64,
    /// The counts at the side that the messages leave, without the bridge's own consumer. `None` while it is not connected.
    pub counts: Option<DeclaredQueue>,
    /// The messages that the bridge holds.
    pub pending: u64,
    /// The last time at which the queue had a message or another consumer.
    pub last_active: Option<Instant>,
    /// Whether messages wait in the queue to expire, so that only a consumer's demand moves them.
    pub is_delay_queue: bool,
    pub offset_difference: Option<i64>,
    pub next_offset: Option<i64>,
    pub stored_offset: Option<i64>,
}

/// A running bridge. Dropping it stops the bridge.
pub(crate) struct BridgeHandle {
    pub progress: Arc<Mutex<BridgeProgress>>,
    _stop: DropGuard,
}

struct Bridge {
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
        state: "connecting".to_owned(),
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
        node: Arc::clone(node),
        plan,
        progress: Arc::clone(&progress),
        sequence_header,
        return_exchange,
    };
    node.supervisor
        .spawn("migration bridge", bridge.run(stop.clone()));
    BridgeHandle {
        progress,
        _stop: stop.drop_guard(),
    }
}

impl Bridge {
    async fn run(self, stop: CancellationToken) {
        let mut relay = None;
        let attempts = async {
            loop {
                let Err(error) = self.attempt(&mut relay).await;
                relay = None;
                let state = match error.to_string() {
                    text if text.contains("exclusive use") => {
                        "waiting for its exclusive consumer to leave".to_owned()
                    }
                    text => format!("failed: {text}"),
                };
                if self.progress.lock().state != state {
                    tracing::warn!(
                        vhost = self.plan.queue.0,
                        queue = self.plan.queue.1,
                        "a queue's migration is {}",
                        state.replacen("failed", "retrying after an error", 1)
                    );
                }
                self.update(|progress| (progress.state, progress.counts) = (state, None));
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = attempts => {}
            () = stop.cancelled() => {}
            () = self.node.supervisor.stopping() => {}
        }
        if let Some(relay) = relay {
            // If this fails, the messages stay at the side that they were leaving.
            drop(timeout(STOP_TIMEOUT, self.finish(relay)).await);
        }
    }

    fn update(&self, change: impl FnOnce(&mut BridgeProgress)) {
        change(&mut self.progress.lock());
    }

    async fn finish(&self, mut relay: Relay) -> Result<(), EndpointError> {
        let moved = relay.pause().await?;
        self.update(|progress| progress.moved += moved);
        if matches!(self.plan.direction, Direction::Back(_)) {
            relay
                .to
                .call(ChannelRequest::DeleteExchange {
                    exchange: self.return_exchange.clone(),
                    if_unused: false,
                })
                .await?;
        }
        relay.finish().await.map(drop)
    }

    fn source_queue(&self) -> &str {
        match &self.plan.direction {
            Direction::Held(queue) => queue,
            _ => &self.plan.queue.1,
        }
    }

    async fn attempt(&self, relay: &mut Option<Relay>) -> Result<Infallible, EndpointError> {
        let (vhost, queue) = &self.plan.queue;
        let (local, remote) = (BrokerUri::local(vhost), |uri: &BrokerUri| BrokerUri {
            vhost: vhost.clone(),
            ..uri.clone()
        });
        let (from, to) = match &self.plan.direction {
            Direction::In(uri) => (remote(uri), local),
            Direction::Back(uri) => (local, remote(uri)),
            Direction::Held(_) => (local.clone(), local),
        };
        let name = format!("{CONNECTION_NAME} (queue: {queue})");
        let mut from = Endpoint::connect(&self.node, "source", &from, &name).await?;
        let mut to = from
            .serve_during(Endpoint::connect(&self.node, "destination", &to, &name))
            .await?;
        if matches!(self.plan.direction, Direction::Back(_)) {
            let (exchange, arguments) = (self.return_exchange.clone(), FieldTable::default());
            let binding = BindingRequest {
                source: exchange.clone(),
                destination: queue.clone(),
                routing_key: String::new(),
                arguments: arguments.clone(),
            };
            let declaration = ExchangeDeclaration {
                exchange,
                kind: "fanout".to_owned(),
                passive: false,
                durable: true,
                auto_delete: true,
                internal: false,
                arguments,
            };
            from.serve_during(to.call_all([
                ChannelRequest::DeclareExchange(declaration),
                ChannelRequest::BindQueue(binding),
            ]))
            .await?;
        }
        self.transfer(relay.insert(Relay::new(from, to, AckMode::OnConfirm)))
            .await
    }

    /// Returns the destination's demand, and the room below its length limits in messages and in bytes.
    async fn destination(
        &self,
        relay: &mut Relay,
    ) -> Result<(QueueDemand, [u64; 2]), EndpointError> {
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
                    ready_bytes: None,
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
        // Both sides have the same limits. Without a size, only an empty queue is known to have room.
        let config = Some(self.node.queue_config(&record))
            .filter(|config| config.stream.is_none())
            .unwrap_or_default();
        let bytes = demand
            .ready_bytes
            .unwrap_or(if demand.ready == 0 { 0 } else { u64::MAX });
        let room = |limit: Option<u64>, used: u64| {
            limit.map_or(u64::MAX, |limit| limit.max(1).saturating_sub(used))
        };
        Ok((
            demand,
            [
                room(config.max_length, demand.ready),
                room(config.max_length_bytes, bytes),
            ],
        ))
    }

    async fn transfer(&self, relay: &mut Relay) -> Result<Infallible, EndpointError> {
        let (mut next_count, mut others, mut waiting) = (Instant::now(), 0, None);
        loop {
            if next_count <= Instant::now() {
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
                    relay.pending() + u64::from(waiting.is_some()),
                    Instant::now(),
                );
                (others, next_count) = (counts.consumers, now + COUNT_INTERVAL);
                self.update(|progress| {
                    progress.last_active = (counts.ready + counts.consumers + pending > 0)
                        .then_some(now)
                        .or(progress.last_active);
                    (progress.counts, progress.pending) = (Some(counts), pending);
                });
            }
            let (demand, room) = self.destination(relay).await?;
            let is_delay_queue = self.progress.lock().is_delay_queue;
            let room = [room[0].min(self.stream_room()), room[1]];
            let is_full =
                room[0] == 0 || (demand.ready > 0 && waiting.as_ref().map_or(0, size) >= room[1]);
            let (prefetch, state) = match others {
                1.. if self.plan.waits_for_consumers => (0, "waiting for its consumers to move"),
                _ if is_full => (0, "waiting for room at the destination"),
                1.. => (
                    DEMAND_PREFETCH * u16::from(demand.wants_messages),
                    "shared with consumers that have not moved",
                ),
                0 if is_delay_queue => (
                    DEMAND_PREFETCH * u16::from(demand.wants_messages),
                    "its messages wait to expire",
                ),
                0 => (self.plan.prefetch, "bridged"),
            };
            self.update(|progress| {
                relay
                    .obstacle()
                    .unwrap_or(state)
                    .clone_into(&mut progress.state)
            });
            // A stream's consumer is kept, because a new one would start at an offset of its own.
            match (prefetch.min(self.plan.prefetch), relay.from.is_consuming()) {
                (0, true) if self.plan.stream.is_none() => relay.cancel().await?,
                (prefetch @ 1.., false) if relay.pending() == 0 && waiting.is_none() => {
                    self.consume(relay, prefetch).await?
                }
                _ => {}
            }
            let is_watched = state != "bridged" || room != [u64::MAX; 2];
            let until = if is_watched {
                Instant::now() + DEMAND_INTERVAL
            } else {
                next_count
            };
            self.move_until(
                relay,
                until,
                if is_full { [0; 2] } else { room },
                demand,
                &mut waiting,
            )
            .await?;
        }
    }

    fn stream_room(&self) -> u64 {
        let progress = self.progress.lock();
        let lead = progress
            .next_offset
            .map(|next| next - progress.stored_offset.unwrap_or(next));
        lead.map_or(u64::MAX, |lead| {
            (STREAM_LEAD_MAX - lead).max(0).unsigned_abs()
        })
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
    /// includes them. `waiting` is a message that did not fit.
    async fn move_until(
        &self,
        relay: &mut Relay,
        until: Instant,
        mut room: [u64; 2],
        demand: QueueDemand,
        waiting: &mut Option<Delivery>,
    ) -> Result<(), EndpointError> {
        let (is_limited, mut is_empty) = (room != [u64::MAX; 2], demand.ready == 0);
        let (mut batch, mut has_moved) = (Vec::from_iter(waiting.take_if(|_| room[0] > 0)), false);
        loop {
            if self.finds_delay_queue(&batch, demand) {
                let moved = relay.pause().await?;
                self.update(|progress| {
                    (progress.moved, progress.is_delay_queue) = (progress.moved + moved, true)
                });
                return Ok(());
            }
            match batch.first().map(size) {
                Some(bytes) if bytes > room[1] && !is_empty => {
                    (*waiting, room) = (batch.pop(), [0; 2])
                }
                Some(bytes) => {
                    (room, is_empty, has_moved) = (
                        [room[0] - batch.len() as u64, room[1].saturating_sub(bytes)],
                        false,
                        true,
                    );
                    relay.forward(std::mem::take(&mut batch), |delivery| {
                        Some(self.convert(delivery, demand))
                    });
                }
                None => {}
            }
            let (must_wait, limit) = (
                is_limited && relay.in_flight() > 0,
                if Instant::now() < until { room[0] } else { 0 },
            );
            if limit == 0 && has_moved && !must_wait {
                return Ok(());
            }
            // A limit in bytes is applied to one message at a time.
            let limit = if room[1] < u64::MAX / 2 {
                limit.min(1)
            } else {
                limit
            };
            tokio::select! {
                event = relay.next(usize::try_from(limit).unwrap_or(usize::MAX)) => match event? {
                    RelayEvent::Deliveries(deliveries) => batch = deliveries,
                    RelayEvent::Forwarded(count) => self.update(|progress| {
                        (progress.moved, progress.last_active) = (progress.moved + count, Some(Instant::now()));
                        progress.next_offset = progress.next_offset.map(|next| next.saturating_add_unsigned(count));
                    }),
                    RelayEvent::Answer(_) => {}
                },
                () = sleep_until(if must_wait { until.max(Instant::now() + STOP_TIMEOUT) } else { until }) => return Ok(()),
            }
        }
    }

    /// Returns whether a message's own TTL shows that it is meant to be dead-lettered at the source, which nothing showed before.
    fn finds_delay_queue(&self, batch: &[Delivery], demand: QueueDemand) -> bool {
        self.plan.has_dead_letter_exchange
            && !demand.wants_messages
            && batch
                .iter()
                .any(|delivery| delivery.message.properties.expiration().is_some())
            && !self.progress.lock().is_delay_queue
    }

    fn convert(&self, delivery: Delivery, demand: QueueDemand) -> Outgoing {
        let mut message = delivery.message;
        let mut sequence = take_sequence(&mut message.properties, &self.sequence_header);
        let offset = message
            .properties
            .header(b"x-stream-offset")
            .as_ref()
            .and_then(as_int);
        if let Some((source, offset)) = self.plan.stream.zip(offset) {
            sequence = Some(SourceSequence {
                source,
                number: offset.unsigned_abs(),
            });
            message.properties = message
                .properties
                .without_header(b"x-stream-offset")
                .without_empty_headers();
            self.update(|progress| {
                progress
                    .offset_difference
                    .get_or_insert(i64::try_from(demand.ready).unwrap_or(0) - offset);
                progress
                    .stored_offset
                    .get_or_insert(*progress.next_offset.get_or_insert(offset));
            });
        }
        if delivery.redelivered {
            self.update(|progress| progress.redelivered += 1);
            message.properties = message
                .properties
                .without_header(b"x-delivery-count")
                .without_header(b"x-acquired-count")
                .without_empty_headers();
        }
        if let Direction::Back(uri) = &self.plan.direction {
            let mut headers = vec![(
                ORIGINAL_EXCHANGE,
                AMQPValue::LongString(message.exchange[..].into()),
            )];
            // RabbitMQ refuses a user ID other than the publisher's.
            if let Some(user) = message
                .properties
                .user_id()
                .filter(|user| uri.login.as_ref().is_none_or(|(own, _)| own != user))
            {
                headers.push(("x-original-user-id", AMQPValue::LongString(user[..].into())));
                message.properties = message.properties.without_user_id();
            }
            (message.properties, message.exchange) = (
                message.properties.with_headers_set(&headers),
                self.return_exchange.clone().into(),
            );
        } else if message.exchange.starts_with(RETURN_EXCHANGE.as_bytes())
            && let Some(AMQPValue::LongString(exchange)) =
                message.properties.header(ORIGINAL_EXCHANGE.as_bytes())
        {
            message.exchange = Bytes::copy_from_slice(exchange.as_bytes());
            message.properties = message
                .properties
                .without_header(ORIGINAL_EXCHANGE.as_bytes())
                .without_empty_headers();
        }
        Outgoing {
            message,
            mandatory: true,
            link: Some(Box::new(LinkOptions {
                queue: Some(self.plan.queue.1.clone().into()),
                sequence,
            })),
        }
    }
}

fn size(delivery: &Delivery) -> u64 {
    delivery.message.body.len() as u64
}
