//! Tests of a batch that arrives before its predecessor, for example when a leader is deposed and re-elected. The batch is neither applied
//! nor confirmed, and is resent.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::outbox::Outbox;
use super::registry::Registry;
use super::replica::{SetEffects, SetReplica};
use super::ring::{EventRing, PipeEvent};
use super::topology_replica::{SharedTopology, TopologyReplica};
use leveret_base::{NodeId, PipeId, QueueId, SetId, Timestamp};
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
    assert_eq!(outbox.in_flight(), 2, "neither is reported as applied");
    assert!(outbox.take_resend(), "both must be resent");
    assert_eq!(outbox.unapplied(), [first.clone(), second.clone()]);
    replica.apply(12, 1, second);
    assert!(
        !outbox.take_resend(),
        "one resend per gap, however many batches are rejected"
    );
    replica.apply(13, 1, first);
    replica.apply(14, 1, second);
    assert_eq!(outbox.in_flight(), 0);
    replica.apply(15, 1, second);
    assert!(!outbox.take_resend(), "a duplicate is not a gap");
}

#[test]
fn batch_after_a_gap_is_resent_and_not_confirmed() {
    let outbox = Arc::new(Outbox::new(SetId(1), PIPE));
    let effects = SetEffects::default();
    let mut replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::clone(&outbox),
        Arc::new(Registry::new(PIPE)),
        effects,
        Arc::new(EventRing::for_all(NodeId(9))),
    );
    outbox.push(&Command::OpenPipe);
    let open = outbox.seal(Timestamp(1)).unwrap();
    replica.apply(10, 1, &open);
    let inspect = Command::Inspect {
        queue: QueueId(1),
        touch: false,
    };
    let mut answer = outbox.request(&inspect);
    let first = outbox.seal(Timestamp(2)).unwrap();
    outbox.push(&Command::Tick);
    let second = outbox.seal(Timestamp(3)).unwrap();
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    apply_with_gap(&mut replica, &outbox, &first, &second);
    answer.try_recv().unwrap();
}

#[test]
fn node_without_a_replica_is_notified_of_a_gap() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let remote_pipe = PipeId {
        node: NodeId(2),
        incarnation: 1,
    };
    let ring = Arc::new(EventRing::for_all(remote_pipe.node));
    let effects = SetEffects::default();
    let mut replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::new(Outbox::new(SetId(1), remote_pipe)),
        Arc::new(Registry::new(remote_pipe)),
        effects,
        Arc::clone(&ring),
    );
    let mut batches = Vec::new();
    for command in [Command::OpenPipe, Command::Tick, Command::Tick] {
        outbox.push(&command);
        batches.push(outbox.seal(Timestamp(1)).unwrap());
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
fn topology_replies_to_reordered_commands() {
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
        answers.push(outbox.request_opaque(&add(name)));
        batches.push(outbox.seal(Timestamp(1)).unwrap());
    }
    apply_with_gap(&mut replica, &outbox, &batches[0], &batches[1]);
    for answer in answers {
        futures_util::FutureExt::now_or_never(answer)
            .unwrap()
            .unwrap();
    }
}

#[test]
fn versions_of_the_topology_do_not_repeat_after_a_snapshot() {
    let outbox = Arc::new(Outbox::new(SetId::TOPOLOGY, PIPE));
    let shared = Arc::new(SharedTopology::default());
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::clone(&outbox));
    let versions = || {
        [
            shared.parts_version(),
            shared.policies_version(),
            shared.access_version(),
        ]
    };
    let before = versions();
    let snapshot = replica.snapshot();
    replica.restore(&snapshot).unwrap();
    // A connection may look at the versions only after the next entry.
    let mut bytes = BytesMut::new();
    let command = TopologyCommand::AddVhost {
        name: "next".to_owned(),
        default_queue_type: "classic".to_owned(),
    };
    command.encode(&mut bytes);
    let _answer = outbox.request_opaque(&bytes);
    replica.apply(1, 1, &outbox.seal(Timestamp(1)).unwrap());
    assert!(
        versions()
            .iter()
            .zip(before)
            .all(|(now, before)| *now > before)
    );
}

type ReplicaFixture = (Arc<Outbox<Reply>>, SetReplica);

fn replica(own: NodeId) -> ReplicaFixture {
    let outbox = Arc::new(Outbox::new(SetId(1), PIPE));
    let effects = SetEffects::default();
    let replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::clone(&outbox),
        Arc::new(Registry::new(PIPE)),
        effects,
        Arc::new(EventRing::for_all(own)),
    );
    (outbox, replica)
}

#[test]
fn pipe_reopens_when_the_set_loses_applied_commands() {
    let (outbox, mut replica) = replica(NodeId(9));
    let inspect = Command::Inspect {
        queue: QueueId(1),
        touch: false,
    };
    let sent = |stamp| outbox.seal(Timestamp(stamp)).unwrap();
    outbox.push(&Command::OpenPipe);
    replica.apply(10, 1, &sent(1));
    let old_snapshot = replica.snapshot();
    outbox.push(&Command::Tick);
    replica.apply(11, 1, &sent(2));
    replica.restore(&old_snapshot).unwrap();
    let mut lost = outbox.request(&inspect);
    let refused = sent(3);
    replica.apply(12, 1, &refused);
    assert_eq!(lost.try_recv(), Err(TryRecvError::Closed));
    let mut answer = outbox.request(&inspect);
    let after_reopen = sent(4);
    // The rejected batch may have been sent more than once.
    replica.apply(13, 1, &refused);
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    replica.apply(14, 1, &after_reopen);
    answer.try_recv().unwrap();
    assert_eq!(outbox.in_flight(), 0);
}

/// Sends a request. Returns its reply receiver, and the snapshot of another replica that applied it as entry 10.
fn request_and_snapshot(outbox: &Outbox<Reply>) -> (oneshot::Receiver<Reply>, Vec<u8>) {
    outbox.push(&Command::OpenPipe);
    let answer = outbox.request(&Command::Inspect {
        queue: QueueId(1),
        touch: false,
    });
    let payload = outbox.seal(Timestamp(1)).unwrap();
    let (_, mut ahead) = replica(NodeId(9));
    ahead.apply(10, 1, &payload);
    (answer, ahead.snapshot())
}

#[test]
fn snapshot_install_fails_requests_in_skipped_entries() {
    let (outbox, mut behind) = replica(NodeId(9));
    let (mut answer, state) = request_and_snapshot(&outbox);
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    behind.restore(&state).unwrap();
    assert_eq!(answer.try_recv(), Err(TryRecvError::Closed));
    assert_eq!(outbox.in_flight(), 0);
}

#[test]
fn takeover_after_a_snapshot_fails_requests_in_skipped_entries() {
    let (outbox, behind) = replica(PIPE.node);
    let mut behind = behind.muted();
    let (mut answer, state) = request_and_snapshot(&outbox);
    behind.restore(&state).unwrap();
    assert!(
        !behind.has_own_events_after(5),
        "the snapshot skipped some of it"
    );
    assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
    assert!(behind.unmute(5).is_empty());
    assert_eq!(answer.try_recv(), Err(TryRecvError::Closed));
    assert_eq!(outbox.in_flight(), 0);
}
