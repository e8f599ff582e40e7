//! The effects of an outage, a crash or a restore on queues and their consumers.

use super::script::{Q, TestSet, plain};
use crate::set::IfMissing;
use crate::set::model::LateReason;
use crate::set::*;
use leveret_base::*;

const NODE: NodeId = NodeId(1);

fn at_level(level: ClusterLevel, config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(config);
    set.run(Command::EnableLevel { level });
    set
}

fn auto_delete_queue_with_a_consumer(timeout_action: TimeoutAction) -> TestSet {
    let config = QueueConfig {
        auto_delete: true,
        timeout_action,
        ..plain()
    };
    let mut set = at_level(ClusterLevel::SEVENTH, config);
    set.publish(3);
    set.consume(1, 1);
    set
}

/// Opens the pipe of the node's next incarnation.
fn restart(set: &mut TestSet) {
    let pipe = PipeId {
        node: NODE,
        incarnation: 2,
    };
    let source = Source { pipe, seq: 1 };
    set.machine
        .apply(source, Command::OpenPipe, &mut Vec::new());
    set.machine.check();
}

fn close_node(incarnation: u64) -> Command {
    Command::CloseNode {
        node: NODE,
        incarnation,
        returns: 0,
    }
}

#[test]
fn expiry_starts_again_after_an_outage() {
    for (level, survives) in [(ClusterLevel::SIXTH, false), (ClusterLevel::SEVENTH, true)] {
        let expires = Some(Millis(500));
        let mut set = at_level(level, QueueConfig { expires, ..plain() });
        set.now += 10_000;
        set.machine.resume(Timestamp(set.now));
        set.tick(499);
        set.run(Command::Expire { queue: Q });
        assert_eq!(set.machine.has_queue(Q), survives);
        set.tick(1);
        set.run(Command::Expire { queue: Q });
        assert!(!set.machine.has_queue(Q));
    }
}

#[test]
fn overdue_queue_stays_until_its_leader_expires_it() {
    let expires = Some(Millis(500));
    let mut set = at_level(ClusterLevel::SEVENTH, QueueConfig { expires, ..plain() });
    assert_eq!(set.tick(500), [Effect::ExpiryDue(Q)]);
    set.machine =
        SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
    assert_eq!(set.tick(1_000), [Effect::ExpiryDue(Q)]);
    set.run(Command::Inspect {
        queue: Q,
        touch: true,
    });
    set.run(Command::Expire { queue: Q });
    assert_eq!(set.tick(500), [Effect::ExpiryDue(Q)]);
    set.run(Command::Expire { queue: Q });
    assert!(set.machine.has_nothing_of(Q));
}

#[test]
fn durable_auto_delete_queue_survives_a_crash_and_a_restore() {
    let mut crashed = auto_delete_queue_with_a_consumer(TimeoutAction::Nothing);
    restart(&mut crashed);
    let mut restored = auto_delete_queue_with_a_consumer(TimeoutAction::Nothing);
    restored.run(close_node(Command::ALL_INCARNATIONS));
    for set in [crashed, restored] {
        let stats = set.machine.view().queue_stats(Q).unwrap();
        assert_eq!((stats.ready, stats.consumers), (3, 0));
    }
}

#[test]
fn auto_delete_queue_goes_with_an_unreachable_node_or_if_it_is_not_durable() {
    let mut unreachable = auto_delete_queue_with_a_consumer(TimeoutAction::Nothing);
    unreachable.run(close_node(1));
    let mut local = auto_delete_queue_with_a_consumer(TimeoutAction::Nothing);
    local.machine.is_durable = SetMachine::local(Box::new(MemoryPages::default())).is_durable;
    restart(&mut local);
    assert!(!unreachable.machine.has_queue(Q) && !local.machine.has_queue(Q));
}

fn node_failed(failure: NodeFailure) -> Command {
    Command::NodeFailed {
        node: NODE,
        incarnation: 1,
        failure,
    }
}

#[test]
fn dead_node_returns_its_messages_at_once_and_its_auto_delete_queue_when_it_is_lost() {
    let mut set = auto_delete_queue_with_a_consumer(TimeoutAction::Nothing);
    set.run(node_failed(NodeFailure::Dead));
    let stats = set.machine.view().queue_stats(Q).unwrap();
    assert_eq!((stats.ready, stats.consumers), (3, 0));
    let pipe = PipeId {
        node: NodeId(2),
        incarnation: 1,
    };
    for (seq, command) in [
        (1, Command::OpenPipe),
        (2, close_node(2)),
        (3, close_node(1)),
    ] {
        assert!(set.machine.has_queue(Q));
        set.machine
            .apply(Source { pipe, seq }, command, &mut Vec::new());
    }
    assert!(!set.machine.has_queue(Q));
}

#[test]
fn silent_node_keeps_its_leases_and_loses_only_exclusive_consumers() {
    for (exclusive, consumers) in [(false, 1), (true, 0)] {
        let mut set = at_level(ClusterLevel::SEVENTH, plain());
        set.publish(3);
        set.consume_as(1, 1, |config| config.exclusive = exclusive);
        let effects = set.run(node_failed(NodeFailure::Silent));
        assert_eq!(matches!(effects[..], [Effect::TimedOut(_)]), exclusive);
        let stats = set.machine.view().queue_stats(Q).unwrap();
        assert_eq!((stats.unsettled, stats.consumers), (1, consumers));
    }
}

#[test]
fn consumer_timeout_deletes_an_auto_delete_queue_only_when_the_node_cancels_the_consumer() {
    let mut set = auto_delete_queue_with_a_consumer(TimeoutAction::Cancel);
    let effects = set.tick(10_000);
    assert!(effects.iter().any(|one| matches!(one, Effect::TimedOut(_))));
    assert!(set.machine.has_queue(Q));
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    assert!(!set.machine.has_queue(Q));
}

#[test]
fn only_unannounced_deliveries_of_a_no_ack_consumer_return_after_a_crash() {
    let mut set = at_level(ClusterLevel::SEVENTH, plain());
    set.consume_as(1, 0, |config| {
        (config.no_ack, config.until_sent) = (true, true);
        config.credit = Credit::Window(100);
    });
    set.publish(10);
    let consumer = ConsumerId(1);
    set.run(Command::AnnounceSend { consumer, until: 6 });
    set.run(Command::Grant { consumer, add: 2 });
    let snapshot = set.machine.snapshot();
    set.machine = SetMachine::restore(&snapshot, Box::new(MemoryPages::default())).unwrap();
    restart(&mut set);
    let live = set.machine.messages().live_runs(0, u64::MAX);
    let live: Vec<_> = live.iter().map(|(at, count)| (at.slot(), *count)).collect();
    assert_eq!((live, set.machine.totals().ready), (vec![(6, 4)], 4));
}

#[test]
fn unread_message_of_a_no_ack_get_returns_after_a_close_but_not_after_a_crash() {
    for (crashes, ready) in [(false, 2), (true, 1)] {
        let mut set = at_level(ClusterLevel::SEVENTH, plain());
        set.publish(3);
        let (consumer, session) = (ConsumerId(1), SessionId(1));
        // The first message is leased, the second is read, and the third is not.
        for no_ack in [false, true, true] {
            set.run(Command::Get {
                queue: Q,
                holder: consumer,
                session,
                channel: 1,
                no_ack,
            });
        }
        set.run(Command::Grant { consumer, add: 1 });
        match crashes {
            true => restart(&mut set),
            false => drop(set.run(Command::CloseSession {
                session,
                channel: None,
            })),
        }
        assert_eq!(
            (set.machine.totals().ready, set.machine.live().total()),
            (ready, ready)
        );
    }
}

#[test]
fn announced_leases_do_not_return_after_a_crash() {
    let mut set = at_level(ClusterLevel::SEVENTH, plain());
    set.consume(1, 5);
    set.publish(10);
    let consumer = ConsumerId(1);
    set.run(Command::AnnounceSend { consumer, until: 3 });
    restart(&mut set);
    let totals = set.machine.totals();
    assert_eq!((totals.ready, totals.late_settles), (7, 0));
}

#[test]
fn detaching_a_no_ack_consumer_requeues_its_unsent_deliveries() {
    let mut set = at_level(ClusterLevel::SEVENTH, plain());
    set.consume_as(1, 0, |config| {
        (config.no_ack, config.until_sent) = (true, true);
        config.credit = Credit::Window(100);
    });
    set.publish(10);
    let consumer = ConsumerId(1);
    set.run(Command::AnnounceSend { consumer, until: 6 });
    set.run(Command::Grant { consumer, add: 2 });
    set.run(Command::Detach { consumer });
    assert_eq!(set.machine.totals().ready, 8);
}

#[test]
fn publish_is_confirmed_without_a_queue_only_if_that_was_deleted() {
    for level in [
        ClusterLevel::FIRST,
        ClusterLevel::SIXTH,
        ClusterLevel::SEVENTH,
    ] {
        let mut set = with_deleted_queue(level);
        assert_eq!(set.publish(1), []);
        // To this broker set, the queue now looks like one whose declaration has not arrived yet.
        set.machine.deleted.clear();
        assert!(matches!(
            set.publish(1)[..],
            [Effect::Refused(_, Refusal::Misrouted)]
        ));
    }
}

#[test]
fn replicas_agree_on_the_deleted_queues_once_snapshots_hold_them() {
    let mut set = with_deleted_queue(ClusterLevel::SIXTH);
    let pages = Box::new(MemoryPages::default());
    let mut restored = SetMachine::restore(&set.machine.snapshot(), pages).unwrap();
    for machine in [&mut set.machine, &mut restored] {
        machine.enable_level(ClusterLevel::SEVENTH);
    }
    assert_eq!(restored.digest(), set.machine.digest());
}

#[test]
fn only_a_move_brings_a_deleted_queue_back() {
    let mut set = with_deleted_queue(ClusterLevel::SEVENTH);
    let (queue, config) = (Q, Box::new(plain()));
    let declare = Command::Declare {
        epoch: 0,
        if_missing: IfMissing::CreateUnlessDeleted,
        queue,
        config: config.clone(),
    };
    assert!(matches!(
        set.run(declare.clone())[..],
        [Effect::Reply(_, Reply::NoQueue)]
    ));
    set.run(Command::Create { queue, config });
    assert!(matches!(
        set.run(declare)[..],
        [Effect::Reply(_, Reply::Done)]
    ));
}

#[test]
fn deletion_stays_final_after_any_number_of_later_deletions() {
    let mut set = with_deleted_queue(ClusterLevel::SEVENTH);
    for queue in (10..70_000).map(QueueId) {
        set.machine.delete_if(queue, false, false, &mut Vec::new());
    }
    let pages = Box::new(MemoryPages::default());
    let mut restored = SetMachine::restore(&set.machine.snapshot(), pages).unwrap();
    let mut declare = |queue| restored.declare(queue, 0, IfMissing::CreateUnlessDeleted, plain());
    assert_eq!(
        [declare(Q), declare(QueueId(70_000))],
        [Reply::NoQueue, Reply::Done]
    );
}

#[test]
fn new_home_deletes_a_queue_whose_last_consumer_has_just_left() {
    let consumer = ConsumerId(1);
    let (cancel, shutdown) = (
        Command::Unsubscribe { consumer },
        Command::Detach { consumer },
    );
    let declaration = Command::Inspect {
        queue: Q,
        touch: true,
    };
    for (commands, stays) in [
        (vec![cancel.clone()], false),
        (vec![shutdown], true),
        (vec![cancel, declaration], true),
    ] {
        let mut set = at_level(ClusterLevel::SEVENTH, plain());
        set.consume(1, 1);
        commands
            .into_iter()
            .for_each(|command| drop(set.run(command)));
        set.machine =
            SetMachine::restore(&set.machine.snapshot(), Box::new(MemoryPages::default())).unwrap();
        let config = Box::new(QueueConfig {
            auto_delete: true,
            ..plain()
        });
        set.run(Command::Configure { queue: Q, config });
        assert_eq!(set.machine.has_queue(Q), stays);
    }
}

#[test]
fn delayed_configuration_does_not_bring_back_an_old_limit() {
    let mut set = at_level(ClusterLevel::SEVENTH, plain());
    // The second is that of a former leader.
    for epoch in [5, 3] {
        set.run(Command::RequireEpoch { epoch, replaces: 0 });
    }
    let declare = Command::Declare {
        queue: QueueId(2),
        epoch: 4,
        if_missing: IfMissing::CreateUnlessDeleted,
        config: Box::new(plain()),
    };
    assert!(matches!(
        set.run(declare)[..],
        [Effect::Reply(_, Reply::Late(LateReason::StaleEpoch))]
    ));
    for (epoch, kept) in [(4, 3), (5, 1)] {
        let config = Box::new(QueueConfig {
            max_length: Some(1),
            ..plain()
        });
        set.run(Command::ConfigureAt {
            queue: Q,
            epoch,
            config,
        });
        set.publish(3);
        assert_eq!(set.machine.totals().ready, kept);
    }
}

fn with_deleted_queue(level: ClusterLevel) -> TestSet {
    let mut set = at_level(level, plain());
    set.run(Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: false,
    });
    set
}

fn with_one_dead_letter(level: ClusterLevel, at_least_once: bool) -> TestSet {
    let config = QueueConfig {
        expires: Some(Millis(500)),
        message_ttl: Some(Millis(400)),
        dead_letters: true,
        at_least_once,
        ..plain()
    };
    let mut set = at_level(level, config);
    set.publish(1);
    set.tick(400);
    set
}

#[test]
fn queue_with_dead_letters_is_not_empty() {
    let mut set = with_one_dead_letter(ClusterLevel::SEVENTH, false);
    set.run(Command::Delete {
        queue: Q,
        if_unused: false,
        if_empty: true,
    });
    assert!(set.machine.has_queue(Q));
}

#[test]
fn dead_letters_outlive_their_queue_from_level_7_on() {
    let mut set = with_one_dead_letter(ClusterLevel::SIXTH, false);
    set.tick(200);
    assert!(set.machine.has_nothing_of(Q));

    let mut set = with_one_dead_letter(ClusterLevel::SEVENTH, false);
    let letter = set.machine.lists().pending_dead_letters()[0];
    set.tick(200);
    set.run(Command::Expire { queue: Q });
    let pages = Box::new(MemoryPages::default());
    set.machine = SetMachine::restore(&set.machine.snapshot(), pages).unwrap();
    assert!(!set.machine.has_queue(Q) && !set.machine.has_nothing_of(Q));
    assert_eq!(set.machine.lists().pending_dead_letters(), [letter]);
    let live = set.machine.messages().live_runs(0, u64::MAX);
    assert_eq!(live, [(letter.position, 1)]);
    set.run(Command::DeadLettered {
        queue: Q,
        id: letter.id,
    });
    assert!(set.machine.has_nothing_of(Q));
    assert_eq!(set.machine.live().total(), 0);
}

#[test]
fn queue_expires_only_after_its_dead_letters() {
    for (level, at_least_once) in [(ClusterLevel::SEVENTH, true), (ClusterLevel::NINTH, false)] {
        let mut set = with_one_dead_letter(level, at_least_once);
        assert_eq!(set.tick(60_000), []);
        set.run(Command::Expire { queue: Q });
        assert!(set.machine.has_queue(Q));
        let id = set.machine.lists().pending_dead_letters()[0].id;
        set.run(Command::DeadLettered { queue: Q, id });
        assert_eq!(set.tick(1_000), [Effect::ExpiryDue(Q)]);
        set.run(Command::Expire { queue: Q });
        assert!(set.machine.has_nothing_of(Q));
    }
}

#[test]
fn queue_without_deduplication_checks_the_sequence_of_a_publish_with_a_key() {
    for (level, stored) in [(ClusterLevel::SIXTH, 2), (ClusterLevel::SEVENTH, 1)] {
        let mut set = at_level(level, plain());
        let identity = PublishIdentity {
            key: Some(DeduplicationKey {
                name: 1,
                number: 0,
                first: None,
            }),
            sequence: Some(leveret_base::SourceSequence {
                source: 2,
                number: 3,
            }),
            ..PublishIdentity::default()
        };
        for index in [100, 101] {
            let run = Enqueue {
                queue: Q,
                first: Position::new(index, 0),
                count: 1,
                size: 1,
                overhead: 0,
                ttl: None,
                priority: None,
                delay: None,
                group: 0,
                fair: false,
            };
            set.run(Command::publish(run, identity));
        }
        assert_eq!(set.machine.view().queue_stats(Q).unwrap().ready, stored);
    }
}
