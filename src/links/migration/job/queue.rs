//! One queue's part of a round: its counts, its hold, and whether it needs a bridge.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use leveret_api_types::migration::{MigratedQueue, QueueState, SideCounts};
use leveret_core::{Broker, QueueStats};
use leveret_endpoint::SharedConnection;
use leveret_topology::QueueRecord;

use super::ROUND_INTERVAL;
use crate::bridge::{self, BridgeHandle, BridgePlan, BridgeProgress, Direction};
use crate::hold::Hold;
use crate::room::LengthLimits;
use crate::source::SourceQueue;

/// The first prefetch if the source does not report the size of a queue.
const CAUTIOUS_PREFETCH: u16 = 50;

/// The facts of a round that all queues share.
pub(super) struct RoundContext<'a> {
    pub node: &'a Arc<Broker>,
    pub started_at: u64,
    pub is_aborting: bool,
    pub copies_streams: bool,
    /// An ordered queue counts as having no publishers at the source after this time without a message.
    pub idle_after: Duration,
    /// The last time at which the source may have had a client.
    pub clients_seen_at: Instant,
    /// The time from then until the last round that found none.
    pub clientless_for: Duration,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum BridgeNeed {
    #[default]
    None,
    /// A bridge would notice new messages sooner than the management API does.
    Watch,
    Work,
}

#[derive(Default)]
pub(super) struct QueueJob {
    pub status: MigratedQueue,
    pub hold: Hold,
    pub need: BridgeNeed,
    pub turn_began: Option<Instant>,
    /// Whether a count over AMQP has found messages that the source's management API did not report.
    pub has_unlisted_messages: bool,
    bridge: Option<BridgeHandle>,
    /// False in a job's first round. The source's statistics may be old, so that round ends neither a hold nor the migration.
    was_updated: bool,
    id: u64,
    is_ordered: bool,
    is_stream: bool,
    /// Whether a bridge has found that the queue has neither messages nor publishers at the source.
    was_seen_idle: bool,
    /// The queue's `x-expires` at the source, and the time of its last renewal there.
    pub expires: Option<Duration>,
    pub renewed_at: Option<Instant>,
    /// For a stream: the last time at which its bridge had nothing to copy, and its length at the source then.
    caught_up: Option<(Instant, u64)>,
}

impl QueueJob {
    pub fn resume(status: MigratedQueue) -> Self {
        Self {
            status,
            ..Self::default()
        }
    }

    /// Returns whether its bridge must watch it for a while, to find out that it is idle.
    pub fn needs_long_turn(&self) -> bool {
        self.is_ordered || self.is_stream
    }

    pub fn has_bridge(&self) -> bool {
        self.bridge.is_some()
    }

    /// Asks the bridge to end its turn, or takes that back. Returns whether stopping it now would requeue or duplicate messages.
    pub fn set_yielding(&self, must_yield: bool) -> bool {
        self.bridge.as_ref().is_some_and(|bridge| {
            let mut progress = bridge.progress.lock();
            progress.must_yield = must_yield;
            progress.has_yielded &= must_yield;
            progress.counts.is_some() && !progress.has_yielded
        })
    }

    /// Returns whether nothing remains to be moved.
    pub async fn update(
        &mut self,
        context: &RoundContext<'_>,
        (listed, is_ordered): (&SourceQueue, bool),
        local: Option<(&QueueRecord, QueueStats)>,
    ) -> Result<bool, String> {
        let (node, is_aborting) = (context.node, context.is_aborting);
        (self.status.vhost, self.status.name) = listed.key();
        (self.expires, self.need) = (listed.expires(), BridgeNeed::None);
        if !listed.is_unavailable() {
            self.status.source = listed.counts();
        }
        if let Some(bridge) = &self.bridge {
            bridge.progress.lock().listed_size = listed.0["message_bytes"]
                .as_u64()
                .map(|bytes| (listed.counts().messages(), bytes));
        }
        let Some((record, stats)) = local else {
            self.status.state = match listed.skip_reason() {
                Some(reason) => QueueState::Skipped(reason.to_owned()),
                None => QueueState::Other("not in this cluster".to_owned()),
            };
            self.hold.release_by_name(node, &listed.key()).await?;
            return Ok(listed.skip_reason().is_some()
                || is_aborting
                || self.status.source.messages() == 0);
        };
        (self.id, self.is_ordered, self.is_stream) = (record.id.0, is_ordered, listed.is_stream());
        self.status.here = SideCounts {
            ready: stats.ready + stats.delayed + stats.dead_letters,
            unacknowledged: stats.unsettled,
            consumers: stats.consumers.into(),
        };
        if listed.is_stream() && (is_aborting || !context.copies_streams) {
            self.status.state = QueueState::UncopiedStream;
            self.hold.release(node, record).await?;
            return Ok(true);
        }
        let progress = self
            .bridge
            .as_ref()
            .map(|bridge| bridge.progress.lock().clone());
        let (is_idle, is_empty) = match &progress {
            _ if listed.is_unavailable() => {
                self.status.state = QueueState::Unavailable;
                (false, is_aborting && self.status.here.messages() == 0)
            }
            Some(progress) => self.follow_bridge(context, listed, progress),
            None => self.follow_counts(context, listed),
        };
        let is_held = if is_ordered && !is_aborting && !is_idle {
            let has_backlog = progress.map_or(!is_empty, |progress| {
                progress.counts.is_some_and(|counts| counts.ready > 0)
            });
            let must_hold = has_backlog || !self.hold.is_released(node, record);
            if must_hold {
                // Only a bridge can show that the hold may end.
                if self.need == BridgeNeed::Watch {
                    self.need = BridgeNeed::Work;
                }
                self.hold.begin(node, record).await?;
            }
            must_hold
        } else if self.was_updated {
            self.hold.release(node, record).await? > 0
        } else {
            false
        };
        if is_held {
            // The note is part of the stored text, so the state must equal the one that a later job reads from that text.
            self.status.state = format!("{}; new publishes are held", self.status.state).into();
        }
        Ok(std::mem::replace(&mut self.was_updated, true) && is_empty && !is_held)
    }

    /// Judges a queue without a bridge by the statistics. Returns whether it is idle, and whether it is empty.
    fn follow_counts(&mut self, context: &RoundContext<'_>, listed: &SourceQueue) -> (bool, bool) {
        let MigratedQueue { source, here, .. } = self.status;
        let is_empty = if context.is_aborting {
            here.messages() == 0
        } else if listed.is_stream() {
            self.caught_up.is_some_and(|(at, length)| {
                at > context.clients_seen_at && length == source.messages()
            })
        } else {
            source.messages() == 0 && !self.has_unlisted_messages
        };
        let state;
        (self.need, state) = if is_empty {
            (BridgeNeed::Watch, "idle")
        } else {
            (BridgeNeed::Work, "waiting for its turn")
        };
        self.status.state = QueueState::Other(state.to_owned());
        self.was_seen_idle &= is_empty && source.consumers == 0;
        (
            is_empty && (self.was_seen_idle || context.has_no_clients()),
            is_empty,
        )
    }

    /// Like [`Self::follow_counts`], with the counts of the queue's bridge, which are newer.
    fn follow_bridge(
        &mut self,
        context: &RoundContext<'_>,
        listed: &SourceQueue,
        progress: &BridgeProgress,
    ) -> (bool, bool) {
        (self.need, self.status.state) = (BridgeNeed::Work, progress.state.clone());
        let Some(counts) = &progress.counts else {
            return (false, false);
        };
        let leaving = if context.is_aborting {
            &mut self.status.here
        } else {
            &mut self.status.source
        };
        leaving.consumers = counts.consumers;
        if !listed.is_stream() && !context.is_aborting {
            leaving.ready = counts.ready;
            if counts.consumers == 0 {
                leaving.unacknowledged = progress.pending;
            }
        }
        let was_active_within = |time| progress.last_active.is_some_and(|at| at.elapsed() < time);
        let mut is_idle =
            progress.counted_at >= progress.last_active.map(|at| at + context.idle_after);
        self.was_seen_idle = is_idle;
        let is_drained = progress.pending == 0
            && if listed.is_stream() {
                is_idle
            } else {
                leaving.messages() == 0
            };
        if is_drained {
            (self.need, self.caught_up) = (
                BridgeNeed::Watch,
                Some((Instant::now(), leaving.messages())),
            );
            // Any consumer is then one of the source's own shovels.
            is_idle |= counts.consumers > 0 && context.has_no_clients();
        }
        let has_moved =
            progress.moved > 0 || (was_active_within(ROUND_INTERVAL) && counts.consumers == 0);
        (is_idle, is_drained && !has_moved)
    }

    pub fn start_bridge(
        &mut self,
        context: &RoundContext<'_>,
        listed: &SourceQueue,
        connection: Arc<SharedConnection>,
        prefetch_bytes: u64,
    ) {
        let is_aborting = context.is_aborting;
        let mean_size = listed.number("message_bytes") / listed.counts().messages().max(1);
        let plan = BridgePlan {
            queue: listed.key(),
            direction: if is_aborting {
                Direction::Back(connection)
            } else {
                Direction::In(connection)
            },
            prefetch: if mean_size == 0 && !listed.is_stream() {
                CAUTIOUS_PREFETCH
            } else {
                bridge::prefetch_for(prefetch_bytes, mean_size)
            },
            prefetch_bytes,
            may_overflow: false,
            waits_for_consumers: self.is_ordered,
            has_dead_letter_exchange: listed.has("dead-letter-exchange"),
            source_limits: LengthLimits::at_source(listed),
            stream: listed
                .is_stream()
                .then_some(u128::from(context.started_at) << 64 | u128::from(self.id)),
        };
        let MigratedQueue {
            offset_difference,
            next_offset,
            next_message_bytes,
            expires_by,
            moved,
            ..
        } = self.status;
        let progress = BridgeProgress {
            // Finding these two out again would cost the source's messages another delivery.
            expires_by: if listed.is_delay_queue() {
                Some(u64::MAX)
            } else {
                expires_by.filter(|_| !is_aborting)
            },
            next_message_bytes: next_message_bytes.filter(|_| !is_aborting),
            is_ordinary: moved > 0,
            offset_difference,
            next_offset,
            stored_offset: next_offset,
            ..BridgeProgress::default()
        };
        self.bridge = Some(bridge::start(context.node, plan, progress));
        self.has_unlisted_messages = false;
    }

    /// Returns whether the bridge has closed its channels.
    pub async fn stop_bridge(&mut self, is_aborting: bool) -> bool {
        let Some(bridge) = self.bridge.take() else {
            return true;
        };
        let mut progress = bridge.stop().await;
        self.add_counts(&mut progress, is_aborting);
        progress.is_closed
    }

    /// Lets a stream's bridge continue beyond the offset in the stored status.
    pub fn confirm_stored_offset(&self) {
        if let Some(bridge) = &self.bridge {
            bridge.progress.lock().stored_offset = self.status.next_offset;
        }
    }

    pub fn take_counts(&mut self, is_aborting: bool) {
        if let Some(progress) = self
            .bridge
            .as_ref()
            .map(|bridge| Arc::clone(&bridge.progress))
        {
            self.add_counts(&mut progress.lock(), is_aborting);
        }
    }

    fn add_counts(&mut self, progress: &mut BridgeProgress, is_aborting: bool) {
        let status = &mut self.status;
        *if is_aborting {
            &mut status.returned
        } else {
            &mut status.moved
        } += std::mem::take(&mut progress.moved);
        status.redelivered += std::mem::take(&mut progress.redelivered);
        (status.offset_difference, status.next_offset) =
            (progress.offset_difference, progress.next_offset);
        if !is_aborting {
            (status.next_message_bytes, status.waits_for_expiry) =
                (progress.next_message_bytes, progress.is_delay_queue());
            status.expires_by = progress.expires_by.filter(|end| *end < u64::MAX);
        }
    }
}

impl RoundContext<'_> {
    fn has_no_clients(&self) -> bool {
        self.clientless_for >= self.idle_after
    }
}
