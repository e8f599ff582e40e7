//! A queue as the target of forwarded messages, from feature level 9 on.

use super::forwarding::{at_level, expiring, limited, ready, reply_to};
use super::script::{Q, TestSet, plain};
use crate::set::*;
use leveret_base::{ClusterLevel, QueueId, SetId, SourceSequence, Timestamp};

const ORIGIN: SetId = SetId(2);
const NAME: u128 = 7;

/// Returns whether the queue has refused the message.
fn forward(
    set: &mut TestSet,
    (number, after): (u64, u64),
    round: u64,
    when_full: WhenFull,
) -> bool {
    let effects = set.run(Command::Forward(Box::new(ForwardedPublish {
        sequence: SourceSequence {
            source: NAME,
            number,
        },
        floor: 1,
        origin: ORIGIN,
        round,
        queues: vec![(Q, after)],
        when_full,
        options: None,
        size: 10,
        slot: 0,
        whole_size: 20,
    })));
    effects
        .iter()
        .any(|effect| matches!(effect, Effect::Refused(..)))
}

fn forget(set: &mut TestSet, asked_at: u64, round: u64) -> usize {
    set.run(Command::ForgetSources(Box::new(FinishedSources {
        names: [NAME].into(),
        asked_at: Timestamp(asked_at),
        rounds: [(ORIGIN, round)].into(),
    })));
    set.machine
        .view()
        .idle_sources(Timestamp(u64::MAX), 0, 9)
        .len()
}

#[test]
fn a_message_does_not_overtake_one_that_a_full_queue_has_refused() {
    for (when_full, is_next_refused) in [(WhenFull::Wait, true), (WhenFull::Drop, false)] {
        let mut set = at_level(ClusterLevel::NINTH, limited(1, Overflow::RejectPublish));
        assert!(
            !forward(&mut set, (1, 0), 0, when_full) && forward(&mut set, (3, 1), 0, when_full)
        );
        set.run(Command::Purge { queue: Q });
        assert_eq!(forward(&mut set, (5, 3), 0, when_full), is_next_refused);
        assert!(!forward(&mut set, (3, 0), 0, when_full));
        assert_eq!(ready(&set), 1);
    }
}

#[test]
fn no_message_waits_for_a_queue_that_dead_letters_what_it_refuses() {
    for (overflow, must_wait) in [
        (Overflow::RejectPublish, true),
        (Overflow::RejectPublishDlx, false),
    ] {
        let mut set = at_level(ClusterLevel::NINTH, limited(1, overflow));
        assert!(!forward(&mut set, (1, 0), 0, WhenFull::Wait));
        assert_eq!(set.machine.view().is_full_for(Q, 10), must_wait);
    }
}

#[test]
fn an_empty_queue_takes_one_waiting_message_that_exceeds_its_whole_limit() {
    let config = QueueConfig {
        max_length_bytes: Some(9),
        overflow: Overflow::RejectPublish,
        ..plain()
    };
    let mut set = at_level(ClusterLevel::NINTH, config);
    assert!(forward(&mut set, (1, 0), 0, WhenFull::Drop));
    assert!(!forward(&mut set, (2, 0), 0, WhenFull::Wait));
    assert!(forward(&mut set, (3, 2), 0, WhenFull::Wait));
    assert_eq!(ready(&set), 1);
}

#[test]
fn a_late_repeat_is_refused_after_its_source_was_forgotten() {
    let mut set = at_level(ClusterLevel::NINTH, plain());
    forward(&mut set, (1, 0), 10, WhenFull::Wait);
    let now = set.now;
    assert_eq!(
        forget(&mut set, now, 11),
        1,
        "it was used after the question"
    );
    assert_eq!(forget(&mut set, now + 1, 11), 0);
    set.machine =
        SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
    assert!(forward(&mut set, (1, 0), 10, WhenFull::Wait));
    assert!(!forward(&mut set, (2, 0), 11, WhenFull::Wait));
    assert_eq!(ready(&set), 2);
}

#[test]
fn a_batch_that_was_read_before_an_answer_has_a_lower_round() {
    let mut set = at_level(ClusterLevel::NINTH, expiring());
    set.publish(1);
    let batch = set
        .machine
        .lists()
        .outgoing_batch(OutgoingList::of(Q), 0, 9)
        .unwrap();
    let lists = |set: &TestSet| set.machine.target_lists(OutgoingList::of(Q), &batch, []);
    let round = |set: &TestSet| lists(set).unwrap().round;
    let (before, queues) = (round(&set), vec![Q, QueueId(9)]);
    let Reply::Unfinished(answer) = reply_to(&mut set, Command::FindUnfinished { queues }) else {
        panic!("no answer")
    };
    assert!(before < answer.round && answer.round <= round(&set));
    assert_eq!(answer.queues, [Q].into());
    set.run(Command::DeadLettered { queue: Q, id: 1 });
    set.publish(1);
    assert_eq!(lists(&set), None, "a finished batch gets no new round");
}

#[test]
fn a_commit_waits_for_earlier_publishes_that_follow_their_moved_queue() {
    let (mut set, moved) = (at_level(ClusterLevel::NINTH, plain()), QueueId(9));
    let commit = |set: &mut TestSet, target| {
        super::forwarding::stage(set, 0, StagedTarget::Set(target));
        let decision = CommitRequest {
            commit: Commit {
                publishes: 1,
                ..Commit::default()
            },
            placements: vec![(moved, target)],
            prepared: None,
        };
        reply_to(set, Command::Decide(Box::new(decision)))
    };
    let Reply::Committed(numbers) = commit(&mut set, SetId(2)) else {
        panic!("refused")
    };
    assert_eq!(
        commit(&mut set, SetId(3)),
        Reply::CommitRefused(CommitRefusal::WouldOvertake(moved))
    );
    set.run(Command::Forwarded(Box::new(ForwardReport {
        list: OutgoingList::of(QueueId::committed_for(SetId(2))),
        source: numbers[0].source,
        first: numbers[0].first,
        count: 1,
        result: ForwardResult::Finished,
    })));
    assert!(matches!(commit(&mut set, SetId(3)), Reply::Committed(_)));
}
