//! Tests the log on a faulty disk against a simple model.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use proptest::prelude::*;

use super::faulty_disk::FaultyDisk;
use super::*;

const DIR: &str = "/log";

fn options(direct: bool, spare_segments: usize) -> LogOptions {
    LogOptions {
        segment_size_bytes: 16 * 1024,
        cache_bytes: 2048,
        read_cache_bytes: 4096,
        direct,
        spare_segments,
        require_newest_segment: true,
        host: None,
    }
}

#[derive(Clone, Debug)]
enum Op {
    /// The number and size of the records.
    Append(u8, u16),
    /// How far past the first record, in 256ths of the log; over 250: past its end.
    Purge(u8),
    /// How much of the tail is cut, in 256ths of the log; over 250: all of it.
    Truncate(u8),
    HardState,
    Barrier,
    Compact(u8),
    Delete,
    Fill,
    Read(u8),
    Crash,
    Reopen,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        12 => (1..6_u8, 0..3000_u16).prop_map(|(count, size)| Op::Append(count, size)),
        3 => any::<u8>().prop_map(Op::Purge),
        3 => any::<u8>().prop_map(Op::Truncate),
        3 => Just(Op::HardState),
        3 => Just(Op::Barrier),
        2 => any::<u8>().prop_map(Op::Compact),
        2 => Just(Op::Delete),
        1 => Just(Op::Fill),
        4 => any::<u8>().prop_map(Op::Read),
        3 => Just(Op::Crash),
        1 => Just(Op::Reopen),
    ];
    proptest::collection::vec(op, 1..80)
}

/// A state that a power cut may leave.
#[derive(Clone, Debug)]
struct State {
    hard_state: u64,
    records: BTreeMap<u64, Record>,
    purged: Option<u64>,
    alive: BTreeMap<u64, Record>,
}

/// The expected contents of the log. `history` holds the state after each step since the last one known to be durable. A power cut may
/// leave any of them from the last acknowledged step onwards.
struct Model {
    records: BTreeMap<u64, Record>,
    purged: Option<u64>,
    /// Records that are purged and were not dropped; they may still be read.
    alive: BTreeMap<u64, Record>,
    /// Records that were dropped with their segment; the tail cache may still have them.
    dropped: BTreeMap<u64, Record>,
    hard_state: u64,
    history: Vec<State>,
    acknowledged: Arc<Mutex<usize>>,
    records_created: u64,
}

impl Model {
    fn new() -> Self {
        Self {
            records: BTreeMap::new(),
            purged: None,
            alive: BTreeMap::new(),
            dropped: BTreeMap::new(),
            hard_state: 0,
            history: Vec::new(),
            acknowledged: Arc::default(),
            records_created: 0,
        }
    }

    fn record_state(&mut self) {
        self.history.push(State {
            hard_state: self.hard_state,
            records: self.records.clone(),
            purged: self.purged,
            alive: self.alive.clone(),
        });
    }

    /// Returns a callback that marks the next step as acknowledged.
    fn done(&self) -> WriteCallback {
        let (step, acknowledged) = (self.history.len(), Arc::clone(&self.acknowledged));
        Box::new(move |result| {
            // Errors are expected after a power cut. An out-of-order acknowledgement matches no state, which fails the test.
            if result.is_ok() {
                let mut acknowledged = acknowledged.lock();
                let ordered = *acknowledged < step;
                *acknowledged = if ordered { step } else { usize::MAX };
            }
        })
    }

    fn next(&self) -> u64 {
        let after = self.records.last_key_value().map(|(last, _)| last + 1);
        after.or(self.purged.map(|purged| purged + 1)).unwrap_or(1)
    }

    fn record(&mut self, index: u64, size: usize) -> Record {
        self.records_created += 1;
        Record {
            index,
            meta: Bytes::copy_from_slice(&self.records_created.to_le_bytes()),
            payload: Bytes::from(vec![(self.records_created % 251) as u8; size]),
        }
    }

    /// Makes the current state the only possible one, after everything has become durable.
    fn mark_all_durable(&mut self) {
        self.history.clear();
        self.record_state();
        *self.acknowledged.lock() = 0;
    }
}

struct Run {
    disk: FaultyDisk,
    options: LogOptions,
    log: Log,
    model: Model,
}

impl Run {
    fn new(seed: u64, options: LogOptions) -> Self {
        let disk = FaultyDisk::new(seed);
        let (log, _) = Log::open(Arc::new(disk.clone()), DIR, options.clone()).unwrap();
        let mut model = Model::new();
        model.record_state();
        Self {
            disk,
            options,
            log,
            model,
        }
    }

    fn step(&mut self, op: Op) {
        let model = &mut self.model;
        match op {
            Op::Append(count, size) => {
                let next = model.next();
                let records: Vec<Record> = (next..next + u64::from(count))
                    .map(|index| model.record(index, usize::from(size)))
                    .collect();
                model
                    .records
                    .extend(records.iter().map(|one| (one.index, one.clone())));
                let done = model.done();
                model.record_state();
                self.log.append(records, done);
            }
            Op::Purge(part) => {
                let first = model
                    .records
                    .first_key_value()
                    .map_or(model.next(), |one| *one.0);
                let span = model.next() - first;
                let upto = match part {
                    251.. => model.next() + 7,
                    _ => first + span * u64::from(part) / 256,
                };
                let after = model.records.split_off(&(upto + 1));
                let gone = std::mem::replace(&mut model.records, after);
                model.alive.extend(gone);
                model.purged = Some(upto);
                model.record_state();
                self.log.purge(upto, Bytes::from_static(b"mark")).unwrap();
            }
            Op::Truncate(part) => {
                let first = model.records.keys().next().copied();
                let first = first.unwrap_or(model.next());
                let span = model.next() - first;
                let keep = match part {
                    251.. => 0,
                    _ => span - span * u64::from(part) / 256,
                };
                model.records.split_off(&(first + keep));
                model.record_state();
                let last = (keep > 0).then(|| first + keep - 1);
                self.log.truncate_after(last).unwrap();
            }
            Op::HardState => {
                model.hard_state += 1;
                let done = model.done();
                model.record_state();
                let state = Bytes::copy_from_slice(&model.hard_state.to_le_bytes());
                self.log.save_hard_state(state, done);
            }
            Op::Barrier => {
                self.log.sync_barrier().unwrap();
                model.mark_all_durable();
            }
            Op::Compact(keep) => self.compact(keep),
            Op::Delete => self.delete(),
            Op::Fill => self.log.fill_spares().unwrap(),
            Op::Read(part) => self.read(part),
            Op::Crash => self.crash(),
            Op::Reopen => {
                self.log.close().unwrap();
                model.mark_all_durable();
                self.crash();
            }
        }
    }

    fn purged_segment(&self) -> Option<SegmentInfo> {
        let purged = self.model.purged?;
        let segments = self.log.segments();
        segments
            .into_iter()
            .rfind(|one| one.sealed && one.last <= purged)
    }

    fn compact(&mut self, keep: u8) {
        let Some(one) = self.purged_segment() else {
            return;
        };
        let (alive, dropped) = (&mut self.model.alive, &mut self.model.dropped);
        let (kept, others): (Vec<_>, Vec<_>) =
            (one.first..=one.last).partition(|index| index % (u64::from(keep) % 5 + 1) == 0);
        let outcome = self
            .log
            .compact_segment(one.first, &kept, &|index, payload| {
                let expected = alive.get(&index).map(|one| &one.payload);
                assert!(expected == Some(payload), "{index} differs from the model");
                payload.clone()
            });
        match outcome {
            Err(LogError::SegmentInUse { .. }) => return,
            result => assert!(result.unwrap() > 0),
        }
        dropped.extend(others.iter().filter_map(|index| alive.remove_entry(index)));
        // The compaction waited for the purge mark, and so for all earlier writes.
        self.model.mark_all_durable();
    }

    fn delete(&mut self) {
        if let Some(one) = self.purged_segment() {
            match self.log.delete_segment(one.first) {
                // A queued truncation removed the segment.
                Err(LogError::SegmentInUse { .. }) => return,
                result => result.unwrap(),
            }
            let model = &mut self.model;
            let mut gone = model.alive.split_off(&one.first);
            model.alive.append(&mut gone.split_off(&(one.last + 1)));
            model.dropped.append(&mut gone);
            model.mark_all_durable();
        }
    }

    fn read(&self, part: u8) {
        let Some((first, _)) = self.model.records.first_key_value() else {
            return;
        };
        let from = first + (self.model.next() - first) * u64::from(part) / 256;
        let read = self.log.read(from, self.model.next(), 8000).unwrap();
        assert!(!read.is_empty());
        for (record, (_, expected)) in read.iter().zip(self.model.records.range(from..)) {
            assert_eq!(record, expected);
        }
        let ahead = self.log.read_ahead(from, 8000);
        for record in ahead.unwrap_or_default() {
            assert_eq!(record, self.model.records[&record.index]);
        }
    }

    fn crash(&mut self) {
        self.disk = self.disk.crash();
        let opened = Log::open(Arc::new(self.disk.clone()), DIR, self.options.clone());
        let (log, recovered) = opened.unwrap();
        let old = std::mem::replace(&mut self.log, log);
        // Joins the writer, so that no callback runs later.
        drop(old.close());
        drop(old);
        let model = &mut self.model;
        let acknowledged = *model.acknowledged.lock();
        let hard_state = recovered.hard_state.map_or(0, |state| {
            u64::from_le_bytes(state.as_ref().try_into().unwrap())
        });
        let purged = self.log.purged().map(|(purged, _)| purged);
        let all = self.log.first_index().map_or(Vec::new(), |first| {
            let next = self.log.last_index().unwrap() + 1;
            (first..next)
                .map(|index| self.log.get(index).unwrap())
                .collect()
        });
        let records: BTreeMap<u64, Record> = all.into_iter().map(|one| (one.index, one)).collect();
        let states = &model.history[acknowledged..];
        let marks = |state: &State| state.hard_state == hard_state && state.purged == purged;
        let exact_match = |state: &&State| marks(state) && state.records == records;
        // An unacknowledged append of several records may survive in part.
        let partial_match = |pair: &&[State]| {
            let (before, after) = (&pair[0].records, &pair[1].records);
            marks(&pair[1])
                && before.keys().all(|index| records.contains_key(index))
                && records
                    .iter()
                    .all(|(index, one)| after.get(index) == Some(one))
        };
        let found = states.iter().find(exact_match);
        let found = found.or_else(|| states.windows(2).find(partial_match).map(|pair| &pair[1]));
        let Some(found) = found else {
            panic!(
                "not a state from step {acknowledged} on: {hard_state} {purged:?} {:?}; wanted one of {:?}",
                records.keys().collect::<Vec<_>>(),
                model
                    .history
                    .iter()
                    .map(|one| (
                        one.hard_state,
                        one.records.keys().collect::<Vec<_>>(),
                        one.purged
                    ))
                    .collect::<Vec<_>>(),
            );
        };
        // Records below a purge mark change only in operations that first wait for everything to be durable.
        model.alive = found.alive.clone();
        model.dropped.clear();
        (model.records, model.purged, model.hard_state) = (records, purged, hard_state);
        model.mark_all_durable();
        self.check();
    }

    /// Checks the log against the model. Purged records must be unchanged for as long as they exist.
    fn check(&self) {
        for (index, expected) in &self.model.records {
            let found = self.log.get(*index).unwrap();
            assert!(found == *expected, "{index} differs from the model");
        }
        for index in 0..=self.model.purged.unwrap_or(0) {
            match (self.log.get(index), self.model.alive.get(&index)) {
                (Ok(found), expected) => {
                    let expected = expected.or_else(|| self.model.dropped.get(&index));
                    assert!(Some(&found) == expected, "{index} differs from the model");
                }
                (Err(LogError::Gone { .. } | LogError::Missing { .. }), None) => {}
                (Err(error), _) => panic!("{index}: {error}"),
            }
        }
        assert_eq!(
            self.log.last_index(),
            self.model.records.keys().last().copied()
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        // Past failures are replayed from `fault_test.proptest-regressions`, next to this file.
        failure_persistence: Some(Box::new(proptest::test_runner::FileFailurePersistence::WithSource("proptest-regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn crash_preserves_acknowledged_writes_and_invents_none(
        seed: u64, direct: bool, spares in 0..2_usize, ops in ops(),
    ) {
        let mut run = Run::new(seed, options(direct, spares));
        for op in ops {
            run.step(op);
        }
        run.step(Op::Barrier);
        run.check();
        run.crash();
    }
}
