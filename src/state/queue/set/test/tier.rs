//! Tests of tiered storage.

use super::moves::{get, newest};
use super::script::{Q, TestSet, delivered, plain};
use crate::set::tier::*;
use crate::set::*;

fn act(set: &mut TestSet, action: TierAction) -> u32 {
    let entry = crate::batch::tier_entry(&action, &[]).unwrap();
    let mut effects = set.tick(0);
    set.machine.apply_tier_action(
        crate::batch::tier_action(&entry).unwrap().unwrap(),
        &mut effects,
    );
    delivered(&effects).iter().map(|delivery| delivery.3).sum()
}

fn object(set: &TestSet, random: u64) -> TierObject {
    TierObject {
        id: set.machine.tier().new_id(random),
        place: ObjectPlace::Bucket,
        bytes: 100,
        index_at: 50,
        index_crc: 0,
    }
}

/// Returns a set with five messages, and their object.
fn tiered() -> (TestSet, TierObject) {
    let mut set = newest(plain());
    act(
        &mut set,
        TierAction::SetHome(Some(TierHome {
            location: "s3://b".into(),
            directory: "d".into(),
        })),
    );
    set.publish(2);
    set.publish(3);
    let (object, last) = (object(&set, 1), set.index);
    act(&mut set, TierAction::Add(object, 0, last));
    (set, object)
}

fn pass_rounds(set: &mut TestSet, count: u64) {
    for token in 0..=count {
        act(set, TierAction::Renew(token.checked_sub(1), token));
    }
}

#[test]
fn a_tiered_message_is_leased_only_from_its_window_and_is_not_overtaken() {
    let (mut set, _) = tiered();
    assert_eq!(set.machine.local_positions(0, set.index), Ok(Vec::new()));
    assert_eq!(get(&mut set), Reply::Late);
    assert_eq!(delivered(&[set.consume(1, 9), set.publish(1)].concat()), []);
    assert_eq!(act(&mut set, TierAction::Fetched(Q, Vec::new())), 0);
    assert_eq!(get(&mut set), Reply::GotNothing);
    for (bytes, expected) in [(0, 2), (1 << 20, 4)] {
        let portion = set.machine.next_portion(Q, bytes).unwrap();
        assert_eq!(act(&mut set, TierAction::Fetched(Q, portion)), expected);
    }
}

#[test]
fn a_second_or_late_upload_changes_nothing_and_becomes_an_orphan() {
    let (mut set, first) = tiered();
    let (second, late, last) = (object(&set, 2), object(&set, 3), set.index - 1);
    act(&mut set, TierAction::Add(second, 1, last));
    act(
        &mut set,
        TierAction::Sweep(vec![first.id, second.id, late.id]),
    );
    assert_eq!(set.machine.tier().released_count(), 0);
    pass_rounds(&mut set, 12);
    act(&mut set, TierAction::Relocate(first.id, late));
    act(
        &mut set,
        TierAction::Sweep(vec![first.id, second.id, late.id]),
    );
    pass_rounds(&mut set, TierState::DELETION_ROUNDS);
    assert!(set.machine.tier().objects().eq([first]));
    assert!(set.machine.tier().deletable().eq([second.id, late.id]));
}

#[test]
fn only_a_token_that_has_reached_the_bucket_brings_a_deletion_nearer() {
    let (mut set, object) = tiered();
    act(&mut set, TierAction::Discard(object.id));
    for token in 0..100 {
        act(&mut set, TierAction::Renew(Some(0), token));
    }
    assert!(set.machine.tier().knows_token(0) && set.machine.tier().deletable().next().is_none());
}

#[test]
fn a_backup_expects_its_objects_in_the_log_and_knows_no_bucket() {
    let (mut set, _) = tiered();
    let (before, last) = (set.machine.digest(), set.index);
    let restored = SetMachine::restore(
        &set.machine.snapshot_without_bucket(last),
        Box::new(MemoryPages::default()),
    )
    .unwrap();
    assert_eq!(
        (
            restored.tier().home(),
            restored.tier().released_count(),
            set.machine.digest()
        ),
        (None, 0, before)
    );
    assert!(
        restored
            .local_positions(0, last + 1)
            .unwrap()
            .iter()
            .map(|live| live.run.first.index())
            .eq([last + 1])
    );
}
