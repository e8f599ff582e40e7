//! Loads the log entries that a connection's deliveries refer to. A connection waits for at most two reads: one for its next
//! delivery, and one for a later delivery.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;

use leveret_base::{Position, SetId};
use leveret_cluster::{ReadError, SetHandle};
use leveret_queue::set::Delivery;

use crate::connection::{Connection, Posted, Work};

/// The time after which messages that could not be read are requeued.
const UNREADABLE_LEASE: Duration = Duration::from_secs(60);

/// The number of queued deliveries among which the next entry to read is looked for.
const LOOKAHEAD_MAX: usize = 256;

/// A disk read of an entry that is in progress.
#[derive(Debug)]
pub(crate) struct Loading {
    pub set: SetId,
    pub index: u64,
    pub read: tokio::task::JoinHandle<Result<Bytes, ReadError>>,
}

impl Connection {
    /// Returns the entry's payload if it is in memory. Otherwise starts loading it from disk.
    pub(super) fn cached_payload(&mut self, set: SetId, position: Position) -> Option<Bytes> {
        let index = position.index();
        if let Some((entry_set, entry_index, cached_payload)) = &self.loaded {
            if (*entry_set, *entry_index) == (set, index) {
                return Some(cached_payload.clone());
            }
            self.loaded = None;
        }
        let handle = self.node.cluster.set(set)?;
        let is_needed = |ahead: &mut Loading| (ahead.set, ahead.index) == (set, index);
        let mut ahead = self.loading_ahead.take_if(is_needed);
        if let Some(cached_payload) = handle.cached(index) {
            if ahead.is_some() {
                self.loading_ahead = self.load_ahead(set, index);
            }
            return Some(cached_payload);
        }
        // A read that has failed is repeated, because the reason may no longer apply.
        if let Some(finished) = ahead.take_if(|ahead| ahead.read.is_finished())
            && let Some(Ok(Ok(payload))) = finished.read.now_or_never()
        {
            self.loading_done(set, index, Ok(payload.clone()));
            return Some(payload);
        }
        if self.loading.is_none() {
            self.loading = ahead.or_else(|| Some(self.start_loading(set, handle, position)));
        }
        None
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
                self.loaded = Some((set, index, payload));
                if self
                    .loading_ahead
                    .as_ref()
                    .is_none_or(|ahead| ahead.read.is_finished())
                {
                    self.loading_ahead = self.load_ahead(set, index);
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

    fn start_loading(&self, set: SetId, handle: &SetHandle, position: Position) -> Loading {
        let handle = handle.clone();
        let load = async move { handle.load(position).await };
        Loading {
            set,
            index: position.index(),
            read: self.node.supervisor.spawn("read bodies", load),
        }
    }

    /// Starts to read the first queued entry after `index` that is not in memory.
    fn load_ahead(&self, set: SetId, index: u64) -> Option<Loading> {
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
        Some(self.start_loading(set, handle, next))
    }
}
