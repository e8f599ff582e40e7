//! The state of a channel that only its front end knows, for listings.

use leveret_base::ConsumerId;

/// A snapshot of one channel's state.
#[derive(Clone, Debug, Default)]
pub struct ChannelState {
    /// Its number.
    pub number: u16,
    /// basic.qos global=false; 0 = unlimited.
    pub prefetch: u16,
    /// basic.qos global=true; 0 = none.
    pub global_prefetch: u16,
    /// Delivered and not settled.
    pub unacked: usize,
    /// Published and not confirmed.
    pub unconfirmed: u64,
    /// Publishes and settlements waiting for tx.commit.
    pub uncommitted: (usize, usize),
    /// Publisher confirms are on.
    pub confirm: bool,
    /// In transaction mode.
    pub transactional: bool,
    /// Its consumers and their tags.
    pub consumers: Vec<(ConsumerId, String)>,
}
