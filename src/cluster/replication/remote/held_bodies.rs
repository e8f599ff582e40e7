//! Limits the memory of the messages that other nodes have sent for one connection, and that its client has not taken yet.
//!
//! Credit limits only their number. Beyond the limit here, a delivery keeps its position, and the connection fetches its messages later.

use leveret_base::Limit;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// A whole window of messages of up to 2 KB fits.
pub(crate) const HELD_BYTES_MAX: Limit<usize> = Limit::new(32 << 20, 1);

/// The size of the payloads that one connection holds.
#[derive(Debug, Default)]
pub(crate) struct HeldBodies(Arc<AtomicUsize>);

struct CountedPayload(Box<[u8]>, Arc<AtomicUsize>);

impl AsRef<[u8]> for CountedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for CountedPayload {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

impl HeldBodies {
    pub fn has_room(&self) -> bool {
        self.0.load(Ordering::Relaxed) < HELD_BYTES_MAX.get()
    }

    /// Returns a copy that counts until it is dropped. A slice would keep the messages of other connections in memory.
    pub fn hold(&self, payload: &[u8]) -> Bytes {
        self.0.fetch_add(payload.len(), Ordering::Relaxed);
        Bytes::from_owner(CountedPayload(payload.into(), Arc::clone(&self.0)))
    }
}
