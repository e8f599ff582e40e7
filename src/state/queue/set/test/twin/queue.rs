//! One queue of the reference model.

use super::*;

impl ModelQueue {
    pub(super) fn touch(&mut self, now: u64) {
        (self.last_used, self.abandoned, self.never_used) = (now, false, false);
    }

    pub(super) fn holds_any(&self) -> bool {
        !(self.ready_count() == 0 && self.delayed.is_empty() && self.dead.is_empty())
    }

    /// Whether a message of a higher priority than `level` is likely to arrive.
    pub(super) fn may_be_outranked(&self, level: u8) -> bool {
        let default = self.config.default_priority;
        self.config.max_priority.is_some() && (default == 0 || level < default)
    }

    pub(super) fn new(config: QueueConfig, now: u64) -> Self {
        Self {
            sources: BTreeMap::new(),
            rounds: BTreeMap::new(),
            limiter: limiter::ModelLimiter::new(&config),
            cached: BTreeSet::new(),
            config,
            ready: Vec::new(),
            delayed: Vec::new(),
            dead: Vec::new(),
            attached: Vec::new(),
            ring: BTreeMap::new(),
            active: None,
            exclusive: None,
            last_used: now,
            abandoned: false,
            failed_node: None,
            next_offset: 0,
            retained: Vec::new(),
            previous_replay: None,
            retention_check_at: None,
            deduplication_keys: BTreeMap::new(),
            sealed: false,
            held: false,
            holds: Default::default(),
            never_used: false,
            moved_in: false,
            older: None,

            epoch: 0,
            contended: None,
            pools: Vec::new(),
            waiting_get: None,
            gets_shared_until: 0,
            tracking: tracking::ModelTracking::default(),
            waiting_nodes: BTreeMap::new(),
            receiving_group: None,
            lanes: fair::ModelLanes::default(),
        }
    }

    /// Retains a message that becomes visible for the first time.
    pub(super) fn retain_message(&mut self, message: &mut Message, now: u64) {
        if let Some(retain) = self.config.retain.filter(|_| !self.is_stream()) {
            let since = now;
            message.is_retained = true;
            self.retained.push(Message {
                since,
                key: None,
                ..message.clone()
            });
            self.retention_check_at
                .get_or_insert(now + retention_delay(retain.rewind.0));
        }
    }

    /// The index, among the retained messages, of a priority level's next message to replay.
    pub(super) fn next_replayed(&self, level: u8) -> Option<usize> {
        let is_replayed = |m: &Message| {
            self.ready
                .iter()
                .any(|r| r.replayed && r.position == m.position)
        };
        let mut kept = self.retained.iter();
        kept.position(|m| m.level == level && is_replayed(m))
    }

    pub(super) fn expire_history(&mut self, now: u64) {
        self.retention_check_at = None;
        let Some(retain) = self.config.retain else {
            return;
        };
        for level in 0..=255u8 {
            while let Some(at) = self.retained.iter().position(|m| m.level == level) {
                let since = self.retained[at].since;
                let over = retain.retention.is_some_and(|kept| since + kept.0 <= now);
                let waits = self.next_replayed(level).is_some_and(|next| next <= at);
                if since + retain.rewind.0 > now || waits && !over {
                    break;
                }
                let gone = self.retained.remove(at);
                self.ready
                    .retain(|m| !m.replayed || m.position != gone.position);
            }
        }
        self.schedule_retention(now);
    }

    pub(super) fn schedule_retention(&mut self, now: u64) {
        let oldest = self.retained.iter().map(|m| m.since).min();
        if let (Some(retain), Some(oldest)) = (self.config.retain, oldest) {
            let rewind = retain.rewind.0;
            let at = (oldest + rewind).max(now) + retention_delay(rewind) - rewind;
            self.retention_check_at = Some(self.retention_check_at.map_or(at, |look| look.min(at)));
        }
    }

    pub(super) fn replayed_positions(&self) -> Vec<Position> {
        let replayed = self.ready.iter().filter(|m| m.replayed);
        replayed.map(|m| m.position).collect()
    }

    pub(super) fn rewind(&mut self, to: Rewind, dry_run: bool, out: &[Position]) -> Rewound {
        let had = self.replayed_positions();
        let mut rewound = Rewound::default();
        let mut own: Vec<Message> = self.ready.iter().filter(|m| !m.replayed).cloned().collect();
        let delayed = self.delayed.iter().map(|(_, m)| m.position);
        let pooled = self
            .pools
            .iter()
            .flat_map(|pool| &pool.messages)
            .map(|(_, m)| m);
        let away: BTreeSet<Position> = own
            .iter()
            .chain(pooled)
            .map(|m| m.position)
            .chain(delayed)
            .collect();
        let is_replayed = |m: &&Message| match (to, &self.previous_replay) {
            (Rewind::Time(time), _) => {
                let free = !away.contains(&m.position) && !out.contains(&m.position);
                had.contains(&m.position) || m.since >= time.0 && free
            }
            (Rewind::Undo, Some(before)) => {
                had.contains(&m.position) && before.contains(&m.position)
            }
            (Rewind::Undo, None) => had.contains(&m.position),
        };
        let replayed: Vec<Message> = self.retained.iter().filter(is_replayed).cloned().collect();
        let size = |m: &Message| u64::from(m.size);
        let all: u64 = replayed.iter().map(size).sum();
        let earlier: u64 = self.ready.iter().filter(|m| m.replayed).map(size).sum();
        rewound.messages = (replayed.len() as u64).abs_diff(had.len() as u64);
        rewound.bytes = all.abs_diff(earlier);
        if let Rewind::Time(_) = to {
            for m in &replayed {
                let fresh =
                    |k: &&Message| own.iter().any(|o| !o.delivered && o.position == k.position);
                let same = self.retained.iter().filter(|k| k.level == m.level);
                let handed = same.filter(|k| !fresh(k)).map(|k| Timestamp(k.since));
                rewound.first = rewound.first.into_iter().chain([Timestamp(m.since)]).min();
                rewound.last = rewound.last.into_iter().chain(handed).max();
            }
        }
        if !dry_run {
            for message in replayed {
                let behind = |m: &Message| m.level == message.level && !m.delivered && !m.replayed;
                let at = own.iter().position(behind).unwrap_or(own.len());
                own.insert(
                    at,
                    Message {
                        replayed: true,
                        acquired: 1,
                        is_uncounted: false,
                        failed: 0,
                        expires: None,
                        ..message
                    },
                );
            }
            self.ready = own;
            self.previous_replay = matches!(to, Rewind::Time(_)).then_some(had);
        }
        rewound
    }

    pub(super) fn is_stream(&self) -> bool {
        self.config.stream.is_some()
    }

    pub(super) fn max_age(&self) -> Option<u64> {
        Some(self.config.stream?.max_age?.0)
    }

    /// Returns a stream consumer's start offset.
    pub(super) fn seek(&self, start: StreamStart, now: u64) -> u64 {
        let after = |time: u64| {
            let found = self.ready.iter().find(|m| m.since >= time);
            found.map_or(self.next_offset, |m| m.offset)
        };
        match start {
            StreamStart::First => self.ready.first().map_or(self.next_offset, |m| m.offset),
            StreamStart::Last => {
                // Find the start of the last run: consecutive messages of one entry and one size.
                let mut first = self.next_offset;
                let mut next: Option<&Message> = None;
                for m in self.ready.iter().rev() {
                    let joins = next.is_none_or(|next| {
                        next.size == m.size
                            && next.since == m.since
                            && next.position.0 == m.position.0 + 1
                    });
                    if !joins {
                        break;
                    }
                    (first, next) = (m.offset, Some(m));
                }
                first
            }
            StreamStart::Next => self.next_offset,
            StreamStart::Offset(offset) => offset,
            StreamStart::Time(time) => after(time.0),
            StreamStart::Ago(span) => after(now.saturating_sub(span.0)),
        }
    }

    /// Inserts a returned message at its original position, or appends a new one. In a stream, every message is appended and gets an
    /// offset.
    pub(super) fn make_visible(&mut self, mut message: Message, now: u64) {
        if self.is_stream() {
            (message.offset, message.since) = (self.next_offset, now);
            self.next_offset += 1;
            return self.ready.push(message);
        }
        self.limiter.is_sorted &= !self.ready.is_empty() || limiter::needs_sorting(&self.config);
        if self.config.groups {
            let at = self
                .ready
                .partition_point(|m| m.position < message.position);
            return self.ready.insert(at, message);
        }
        let behind = |m: &Message| {
            m.level == message.level
                && (m.replayed || !m.delivered || m.position > message.position)
        };
        let end = self.ready.len();
        let at = if !message.delivered {
            end
        } else {
            self.ready.iter().position(behind).unwrap_or(end)
        };
        self.ready.insert(at, message);
    }

    pub(super) fn refuses_when_full(&self) -> bool {
        !self.is_stream() && (self.config.overflow != Overflow::DropHead || self.would_drop_held())
    }

    /// Whether one more message exceeds a length limit, counting pending at-least-once dead letters.
    pub(super) fn refuses(&self, size: u32) -> bool {
        self.refuses_all(1, size.into())
    }

    pub(super) fn refuses_all(&self, count: u64, size: u64) -> bool {
        let dead = self.dead.iter().filter(|_| self.config.at_least_once);
        let bytes: u64 = dead.clone().map(|(m, _)| u64::from(m.size)).sum();
        let older = self.older.unwrap_or_default();
        self.over(
            count + dead.count() as u64 + older.0,
            bytes + size + older.1,
        )
    }

    pub(super) fn limited_size(&self) -> (u64, u64) {
        let own = self.ready.iter().filter(|m| !m.replayed);
        let all = own.chain(self.delayed.iter().map(|(_, m)| m));
        (
            all.clone().count() as u64,
            all.map(|m| u64::from(m.size)).sum(),
        )
    }

    /// Whether `count` more messages of `bytes` in all are too many.
    pub(super) fn over(&self, count: u64, bytes: u64) -> bool {
        let own = self.limited_size();
        let (length, size) = (own.0 + count, own.1 + bytes);
        self.config.max_length.is_some_and(|max| length > max)
            || self.config.max_length_bytes.is_some_and(|max| size > max)
    }
}
