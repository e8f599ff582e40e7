//! Counts a connection's activity since its last report, without an atomic operation per message.
//!
//! The counts for the current channel are kept separately, and are added to its meter when the connection switches to another channel. The
//! current exchange is handled in the same way. There is one entry per open channel.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_base::{ChannelId, HashMap};

use crate::observe::meters::{
    ChannelMeter, ExchangeMeter, MessageCounter, MessageCounts, VhostMeter,
};
use crate::observe::protocol_counters::ProtocolLabel;
use crate::observe::stats::{QueueType, Stats};

/// The number of queue types.
const QUEUE_TYPES: usize = 3;

#[derive(Debug)]
struct ChannelEntry {
    meter: Arc<ChannelMeter>,
    /// Whether the channel has been active since the last report.
    touched: bool,
}

/// The counts of one connection that have not been added to the shared meters yet.
#[derive(Debug, Default)]
pub struct Tally {
    /// The protocol under which the messages are counted.
    pub protocol: ProtocolLabel,
    channel: ChannelId,
    current: MessageCounts,
    totals: MessageCounts,
    channels: HashMap<ChannelId, ChannelEntry>,
    touched: Vec<ChannelId>,
    exchange: Option<Arc<ExchangeMeter>>,
    exchange_counts: [u64; 4],
    vhost: Option<Arc<VhostMeter>>,
    /// Deliver, DeliverNoAck, Redeliver, Ack, by type of queue.
    by_queue_type: [[u64; 4]; QUEUE_TYPES],
    received_confirm: u64,
    routed: u64,
    enqueued: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub reads: u64,
    pub writes: u64,
    /// The sizes of received messages, as (size, number of consecutive messages).
    sizes: Vec<(usize, u32)>,
}

impl Tally {
    /// Sets the meter of the connection's vhost.
    pub(crate) fn set_vhost(&mut self, vhost: Arc<VhostMeter>) {
        self.vhost = Some(vhost);
    }

    /// Registers an opened channel and returns its meter.
    pub(crate) fn open(&mut self, channel: ChannelId) -> Arc<ChannelMeter> {
        let meter = Arc::new(ChannelMeter {
            number: channel.0,
            ..ChannelMeter::default()
        });
        let entry = ChannelEntry {
            meter: Arc::clone(&meter),
            touched: false,
        };
        self.channels.insert(channel, entry);
        meter
    }

    /// Unregisters a closed channel.
    pub(crate) fn close(&mut self, channel: ChannelId, stats: &Stats) {
        self.flush_channel();
        if let Some(closed) = self.channels.remove(&channel) {
            update_gauges(&closed.meter, stats, [0, 0]);
        }
    }

    /// Increases one counter of a channel.
    pub(crate) fn count(&mut self, channel: ChannelId, count: MessageCounter, by: u64) {
        if self.channel != channel {
            self.flush_channel();
            self.channel = channel;
        }
        self.current.add(count, by);
    }

    /// Marks a channel as active, so that its unacknowledged and unconfirmed gauges are updated.
    pub(crate) fn touch(&mut self, channel: ChannelId) {
        if let Some(entry) = self.channels.get_mut(&channel)
            && !std::mem::replace(&mut entry.touched, true)
        {
            self.touched.push(channel);
        }
    }

    fn flush_channel(&mut self) {
        if self.current.is_zero() {
            return;
        }
        let current = std::mem::take(&mut self.current);
        self.totals.merge(&current);
        if let Some(entry) = self.channels.get(&self.channel) {
            entry.meter.counts.add(&current);
        }
        self.touch(self.channel);
    }

    pub(crate) fn received(&mut self, channel: ChannelId, size: usize, confirm: bool) {
        self.count(channel, MessageCounter::Publish, 1);
        self.received_confirm += u64::from(confirm);
        match self.sizes.last_mut() {
            Some((last, count)) if *last == size => *count += 1,
            _ => self.sizes.push((size, 1)),
        }
    }

    /// Counts a message that was published to an exchange and routed to `queues` queues.
    pub(crate) fn record_routed(&mut self, exchange: &Arc<ExchangeMeter>, queues: u64) {
        let same = |known: &Arc<ExchangeMeter>| Arc::ptr_eq(known, exchange);
        if !self.exchange.as_ref().is_some_and(same) {
            self.flush_exchange();
            self.exchange = Some(Arc::clone(exchange));
        }
        self.exchange_counts[0] += 1;
        self.exchange_counts[1] += queues;
        self.routed += u64::from(queues > 0);
        self.enqueued += queues;
    }

    fn flush_exchange(&mut self) {
        let exchange_counts = std::mem::take(&mut self.exchange_counts);
        if let Some(exchange) = &self.exchange {
            exchange.add(exchange_counts);
        }
    }

    /// Counts the last published message as unroutable.
    pub(crate) fn unroutable(&mut self, channel: ChannelId, returned: bool) {
        let (count, at) = match returned {
            true => (MessageCounter::ReturnUnroutable, 2),
            false => (MessageCounter::DropUnroutable, 3),
        };
        self.count(channel, count, 1);
        self.exchange_counts[at] += 1;
    }

    pub(crate) fn delivered(
        &mut self,
        channel: ChannelId,
        kind: QueueType,
        (no_ack, redelivered): (bool, bool),
        by: u64,
    ) {
        let (count, at) = match no_ack {
            true => (MessageCounter::DeliverNoAck, 1),
            false => (MessageCounter::Deliver, 0),
        };
        self.count(channel, count, by);
        let by_queue_type = &mut self.by_queue_type[kind as usize];
        by_queue_type[at] += by;
        if redelivered {
            by_queue_type[2] += by;
            self.current.add(MessageCounter::Redeliver, by);
        }
    }

    pub(crate) fn acked(&mut self, channel: ChannelId, kind: QueueType, by: u64) {
        self.count(channel, MessageCounter::Ack, by);
        self.by_queue_type[kind as usize][3] += by;
    }

    /// Counts the result of a `basic.get` for the channel. The node's counters already include it.
    pub(crate) fn record_get(&mut self, channel: ChannelId, found: Option<(bool, bool)>) {
        let Some((no_ack, redelivered)) = found else {
            return self.count(channel, MessageCounter::GetEmpty, 1);
        };
        let count = if no_ack {
            MessageCounter::GetNoAck
        } else {
            MessageCounter::Get
        };
        self.count(channel, count, 1);
        if redelivered {
            self.current.add(MessageCounter::Redeliver, 1);
        }
    }

    /// Adds all counts to the node's counters. `outstanding` returns a channel's unsettled and unconfirmed messages.
    pub(crate) fn flush(
        &mut self,
        stats: &Stats,
        mut outstanding: impl FnMut(ChannelId) -> Option<[u64; 2]>,
    ) {
        self.flush_channel();
        self.flush_exchange();
        for channel in self.touched.drain(..) {
            if let Some(entry) = self.channels.get_mut(&channel) {
                entry.touched = false;
                update_gauges(
                    &entry.meter,
                    stats,
                    outstanding(channel).unwrap_or_default(),
                );
            }
        }
        if let [(size, 1)] = self.sizes[..] {
            stats.message_size.of(self.protocol).observe(size as f64);
            self.sizes.clear();
        } else if !self.sizes.is_empty() {
            // A local histogram, which is added to the node's when it is dropped.
            let sizes = stats.message_size.of(self.protocol).local();
            for (size, count) in self.sizes.drain(..) {
                (0..count).for_each(|_| sizes.observe(size as f64));
            }
        }
        let (bytes_in, bytes_out) = (
            std::mem::take(&mut self.bytes_in),
            std::mem::take(&mut self.bytes_out),
        );
        let totals = std::mem::take(&mut self.totals);
        if let Some(vhost) = &self.vhost {
            vhost.counts.add(&totals);
        }
        let vhost = self.vhost.as_deref();
        for (bytes, of_node, of_vhost) in [
            (
                bytes_in,
                &stats.bytes_in,
                vhost.map(|vhost| &vhost.bytes_in),
            ),
            (
                bytes_out,
                &stats.bytes_out,
                vhost.map(|vhost| &vhost.bytes_out),
            ),
        ] {
            if bytes > 0 {
                of_node.inc_by(bytes);
                if let Some(of_vhost) = of_vhost {
                    of_vhost.fetch_add(bytes, Ordering::Relaxed);
                }
            }
        }
        for (count, counter) in [
            (MessageCounter::Publish, &stats.received),
            (MessageCounter::Confirm, &stats.confirmed),
            (MessageCounter::DropUnroutable, &stats.unroutable_dropped),
            (MessageCounter::ReturnUnroutable, &stats.unroutable_returned),
        ] {
            counter.add(self.protocol, totals.get(count));
        }
        stats
            .received_confirm
            .add(self.protocol, std::mem::take(&mut self.received_confirm));
        stats
            .routed
            .add(self.protocol, std::mem::take(&mut self.routed));
        let pairs = [
            (&stats.enqueued, &mut self.enqueued),
            (&stats.packets_in, &mut self.reads),
            (&stats.packets_out, &mut self.writes),
        ];
        for (counter, value) in pairs {
            if *value > 0 {
                counter.inc_by(std::mem::take(value));
            }
        }
        for (kind, by_queue_type) in QueueType::ALL.into_iter().zip(&mut self.by_queue_type) {
            let [manual, auto, redelivered, acked] = std::mem::take(by_queue_type);
            stats.delivered.add_for(self.protocol, kind, manual + auto);
            stats.delivered_manual.add_for(self.protocol, kind, manual);
            stats.delivered_auto.add_for(self.protocol, kind, auto);
            stats.redelivered.add_for(self.protocol, kind, redelivered);
            stats.acknowledged.add_for(self.protocol, kind, acked);
        }
    }

    /// Removes the channels of a closed connection from the node's gauges.
    pub(crate) fn end(&mut self, stats: &Stats) {
        for (_, closed) in self.channels.drain() {
            update_gauges(&closed.meter, stats, [0, 0]);
        }
    }
}

/// Sets a channel's unacknowledged and unconfirmed gauges, and adjusts the node's totals.
fn update_gauges(meter: &ChannelMeter, stats: &Stats, [unacked, unconfirmed]: [u64; 2]) {
    for (new_value, value, sum) in [
        (unacked, &meter.unacked, &stats.unacked),
        (unconfirmed, &meter.unconfirmed, &stats.unconfirmed),
    ] {
        let before = value.swap(new_value, Ordering::Relaxed);
        if new_value != before {
            let (new_value, before) = (i64::try_from(new_value), i64::try_from(before));
            sum.add(new_value.unwrap_or(i64::MAX) - before.unwrap_or(i64::MAX));
        }
    }
}
