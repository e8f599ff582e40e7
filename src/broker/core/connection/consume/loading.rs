//! Finds the log entries that a connection's deliveries refer to, and handles those that cannot be read.

use std::time::Duration;

use bytes::Bytes;

use leveret_base::{Position, SetId};
use leveret_cluster::{ReadError, SetHandle};
use leveret_queue::set::Delivery;

use crate::connection::consume::entry_loader::EntryRead;
use crate::connection::{Connection, Posted, Work};
use crate::node::Broker;

/// The time after which messages that could not be read are requeued.
const UNREADABLE_LEASE: Duration = Duration::from_secs(60);

/// The number of queued deliveries among which the next entry to read is looked for.
const LOOKAHEAD_MAX: usize = 256;

impl Connection {
    /// Returns the entry's payload if it is in memory. Otherwise starts loading it from disk.
    pub(super) fn cached_payload(&mut self, set: SetId, position: Position) -> Option<Bytes> {
        let index = position.index();
        if let Some(payload) = self.loader.loaded((set, index)) {
            return Some(payload);
        }
        let handle = self.node.cluster.set(set)?;
        if let Some(payload) = handle.cached(index) {
            if self.loader.cancel_ahead((set, index)) {
                self.loader.read_ahead(self.load_ahead(set, index));
            }
            return Some(payload);
        }
        let start = || start_loading(&self.node, set, handle, position);
        let payload = self.loader.take_or_await((set, index), start)?;
        self.loading_done(set, index, Ok(payload.clone()));
        Some(payload)
    }

    /// Handles the result of loading the entry that the head of the work queue is waiting for.
    pub(in crate::connection) fn loading_done(
        &mut self,
        set: SetId,
        index: u64,
        read: Result<Bytes, ReadError>,
    ) {
        match (read, self.work.front()) {
            (Ok(payload), _) => {
                self.loader.keep((set, index), payload);
                if !self.loader.is_reading_ahead() {
                    self.loader.read_ahead(self.load_ahead(set, index));
                }
            }
            (Err(error), Some(Work::Deliver(entry_set, delivery, _)))
                if (*entry_set, delivery.first.index()) == (set, index) =>
            {
                if let Some(offset) = delivery.offset.filter(|_| {
                    self.consumers
                        .all
                        .get(&delivery.consumer)
                        .is_some_and(|entry| entry.cursor.is_some())
                }) {
                    tracing::debug!(%set, offset, %error, "messages of a stream cannot be read now");
                    return self.reread(delivery.consumer, offset);
                }
                tracing::error!(%set, position = ?delivery.first, %error, "messages cannot be read");
                self.node.stats.unreadable.inc_by(u64::from(delivery.count));
                let delivery = *delivery;
                self.work.pop_front();
                let entry = self.consumers.all.get(&delivery.consumer);
                if delivery.offset.is_some() {
                    self.requeue_delivery(set, &delivery);
                } else if error.may_pass() && entry.is_some_and(|entry| entry.no_ack) {
                    self.hold_unread(delivery);
                } else {
                    self.skip_unreadable(set, delivery);
                }
            }
            // The delivery that was waiting for the entry is gone.
            (Err(_), _) => {}
        }
    }

    /// Continues after messages that cannot be read. Their lease may have no deadline, so it is given back after a while. They are then
    /// redelivered here, or on a node with an intact copy.
    pub(super) fn skip_unreadable(&mut self, set: SetId, delivery: Delivery) {
        let entry = self.consumers.all.get(&delivery.consumer);
        if entry.is_some_and(|entry| entry.no_ack) {
            return self.record_sent(delivery.consumer, delivery.count, 0);
        }
        self.wait_for(async move {
            tokio::time::sleep(UNREADABLE_LEASE).await;
            Some(Posted::Unreadable(set, delivery))
        });
    }

    /// Starts to read the first queued entry after `index` that is not in memory.
    fn load_ahead(&self, set: SetId, index: u64) -> Option<EntryRead> {
        let handle = self
            .node
            .cluster
            .set(set)
            .filter(|handle| handle.is_on_this_node())?;
        let mut positions = self
            .work
            .iter()
            .take(LOOKAHEAD_MAX)
            .filter_map(|work| match work {
                Work::Deliver(of, delivery, None) if *of == set => Some(delivery.first),
                _ => None,
            });
        let next = positions.find(|position| {
            position.index() > index && handle.cached(position.index()).is_none()
        })?;
        Some(start_loading(&self.node, set, handle, next))
    }
}

fn start_loading(node: &Broker, set: SetId, handle: &SetHandle, position: Position) -> EntryRead {
    let handle = handle.clone();
    let load = async move { handle.load(position).await };
    EntryRead {
        entry: (set, position.index()),
        task: node.supervisor.spawn("read bodies", load),
    }
}
