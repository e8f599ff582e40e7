//! A map for a session's unsettled deliveries and unconfirmed publishes. Most of them are consecutive, so it stores runs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use leveret_client::Lease;

use super::incoming::UnconfirmedTransfer;

/// A value from which the values of the following keys can be predicted.
pub(super) trait Consecutive: Copy + PartialEq {
    /// Returns the value that is `steps` further in a run, if a run can reach that far.
    fn after(self, steps: u64) -> Option<Self>;
}

/// A link's handle and a lease.
impl Consecutive for (u32, Lease) {
    fn after(self, steps: u64) -> Option<Self> {
        let no = self.1.no.checked_add(steps)?;
        Some((self.0, Lease { no, ..self.1 }))
    }
}

/// A run ends where the delivery IDs wrap around.
impl Consecutive for UnconfirmedTransfer {
    fn after(self, steps: u64) -> Option<Self> {
        let Self(handle, id) = self;
        Some(Self(handle, id.checked_add(steps.try_into().ok()?)?))
    }
}

/// The values of one or more consecutive keys.
#[derive(Clone, Copy)]
pub(super) struct ValueRun<V> {
    pub first: V,
    pub count: u64,
}

impl<V: Consecutive> ValueRun<V> {
    pub fn for_each(self, visit: impl FnMut(V)) {
        (0..self.count)
            .filter_map(|steps| self.first.after(steps))
            .for_each(visit);
    }
}

/// A map whose keys are added in ascending order.
pub(super) struct RunMap<V> {
    /// The runs, by their first keys.
    runs: BTreeMap<u64, ValueRun<V>>,
    len: u64,
}

impl<V> Default for RunMap<V> {
    fn default() -> Self {
        Self {
            runs: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<V: Consecutive> RunMap<V> {
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Adds a key that is higher than all others.
    pub fn push(&mut self, key: u64, value: V) {
        self.len += 1;
        if let Some(mut last) = self.runs.last_entry()
            && last.key() + last.get().count == key
            && last.get().first.after(last.get().count) == Some(value)
        {
            last.get_mut().count += 1;
        } else {
            self.runs.insert(
                key,
                ValueRun {
                    first: value,
                    count: 1,
                },
            );
        }
    }

    /// Returns the runs that have any of the keys `first..=last`.
    fn overlapping(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, ValueRun<V>)> {
        let earlier = self
            .runs
            .range(..first)
            .next_back()
            .filter(|(start, run)| *start + run.count > first);
        earlier
            .into_iter()
            .chain(self.runs.range(first..=last))
            .map(|(start, run)| (*start, *run))
    }

    pub fn range(&self, keys: RangeInclusive<u64>) -> impl Iterator<Item = (u64, V)> {
        let (first, last) = keys.into_inner();
        self.overlapping(first, last).flat_map(move |(start, run)| {
            (first.max(start)..=last.min(start + run.count - 1))
                .filter_map(move |key| Some((key, run.first.after(key - start)?)))
        })
    }

    pub fn get(&self, key: u64) -> Option<V> {
        self.range(key..=key).next().map(|(_, value)| value)
    }

    pub fn remove(&mut self, key: u64) {
        self.take_run(key..=key);
    }

    /// Removes and returns the first run of values among these keys.
    pub fn take_run(&mut self, keys: RangeInclusive<u64>) -> Option<ValueRun<V>> {
        let (first, last) = keys.into_inner();
        let (start, run) = self.overlapping(first, last).next()?;
        let end = start + run.count;
        let (from, to) = (first.max(start), last.min(end - 1) + 1);
        let part = |from: u64, to: u64| {
            let first = run.first.after(from - start).filter(|_| from < to)?;
            Some((
                from,
                ValueRun {
                    first,
                    count: to - from,
                },
            ))
        };
        self.runs.remove(&start);
        self.runs
            .extend(part(start, from).into_iter().chain(part(to, end)));
        self.len -= to - from;
        part(from, to).map(|(_, taken)| taken)
    }

    /// Removes the runs whose first value is selected, and passes all their values to `removed`.
    pub fn remove_runs(&mut self, is_selected: impl Fn(V) -> bool, mut removed: impl FnMut(V)) {
        self.runs.retain(|_, run| {
            let is_removed = is_selected(run.first);
            if is_removed {
                self.len -= run.count;
                run.for_each(&mut removed);
            }
            !is_removed
        });
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::UnconfirmedTransfer as Link;
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn behaves_like_an_ordered_map(steps in prop::collection::vec((0..16u8, 0..60u64, 0..9u64), 0..80)) {
            let (mut map, mut model) = (RunMap::default(), BTreeMap::new());
            for ((action, first, span), key) in steps.into_iter().zip(0..) {
                let (keys, mut removed, before) = (first..=first + span, Vec::new(), model.clone());
                match action {
                    0 => {
                        map.remove_runs(|value| matches!(value, Link(1, _)), |value| removed.push(value));
                        model.retain(|_, value| !matches!(value, Link(1, _)));
                    }
                    1 | 2 => {
                        while let Some(run) = map.take_run(keys.clone()) {
                            run.for_each(|value| removed.push(value));
                        }
                        model.retain(|key, _| !keys.contains(key));
                    }
                    _ => {
                        let value = Link((action < 6).into(), (key as u32).wrapping_sub(20));
                        map.push(key, value);
                        model.insert(key, value);
                    }
                }
                prop_assert!(before.iter().filter(|(key, _)| !model.contains_key(key)).map(|(_, value)| value).eq(&removed));
                prop_assert!(map.range(0..=u64::MAX).eq(model.clone()) && map.get(first) == model.get(&first).copied());
                prop_assert_eq!(map.len(), model.len());
            }
        }
    }
}
