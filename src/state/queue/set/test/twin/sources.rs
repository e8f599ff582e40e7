//! Forwarded publishes in the reference model (feature level 9).

use proptest::prelude::*;

use super::*;
use crate::set::model::LateReason;

/// The names of the sources, and the broker sets that send their messages.
const NAMES: std::ops::Range<u128> = 1..3;
const ORIGINS: std::ops::Range<u32> = 2..4;

/// What a queue knows about one source.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelSource {
    last_used: u64,
    floor: u64,
    taken: BTreeSet<u64>,
    origins: BTreeSet<SetId>,
}

impl ModelSource {
    fn has(&self, number: u64) -> bool {
        number < self.floor || self.taken.contains(&number)
    }
}

pub(super) fn forwarding_step() -> impl Strategy<Value = Command> {
    let queue = || (1..4u64).prop_map(QueueId);
    let rounds = || prop::collection::btree_map(ORIGINS.prop_map(SetId), 0..4u64, 0..3);
    let when_full = prop::sample::select(&[WhenFull::Wait, WhenFull::Drop, WhenFull::Store]);
    let queues = prop::collection::btree_map(queue(), prop_oneof![Just(0), 0..6u64], 1..3);
    let forward = (
        (NAMES, 1..7u64, 0..4u64),
        (ORIGINS, 0..4u64),
        queues,
        when_full,
        0..9u32,
    )
        .prop_map(
            |((source, number, floor), (origin, round), queues, when_full, size)| {
                Command::Forward(Box::new(ForwardedPublish {
                    sequence: SourceSequence { source, number },
                    floor: floor.min(number),
                    origin: SetId(origin),
                    round,
                    queues: queues.into_iter().collect(),
                    when_full,
                    options: None,
                    size,
                    slot: 0,
                    whole_size: size,
                }))
            },
        );
    let forget = (
        prop::collection::btree_set(NAMES, 1..3),
        1000..1400u64,
        rounds(),
    )
        .prop_map(|(names, at, rounds)| {
            let asked_at = Timestamp(at);
            Command::ForgetSources(Box::new(FinishedSources {
                names,
                asked_at,
                rounds,
            }))
        });
    let import = (NAMES, 0..4u64, 0..3u64, ORIGINS, rounds()).prop_map(
        |(name, floor, gap, origin, rounds)| {
            let source = SourceProgress {
                last_used: Timestamp(0),
                floor,
                taken: vec![(floor + gap, floor + gap + 1)],
                origins: vec![SetId(origin)],
            };
            PartChange::ImportSources(Box::new(KnownSources {
                by_name: [(name, source)].into(),
                rounds,
            }))
        },
    );
    let change = prop_oneof![import, Just(PartChange::ExportSources)];
    let check = (0..3u32, NAMES, queue(), 1..7u64).prop_map(|(target, source, queue, number)| {
        let (target, last) = (SetId(target), [(queue, number)].into());
        Command::CheckForwarded(Box::new(CommittedPart {
            target,
            source,
            last,
        }))
    });
    prop_oneof![
        8 => forward,
        2 => forget,
        2 => (queue(), 0..3u64, change).prop_map(|(queue, epoch, change)| Command::ChangePart { queue, epoch, change }),
        1 => check,
        1 => prop::collection::vec(queue(), 0..3).prop_map(|queues| Command::FindUnfinished { queues }),
    ]
}

/// Gives the sources in an export the form that the model has: single numbers from the floor on, and no times.
pub(super) fn normalize(sources: &mut KnownSources) {
    for source in sources.by_name.values_mut() {
        let numbers = source.taken.iter().flat_map(|(first, last)| *first..=*last);
        source.taken = numbers
            .filter(|at| *at >= source.floor)
            .map(|at| (at, at))
            .collect();
        source.last_used = Timestamp(0);
    }
}

impl ReferenceModel {
    pub(super) fn forward(&mut self, source: Source, publish: &ForwardedPublish) {
        if publish
            .queues
            .iter()
            .all(|(queue, _)| self.is_deleted(*queue))
        {
            return self.seen.refused.push((source, Refusal::Deleted));
        }
        let SourceSequence {
            source: name,
            number,
        } = publish.sequence;
        for &(queue, after) in &publish.queues {
            let (known, is_outdated) = self.queues.get(&queue).map_or_else(Default::default, |q| {
                let round = q.rounds.get(&publish.origin);
                let known = q.sources.get(&name).cloned().unwrap_or_default();
                (
                    Some(known),
                    round.is_some_and(|round| publish.round < *round),
                )
            });
            let is_repeat = known.as_ref().is_some_and(|known| known.has(number));
            let is_early =
                known.is_some_and(|known| after > 0 && after >= publish.floor && !known.has(after));
            if !is_repeat && (is_outdated || is_early) {
                self.seen.refused.push((source, Refusal::Misrouted));
                continue;
            }
            let refused = self.seen.refused.len();
            if !is_repeat {
                let run = Enqueue {
                    queue,
                    first: Position::new(self.index, 0),
                    count: 1,
                    size: publish.size,
                    overhead: 0,
                    ttl: None,
                    priority: None,
                    delay: None,
                    group: 0,
                    fair: false,
                };
                let is_oversized = self.queues.get(&queue).is_some_and(|q| {
                    let limit = q.config.max_length_bytes.filter(|max| *max > 0);
                    q.config.overflow == Overflow::RejectPublish
                        && q.config.max_length != Some(0)
                        && limit.is_some_and(|max| max < publish.size.into())
                });
                let is_empty = self.stats().iter().any(|(id, stats)| {
                    *id == queue && (stats.ready, stats.delayed, stats.dead_letters) == (0, 0, 0)
                });
                self.is_committing = publish.when_full == WhenFull::Store
                    || (publish.when_full == WhenFull::Wait && is_oversized && is_empty);
                self.enqueue(source, run, None);
                self.is_committing = false;
            }
            let Some(q) = self.queues.get_mut(&queue) else {
                continue;
            };
            let is_final = publish.when_full == WhenFull::Drop || q.config.dead_letters_refused();
            match self.seen.refused.get(refused) {
                Some((_, Refusal::Full(_))) if is_final => {}
                Some(_) => continue,
                None => {}
            }
            let known = q.sources.entry(name).or_default();
            (known.last_used, known.floor) = (self.now, known.floor.max(publish.floor));
            known.taken.insert(number);
            known.origins.insert(publish.origin);
        }
    }

    pub(super) fn check_forwarded(&self, part: &CommittedPart) -> Reply {
        let is_stored = part.last.iter().all(|(queue, number)| match part.target {
            SetId(0) => {
                let source = self
                    .queues
                    .get(queue)
                    .and_then(|q| q.sources.get(&part.source));
                source.is_some_and(|source| source.has(*number))
            }
            other => !self.committed.contains_key(&other),
        });
        match is_stored {
            true => Reply::Done,
            false => Reply::Late(LateReason::Withheld),
        }
    }

    pub(super) fn find_unfinished(&mut self, queues: Vec<QueueId>) -> Reply {
        self.round = self.round.max(self.now) + 1;
        let is_unfinished = |queue: &QueueId| match self.queues.get(queue) {
            Some(q) => !q.dead.is_empty(),
            None => {
                self.moved.contains(queue)
                    || self
                        .detached
                        .get(queue)
                        .is_some_and(|dead| !dead.is_empty())
            }
        };
        let queues = queues.into_iter().filter(is_unfinished).collect();
        Reply::Unfinished(UnfinishedSources {
            round: self.round,
            queues,
        })
    }

    pub(super) fn forget_sources(&mut self, finished: &FinishedSources) -> Reply {
        for q in self.queues.values_mut() {
            for name in &finished.names {
                let is_proven = |source: &ModelSource| {
                    source.last_used < finished.asked_at.0
                        && source
                            .origins
                            .iter()
                            .all(|set| finished.rounds.contains_key(set))
                };
                if q.sources.get(name).is_some_and(is_proven) {
                    for set in q.sources.remove(name).unwrap().origins {
                        let round = q.rounds.entry(set).or_default();
                        *round = finished.rounds[&set].max(*round);
                    }
                }
            }
        }
        Reply::Done
    }
}

impl ModelQueue {
    pub(super) fn export_sources(&self) -> Reply {
        let by_name = self.sources.iter().map(|(name, source)| {
            let progress = SourceProgress {
                last_used: Timestamp(0),
                floor: source.floor,
                taken: source
                    .taken
                    .range(source.floor..)
                    .map(|at| (*at, *at))
                    .collect(),
                origins: source.origins.iter().copied().collect(),
            };
            (*name, progress)
        });
        let (by_name, rounds) = (by_name.collect(), self.rounds.clone());
        Reply::Sources(Box::new(KnownSources { by_name, rounds }))
    }

    pub(super) fn import_sources(&mut self, sources: &KnownSources, now: u64) {
        for (name, theirs) in &sources.by_name {
            let own = self.sources.entry(*name).or_default();
            (own.last_used, own.floor) = (now, own.floor.max(theirs.floor));
            own.taken
                .extend(theirs.taken.iter().flat_map(|(first, last)| *first..=*last));
            own.origins.extend(&theirs.origins);
        }
        for (set, theirs) in &sources.rounds {
            let own = self.rounds.entry(*set).or_default();
            *own = (*theirs).max(*own);
        }
    }
}
