//! Message counters for channels, exchanges and vhosts, used for listings, metrics and rates.
//!
//! A connection counts in its own `Tally` and adds the totals here once per iteration of its loop, so a message costs no atomic operation.
//! Counters only increase. There is one entry for each open channel and each existing exchange and vhost; [`Meters::prune`] removes the
//! rest. Rates and samples are derived by the code that displays them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use leveret_base::HashMap;

/// A kind of message event that is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageCounter {
    /// Published by clients.
    Publish,
    /// Confirmed to publishers.
    Confirm,
    /// Unroutable and returned to the publisher.
    ReturnUnroutable,
    /// Unroutable and dropped.
    DropUnroutable,
    /// Delivered with manual acknowledgement.
    Deliver,
    /// Delivered with automatic acknowledgement.
    DeliverNoAck,
    /// Fetched by `basic.get` with manual acknowledgement.
    Get,
    /// Fetched by `basic.get` with automatic acknowledgement.
    GetNoAck,
    /// A `basic.get` found the queue empty.
    GetEmpty,
    /// Redelivered, to a consumer or by `basic.get`.
    Redeliver,
    /// Acknowledged.
    Ack,
}

/// The number of [`MessageCounter`] variants.
pub const MESSAGE_COUNTERS: usize = 11;

/// One value for each [`MessageCounter`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageCounts(pub [u64; MESSAGE_COUNTERS]);

impl MessageCounts {
    /// Increases one counter.
    pub fn add(&mut self, count: MessageCounter, by: u64) {
        self.0[count as usize] += by;
    }

    /// Returns one counter.
    #[must_use]
    pub fn get(&self, count: MessageCounter) -> u64 {
        self.0[count as usize]
    }

    /// Adds all counters of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (sum, value) in self.0.iter_mut().zip(other.0) {
            *sum += value;
        }
    }

    /// Whether nothing was counted.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|value| *value == 0)
    }
}

/// Atomic message counters, shared between many readers and few writers.
#[derive(Debug, Default)]
pub struct Meter([AtomicU64; MESSAGE_COUNTERS]);

impl Meter {
    /// Adds locally accumulated counts.
    pub fn add(&self, counts: &MessageCounts) {
        for (counter, value) in self.0.iter().zip(counts.0) {
            if value > 0 {
                counter.fetch_add(value, Ordering::Relaxed);
            }
        }
    }

    /// Returns the current values.
    #[must_use]
    pub fn read(&self) -> MessageCounts {
        MessageCounts(
            self.0
                .each_ref()
                .map(|counter| counter.load(Ordering::Relaxed)),
        )
    }
}

/// The counters of one channel.
#[derive(Debug, Default)]
pub struct ChannelMeter {
    /// The channel number.
    pub number: u16,
    /// The channel's message counters.
    pub counts: Meter,
    /// The number of unacknowledged deliveries, as of the channel's last activity.
    pub unacked: AtomicU64,
    /// The number of unconfirmed publishes, as of the channel's last activity.
    pub unconfirmed: AtomicU64,
}

/// The counters of one exchange: messages published to it, routed out of it (once per queue), returned and dropped.
#[derive(Debug, Default)]
pub struct ExchangeMeter([AtomicU64; 4]);

impl ExchangeMeter {
    /// Adds locally accumulated counts.
    pub fn add(&self, values: [u64; 4]) {
        for (counter, value) in self.0.iter().zip(values) {
            if value > 0 {
                counter.fetch_add(value, Ordering::Relaxed);
            }
        }
    }

    /// Returns the current values.
    #[must_use]
    pub fn read(&self) -> [u64; 4] {
        self.0
            .each_ref()
            .map(|counter| counter.load(Ordering::Relaxed))
    }
}

/// The totals of all connections to one vhost, including closed ones.
#[derive(Debug, Default)]
pub struct VhostMeter {
    /// The message counters.
    pub counts: Meter,
    /// Bytes received.
    pub bytes_in: AtomicU64,
    /// Bytes sent.
    pub bytes_out: AtomicU64,
}

type Exchanges = HashMap<Arc<str>, HashMap<Bytes, Arc<ExchangeMeter>>>;

/// The exchange and vhost counters of a node.
#[derive(Debug, Default)]
pub struct Meters {
    exchanges: Mutex<Exchanges>,
    vhosts: Mutex<HashMap<Arc<str>, Arc<VhostMeter>>>,
}

impl Meters {
    /// Returns an exchange's meter, creating it if necessary.
    pub fn exchange(&self, vhost: &str, name: &Bytes) -> Arc<ExchangeMeter> {
        let mut all = self.exchanges.lock();
        if let Some(existing) = all.get(vhost).and_then(|all| all.get(name)) {
            return Arc::clone(existing);
        }
        let of_vhost = all.entry(vhost.into()).or_default();
        Arc::clone(of_vhost.entry(Bytes::copy_from_slice(name)).or_default())
    }

    /// Returns an exchange's counters, if anything was published to it on this node.
    #[must_use]
    pub fn exchange_values(&self, vhost: &str, name: &[u8]) -> Option<[u64; 4]> {
        let all = self.exchanges.lock();
        Some(all.get(vhost)?.get(name)?.read())
    }

    /// Returns the vhost, name and counters of every exchange that was published to on this node.
    #[must_use]
    pub fn exchanges(&self) -> Vec<(Arc<str>, Bytes, [u64; 4])> {
        let all = self.exchanges.lock();
        let of_vhost = |(vhost, of_vhost): (&Arc<str>, &HashMap<Bytes, Arc<ExchangeMeter>>)| {
            let rows = of_vhost.iter();
            rows.map(|(name, meter)| (Arc::clone(vhost), name.clone(), meter.read()))
                .collect::<Vec<_>>()
        };
        all.iter().flat_map(of_vhost).collect()
    }

    /// Returns a vhost's meter, creating it if necessary.
    pub fn vhost(&self, name: &str) -> Arc<VhostMeter> {
        let mut all = self.vhosts.lock();
        if let Some(existing) = all.get(name) {
            return Arc::clone(existing);
        }
        Arc::clone(all.entry(name.into()).or_default())
    }

    /// Returns the meter of every vhost that was used on this node.
    #[must_use]
    pub fn vhosts(&self) -> Vec<(Arc<str>, Arc<VhostMeter>)> {
        let all = self.vhosts.lock();
        all.iter()
            .map(|(name, meter)| (Arc::clone(name), Arc::clone(meter)))
            .collect()
    }

    /// Removes the meters of deleted vhosts and exchanges.
    pub fn prune(
        &self,
        has_vhost: impl Fn(&str) -> bool,
        has_exchange: impl Fn(&str, &str) -> bool,
    ) {
        self.vhosts.lock().retain(|name, _| has_vhost(name));
        self.exchanges.lock().retain(|vhost, of_vhost| {
            of_vhost.retain(|name, _| has_exchange(vhost, &String::from_utf8_lossy(name)));
            !of_vhost.is_empty()
        });
    }
}
