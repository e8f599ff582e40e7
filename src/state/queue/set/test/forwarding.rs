//! The numbers of outgoing messages, the lists of their targets, and transactions.

use std::collections::BTreeSet;

use super::moves::finish_transfer;
use super::paged::TinyPages;
use super::script::{Q, TestSet, plain};
use crate::set::*;
use leveret_base::{
    ClusterLevel, ConsumerId, Millis, NodeId, Position, SetId, SourceSequence, Timestamp,
};

const TARGET: TargetName = TargetName { digest: 7 };
const SECOND: TargetName = TargetName { digest: 8 };
const OTHER_SET: SetId = SetId(2);

fn at_level_8(config: QueueConfig) -> TestSet {
    at_level(ClusterLevel::EIGHTH, config)
}

pub(super) fn at_level(level: ClusterLevel, config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(plain());
    set.run(Command::EnableLevel { level });
    set.run(Command::Configure {
        queue: Q,
        config: Box::new(config),
    });
    set
}

pub(super) fn expiring() -> QueueConfig {
    QueueConfig {
        message_ttl: Some(Millis(0)),
        ..plain()
    }
}

pub(super) fn limited(max: u64, overflow: Overflow) -> QueueConfig {
    QueueConfig {
        max_length: Some(max),
        overflow,
        ..plain()
    }
}

fn batch(set: &TestSet, target: Option<TargetName>, after: u64) -> OutgoingBatch {
    set.machine
        .lists()
        .outgoing_batch(OutgoingList { queue: Q, target }, after, 1000)
        .unwrap()
}

/// Returns the floor of the publishes to a target.
fn floor(set: &TestSet, target: TargetName) -> u64 {
    let (list, _) = set.machine.lists().outgoing().next().unwrap();
    let lists = set
        .machine
        .target_lists(list, &batch(set, list.target, 0), [(Q, target)]);
    lists.unwrap().floor(&[Q])
}

fn ids(set: &TestSet, target: Option<TargetName>) -> Vec<u64> {
    set.machine
        .lists()
        .outgoing_after(OutgoingList { queue: Q, target }, 0)
        .iter()
        .map(|letter| letter.id)
        .collect()
}

fn report(
    set: &mut TestSet,
    target: Option<TargetName>,
    (first, count): (u64, u16),
    result: ForwardResult,
) {
    let (list, source) = (
        OutgoingList { queue: Q, target },
        batch(set, target, first - 1).source.unwrap(),
    );
    set.run(Command::Forwarded(Box::new(ForwardReport {
        list,
        source,
        first,
        count,
        result,
    })));
}

fn waits_for(targets: &[TargetName], is_stored_elsewhere: bool) -> ForwardResult {
    ForwardResult::Waits {
        targets: targets.iter().map(|target| (*target, *target)).collect(),
        is_stored_elsewhere,
    }
}

pub(super) fn ready(set: &TestSet) -> u64 {
    set.machine.view().queue_stats(Q).unwrap().ready
}

/// Publishes one message as a forwarder does, and returns whether it was refused.
fn forward(set: &mut TestSet, number: u64, forwarding: Forwarding) -> bool {
    let first = Position::new(set.index + 1, 0);
    let run = Enqueue {
        queue: Q,
        first,
        count: 1,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: None,
        group: 0,
        fair: false,
    };
    let identity = PublishIdentity {
        forwarding: Some(forwarding),
        ..SourceSequence { source: 1, number }.into()
    };
    set.run(Command::publish(run, identity))
        .iter()
        .any(|effect| matches!(effect, Effect::Refused(..)))
}

pub(super) fn stage(set: &mut TestSet, index: u32, target: StagedTarget) {
    set.run(Command::Stage(Box::new(StagedPublish {
        index,
        size: 10,
        target,
        slot: 0,
        whole_size: 20,
    })));
}

/// Commits `here` publishes to the queue, one to another set, and the acknowledgement of a delivery to consumer 1.
fn commit(
    set: &mut TestSet,
    here: u32,
    options: Option<PublishOptions>,
    acknowledged: Option<u64>,
) -> Reply {
    (0..here).for_each(|index| {
        stage(
            set,
            index,
            StagedTarget::Queues(vec![Q], options.map(Box::new)),
        )
    });
    stage(set, here, StagedTarget::Set(OTHER_SET));
    let settlement = |no| LeaseSettlement {
        queue: Q,
        consumer: ConsumerId(1),
        first: no,
        last: no,
        outcome: Outcome::Ack,
    };
    let room = [(
        Q,
        RequiredRoom {
            count: here.into(),
            bytes: u64::from(here) * 10,
            candidates: options
                .iter()
                .flat_map(|options| vec![(10, *options); here as usize])
                .collect(),
        },
    )]
    .into();
    let conditions = CommitConditions {
        settlements: acknowledged.map(settlement).into_iter().collect(),
        room,
        needs_queues: false,
    };
    reply_to(
        set,
        Command::Commit(Box::new(Commit {
            publishes: here + 1,
            conditions,
        })),
    )
}

pub(super) fn reply_to(set: &mut TestSet, command: Command) -> Reply {
    match set.run(command).pop() {
        Some(Effect::Reply(_, reply)) => reply,
        other => panic!("{other:?} is no reply"),
    }
}

#[test]
fn dead_letters_keep_their_numbers_in_the_paged_list_of_their_target() {
    let pages = TinyPages::default();
    let mut set = TestSet::with_pages(expiring(), Box::new(pages.clone()));
    set.run(Command::EnableLevel {
        level: ClusterLevel::EIGHTH,
    });
    set.publish(200);
    let source = batch(&set, None, 0).source;
    report(&mut set, None, (2, 198), waits_for(&[TARGET], false));
    (0..20).for_each(|_| drop(set.tick(1)));
    assert!(set.machine.page_ids().count() > 0);
    set.machine = SetMachine::restore(&set.machine.snapshot(), Box::new(pages)).unwrap();
    assert_eq!(
        (ids(&set, None), ids(&set, Some(TARGET))),
        (vec![1, 200], (2..200).collect())
    );
    let waiting = batch(&set, Some(TARGET), 0);
    assert_eq!(waiting.source, source);

    report(&mut set, None, (1, 1), ForwardResult::Finished);
    assert_eq!([TARGET, SECOND].map(|target| floor(&set, target)), [2, 200]);
    report(&mut set, Some(TARGET), (2, 1), ForwardResult::Unrouted);
    report(&mut set, Some(TARGET), (3, 197), ForwardResult::Finished);
    assert_eq!(ids(&set, None), [200, 201]);
    assert_eq!(
        Vec::from_iter(set.machine.lists().outgoing()),
        [(OutgoingList::of(Q), 2)]
    );
}

#[test]
fn a_dead_letter_is_routed_again_only_if_none_of_its_targets_has_stored_it() {
    let (old, new) = (ClusterLevel::EIGHTH, ClusterLevel::NINTH);
    for (waits_at, level) in [(old, old), (old, new), (new, new)] {
        let mut set = at_level(waits_at, expiring());
        set.publish(3);
        report(&mut set, None, (1, 1), waits_for(&[TARGET], true));
        report(&mut set, None, (2, 2), waits_for(&[TARGET, SECOND], false));
        set.run(Command::EnableLevel { level });
        report(&mut set, Some(SECOND), (2, 1), ForwardResult::Finished);
        report(&mut set, Some(TARGET), (1, 3), ForwardResult::Unrouted);
        assert_eq!(
            (ids(&set, None), ids(&set, Some(SECOND))),
            (vec![], vec![3])
        );
        report(&mut set, Some(SECOND), (3, 1), ForwardResult::Unrouted);
        assert_eq!(ids(&set, None), [4]);
        assert_eq!(set.machine.live().total(), 1);
    }
}

#[test]
fn a_deleted_target_leaves_the_pages_of_the_other_lists_alone() {
    let pages = TinyPages::default();
    let mut set = TestSet::with_pages(expiring(), Box::new(pages.clone()));
    set.run(Command::EnableLevel {
        level: ClusterLevel::NINTH,
    });
    set.publish(200);
    let targets: Vec<_> = (1..=5).map(|digest| TargetName { digest }).collect();
    report(&mut set, None, (1, 200), waits_for(&targets, false));
    (0..100).for_each(|_| drop(set.tick(1)));
    set.machine = SetMachine::restore(&set.machine.snapshot(), Box::new(pages)).unwrap();

    let before: BTreeSet<u64> = set.machine.page_ids().collect();
    report(
        &mut set,
        Some(targets[0]),
        (1, 200),
        ForwardResult::Unrouted,
    );
    let kept = set.machine.page_ids().filter(|id| before.contains(id));
    // Its own pages and those of the counts are two sixths.
    assert!(before.len() >= 6 && kept.count() * 2 > before.len());

    report(
        &mut set,
        Some(targets[1]),
        (1, 150),
        ForwardResult::Finished,
    );
    for target in &targets[1..] {
        assert!(ids(&set, None).is_empty());
        report(&mut set, Some(*target), (1, 200), ForwardResult::Unrouted);
    }
    assert_eq!(ids(&set, None), Vec::from_iter(201..=250));
    assert_eq!(set.machine.live().total(), 50);
}

#[test]
fn targets_share_a_list_until_it_is_empty() {
    let mut set = at_level_8(expiring());
    set.publish(3);
    let targets = vec![(TARGET, TARGET), (SECOND, TARGET)];
    report(
        &mut set,
        None,
        (1, 1),
        ForwardResult::Waits {
            targets,
            is_stored_elsewhere: false,
        },
    );
    set.machine =
        SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
    report(&mut set, None, (2, 1), waits_for(&[SECOND], false));
    assert_eq!(
        (ids(&set, Some(TARGET)), ids(&set, Some(SECOND))),
        (vec![1, 2], vec![])
    );
    assert_eq!(batch(&set, Some(TARGET), 0).sharing, [SECOND]);
    assert_eq!(floor(&set, SECOND), 1);
    report(&mut set, Some(TARGET), (1, 2), ForwardResult::Finished);
    report(&mut set, None, (3, 1), waits_for(&[SECOND], false));
    assert_eq!(ids(&set, Some(SECOND)), [3]);
}

#[test]
fn a_transfer_copies_the_publishes_that_a_later_commit_adds_to_its_queue() {
    let [mut old, mut new] = [(); 2].map(|()| at_level_8(plain()));
    new.run(Command::delete(Q));
    old.publish(1);
    stage(&mut old, 0, StagedTarget::Queues(vec![Q], None));
    old.publish(1);
    let plan = old
        .machine
        .plan_transfer(SetId(1), Q, CopyProgress::default())
        .unwrap()
        .unwrap();
    assert_eq!(plan.runs().map(|run| run.count).sum::<u32>(), 3);
    new.index += 1;
    new.machine.index = new.index;
    new.machine.apply_transfer_step(&plan.step);
    old.run(Command::Commit(Box::new(Commit {
        publishes: 1,
        ..Commit::default()
    })));
    finish_transfer(&mut old, &mut new, 0);
    (0..5).for_each(|_| drop(new.tick(1000)));
    assert_eq!((ready(&new), new.machine.live().count(0, 99)), (3, 3));
}

#[test]
fn the_digest_of_a_target_keeps_its_value() {
    assert_eq!(
        TargetName::of("orders.dead").digest,
        6_106_105_119_043_096_865
    );
}

#[test]
fn messages_after_an_outage_have_another_source_than_those_that_a_recovery_has_undone() {
    let mut set = at_level_8(expiring());
    set.publish(1);
    let (snapshot, progress) = (set.machine.snapshot(), (set.index, set.seq));
    set.publish(1);
    let undone = batch(&set, None, 1).source.unwrap();

    set.machine = SetMachine::restore(&snapshot, Box::new(MemoryPages::default())).unwrap();
    (set.index, set.seq) = progress;
    set.now += 1;
    set.machine.resume(Timestamp(set.now));
    set.publish(1);
    assert_eq!(batch(&set, None, 0).source, Some(undone));
    assert_ne!(batch(&set, None, 1).source, Some(undone));
    let late = ForwardReport {
        list: OutgoingList::of(Q),
        source: undone,
        first: 1,
        count: 2,
        result: ForwardResult::Finished,
    };
    set.run(Command::Forwarded(Box::new(late)));
    assert_eq!(ids(&set, None), [2]);
}

#[test]
fn dead_letters_from_before_level_8_get_a_source_with_that_level() {
    let mut set = TestSet::new(expiring());
    set.publish(1);
    assert_eq!(batch(&set, None, 0).source, None);
    set.run(Command::EnableLevel {
        level: ClusterLevel::EIGHTH,
    });
    assert!(batch(&set, None, 0).source.is_some());
}

#[test]
fn target_stores_each_number_once_and_may_take_a_refused_one_later() {
    let mut set = at_level_8(limited(2, Overflow::RejectPublish));
    let refused = [1, 1, 2, 3].map(|number| forward(&mut set, number, Forwarding::default()));
    assert_eq!((refused, ready(&set)), ([false, false, false, true], 2));
    set.run(Command::Purge { queue: Q });
    set.machine =
        SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
    for number in [3, 2, 1, 3] {
        forward(
            &mut set,
            number,
            Forwarding {
                floor: 3,
                is_committed: false,
            },
        );
    }
    assert_eq!(ready(&set), 1);
    for number in 4..7 {
        assert!(!forward(
            &mut set,
            number,
            Forwarding {
                floor: 3,
                is_committed: true
            }
        ));
    }
    assert_eq!(ready(&set), 4);
}

#[test]
fn target_dead_letters_a_refused_message_only_once() {
    let mut set = at_level_8(limited(0, Overflow::RejectPublishDlx));
    assert_eq!(
        [1, 1].map(|number| forward(&mut set, number, Forwarding::default())),
        [true, false]
    );
    assert_eq!(ids(&set, None), [1]);
}

#[test]
fn commit_publishes_nothing_after_its_lease_has_ended() {
    let mut set = at_level_8(plain());
    set.publish(1);
    set.consume(1, 1);
    set.tick(100);
    assert_eq!(
        commit(&mut set, 1, None, Some(1)),
        Reply::CommitRefused(CommitRefusal::LeaseEnded(Q))
    );
    assert_eq!(reply_to(&mut set, Command::CountOutgoing), Reply::Count(0));
    assert_eq!(set.machine.view().queue_counters(Q).unwrap().published, 1);
}

#[test]
fn commit_needs_room_for_all_its_messages_except_those_that_consumers_take() {
    let mut set = at_level_8(limited(2, Overflow::RejectPublishDlx));
    assert_eq!(
        commit(&mut set, 3, None, None),
        Reply::CommitRefused(CommitRefusal::Full(Q))
    );
    assert_eq!(
        (ready(&set), reply_to(&mut set, Command::CountOutgoing)),
        (0, Reply::Count(0))
    );
    set.consume(1, 1);
    assert!(matches!(
        commit(&mut set, 3, None, None),
        Reply::Committed(_)
    ));
    assert_eq!(
        (ready(&set), reply_to(&mut set, Command::CountOutgoing)),
        (2, Reply::Count(1))
    );
}

#[test]
fn retry_may_have_the_key_of_the_message_that_its_commit_acknowledges() {
    let mut set = at_level_8(QueueConfig {
        keys: Some(KeyMode::KeepFirst),
        ..plain()
    });
    let identity = PublishIdentity {
        message_key: Some(MessageKey::new(5)),
        ..PublishIdentity::default()
    };
    let options = Some(PublishOptions {
        identity,
        ..PublishOptions::default()
    });
    set.consume(1, 1);
    let numbers = [None, Some(1), None].map(|acknowledged| {
        match commit(&mut set, 1, options, acknowledged) {
            Reply::Committed(numbers) => (numbers[0].first, numbers[0].floor),
            other => panic!("{other:?}"),
        }
    });
    let counters = set.machine.view().queue_counters(Q).unwrap();
    assert_eq!((counters.published, counters.duplicates), (2, 1));
    assert_eq!(numbers, [(1, 1), (2, 1), (3, 1)]);
}

#[test]
fn commit_needs_no_room_for_duplicates_replacements_and_messages_that_expire_at_once() {
    let (config, any) = (
        limited(1, Overflow::RejectPublish),
        PublishOptions::default(),
    );
    let keyed = |number| PublishOptions {
        identity: PublishIdentity {
            message_key: Some(MessageKey::new(number)),
            ..any.identity
        },
        ..any
    };
    let identified = |name| PublishOptions {
        identity: DeduplicationKey {
            name,
            number: 0,
            first: None,
        }
        .into(),
        ..any
    };
    let cases = [
        (
            QueueConfig {
                keys: Some(KeyMode::KeepFirst),
                ..config.clone()
            },
            keyed(1),
            Some(keyed(2)),
        ),
        (
            QueueConfig {
                keys: Some(KeyMode::KeepLatest),
                ..config.clone()
            },
            keyed(1),
            Some(keyed(2)),
        ),
        (
            QueueConfig {
                deduplication: Some(Millis(1000)),
                ..config.clone()
            },
            identified(1),
            Some(identified(2)),
        ),
        (
            QueueConfig {
                message_ttl: Some(Millis(0)),
                ..config.clone()
            },
            any,
            None,
        ),
        (
            config,
            PublishOptions {
                ttl: Some(Millis(0)),
                ..any
            },
            Some(any),
        ),
    ];
    for (config, accepted, refused) in cases {
        let mut set = at_level_8(config);
        for _ in 0..2 {
            assert!(
                matches!(
                    commit(&mut set, 3, Some(accepted), None),
                    Reply::Committed(_)
                ),
                "{accepted:?}"
            );
        }
        assert!(ready(&set) <= 1);
        if refused.is_some() {
            assert_eq!(
                commit(&mut set, 2, refused, None),
                Reply::CommitRefused(CommitRefusal::Full(Q))
            );
        }
    }
}

#[test]
fn commit_needs_room_for_a_returning_key_and_for_a_dead_letter_that_counts() {
    let (config, any) = (
        limited(1, Overflow::RejectPublish),
        PublishOptions::default(),
    );
    let message_key = Some(MessageKey {
        role: KeyRole::Returning,
        ..MessageKey::new(1)
    });
    let cases = [
        (
            QueueConfig {
                keys: Some(KeyMode::KeepFirst),
                ..config.clone()
            },
            PublishOptions {
                identity: PublishIdentity {
                    message_key,
                    ..any.identity
                },
                ..any
            },
        ),
        (
            QueueConfig {
                at_least_once: true,
                ..config
            },
            PublishOptions {
                ttl: Some(Millis(0)),
                ..any
            },
        ),
    ];
    for (config, options) in cases {
        let mut set = at_level_8(config);
        assert!(matches!(
            commit(&mut set, 1, Some(options), None),
            Reply::Committed(_)
        ));
        assert_eq!(
            commit(&mut set, 1, Some(options), None),
            Reply::CommitRefused(CommitRefusal::Full(Q))
        );
    }
}

#[test]
fn staged_publishes_survive_a_snapshot_but_not_their_node() {
    let lose_node = Command::CloseNode {
        node: NodeId(1),
        incarnation: 1,
        returns: 0,
    };
    for (interruption, stored) in [(Command::Tick, 2), (lose_node, 0), (Command::OpenPipe, 0)] {
        let mut set = at_level_8(plain());
        stage(&mut set, 0, StagedTarget::Queues(vec![Q], None));
        set.machine =
            SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
        assert_eq!(
            (ready(&set), set.machine.messages().live_runs(0, 99).len()),
            (0, 1)
        );
        set.run(interruption);
        stage(&mut set, 1, StagedTarget::Queues(vec![Q], None));
        let reply = reply_to(
            &mut set,
            Command::Commit(Box::new(Commit {
                publishes: 2,
                ..Commit::default()
            })),
        );
        assert_eq!(
            reply == Reply::CommitRefused(CommitRefusal::Incomplete),
            stored == 0
        );
        assert_eq!(
            (ready(&set), set.machine.live().count(0, 99)),
            (stored, stored)
        );
    }
}
