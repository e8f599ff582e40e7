//! A broker set as the target of forwarded messages: it stores each once and in order, and forgets the sources that have finished.

use std::collections::{BTreeMap, BTreeSet};

use super::{SetMachine, work_queue};
use crate::set::deduplication::ForwardVerdict;
use crate::set::machine::parts::QueueView;
use crate::set::model::{
    Effect, Effects, Enqueue, FinishedSources, ForwardedPublish, KnownSources, PublishIdentity,
    Refusal, RequiredRoom, Source, WhenFull,
};
use leveret_base::{Position, QueueId, SetId, SourceSequence, Timestamp};

impl<'a> QueueView<'a> {
    fn sources_of(self, queue: QueueId) -> Option<&'a KnownSources> {
        self.queues.get(&queue)?.header().sources()
    }

    /// Returns whether a queue has taken the message with this number.
    pub(super) fn has_taken(self, queue: QueueId, sequence: SourceSequence) -> bool {
        self.sources_of(queue)
            .is_some_and(|sources| sources.contains(sequence))
    }

    /// Returns whether a forwarded message of this size must wait for room in a queue.
    #[must_use]
    pub fn is_full_for(self, queue: QueueId, size: u32) -> bool {
        let mut room = RequiredRoom::default();
        room.add(size, None);
        work_queue(self.queues, queue).is_some_and(|queue| {
            !queue.has_room_for(&room, self.context)
                && !queue.takes_oversized(size)
                && !queue.config().dead_letters_refused()
        })
    }

    /// Returns up to `max` sources that have sent nothing to one of their targets since this time, each with the broker sets that have
    /// sent its messages. Only names above `after` count. O(queues + their sources).
    #[must_use]
    pub fn idle_sources(
        self,
        since: Timestamp,
        after: u128,
        max: usize,
    ) -> BTreeMap<u128, BTreeSet<SetId>> {
        let mut idle: BTreeMap<u128, BTreeSet<SetId>> = BTreeMap::new();
        let queues = self.queues.values();
        for sources in queues.filter_map(|queue| queue.header().sources()) {
            let later = sources.by_name.range(after.saturating_add(1)..);
            for (name, source) in later.filter(|(_, source)| source.is_idle(since)).take(max) {
                idle.entry(*name).or_default().extend(&source.origins);
                if idle.len() > max {
                    idle.pop_last();
                }
            }
        }
        idle
    }
}

impl SetMachine {
    pub(super) fn forward(
        &mut self,
        source: Source,
        publish: &ForwardedPublish,
        effects: &mut Effects,
    ) {
        let mut queues = publish.queues.iter();
        if queues.all(|(queue, _)| self.drops_publishes_to(*queue)) {
            return effects.push(Effect::Refused(source, Refusal::Deleted));
        }
        if publish.slot >= Position::SLOTS_MAX {
            return effects.push(Effect::Refused(source, Refusal::Misrouted));
        }
        let options = publish.options.as_deref().copied().unwrap_or_default();
        let (first, sizes) = (
            Position::new(self.index, publish.slot),
            (publish.size, publish.whole_size),
        );
        for &(queue, after) in &publish.queues {
            let arrival = match self.view().sources_of(queue) {
                Some(sources) => sources.judge(publish, after),
                None if self.has_queue(queue) => KnownSources::default().judge(publish, after),
                None => ForwardVerdict::New,
            };
            let is_taken = match arrival {
                ForwardVerdict::New => {
                    let run = self.view().run_for(queue, (first, 1), sizes, &options);
                    let target = work_queue(&self.queues, queue);
                    let when_full = match publish.when_full {
                        WhenFull::Wait
                            if target.is_some_and(|one| one.takes_oversized(run.size)) =>
                        {
                            WhenFull::Store
                        }
                        other => other,
                    };
                    self.take_forwarded(source, (run, options.identity), when_full, effects)
                }
                ForwardVerdict::Repeated => true,
                ForwardVerdict::Refused => {
                    effects.push(Effect::Refused(source, Refusal::Misrouted));
                    false
                }
            };
            if let Some(queue) = self.queues.get_mut(&queue).filter(|_| is_taken) {
                let (sources, when) = (
                    queue.header_mut().sources_mut(),
                    (self.context.now, self.context.rules),
                );
                let origins = &mut sources
                    .insert(publish.sequence, publish.floor, when)
                    .origins;
                if let Err(at) = origins.binary_search(&publish.origin) {
                    origins.reserve_exact(1);
                    origins.insert(at, publish.origin);
                }
            }
        }
    }

    /// Passes a forwarded message to its queue. Returns false if its source must send it again.
    pub(super) fn take_forwarded(
        &mut self,
        source: Source,
        (run, identity): (Enqueue, PublishIdentity),
        when_full: WhenFull,
        effects: &mut Effects,
    ) -> bool {
        let before = effects.len();
        self.context.is_committing = when_full == WhenFull::Store;
        self.enqueue_unless_duplicate(source, run, identity, effects);
        self.context.is_committing = false;
        effects[before..].iter().all(|effect| match effect {
            Effect::Refused(_, Refusal::Full(_)) => {
                when_full == WhenFull::Drop
                    || self
                        .view()
                        .queue_config(run.queue)
                        .is_some_and(|config| config.dead_letters_refused())
            }
            Effect::Refused(_, why) => *why == Refusal::Duplicate,
            _ => true,
        })
    }

    pub(super) fn forget_sources(&mut self, finished: &FinishedSources) {
        for queue in self.queues.values_mut() {
            if queue.header().sources().is_some() {
                queue.header_mut().sources_mut().forget(finished);
            }
        }
    }
}
