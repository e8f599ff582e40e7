//! Tests of tiered storage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use super::moves::{get, newest};
use super::script::{Q, TestSet, delivered, plain};
use crate::set::model::LateReason;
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

fn begin_upload(set: &mut TestSet, random: u64) -> TierObject {
    let object = object(set, random);
    act(set, TierAction::BeginUpload(object.id));
    object
}

fn with_bucket() -> TestSet {
    with_bucket_for(plain())
}

fn with_bucket_for(config: QueueConfig) -> TestSet {
    let mut set = newest(config);
    act(
        &mut set,
        TierAction::SetHome(Some(TierHome {
            location: "s3://b".into(),
            directory: "d".into(),
        })),
    );
    set
}

/// Returns a set with five messages, and their object.
fn tiered() -> (TestSet, TierObject) {
    let mut set = with_bucket();

    set.publish(2);
    set.publish(3);
    let (last, object) = (set.index, begin_upload(&mut set, 1));
    act(&mut set, TierAction::Add(object, 0, last));
    (set, object)
}

/// Zero stands for a member that does not respond.
fn responses(members: &[u64]) -> Fingerprints {
    (1..)
        .map(leveret_base::NodeId)
        .zip(members.iter().map(|found| (*found != 0).then_some(*found)))
        .collect()
}

fn fingerprints(set: &TestSet, members: &[u64]) -> FingerprintReport {
    let responses = responses(members);
    FingerprintReport {
        id: set.index + 1,
        follows: set.machine.tier().fingerprints().last_report(),
        epoch: 0,
        members: responses.keys().copied().collect(),
        responses,
    }
}

fn keeps_owner(set: &mut TestSet, report: FingerprintReport) -> bool {
    let owner = set.machine.tier().owner();
    act(set, TierAction::SetFingerprints(report));
    set.machine.tier().owner() == owner
}

/// Returns whether the set has kept its owner ID.
fn report(set: &mut TestSet, members: &[u64]) -> bool {
    let report = fingerprints(set, members);
    keeps_owner(set, report)
}

/// Reports a change, and confirms it.
fn record(set: &mut TestSet, members: &[u64]) -> bool {
    let is_kept = (0..2).all(|_| report(set, members));
    assert!(
        !set.machine
            .tier()
            .fingerprints()
            .needs(&fingerprints(set, members))
    );
    is_kept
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
    assert_eq!(get(&mut set), Reply::Late(LateReason::Withheld));
    assert_eq!(delivered(&[set.consume(1, 9), set.publish(1)].concat()), []);
    assert_eq!(act(&mut set, TierAction::Fetched(Q, Vec::new())), 0);
    assert_eq!(get(&mut set), Reply::GotNothing);
    for (bytes, expected) in [(0, 2), (1 << 20, 4)] {
        let portion = set.machine.next_portion(Q, bytes).unwrap();
        assert_eq!(act(&mut set, TierAction::Fetched(Q, portion)), expected);
    }
}

#[test]
fn unsent_messages_do_not_count_towards_the_delivery_limit() {
    use SendState::*;
    for (reports, expected) in [
        ([Unsent, Sent], Some((1, false, 1))),
        ([Uncertain, Unsent], Some((1, false, 1))),
        ([Sent, Uncertain], Some((1, true, 1))),
        ([Uncertain, Sent], None),
    ] {
        let mut set = newest(QueueConfig {
            delivery_limit: Some(0),
            count_every_return: true,
            ..plain()
        });
        set.publish(3);
        set.consume(1, 9);
        for state in reports {
            set.settle(1, 2, u64::MAX, Outcome::Mark(state));
        }
        set.run(Command::Detach {
            consumer: leveret_base::ConsumerId(1),
        });
        set.settle(1, 1, 3, Outcome::Requeue { failed: true });
        let next = match get(&mut set) {
            Reply::Got { delivery, ready } => {
                Some((delivery.first.slot(), delivery.redelivered, ready))
            }
            _ => None,
        };
        assert_eq!(next, expected, "{reports:?}");
    }
}

#[test]
fn a_lost_node_uses_up_no_attempt_of_a_message_that_it_may_not_have_sent() {
    for (is_tiered, announced, expected) in [
        (false, 0, [1].as_slice()),
        (true, 0, &[0, 1]),
        (false, 1, &[0, 1]),
    ] {
        let mut set = with_bucket_for(QueueConfig {
            delivery_limit: Some(1),
            count_every_return: true,
            ..plain()
        });
        set.publish(1 + announced);
        set.on(2).consume(1, 9);
        set.run(Command::AnnounceSend {
            consumer: leveret_base::ConsumerId(1),
            until: announced.into(),
        });
        if is_tiered {
            let (object, last) = (object(&set, 1), set.index);
            act(&mut set, TierAction::Add(object, 0, last));
        }
        set.on(1).run(Command::NodeFailed {
            node: leveret_base::NodeId(2),
            incarnation: 1,
            failure: NodeFailure::Dead,
        });
        let mut effects = set.consume(2, 9);
        if is_tiered {
            let portion = set.machine.next_portion(Q, 0).unwrap();
            set.machine
                .apply_tier_action(TierAction::Fetched(Q, portion), &mut effects);
        }
        for no in 1..=3 {
            effects.extend(set.settle(2, no, no, Outcome::Requeue { failed: true }));
        }
        let counts = effects.iter().filter_map(|effect| match effect {
            Effect::Deliver(one) if one.redelivered => Some(one.acquired),
            _ => None,
        });
        assert_eq!(Vec::from_iter(counts), expected);
    }
}

#[test]
fn a_second_or_late_upload_changes_nothing_and_is_deleted() {
    let (mut set, first) = tiered();
    let last = set.index - 2;
    let [second, late] = [2, 3].map(|random| begin_upload(&mut set, random));
    act(&mut set, TierAction::Add(second, 1, last));
    pass_rounds(&mut set, 11);
    assert_eq!(set.machine.tier().released_count(), 0);
    pass_rounds(&mut set, 1);
    act(&mut set, TierAction::Relocate(first.id, late));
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
fn an_added_token_brings_no_deletion_nearer() {
    let (mut set, object) = tiered();
    act(&mut set, TierAction::Discard(object.id));
    for token in 0..100 {
        act(&mut set, TierAction::AddToken(Some(token), token + 1));
    }
    assert!(set.machine.tier().knows_token(100) && set.machine.tier().deletable().next().is_none());
}

#[test]
fn a_set_never_deletes_an_upload_that_its_own_log_has_not_recorded() {
    let (mut set, mut other) = (with_bucket(), with_bucket());
    let (own, id) = (begin_upload(&mut set, 1).id, begin_upload(&mut other, 2).id);
    assert!(set.machine.tier().is_unexpected(id) && !set.machine.tier().is_unexpected(own));
    pass_rounds(&mut set, 12);
    act(&mut set, TierAction::Sweep(vec![id]));
    pass_rounds(&mut set, TierState::DELETION_ROUNDS);
    assert!(set.machine.tier().deletable().eq([own]));
}

#[test]
fn a_set_that_may_be_or_have_a_copy_deletes_only_its_later_objects() {
    let rolling_restart = vec![vec![4, 2, 3], vec![4, 5, 3], vec![4, 5, 6]];
    for (changes, is_claimed, inherited) in [
        (rolling_restart, false, 0),
        (vec![vec![7, 8, 3]], false, 1),
        (vec![vec![7, 0, 0], vec![7, 8, 9]], false, 1),
        (vec![vec![1, 8]], false, 1),
        (vec![vec![7, 0, 3]], false, 1),
        (vec![], true, 1),
    ] {
        let mut set = with_bucket();
        record(&mut set, &[1, 2, 3]);
        let earlier = begin_upload(&mut set, 1).id;
        for members in changes {
            record(&mut set, &members);
        }
        if is_claimed {
            act(&mut set, TierAction::SetOwner(OwnerId(u64::MAX)));
        }
        let all = [earlier, begin_upload(&mut set, 2).id];
        pass_rounds(&mut set, 12);
        pass_rounds(&mut set, TierState::DELETION_ROUNDS);
        let tier = set.machine.tier();
        assert_eq!(Vec::from_iter(tier.deletable()), all[inherited..]);
        assert_eq!(Vec::from_iter(tier.unused_inherited()), all[..inherited]);
    }
}

#[test]
fn the_majority_that_keeps_an_owner_id_is_one_of_all_previous_members() {
    let mut set = with_bucket();
    for (members, is_kept) in [
        (&[1][..], false),
        (&[1, 2, 3], true),
        (&[1, 8, 0], false),
        (&[1, 0, 9], false),
        (&[1, 7, 9], true),
        (&[1], false),
    ] {
        assert_eq!(record(&mut set, members), is_kept, "{members:?}");
    }
}

#[test]
fn a_recovered_set_takes_a_new_owner_id_even_if_its_members_vouch_for_it() {
    let (mut set, members) = (with_bucket(), [1, 2, 3]);
    record(&mut set, &members);
    let recovered = FingerprintReport {
        epoch: 1,
        ..fingerprints(&set, &members)
    };
    assert!(set.machine.tier().fingerprints().needs(&recovered));
    assert!(!keeps_owner(&mut set, recovered.clone()));
    assert!(!set.machine.tier().fingerprints().needs(&recovered));
}

#[test]
fn a_former_member_vouches_until_its_replacement_is_confirmed() {
    let mut set = with_bucket();
    record(&mut set, &[1, 2, 3]);
    for is_still_needed in [true, false] {
        let mut change = fingerprints(&set, &[1, 0, 3, 4]);
        let former = change.members.remove(0);
        assert!(keeps_owner(&mut set, change));
        assert_eq!(
            set.machine.tier().fingerprints().nodes().contains(&former),
            is_still_needed
        );
    }
}

#[test]
fn a_member_and_its_copy_cannot_both_keep_the_owner_id() {
    // Process 4 is a copy of process 1. Process 2 vouches for it, and then continues with process 1 behind a partition.
    for has_applied in [false, true] {
        let [mut original, mut copy] = [with_bucket(), with_bucket()];
        for set in [&mut original, &mut copy] {
            record(set, &[1, 2, 3]);
        }
        let change = TierAction::SetFingerprints(fingerprints(&copy, &[4, 2, 3]));
        // A repeated report is no confirmation.
        for _ in 0..2 {
            act(&mut copy, change.clone());
        }
        let unconfirmed = copy.machine.tier().fingerprints();
        assert!(
            unconfirmed.needs(&fingerprints(&copy, &[4, 0, 3]))
                && !unconfirmed.has_majority_in(&responses(&[4, 0, 3]))
        );
        if has_applied {
            act(&mut original, change);
            report(&mut copy, &[4, 2, 3]);
        }
        assert_eq!(report(&mut copy, &[4, 0, 3]), has_applied);
        assert_eq!(report(&mut original, &[1, 2, 0]), !has_applied);
    }
}

#[test]
fn an_inherited_directory_is_unused_only_after_its_last_object_has_been_copied_and_has_expired() {
    let (mut set, live) = tiered();
    let [late, orphans @ ..] = [2, 3, 4, 5, 6].map(|random| object(&set, random));
    act(&mut set, TierAction::SetOwner(OwnerId(9)));
    act(&mut set, TierAction::Relocate(live.id, late));
    pass_rounds(&mut set, 12);
    for orphan in orphans {
        assert_eq!(set.machine.tier().objects_to_copy(), []);
        act(&mut set, TierAction::Sweep(vec![orphan.id]));
        pass_rounds(&mut set, TierState::DELETION_ROUNDS);
        assert!(set.machine.tier().unused_directories().is_empty());
    }
    assert_eq!(set.machine.tier().objects_to_copy(), [live]);

    let copy = object(&set, 7);
    act(&mut set, TierAction::Relocate(live.id, copy));
    pass_rounds(&mut set, TierState::DELETION_ROUNDS - 1);
    assert!(set.machine.tier().unused_directories().is_empty());
    pass_rounds(&mut set, 1);
    assert_eq!(
        set.machine.tier().unused_directories(),
        [(OwnerId(0), 5)].into()
    );
    assert_eq!(set.machine.tier().deletable().next(), None);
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

/// A reference model of the disk and the bucket. Each message has its own entry, and is known by that entry's index.
#[derive(Default)]
struct TierModel {
    ready: VecDeque<u64>,
    disk: BTreeSet<u64>,
    objects: BTreeMap<ObjectId, BTreeSet<u64>>,
    discarded: BTreeSet<u64>,
    /// The actions that leaders have prepared. They commit in any order, also twice.
    proposed: Vec<TierAction>,
}

impl TierModel {
    fn propose(&mut self, set: &mut TestSet, kind: u8, choice: usize) {
        let new = begin_upload(set, self.proposed.len() as u64);
        let tier = set.machine.tier();
        let old: Vec<_> = tier
            .in_bucket()
            .map(|object| object.id)
            .skip(choice % 2)
            .take(2)
            .collect();
        let (action, content) = match (kind, old.first()) {
            (0, Some(id)) => (TierAction::Relocate(*id, new), self.objects[id].clone()),
            (1, Some(_)) => {
                let live = old
                    .iter()
                    .flat_map(|id| set.machine.live_in_object(*id).unwrap());
                let live: BTreeSet<_> = live.map(|live| live.run.first.index()).collect();
                (
                    TierAction::Rewrite(old, set.index, Some(new).filter(|_| !live.is_empty())),
                    live,
                )
            }
            (2, Some(id)) if choice < 8 => (TierAction::Discard(*id), BTreeSet::new()),
            (2, _) => (
                TierAction::Sweep(self.objects.keys().copied().collect()),
                BTreeSet::new(),
            ),
            (3, _) => (
                [
                    TierAction::Close(vec![Q]),
                    TierAction::Fetched(Q, Vec::new()),
                    TierAction::SetOwner(OwnerId(choice as u64)),
                    TierAction::SetFingerprints(fingerprints(
                        set,
                        &[choice as u64, 1, choice as u64 / 12],
                    )),
                    TierAction::AddToken(None, choice as u64),
                    TierAction::BeginUpload(object(set, choice as u64 / 6).id),
                ][choice % 6]
                    .clone(),
                BTreeSet::new(),
            ),
            _ => {
                let first = set.index.saturating_sub(choice as u64);
                (
                    TierAction::Add(new, first, set.index),
                    self.disk.range(first..).copied().collect(),
                )
            }
        };
        self.objects.insert(new.id, content);
        self.proposed.push(action);
    }

    fn commit(&mut self, set: &mut TestSet, choice: usize) {
        let Some(action) = self.proposed.iter().rev().cycle().nth(choice % 4) else {
            return;
        };
        if let TierAction::Discard(id) = action {
            self.discarded
                .extend(self.objects.get(id).into_iter().flatten());
        }
        act(set, action.clone());
    }

    fn consume(&mut self, set: &mut TestSet) {
        let mut reply = get(set);
        while !matches!(reply, Reply::Got { .. }) && set.machine.tier().windows.is_waiting(Q) {
            let portion = set.machine.next_portion(Q, 1000).unwrap();
            act(set, TierAction::Fetched(Q, portion));
            reply = get(set);
        }
        let got = match reply {
            Reply::Got { delivery, .. } => Some(delivery.first.index()),
            _ => None,
        };
        while let Some(skipped) = self.ready.pop_front().filter(|next| Some(*next) != got) {
            assert!(
                self.discarded.contains(&skipped),
                "message {skipped} was skipped"
            );
        }
    }

    /// Deletes all that the state machine allows, and checks that each ready message can still be read.
    fn collect_garbage(&mut self, set: &mut TestSet) {
        let local = set.machine.local_positions(0, set.index).unwrap();
        self.disk
            .retain(|index| local.iter().any(|live| live.run.first.index() == *index));
        let deleted: Vec<_> = set.machine.tier().deletable().collect();
        self.objects.retain(|id, _| !deleted.contains(id));
        act(set, TierAction::Forget(deleted));
        for index in self
            .ready
            .iter()
            .filter(|index| !self.discarded.contains(index))
        {
            let place = set
                .machine
                .tier()
                .object_of(*index)
                .map_or(&self.disk, |object| &self.objects[&object.id]);
            assert!(place.contains(index), "message {index} is lost");
        }
    }
}

proptest! {
    #![proptest_config(super::proptest_config())]

    #[test]
    fn no_order_of_actions_loses_or_skips_a_message(steps in prop::collection::vec((0..16u8, 0..40usize), 0..80)) {
        let (mut set, mut model) = (with_bucket(), TierModel::default());
        for (kind, choice) in steps {
            match kind {
                0..5 => model.propose(&mut set, kind, choice),
                5..10 => model.commit(&mut set, choice),
                10 => pass_rounds(&mut set, choice as u64),
                11 | 12 => model.consume(&mut set),
                _ => {
                    set.publish(1);
                    model.ready.push_back(set.index);
                    model.disk.insert(set.index);
                }
            }
            model.collect_garbage(&mut set);
        }
    }
}
