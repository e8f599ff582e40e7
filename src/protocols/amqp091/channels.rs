//! The open channels of a connection, by number. Numbers are arbitrary, so they go through a map. The last channel used is cached, because
//! one channel's frames tend to be consecutive.

use super::channel::{Channel, ChannelPhase};
use leveret_base::{ChannelId, HashMap, Millis, Timestamp};

/// After a client's `channel.close-ok`, its frames on that channel are ignored for this long. Clients that write from several
/// threads, such as the Java client with Netty, can send a method just after their close-ok.
const CLOSE_GRACE_PERIOD: Millis = Millis(2_000);

#[derive(Debug, Default)]
pub(super) struct Channels {
    slots: Vec<Option<Channel>>,
    free: Vec<usize>,
    by_number: HashMap<ChannelId, usize>,
    last: Option<(ChannelId, usize)>,
    /// Channels that the broker has closed, with the end of their [`CLOSE_GRACE_PERIOD`]. At most one entry per channel number.
    closed: HashMap<ChannelId, Timestamp>,
}

impl Channels {
    pub fn len(&self) -> usize {
        self.by_number.len()
    }

    #[inline]
    pub fn get(&mut self, id: ChannelId) -> Option<&mut Channel> {
        let slot = match self.last {
            Some((last, slot)) if last == id => slot,
            _ => {
                let slot = *self.by_number.get(&id)?;
                self.last = Some((id, slot));
                slot
            }
        };
        self.slots.get_mut(slot)?.as_mut()
    }

    /// Returns the channel, unless the broker has closed it because of an error.
    pub fn get_open(&mut self, id: ChannelId) -> Option<&mut Channel> {
        self.get(id)
            .filter(|channel| channel.phase == ChannelPhase::Open)
    }

    /// Iterates over all channels, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Channel> {
        self.slots.iter().flatten()
    }

    pub fn insert(&mut self, channel: Channel) {
        self.remove(channel.id);
        let id = channel.id;
        self.closed.remove(&id);
        let slot = self.free.pop().unwrap_or_else(|| {
            if self.slots.is_empty() {
                // Most connections have one channel.
                self.slots.reserve_exact(1);
            }
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(channel);
        self.by_number.insert(id, slot);
        self.last = Some((id, slot));
    }

    pub fn remove(&mut self, id: ChannelId) -> Option<Channel> {
        let slot = self.by_number.remove(&id)?;
        self.last = None;
        self.free.push(slot);
        self.slots[slot].take()
    }

    /// Removes a channel whose closing by the broker the client has acknowledged.
    pub fn close_acknowledged(&mut self, id: ChannelId, now: Timestamp) {
        self.remove(id);
        self.closed.insert(id, now.plus(CLOSE_GRACE_PERIOD));
    }

    /// Whether the client acknowledged the closing of this channel a moment ago.
    pub fn was_just_closed(&self, id: ChannelId, now: Timestamp) -> bool {
        self.closed.get(&id).is_some_and(|until| now < *until)
    }

    /// Whether any channel has a pending request, and so may have backlogged commands.
    pub fn any_busy(&self) -> bool {
        self.slots
            .iter()
            .flatten()
            .any(|channel| channel.pending.is_some())
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}
