//! Session and channel details for listings, computed only on request.

use super::channel::Mode;
use super::connection::Session;
use leveret_base::{ChannelId, ConsumerId, Millis};
use leveret_client::ChannelState;

fn unconfirmed(mode: &Mode) -> u64 {
    match mode {
        Mode::Confirm(confirms) => confirms.outstanding(),
        Mode::Plain | Mode::Tx(_) => 0,
    }
}

impl Session {
    pub(crate) fn is_transactional(&mut self, channel: ChannelId) -> bool {
        let channel = self.channels.get(channel);
        channel.is_some_and(|channel| matches!(channel.mode, Mode::Tx(_)))
    }

    /// Every channel, by number.
    #[must_use]
    pub fn channel_states(&self) -> Vec<ChannelState> {
        let mut states: Vec<ChannelState> = self
            .channels
            .iter()
            .map(|channel| ChannelState {
                number: channel.id.0,
                prefetch: channel.prefetch,
                global_prefetch: channel.global_prefetch,
                unacked: channel.unacked.len(),
                unconfirmed: unconfirmed(&channel.mode),
                uncommitted: match &channel.mode {
                    Mode::Tx(transaction) => transaction.sizes(),
                    Mode::Plain | Mode::Confirm(_) => (0, 0),
                },
                confirm: matches!(channel.mode, Mode::Confirm(_)),
                transactional: matches!(channel.mode, Mode::Tx(_)),
                consumers: channel
                    .tags
                    .iter()
                    .map(|(tag, consumer)| (*consumer, tag.clone()))
                    .collect(),
            })
            .collect();
        states.sort_unstable_by_key(|state| state.number);
        states
    }

    /// The tag of a channel's consumer.
    #[must_use]
    pub fn consumer_tag(&self, channel: ChannelId, consumer: ConsumerId) -> Option<String> {
        let mut tags = self
            .channels
            .iter()
            .find(|one| one.id == channel)?
            .tags
            .iter();
        tags.find_map(|(tag, of)| (*of == consumer).then(|| tag.clone()))
    }

    /// Returns a channel's numbers of unacknowledged and unconfirmed messages.
    #[must_use]
    pub fn outstanding_counts(&mut self, channel: ChannelId) -> Option<[u64; 2]> {
        let channel = self.channels.get(channel)?;
        Some([channel.unacked.len() as u64, unconfirmed(&channel.mode)])
    }

    /// Whether a resource alarm blocks this connection.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Heartbeat negotiated, ms; 0 = none.
    #[must_use]
    pub fn heartbeat(&self) -> Millis {
        self.heartbeat
    }

    /// The negotiated channel limit; 0 = no limit.
    #[must_use]
    pub fn channel_max(&self) -> u16 {
        self.channel_max
    }
}
