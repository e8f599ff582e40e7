//! A node's counters and gauges, under RabbitMQ's metric names.
//!
//! A connection counts in its own `Tally` and adds the totals once per iteration of its loop. Every series exists from startup with the
//! value 0, so that rates work from the first scrape.

use std::time::Duration;

use prometheus::core::Collector;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};

use leveret_topology::QueueKind;

use crate::observe::protocol_counters::{ProtocolCounter, ProtocolHistogram, QueueTypeCounter};

/// The node's Prometheus metrics.
#[derive(Debug)]
#[expect(missing_docs, reason = "RabbitMQ's own names")]
pub struct Stats {
    pub registry: Registry,
    pub connections: IntGauge,
    pub channels: IntGauge,
    pub consumers: IntGauge,
    /// The same, for each protocol.
    pub consumers_by_protocol: crate::ProtocolGauge,
    pub stream_errors: crate::StreamErrorCounters,
    pub connections_opened: IntCounter,
    pub connections_closed: IntCounter,
    pub channels_opened: IntCounter,
    pub channels_closed: IntCounter,
    pub queues_declared: IntCounter,
    pub queues_created: IntCounter,
    pub queues_deleted: IntCounter,
    pub auth_attempts: IntCounter,
    pub auth_attempts_succeeded: IntCounter,
    pub auth_attempts_failed: IntCounter,
    pub received: ProtocolCounter,
    pub received_confirm: ProtocolCounter,
    pub routed: ProtocolCounter,
    pub enqueued: IntCounter,
    pub confirmed: ProtocolCounter,
    pub unroutable_dropped: ProtocolCounter,
    pub unroutable_returned: ProtocolCounter,
    pub delivered: QueueTypeCounter,
    pub delivered_manual: QueueTypeCounter,
    pub delivered_auto: QueueTypeCounter,
    pub get_manual: QueueTypeCounter,
    pub get_auto: QueueTypeCounter,
    pub get_empty: QueueTypeCounter,
    pub redelivered: QueueTypeCounter,
    pub acknowledged: QueueTypeCounter,
    pub bytes_in: IntCounter,
    pub bytes_out: IntCounter,
    pub packets_in: IntCounter,
    pub packets_out: IntCounter,
    pub unacked: IntGauge,
    pub unconfirmed: IntGauge,
    pub http_auth_attempts: IntCounter,
    pub http_auth_attempts_succeeded: IntCounter,
    pub http_auth_attempts_failed: IntCounter,
    pub message_size: ProtocolHistogram,
    /// The login attempts of MQTT clients: all, successful and failed ones.
    pub mqtt_auth_attempts: [IntCounterVec; 3],
    /// Durations of SQS, SNS and CMQ requests, by API, action and outcome.
    pub queue_requests: HistogramVec,
    /// Push deliveries to topic subscriptions, by protocol and outcome.
    pub pushes: IntCounterVec,
    /// Dead-lettered messages by reason: length limit, expiry, rejection and delivery limit. The leader of the queue's broker set counts
    /// them.
    pub dead_lettered: [IntCounter; 4],
    /// Messages that could not be read or were corrupt.
    pub unreadable: IntCounter,
    /// Messages that consumers and gets took from lease pools.
    pub claimed: IntCounter,
    /// Connections closed at once to keep the reserve of file descriptors, indexed by [`ListenerKind`].
    pub connections_refused: [IntCounter; 4],
    /// Requests over HTTP or the control socket that reached their time limit.
    pub requests_timed_out: IntCounter,
}

/// The queue types that metrics distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueType {
    /// `rabbit_classic_queue`.
    Classic,
    /// `rabbit_quorum_queue`.
    Quorum,
    /// `rabbit_stream_queue`.
    Stream,
}

impl QueueType {
    pub(super) const ALL: [Self; 3] = [Self::Classic, Self::Quorum, Self::Stream];

    /// Returns the type for a queue record's kind.
    #[must_use]
    pub fn of(kind: QueueKind) -> Self {
        match kind {
            QueueKind::Classic => Self::Classic,
            QueueKind::Quorum => Self::Quorum,
            QueueKind::Stream => Self::Stream,
        }
    }

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Classic => "rabbit_classic_queue",
            Self::Quorum => "rabbit_quorum_queue",
            Self::Stream => "rabbit_stream_queue",
        }
    }
}

/// RabbitMQ's bucket bounds for `rabbitmq_message_size_bytes`.
const SIZE_BOUNDS: [f64; 8] = [
    100.0,
    1_000.0,
    10_000.0,
    100_000.0,
    1_000_000.0,
    10_000_000.0,
    50_000_000.0,
    100_000_000.0,
];

/// Bucket bounds for HTTP request durations. A confirm takes a few milliseconds, and a long poll up to 30 s.
const SECONDS_BOUNDS: [f64; 8] = [0.001, 0.003, 0.01, 0.03, 0.1, 1.0, 10.0, 30.0];

/// Creates and registers metrics. The names are fixed, so a clash is a bug.
struct MetricRegistrar(Registry);

impl MetricRegistrar {
    fn add<C: Collector + Clone + 'static>(&self, created: prometheus::Result<C>) -> C {
        let collector = match created {
            Ok(collector) => collector,
            Err(error) => unreachable!("a metric of ours is malformed: {error}"),
        };
        if let Err(error) = self.0.register(Box::new(collector.clone())) {
            unreachable!("a metric of ours is registered twice: {error}");
        }
        collector
    }

    fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.add(IntCounter::new(name, help))
    }

    fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.add(IntGauge::new(name, help))
    }

    fn message_counter(&self, name: &str, help: &str) -> ProtocolCounter {
        ProtocolCounter::new(self.add(IntCounterVec::new(Opts::new(name, help), &["protocol"])))
    }

    /// Returns the counters for AMQP and HTTP, in that order, and their family.
    fn protocol_counters(&self, name: &str, help: &str) -> ([IntCounter; 2], IntCounterVec) {
        let family = self.add(IntCounterVec::new(Opts::new(name, help), &["protocol"]));
        (
            ["amqp091", "http"].map(|protocol| family.with_label_values(&[protocol])),
            family,
        )
    }

    /// Returns the dead-letter counter for a reason. State machines do not distinguish queue types or strategies, so everything is counted
    /// in one series.
    fn dead_letter_counter(&self, reason: &str) -> IntCounter {
        let name = format!("rabbitmq_global_messages_dead_lettered_{reason}_total");
        let opts = Opts::new(name, "Messages dead-lettered or dropped");
        let family = self.add(IntCounterVec::new(
            opts,
            &["queue_type", "dead_letter_strategy"],
        ));
        for kind in QueueType::ALL {
            for strategy in ["disabled", "at_most_once", "at_least_once"] {
                family.with_label_values(&[kind.label(), strategy]);
            }
        }
        family.with_label_values(&["rabbit_quorum_queue", "at_most_once"])
    }

    fn queue_type_counter(&self, name: &str, help: &str) -> QueueTypeCounter {
        let family = IntCounterVec::new(Opts::new(name, help), &["protocol", "queue_type"]);
        QueueTypeCounter::new(self.add(family))
    }
}

impl Default for Stats {
    fn default() -> Self {
        let registrar = MetricRegistrar(Registry::new());
        let size = HistogramOpts::new("rabbitmq_message_size_bytes", "Size of messages received")
            .buckets(SIZE_BOUNDS.to_vec());
        let requests = HistogramOpts::new(
            "leveret_queue_requests_seconds",
            "Duration of SQS, SNS and CMQ requests, including long polling",
        );
        let requests = requests.buckets(SECONDS_BOUNDS.to_vec());
        let ([auth_attempts, http_auth_attempts], attempts) =
            registrar.protocol_counters("rabbitmq_auth_attempts_total", "Login attempts");
        let ([auth_attempts_succeeded, http_auth_attempts_succeeded], successes) = registrar
            .protocol_counters(
                "rabbitmq_auth_attempts_succeeded_total",
                "Logins that succeeded",
            );
        let ([auth_attempts_failed, http_auth_attempts_failed], failures) = registrar
            .protocol_counters("rabbitmq_auth_attempts_failed_total", "Logins that failed");
        let refused = Opts::new(
            "leveret_connections_refused_total",
            "Client connections refused because the node was short of file descriptors",
        );
        let refused = registrar.add(IntCounterVec::new(refused, &["listener"]));
        Self {
            connections: registrar.gauge("rabbitmq_connections", "Connections currently open"),
            channels: registrar.gauge("rabbitmq_channels", "Channels currently open"),
            consumers: registrar.gauge("rabbitmq_consumers", "Consumers currently connected"),
            stream_errors: crate::StreamErrorCounters::new(|counter| registrar.add(counter)),
            consumers_by_protocol: crate::ProtocolGauge::default(),
            connections_opened: registrar
                .counter("rabbitmq_connections_opened_total", "Connections opened"),
            connections_closed: registrar
                .counter("rabbitmq_connections_closed_total", "Connections closed"),
            channels_opened: registrar.counter("rabbitmq_channels_opened_total", "Channels opened"),
            channels_closed: registrar.counter("rabbitmq_channels_closed_total", "Channels closed"),
            queues_declared: registrar.counter("rabbitmq_queues_declared_total", "Queues declared"),
            queues_created: registrar.counter("rabbitmq_queues_created_total", "Queues created"),
            queues_deleted: registrar.counter("rabbitmq_queues_deleted_total", "Queues deleted"),
            auth_attempts,
            auth_attempts_succeeded,
            auth_attempts_failed,
            http_auth_attempts,
            http_auth_attempts_succeeded,
            http_auth_attempts_failed,
            received: registrar.message_counter(
                "rabbitmq_global_messages_received_total",
                "Messages received from publishers",
            ),
            received_confirm: registrar.message_counter(
                "rabbitmq_global_messages_received_confirm_total",
                "Messages received from publishers in confirm mode",
            ),
            routed: registrar.message_counter(
                "rabbitmq_global_messages_routed_total",
                "Messages routed to queues",
            ),
            enqueued: registrar.counter(
                "rabbitmq_queue_messages_published_total",
                "Messages published into queues",
            ),
            confirmed: registrar.message_counter(
                "rabbitmq_global_messages_confirmed_total",
                "Messages confirmed",
            ),
            unroutable_dropped: registrar.message_counter(
                "rabbitmq_global_messages_unroutable_dropped_total",
                "Unroutable messages that were dropped",
            ),
            unroutable_returned: registrar.message_counter(
                "rabbitmq_global_messages_unroutable_returned_total",
                "Unroutable messages that were returned to the publisher",
            ),
            delivered: registrar.queue_type_counter(
                "rabbitmq_global_messages_delivered_total",
                "Messages sent to consumers",
            ),
            delivered_manual: registrar.queue_type_counter(
                "rabbitmq_global_messages_delivered_consume_manual_ack_total",
                "Messages delivered to consumers in manual acknowledgement mode",
            ),
            delivered_auto: registrar.queue_type_counter(
                "rabbitmq_global_messages_delivered_consume_auto_ack_total",
                "Messages delivered to consumers in automatic acknowledgement mode",
            ),
            get_manual: registrar.queue_type_counter(
                "rabbitmq_global_messages_delivered_get_manual_ack_total",
                "Messages fetched with basic.get in manual acknowledgement mode",
            ),
            get_auto: registrar.queue_type_counter(
                "rabbitmq_global_messages_delivered_get_auto_ack_total",
                "Messages fetched with basic.get in automatic acknowledgement mode",
            ),
            get_empty: registrar.queue_type_counter(
                "rabbitmq_global_messages_get_empty_total",
                "basic.get on an empty queue",
            ),
            redelivered: registrar.queue_type_counter(
                "rabbitmq_global_messages_redelivered_total",
                "Messages redelivered",
            ),
            acknowledged: registrar.queue_type_counter(
                "rabbitmq_global_messages_acknowledged_total",
                "Messages acknowledged",
            ),
            bytes_in: registrar.counter("rabbitmq_connection_incoming_bytes_total", "Bytes received"),
            bytes_out: registrar.counter("rabbitmq_connection_outgoing_bytes_total", "Bytes sent"),
            packets_in: registrar.counter(
                "rabbitmq_connection_incoming_packets_total",
                "Reads from clients",
            ),
            packets_out: registrar.counter(
                "rabbitmq_connection_outgoing_packets_total",
                "Writes to clients",
            ),
            unacked: registrar.gauge(
                "rabbitmq_channel_messages_unacked",
                "Delivered but not yet acknowledged messages",
            ),
            unconfirmed: registrar.gauge(
                "rabbitmq_channel_messages_unconfirmed",
                "Published but not yet confirmed messages",
            ),
            message_size: ProtocolHistogram::new(registrar.add(HistogramVec::new(size, &["protocol"]))),
            mqtt_auth_attempts: [attempts, successes, failures],
            queue_requests: registrar.add(HistogramVec::new(requests, &["api", "action", "outcome"])),
            pushes: registrar.add(IntCounterVec::new(
                Opts::new(
                    "leveret_pushes_total",
                    "Push deliveries to topic subscriptions, by outcome",
                ),
                &["protocol", "outcome"],
            )),
            dead_lettered: ["maxlen", "expired", "rejected", "delivery_limit"]
                .map(|reason| registrar.dead_letter_counter(reason)),
            claimed: registrar.counter("leveret_messages_delivered_from_pool_total", "Messages delivered from a lease pool"),
            unreadable: registrar.counter(
                "leveret_messages_unreadable_total",
                "Messages that could not be read back",
            ),
            connections_refused: ListenerKind::ALL.map(|kind| refused.with_label_values(&[kind.label()])),
            requests_timed_out: registrar.counter(
                "leveret_requests_timed_out_total",
                "HTTP and CLI requests that failed because they made no progress within the time limit",
            ),
            registry: registrar.0,
        }
    }
}

impl Stats {
    /// Returns the number of received messages in each size bucket, with the bucket's upper bound in bytes (`None`: unbounded). Counts are
    /// not cumulative.
    #[must_use]
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    pub fn message_sizes(&self) -> Vec<(Option<u64>, u64)> {
        let bounds = SIZE_BOUNDS
            .iter()
            .map(|bound| Some(*bound as u64))
            .chain([None]);
        let mut buckets: Vec<_> = bounds.map(|bound| (bound, 0)).collect();
        for metric in self
            .message_size
            .family()
            .collect()
            .iter()
            .flat_map(|family| family.get_metric())
        {
            let histogram = metric.get_histogram();
            let cumulative = histogram
                .get_bucket()
                .iter()
                .map(|bucket| bucket.cumulative_count())
                .chain([histogram.get_sample_count()]);
            let mut below = 0;
            for ((_, count), total) in buckets.iter_mut().zip(cumulative) {
                *count += total.saturating_sub(std::mem::replace(&mut below, total));
            }
        }
        buckets
    }

    /// Records an SQS, SNS or CMQ request. `action` is `None` if the action is unknown.
    pub fn record_queue_request(
        &self,
        api: &str,
        action: Option<&'static str>,
        succeeded: bool,
        duration: Duration,
    ) {
        let labels = [
            api,
            action.unwrap_or("unknown"),
            if succeeded { "good" } else { "failed" },
        ];
        let requests = self.queue_requests.with_label_values(&labels);
        requests.observe(duration.as_secs_f64());
    }

    pub(crate) fn record_get(&self, kind: QueueType, no_ack: bool, redelivered: bool, count: u64) {
        self.delivered.add(kind, count);
        if no_ack {
            self.get_auto.add(kind, count);
        } else {
            self.get_manual.add(kind, count);
        }
        if redelivered {
            self.redelivered.add(kind, count);
        }
    }
}

/// A kind of listener for clients, with or without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// AMQP 0-9-1.
    Amqp,
    /// SQS, SNS and CMQ.
    Queues,
    /// The management API and the web UI.
    Management,
    /// Prometheus metrics.
    Metrics,
}

impl ListenerKind {
    pub(super) const ALL: [Self; 4] = [Self::Amqp, Self::Queues, Self::Management, Self::Metrics];

    /// Returns the name used in metrics and in the log.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Amqp => "amqp",
            Self::Queues => "queues",
            Self::Management => "management",
            Self::Metrics => "metrics",
        }
    }
}
