//! Message counters that have a series for each protocol. A protocol's series appear when it is first used, and AMQP's at startup.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};

use prometheus::core::{MetricVec, MetricVecBuilder};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec};

use crate::observe::stats::QueueType;

/// The end of a connection's protocol name, and the `protocol` label that RabbitMQ uses for it. The first also stands for HTTP.
const PROTOCOLS: [(&str, &str); 9] = [
    ("AMQP 0-9-1", "amqp091"),
    ("AMQP 1-0", "amqp10"),
    ("stream", "stream"),
    ("MQTT 3-1", "mqtt310"),
    ("MQTT 3-1-1", "mqtt311"),
    ("MQTT 5-0", "mqtt50"),
    ("STOMP 1.0", "STOMP 1.0"),
    ("STOMP 1.1", "STOMP 1.1"),
    ("STOMP 1.2", "STOMP 1.2"),
];

/// A value of the `protocol` label.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProtocolLabel(u8);

impl ProtocolLabel {
    /// Returns the label for [`crate::ConnectionInfo::protocol`].
    #[must_use]
    pub fn of(protocol: &str) -> Self {
        Self(
            PROTOCOLS
                .iter()
                .position(|(name, _)| protocol.ends_with(name))
                .unwrap_or(0) as u8,
        )
    }
}

/// One value for each protocol, created on first use.
#[derive(Debug)]
struct PerProtocol<F, T> {
    family: F,
    create: fn(&F, &str) -> T,
    series: [OnceLock<T>; PROTOCOLS.len()],
}

impl<F, T> PerProtocol<F, T> {
    fn new(family: F, create: fn(&F, &str) -> T) -> Self {
        let all = Self {
            family,
            create,
            series: Default::default(),
        };
        all.of(ProtocolLabel::default());
        all
    }

    #[inline]
    fn of(&self, protocol: ProtocolLabel) -> &T {
        let index = usize::from(protocol.0);
        self.series[index].get_or_init(|| (self.create)(&self.family, PROTOCOLS[index].1))
    }

    fn used(&self) -> impl Iterator<Item = &T> {
        self.series.iter().filter_map(OnceLock::get)
    }
}

fn labelled<B: MetricVecBuilder>(family: &MetricVec<B>, protocol: &str) -> B::M {
    family.with_label_values(&[protocol])
}

/// A counter for each protocol.
#[derive(Debug)]
pub struct ProtocolCounter(PerProtocol<IntCounterVec, IntCounter>);

impl ProtocolCounter {
    pub(crate) fn new(family: IntCounterVec) -> Self {
        Self(PerProtocol::new(family, labelled))
    }

    #[inline]
    pub(crate) fn add(&self, protocol: ProtocolLabel, by: u64) {
        if by > 0 {
            self.0.of(protocol).inc_by(by);
        }
    }

    /// Returns the sum over all protocols.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.used().map(IntCounter::get).sum()
    }
}

/// A counter for each protocol and queue type.
#[derive(Debug)]
pub struct QueueTypeCounter(PerProtocol<IntCounterVec, [IntCounter; 3]>);

impl QueueTypeCounter {
    pub(crate) fn new(family: IntCounterVec) -> Self {
        Self(PerProtocol::new(family, |family, protocol| {
            QueueType::ALL.map(|kind| family.with_label_values(&[protocol, kind.label()]))
        }))
    }

    /// Increases the counter of one queue type for AMQP and HTTP.
    pub fn add(&self, kind: QueueType, by: u64) {
        self.add_for(ProtocolLabel::default(), kind, by);
    }

    #[inline]
    pub(super) fn add_for(&self, protocol: ProtocolLabel, kind: QueueType, by: u64) {
        if by > 0 {
            self.0.of(protocol)[kind as usize].inc_by(by);
        }
    }

    /// Returns the sum over all protocols and queue types.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.used().flatten().map(IntCounter::get).sum()
    }
}

/// A histogram for each protocol.
#[derive(Debug)]
pub struct ProtocolHistogram(PerProtocol<HistogramVec, Histogram>);

impl ProtocolHistogram {
    pub(crate) fn new(family: HistogramVec) -> Self {
        Self(PerProtocol::new(family, labelled))
    }

    #[inline]
    pub(crate) fn of(&self, protocol: ProtocolLabel) -> &Histogram {
        self.0.of(protocol)
    }

    pub(crate) fn family(&self) -> &HistogramVec {
        &self.0.family
    }
}

/// A count for each protocol that can also fall.
#[derive(Debug)]
pub struct ProtocolGauge(PerProtocol<(), AtomicI64>);

impl Default for ProtocolGauge {
    fn default() -> Self {
        Self(PerProtocol::new((), |(), _| AtomicI64::new(0)))
    }
}

impl ProtocolGauge {
    /// Changes the count of a protocol.
    pub fn add(&self, protocol: ProtocolLabel, by: i64) {
        self.0.of(protocol).fetch_add(by, Ordering::Relaxed);
    }

    /// Returns a new gauge that is 0 for each protocol of this one.
    #[must_use]
    pub fn zeroed(&self) -> Self {
        let zeroed = Self::default();
        let used = (0..)
            .zip(&self.0.series)
            .filter(|(_, count)| count.get().is_some());
        used.for_each(|(protocol, _)| zeroed.add(ProtocolLabel(protocol), 0));
        zeroed
    }

    /// Returns the label and the count of each protocol that has been used.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, i64)> {
        PROTOCOLS
            .iter()
            .zip(&self.0.series)
            .filter_map(|((_, label), count)| Some((*label, count.get()?.load(Ordering::Relaxed))))
    }
}
