//! Tests of tiered storage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use super::moves::{get, newest};
use super::script::{Q, TestSet, delivered, plain};
use crate::set::model::LateReason;
use crate::set::tier::*;
use crate::set::*;
use leveret_base::{NodeId, Position, PositionRun};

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

/// Returns a report of release 0.4.0 that follows the report `follows`. Zero stands for a member that does not respond.
fn fingerprints(follows: u64, members: &[u64]) -> TierAction {
    let found = members.iter().map(|found| (*found != 0).then_some(*found));
    let responses = BTreeMap::from_iter((1..).map(NodeId).zip(found));
    TierAction::SetFingerprints(FingerprintReport {
        id: follows + 1,
        follows,
        epoch: 0,
        members: responses.keys().copied().collect(),
        responses,
    })
}

fn identity(epoch: u64, names: &[(u64, &str)]) -> SetIdentity {
    let names = names.iter().map(|(id, name)| (NodeId(*id), (*name).into()));
    SetIdentity {
        epoch,
        names: names.collect(),
    }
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
        let portion = set.machine.view().next_portion(Q, bytes).unwrap();
        assert_eq!(act(&mut set, TierAction::Fetched(Q, portion)), expected);
    }
}

#[test]
fn a_window_keeps_the_portions_that_the_leader_names() {
    for keeps_first in [false, true] {
        let mut set = with_bucket();
        let firsts = Vec::from_iter((0..4).map(|_| {
            set.publish(1);
            Position::new(set.index, 0)
        }));
        let (last, object) = (set.index, begin_upload(&mut set, 1));
        act(&mut set, TierAction::Add(object, 0, last));
        for (at, first) in firsts.iter().enumerate() {
            let kept = firsts[..at].iter().skip(usize::from(!keeps_first));
            let (runs, kept) = (vec![PositionRun::single(*first)], kept.copied().collect());
            act(&mut set, TierAction::AddPortion(Q, runs, kept));
        }
        let count = delivered(&set.consume(1, 9)).len();
        assert_eq!(count, if keeps_first { 4 } else { 0 });
        let missing = [PositionRun::single(firsts[0])];
        let next = set.machine.view().next_portion(Q, 1 << 20).unwrap();
        assert_eq!(next, missing[..usize::from(!keeps_first)]);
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
            node: NodeId(2),
            incarnation: 1,
            failure: NodeFailure::Dead,
        });
        let mut effects = set.consume(2, 9);
        if is_tiered {
            let portion = set.machine.view().next_portion(Q, 0).unwrap();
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
fn an_unknown_object_in_the_own_subdirectory_is_deleted_from_level_8_on() {
    for has_identity in [false, true] {
        let mut set = with_bucket();
        if has_identity {
            act(&mut set, TierAction::SetIdentity(identity(0, &[])));
        }
        let unknown = object(&set, 1).id;
        pass_rounds(&mut set, 12);
        act(&mut set, TierAction::Sweep(vec![unknown]));
        pass_rounds(&mut set, TierState::DELETION_ROUNDS);
        let deletable = set.machine.tier().deletable().next();
        assert_eq!(deletable, has_identity.then_some(unknown));
    }
}

#[test]
fn a_set_with_a_new_owner_id_deletes_its_earlier_objects_only_after_a_claim() {
    use TierAction::{Claim, SetOwner};
    let new_owner = SetOwner(OwnerId(9));
    for (actions, unclaimed) in [
        (vec![], 0),
        (vec![new_owner.clone()], 1),
        (vec![new_owner.clone(), Claim], 0),
        (vec![Claim, new_owner], 1),
    ] {
        let mut set = with_bucket();
        let earlier = begin_upload(&mut set, 1).id;
        for action in actions {
            act(&mut set, action);
        }
        let all = [earlier, begin_upload(&mut set, 2).id];
        pass_rounds(&mut set, 12);
        pass_rounds(&mut set, TierState::DELETION_ROUNDS);
        let pages = Box::new(MemoryPages::default());
        let restored = SetMachine::restore(&set.machine.snapshot(), pages).unwrap();
        let tier = restored.tier();
        assert_eq!(Vec::from_iter(tier.deletable()), all[unclaimed..]);
        assert_eq!(Vec::from_iter(tier.unclaimed()), all[..unclaimed]);
    }
}

#[test]
fn only_a_recovery_or_another_name_ends_an_identity() {
    let recorded = identity(0, &[(1, "a"), (2, "b")]);
    for (current, continues) in [
        (recorded.clone(), true),
        (identity(0, &[(2, "b"), (3, "c")]), true),
        (identity(0, &[(1, "a"), (2, "c")]), false),
        (identity(1, &[(1, "a"), (2, "b")]), false),
    ] {
        assert_eq!(current.continues(&recorded), continues, "{current:?}");
    }
}

#[test]
fn the_fingerprints_of_0_4_0_keep_the_owner_id_while_a_majority_of_the_previous_members_runs() {
    let (mut set, mut reports) = (with_bucket(), 0..);
    for (members, is_kept) in [
        (&[1][..], false),
        (&[1, 2, 3], true),
        (&[1, 8, 0], false),
        (&[1, 0, 9], false),
        (&[1, 7, 9], true),
        (&[1], false),
    ] {
        let owner = set.machine.tier().owner();
        for follows in reports.by_ref().take(2) {
            act(&mut set, fingerprints(follows, members));
        }
        assert_eq!(set.machine.tier().owner() == owner, is_kept, "{members:?}");
    }
}

#[test]
fn an_inherited_directory_is_unused_only_after_its_last_object_has_expired() {
    let (mut set, live) = tiered();
    let orphan = object(&set, 2).id;
    act(&mut set, TierAction::SetOwner(OwnerId(9)));
    pass_rounds(&mut set, 12);
    act(&mut set, TierAction::Sweep(vec![orphan]));
    pass_rounds(&mut set, TierState::DELETION_ROUNDS);
    assert!(set.machine.tier().unused_directories().is_empty());
    act(&mut set, TierAction::Discard(live.id));
    pass_rounds(&mut set, TierState::DELETION_ROUNDS - 1);
    assert!(set.machine.tier().unused_directories().is_empty());
    pass_rounds(&mut set, 1);
    assert_eq!(set.machine.tier().unused_directories(), [OwnerId(0)].into());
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
                    TierAction::Rewrite(old, set.index, (!live.is_empty()).then_some(new)),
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
                    fingerprints(choice as u64 / 8, &[choice as u64, 1, choice as u64 / 12]),
                    TierAction::SetIdentity(identity(0, &[])),
                    TierAction::Claim,
                    TierAction::AddToken(None, choice as u64),
                    TierAction::BeginUpload(object(set, choice as u64 / 6).id),
                ][choice % 8]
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
            let portion = set.machine.view().next_portion(Q, 1000).unwrap();
            let kept = Vec::from_iter(
                self.ready
                    .iter()
                    .step_by(2)
                    .map(|index| Position::new(*index, 0)),
            );
            act(
                set,
                match set.index % 2 {
                    0 => TierAction::Fetched(Q, portion),
                    _ => TierAction::AddPortion(Q, portion, kept),
                },
            );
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
