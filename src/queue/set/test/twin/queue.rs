//! One queue of the twin.

use super::*;

impl TwinQueue {
    pub(super) fn holds_any(&self) -> bool {
        !(self.ready.is_empty() && self.delayed.is_empty() && self.dead.is_empty())
    }

    pub(super) fn new(config: QueueConfig, now: u64) -> Self {
        Self {
            config,
            ready: Vec::new(),
            delayed: Vec::new(),
            dead: Vec::new(),
            attached: Vec::new(),
            ring: BTreeMap::new(),
            active: None,
            exclusive: None,
            last_used: now,
            next_offset: 0,
            kept: Vec::new(),
            before: None,
            look: None,
            known: BTreeMap::new(),
            sealed: false,
            held: false,
            moved_in: false,
            epoch: 0,
            contended: None,
            awaited: BTreeMap::new(),
            open: None,
        }
    }

    /// A message becomes visible for the first time.
    pub(super) fn remember(&mut self, message: &Message, now: u64) {
        if let Some(keeps) = self.config.keeps.filter(|_| !self.is_stream()) {
            let since = now;
            self.kept.push(Message {
                since,
                ..message.clone()
            });
            self.look.get_or_insert(now + past_slack(keeps.rewind.0));
        }
    }

    /// Of a level, when what comes again next became visible.
    pub(super) fn next_again(&self, level: u8) -> Option<usize> {
        let comes = |m: &Message| {
            self.ready
                .iter()
                .any(|r| r.again && r.position == m.position)
        };
        let mut kept = self.kept.iter();
        kept.position(|m| m.level == level && comes(m))
    }

    pub(super) fn drop_past(&mut self, now: u64) {
        self.look = None;
        let Some(keeps) = self.config.keeps else {
            return;
        };
        for level in 0..=255u8 {
            while let Some(at) = self.kept.iter().position(|m| m.level == level) {
                let since = self.kept[at].since;
                let over = keeps.retention.is_some_and(|kept| since + kept.0 <= now);
                let waits = self.next_again(level).is_some_and(|next| next <= at);
                if since + keeps.rewind.0 > now || waits && !over {
                    break;
                }
                let gone = self.kept.remove(at);
                self.ready
                    .retain(|m| !m.again || m.position != gone.position);
            }
        }
        self.look_later(now);
    }

    pub(super) fn look_later(&mut self, now: u64) {
        let oldest = self.kept.iter().map(|m| m.since).min();
        if let (Some(keeps), Some(oldest)) = (self.config.keeps, oldest) {
            let rewind = keeps.rewind.0;
            let at = (oldest + rewind).max(now) + past_slack(rewind) - rewind;
            self.look = Some(self.look.map_or(at, |look| look.min(at)));
        }
    }

    pub(super) fn comes_again(&self) -> Vec<Position> {
        let again = self.ready.iter().filter(|m| m.again);
        again.map(|m| m.position).collect()
    }

    pub(super) fn rewind(&mut self, to: Rewind, dry: bool, out: &[Position]) -> Rewound {
        let had = self.comes_again();
        let mut rewound = Rewound::default();
        let mut own: Vec<Message> = self.ready.iter().filter(|m| !m.again).cloned().collect();
        let delayed = self.delayed.iter().map(|(_, m)| m.position);
        let away: BTreeSet<Position> = own.iter().map(|m| m.position).chain(delayed).collect();
        let comes = |m: &&Message| match (to, &self.before) {
            (Rewind::Time(time), _) => {
                let free = !away.contains(&m.position) && !out.contains(&m.position);
                had.contains(&m.position) || m.since >= time.0 && free
            }
            (Rewind::Undo, Some(before)) => {
                had.contains(&m.position) && before.contains(&m.position)
            }
            (Rewind::Undo, None) => had.contains(&m.position),
        };
        let again: Vec<Message> = self.kept.iter().filter(comes).cloned().collect();
        let size = |m: &Message| u64::from(m.size);
        let all: u64 = again.iter().map(size).sum();
        let earlier: u64 = self.ready.iter().filter(|m| m.again).map(size).sum();
        rewound.messages = (again.len() as u64).abs_diff(had.len() as u64);
        rewound.bytes = all.abs_diff(earlier);
        if let Rewind::Time(_) = to {
            for m in &again {
                let fresh = |k: &&Message| own.iter().any(|o| !o.out && o.position == k.position);
                let same = self.kept.iter().filter(|k| k.level == m.level);
                let handed = same.filter(|k| !fresh(k)).map(|k| Millis(k.since));
                rewound.first = rewound.first.into_iter().chain([Millis(m.since)]).min();
                rewound.last = rewound.last.into_iter().chain(handed).max();
            }
        }
        if !dry {
            for message in again {
                let behind = |m: &Message| m.level == message.level && !m.out && !m.again;
                let at = own.iter().position(behind).unwrap_or(own.len());
                own.insert(
                    at,
                    Message {
                        again: true,
                        acquired: 1,
                        failed: 0,
                        expires: None,
                        ..message
                    },
                );
            }
            self.ready = own;
            self.before = matches!(to, Rewind::Time(_)).then_some(had);
        }
        rewound
    }

    pub(super) fn top_own(&self) -> Option<usize> {
        let own = || self.ready.iter().filter(|m| !m.again);
        let top = own().map(|m| m.level).max()?;
        self.ready.iter().position(|m| !m.again && m.level == top)
    }

    pub(super) fn is_stream(&self) -> bool {
        self.config.stream.is_some()
    }

    pub(super) fn max_age(&self) -> Option<u64> {
        Some(self.config.stream?.max_age?.0)
    }

    /// Where in a stream a consumer begins.
    pub(super) fn seek(&self, start: StreamStart, now: u64) -> u64 {
        let after = |time: u64| {
            let found = self.ready.iter().find(|m| m.since >= time);
            found.map_or(self.next_offset, |m| m.offset)
        };
        match start {
            StreamStart::First => self.ready.first().map_or(self.next_offset, |m| m.offset),
            StreamStart::Last => {
                // The start of the last run: neighbours of one entry and one size.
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

    pub(super) fn head_of(&self, level: u8) -> Option<usize> {
        self.ready.iter().position(|m| m.level == level)
    }

    pub(super) fn top(&self) -> Option<usize> {
        self.head_of(self.ready.iter().map(|m| m.level).max()?)
    }

    /// Puts a message that came back before all that stand behind its place; a new one goes to the end.
    /// In a stream everything goes to the end, and gets a number.
    pub(super) fn show(&mut self, mut message: Message, now: u64) {
        if self.is_stream() {
            (message.offset, message.since) = (self.next_offset, now);
            self.next_offset += 1;
            return self.ready.push(message);
        }
        if self.config.groups {
            let at = self
                .ready
                .partition_point(|m| m.position < message.position);
            return self.ready.insert(at, message);
        }
        let behind = |m: &Message| {
            m.level == message.level && (m.again || !m.out || m.position > message.position)
        };
        let end = self.ready.len();
        let at = if !message.out {
            end
        } else {
            self.ready.iter().position(behind).unwrap_or(end)
        };
        self.ready.insert(at, message);
    }

    /// Whether one more message is too many, dead letters that are retained counted in.
    pub(super) fn refuses(&self, size: u32) -> bool {
        let dead = self.dead.iter().filter(|_| self.config.at_least_once);
        let bytes: u64 = dead.clone().map(|(m, _)| u64::from(m.size)).sum();
        self.over(1 + dead.count() as u64, bytes + u64::from(size))
    }

    /// Whether `count` more messages of `bytes` in all are too many.
    pub(super) fn over(&self, count: u64, bytes: u64) -> bool {
        let own = || self.ready.iter().filter(|m| !m.again);
        let all = || own().chain(self.delayed.iter().map(|(_, m)| m));
        let length = all().count() as u64 + count;
        let size = all().map(|m| u64::from(m.size)).sum::<u64>() + bytes;
        self.config.max_length.is_some_and(|max| length > max)
            || self.config.max_length_bytes.is_some_and(|max| size > max)
    }
}
