//! A batch that comes before the one it follows, as after a leader that fell and rose again: it is not applied, not told
//! as applied, and asked for again.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use super::outbox::Outbox;
use super::registry::Registry;
use super::replica::{SetEffect, SetEffects, SetReplica};
use super::ring::{PipeEvent, Ring};
use super::topology_replica::{SharedTopology, TopologyReplica};
use leveret_base::{Millis, NodeId, PipeId, QueueId, SetId};
use leveret_queue::set::{Command, MemoryPages, Reply, SetMachine};
use leveret_raft::Machine;
use leveret_topology::TopologyCommand;

const PIPE: PipeId = PipeId {
    node: NodeId(1),
    incarnation: 1,
};

/// Applies `second` before `first`, then both in order.
fn apply_with_gap<R>(
    replica: &mut impl Machine,
    outbox: &Outbox<R>,
    first: &Bytes,
    second: &Bytes,
) {
    assert!(!outbox.take_resend());
    replica.apply(11, 1, second);
    assert_eq!(outbox.in_flight(), 2, "neither is told as applied");
    assert!(outbox.take_resend(), "both are asked for again");
    assert_eq!(outbox.unapplied(), [first.clone(), second.clone()]);
    replica.apply(12, 1, second);
    assert!(!outbox.take_resend(), "once, however many are refused");
    replica.apply(13, 1, first);
    replica.apply(14, 1, second);
    assert_eq!(outbox.in_flight(), 0);
    replica.apply(15, 1, second);
    assert!(!outbox.take_resend(), "a repeat is no gap");
}

#[test]
fn a_set_neither_confirms_nor_forgets_a_batch_before_which_one_is_missing() {
    let outbox = Arc::new(Outbox::new(SetId(1), PIPE));
    let (effects, _receiver) = SetEffects::channel(8);
    let mut replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::clone(&outbox),
        Arc::new(Registry::new(PIPE)),
        effects,
        Arc::new(Ring::for_all(NodeId(9))),
    );
    outbox.push(&Command::OpenPipe);
    let open = outbox.seal(Millis(1)).unwrap();
    replica.apply(10, 1, &open);
    let inspect = Command::Inspect {
        queue: QueueId(1),
        touch: false,
    };
    let mut answer = outbox.ask(&inspect);
    let first = outbox.seal(Millis(2)).unwrap();
    outbox.push(&Command::Tick);
    let second = outbox.seal(Millis(3)).unwrap();
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    apply_with_gap(&mut replica, &outbox, &first, &second);
    answer.try_recv().unwrap();
}

#[test]
fn a_node_without_a_replica_hears_of_the_gap() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let elsewhere = PipeId {
        node: NodeId(2),
        incarnation: 1,
    };
    let ring = Arc::new(Ring::for_all(elsewhere.node));
    let (effects, _receiver) = SetEffects::channel(8);
    let mut replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::new(Outbox::new(SetId(1), elsewhere)),
        Arc::new(Registry::new(elsewhere)),
        effects,
        Arc::clone(&ring),
    );
    let mut batches = Vec::new();
    for command in [Command::OpenPipe, Command::Tick, Command::Tick] {
        outbox.push(&command);
        batches.push(outbox.seal(Millis(1)).unwrap());
    }
    for (index, batch) in [(10, 0), (11, 2), (12, 1), (13, 2)] {
        replica.apply(index, 1, &batches[batch]);
    }
    let (events, _) = ring.read(PIPE, 0, usize::MAX).unwrap();
    let gaps: Vec<_> = events
        .iter()
        .filter(|event| matches!(event, PipeEvent::Gap(_)))
        .collect();
    assert_eq!(gaps, [&PipeEvent::Gap(1)]);
    assert_eq!(events.last(), Some(&PipeEvent::Applied(3)));
}

#[test]
fn the_topology_answers_a_command_that_was_overtaken() {
    let outbox = Arc::new(Outbox::new(SetId::TOPOLOGY, PIPE));
    let shared = Arc::new(SharedTopology::default());
    let mut replica = TopologyReplica::new(shared, Arc::clone(&outbox));
    let add = |name: &str| {
        let mut bytes = BytesMut::new();
        let command = TopologyCommand::AddVhost {
            name: name.to_owned(),
            default_queue_type: "classic".to_owned(),
        };
        command.encode(&mut bytes);
        bytes
    };
    let mut answers = Vec::new();
    let mut batches = Vec::new();
    for name in ["one", "two"] {
        answers.push(outbox.ask_opaque(&add(name)));
        batches.push(outbox.seal(Millis(1)).unwrap());
    }
    apply_with_gap(&mut replica, &outbox, &batches[0], &batches[1]);
    for answer in answers {
        futures_util::FutureExt::now_or_never(answer)
            .unwrap()
            .unwrap();
    }
}

type Made = (Arc<Outbox<Reply>>, SetReplica, mpsc::Receiver<SetEffect>);

fn replica(own: NodeId) -> Made {
    let outbox = Arc::new(Outbox::new(SetId(1), PIPE));
    let (effects, receiver) = SetEffects::channel(8);
    let replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::clone(&outbox),
        Arc::new(Registry::new(PIPE)),
        effects,
        Arc::new(Ring::for_all(own)),
    );
    (outbox, replica, receiver)
}

#[test]
fn the_pipe_to_a_set_that_lost_what_it_had_applied_begins_anew() {
    let (outbox, mut replica, _effects) = replica(NodeId(9));
    let inspect = Command::Inspect {
        queue: QueueId(1),
        touch: false,
    };
    let sent = |stamp| outbox.seal(Millis(stamp)).unwrap();
    outbox.push(&Command::OpenPipe);
    replica.apply(10, 1, &sent(1));
    let last_night = replica.snapshot();
    outbox.push(&Command::Tick);
    replica.apply(11, 1, &sent(2));
    replica.restore(&last_night).unwrap();
    let mut lost = outbox.ask(&inspect);
    let refused = sent(3);
    replica.apply(12, 1, &refused);
    assert_eq!(lost.try_recv(), Err(TryRecvError::Closed));
    let mut answer = outbox.ask(&inspect);
    let anew = sent(4);
    // It may have been on its way more than once.
    replica.apply(13, 1, &refused);
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    replica.apply(14, 1, &anew);
    answer.try_recv().unwrap();
    assert_eq!(outbox.in_flight(), 0);
}

/// Asks, and gives the state of another replica at entry 10, which did it.
fn skipped(outbox: &Outbox<Reply>) -> (oneshot::Receiver<Reply>, Vec<u8>) {
    outbox.push(&Command::OpenPipe);
    let answer = outbox.ask(&Command::Inspect {
        queue: QueueId(1),
        touch: false,
    });
    let payload = outbox.seal(Millis(1)).unwrap();
    let (_, mut ahead, _effects) = replica(NodeId(9));
    ahead.apply(10, 1, &payload);
    (answer, ahead.snapshot())
}

#[test]
fn entries_skipped_by_a_snapshot_leave_nobody_waiting() {
    let (outbox, mut behind, _effects) = replica(NodeId(9));
    let (mut answer, state) = skipped(&outbox);
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    behind.restore(&state).unwrap();
    assert_eq!(answer.try_recv(), Err(TryRecvError::Closed));
    assert_eq!(outbox.in_flight(), 0);
}

#[test]
fn a_replica_that_takes_over_after_a_snapshot_leaves_nobody_waiting() {
    let (outbox, behind, _effects) = replica(PIPE.node);
    let mut behind = behind.muted();
    let (mut answer, state) = skipped(&outbox);
    behind.restore(&state).unwrap();
    assert!(!behind.knows_own(5), "the snapshot skipped some of it");
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    assert!(behind.speak(5).is_empty());
    assert_eq!(answer.try_recv(), Err(TryRecvError::Closed));
    assert_eq!(outbox.in_flight(), 0);
}
