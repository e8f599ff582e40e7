//! Channel-wide prefetch limits. Each broker set applies a limit by itself, so a channel that consumes from two may hold twice as many
//! messages.

use std::collections::{BTreeMap, BTreeSet};

use leveret_base::{ChannelId, SetId};
use leveret_queue::set::Command;

use crate::consume::ChannelScope;
use crate::work::ClientIo;

/// The limits of a connection's channels.
#[derive(Default)]
pub(super) struct ChannelLimits(BTreeMap<ChannelId, ChannelLimit>);

#[derive(Default)]
struct ChannelLimit {
    /// 0 means unlimited.
    prefetch: u16,
    /// The sets that store the limit. They must learn of its changes, and of the channel's end.
    sets: BTreeSet<SetId>,
}

impl ChannelLimits {
    /// Returns whether no open channel has set a limit.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets a channel's limit. The channel has consumers in these `sets`.
    pub fn set(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        prefetch: u16,
        sets: impl Iterator<Item = SetId>,
    ) {
        let limit = self.0.entry(channel).or_default();
        limit.prefetch = prefetch;
        limit.sets.extend(sets);
        for set in &limit.sets {
            send(io, *set, channel, prefetch);
        }
    }

    /// Sends a channel's limit, if it has one, to a set in which it is about to subscribe.
    pub fn send_to(&mut self, io: &mut ClientIo, channel: ChannelId, set: SetId) {
        if let Some(prefetch) = self.add_set(channel, set) {
            send(io, set, channel, prefetch);
        }
    }

    /// Records that a set stores a channel's limit, and returns that limit.
    pub fn add_set(&mut self, channel: ChannelId, set: SetId) -> Option<u16> {
        let limit = self.0.get_mut(&channel)?;
        limit.sets.insert(set);
        Some(limit.prefetch)
    }

    /// Returns the sets that store a limit of these channels.
    pub fn sets(&self, scope: ChannelScope) -> impl Iterator<Item = SetId> {
        let limits = self
            .0
            .iter()
            .filter(move |(channel, _)| scope.includes(**channel));
        limits.flat_map(|(_, limit)| limit.sets.iter().copied())
    }

    pub fn forget_channels(&mut self, scope: ChannelScope) {
        self.0.retain(|channel, _| !scope.includes(*channel));
    }
}

fn send(io: &mut ClientIo, set: SetId, channel: ChannelId, prefetch: u16) {
    let limit = Command::LimitChannel {
        session: io.context.caller.session,
        channel: channel.0,
        limit: prefetch.into(),
    };
    io.context.push(set, &limit);
}
