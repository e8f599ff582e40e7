use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::set::index::PageAccess;
use crate::set::index::{NEVER, Run};
use crate::set::test::paged::TinyPages;
use leveret_base::coding::{Reader, Stored};

fn piece(index: u64, slot: u32, count: u32) -> Piece {
    let run = Run {
        first: Position::new(index, slot),
        count,
        size: 100,
        expires_at: NEVER,
        group: 0,
        key: 0,
    };
    Piece::new(run, 0)
}

fn singly((due, piece): DuePiece) -> impl Iterator<Item = DuePiece> {
    let one = move |slot| {
        piece.slice(
            Run {
                first: piece.run.first.plus(slot),
                count: 1,
                ..piece.run
            },
            slot,
        )
    };
    (0..piece.run.count).map(move |slot| (due, one(slot)))
}

#[test]
fn a_million_runs_take_less_than_30_mb_whatever_their_delays() {
    let million = |delay: &mut dyn FnMut(u64) -> u64| {
        let mut map = PackedMap::default();
        map.extend((0..1_000_000).map(|at| {
            (
                Timestamp(1_800_000_000_000 + at / 100 + delay(at)),
                piece(at, 0, 1),
            )
        }));
        map.allocated_bytes()
    };
    let mut rng = StdRng::seed_from_u64(1);
    let all = [
        million(&mut |_| 3_600_000),
        million(&mut |at| 3_600_000 * (1 + at % 2)),
        million(&mut |at| 2_000_000_000 - at * 1000),
        million(&mut |_| rng.random_range(0..1_296_000_000)),
    ];
    assert!(all.iter().all(|bytes| *bytes < 30_000_000), "{all:?}");
}

#[test]
fn run_that_fills_a_gap_joins_both_neighbours() {
    let mut access = PageAccess::new(Box::new(TinyPages::default()));
    let mut runs = SortedRuns::default();
    for slot in [0, 4, 2] {
        runs.insert_joined(AT_ONCE, piece(1, slot, 2), access.get_mut());
    }
    assert!(runs.in_memory().eq([(AT_ONCE, piece(1, 0, 6))]));
}

proptest! {
    #[test]
    fn packed_map_behaves_like_a_map(steps in prop::collection::vec((0..4u64, 0..200u64, any::<u32>(), 0..4u8), 0..1500)) {
        let (mut packed, mut map) = (PackedMap::default(), BTreeMap::new());
        for (due, index, failed, action) in steps {
            let run = (Timestamp(due), Piece { failed, ..piece(index, 0, 1) });
            let key = run.key();
            prop_assert_eq!(packed.at_or_before(key), map.range(..=key).next_back().map(|(_, run)| *run));
            if index % 50 == 0 {
                let mut last: Vec<_> = iter::from_fn(|| Some(map.pop_last()?.1)).take(usize::from(action) * 7).collect();
                last.reverse();
                prop_assert_eq!(packed.take_last(usize::from(action) * 7), last);
            } else if action == 0 {
                prop_assert_eq!(packed.remove(key), map.remove(&key));
            } else {
                packed.insert(run);
                map.insert(key, run);
            }
        }
        prop_assert_eq!(packed.len(), map.len());
        prop_assert!(packed.iter().eq(map.into_values()));
    }

    #[test]
    fn paged_runs_behave_like_a_map_of_single_messages(
        steps in prop::collection::vec((0..12u8, 0..3u64, 0..6u64, 0..12u32, 1..4u32), 0..200),
    ) {
        let pages = TinyPages::default();
        let mut access = PageAccess::new(Box::new(pages.clone()));
        let (store, mut runs, mut map) = (access.get_mut(), SortedRuns::default(), BTreeMap::new());
        for (action, due, index, slot, count) in steps {
            let (due, mut new) = (Timestamp(due), piece(index, slot, count));
            (new.acquired, new.history_offset) = (index as u32, index % 2 * u64::from(slot + 1));
            match action {
                0 => {
                    let count = runs.first().map_or(0, |(_, first)| first.run.count.min(count));
                    runs.advance(count, store);
                    (0..count).for_each(|_| _ = map.pop_first());
                }
                1 | 2 => prop_assert_eq!(runs.remove(due, new.run.first, store), map.remove(&(due, new.run.first))),
                3 | 4 => {
                    let regions: Vec<_> = runs.memory_use().collect();
                    runs.page_out(regions[slot as usize % regions.len()].0, store);
                }
                5 => {
                    let mut bytes = Vec::new();
                    runs.put(&mut bytes);
                    runs.put_later(&mut bytes);
                    let mut reader = Reader::new(&bytes);
                    runs = SortedRuns::get(&mut reader).unwrap();
                    runs.get_later(&mut reader).unwrap();
                }
                _ if singly((due, new)).any(|one| map.contains_key(&one.key())) => {}
                _ => {
                    map.extend(singly((due, new)).map(|one| (one.key(), one.1)));
                    match action % 2 {
                        0 => runs.insert(due, new, store),
                        _ => runs.insert_joined(due, new, store),
                    }
                }
            }
            let all: Vec<_> = runs.regions().flat_map(|region| region.runs(store, true)).collect();
            prop_assert_eq!(runs.first(), all.first().copied());
            prop_assert!(all.into_iter().flat_map(singly).eq(map.iter().map(|((due, _), piece)| (*due, *piece))));
            prop_assert_eq!(runs.pages().map(|page| page.id).collect::<std::collections::BTreeSet<_>>(), pages.ids());
        }
    }
}
