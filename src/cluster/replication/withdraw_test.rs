//! Abandoned commands are withdrawn, and a fenced batch is sent again without them.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;

use super::mailbox::{Event, Mailbox};
use super::outbox::{AbandonOnDrop, Outbox};
use super::registry::Registry;
use super::replica::{SetEffects, SetReplica};
use super::ring::{EventRing, PipeEvent};
use super::topology_replica::{SharedTopology, TopologyReplica};
use leveret_base::{ClusterLevel, NodeId, PipeId, QueueId, SetId, Timestamp};
use leveret_queue::batch::{self, MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::{Command, MemoryPages, Reply, SetMachine};
use leveret_raft::Machine;
use leveret_topology::{MembersCommand, TopologyCommand};

const QUEUE: QueueId = QueueId(1);
const OWN: PipeId = PipeId {
    node: NodeId(1),
    incarnation: 1,
};
const OTHER: PipeId = PipeId {
    node: NodeId(2),
    incarnation: 1,
};

/// A replica of a set with one queue, and the pipes of its own node and of another.
struct TestSet {
    replica: SetReplica,
    ring: Arc<EventRing>,
    own: Arc<Outbox<Reply>>,
    other: Arc<Outbox<Reply>>,
    index: u64,
}

impl TestSet {
    fn new() -> Self {
        let [own, other] = [OWN, OTHER].map(|pipe| Arc::new(Outbox::new(SetId(1), pipe)));
        let ring = Arc::new(EventRing::for_all(OWN.node));
        let replica = SetReplica::new(
            SetMachine::new(Box::new(MemoryPages::default())),
            Arc::clone(&own),
            Arc::new(Registry::new(OWN)),
            SetEffects::default(),
            Arc::clone(&ring),
        );
        let mut set = Self {
            replica,
            ring,
            own,
            other,
            index: 0,
        };
        set.other.push(&Command::OpenPipe);
        set.own.push(&Command::OpenPipe);
        let (queue, level) = (QUEUE, ClusterLevel::SIXTH);
        set.own.push(&Command::EnableLevel { level });
        let config = Box::default();
        set.own.push(&Command::Create { queue, config });
        set.commit(OWN);
        set.commit(OTHER);
        set
    }

    fn apply(&mut self, payload: &Bytes) {
        self.index += 1;
        self.replica.apply(self.index, 1, payload);
    }

    fn commit(&mut self, pipe: PipeId) {
        let outbox = if pipe == OWN { &self.own } else { &self.other };
        let payload = outbox.seal(Timestamp(1)).unwrap();
        self.apply(&payload);
    }

    fn ready(&self) -> u64 {
        self.replica
            .machine()
            .view()
            .queue_stats(QUEUE)
            .unwrap()
            .ready
    }
}

fn publish(outbox: &Outbox<Reply>, from: &Arc<Mailbox>, body: &'static [u8]) -> u64 {
    let parts = MessageParts {
        flags: MessageFlags::default(),
        exchange: b"",
        routing_key: b"q",
        bcc_keys: &[],
        properties: &[],
        body: &[Bytes::from_static(body)],
    };
    let options = PublishOptions::default();
    outbox.publish(from, &[QUEUE], options, &parts).seq
}

fn close_node(pipe: PipeId) -> Command {
    Command::CloseNode {
        node: pipe.node,
        incarnation: pipe.incarnation,
        returns: 0,
    }
}

#[test]
fn a_batch_is_sent_without_its_abandoned_commands() {
    let (mut set, from) = (TestSet::new(), Arc::default());
    publish(&set.own, &from, b"first");
    let abandoned = publish(&set.own, &from, b"abandoned");
    let (seq, purged) = set
        .own
        .enqueue_request_with_seq(&Command::Purge { queue: QUEUE });
    publish(&set.own, &from, b"last");
    set.own.abandon([abandoned]);
    drop(AbandonOnDrop::new(&set.own, seq));
    let payload = set.own.seal(Timestamp(1)).unwrap();
    let bodies = [0, 1].map(|slot| batch::message(&payload, slot).unwrap().body);
    assert_eq!(bodies, [&b"first"[..], b"last"]);
    set.apply(&payload);
    assert_eq!((set.ready(), set.own.in_flight()), (2, 0));
    assert!(purged.now_or_never().unwrap().is_err(), "no caller is left");
}

#[test]
fn an_abandoned_purge_in_flight_is_fenced_and_later_publishes_follow() {
    let (mut set, from) = (TestSet::new(), Arc::<Mailbox>::default());
    let (purge, _) = set
        .own
        .enqueue_request_with_seq(&Command::Purge { queue: QUEUE });
    let orphaned = publish(&set.own, &Arc::default(), b"its connection ended");
    let live = publish(&set.own, &from, b"its client waits");
    let on_the_wire = set.own.seal(Timestamp(1)).unwrap();
    set.own.abandon([purge]);
    set.own.abandon_if_fenced([orphaned]);

    set.other.push(&close_node(OWN));
    publish(&set.other, &Arc::default(), b"confirmed later");
    set.commit(OTHER);
    set.apply(&on_the_wire);
    assert_eq!((set.ready(), set.own.in_flight()), (1, 1));

    assert!(set.own.take_resend());
    for payload in set.own.unapplied() {
        set.apply(&payload);
    }
    assert_eq!((set.ready(), set.own.in_flight()), (2, 0));
    let mut events = Vec::new();
    from.take(&mut events);
    assert!(matches!(events[..], [Event::Applied(_, seq)] if seq == live));
}

#[test]
fn a_node_without_a_replica_learns_that_it_was_fenced() {
    let mut set = TestSet::new();
    set.own.push(&close_node(OTHER));
    set.commit(OWN);
    let before = set.index;
    set.other.push(&Command::Tick);
    set.commit(OTHER);
    let (events, _) = set.ring.read(OTHER, before, usize::MAX).unwrap();
    assert_eq!(events, [PipeEvent::Fenced(1)]);
}

#[test]
fn an_abandoned_change_of_the_topology_is_fenced_and_withdrawn() {
    let [own, other] = [OWN, OTHER].map(|pipe| Arc::new(Outbox::new(SetId::TOPOLOGY, pipe)));
    let shared = Arc::new(SharedTopology::default());
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::clone(&own));
    let encoded = |command: TopologyCommand| {
        let mut bytes = BytesMut::new();
        command.encode(&mut bytes);
        bytes
    };
    let add = |name: &str| {
        let (name, default_queue_type) = (name.to_owned(), String::new());
        own.request_opaque(&encoded(TopologyCommand::AddVhost {
            name,
            default_queue_type,
        }))
    };
    let (abandoned, awaited) = (add("abandoned"), add("awaited"));
    let on_the_wire = own.seal(Timestamp(1)).unwrap();
    drop(abandoned);

    let (PipeId { node, incarnation }, level) = (OWN, ClusterLevel::SIXTH);
    let _pending = [
        MembersCommand::EnableLevel { level },
        MembersCommand::CloseNode { node, incarnation },
    ]
    .map(|command| other.request_opaque(&encoded(TopologyCommand::Members(command))));
    replica.apply(1, 1, &other.seal(Timestamp(1)).unwrap());
    let snapshot = replica.snapshot();
    replica.restore(&snapshot).unwrap();
    replica.apply(2, 1, &on_the_wire);
    assert!(own.take_resend());
    replica.apply(3, 1, &own.unapplied()[0]);

    awaited.now_or_never().unwrap().unwrap();
    shared.read(|topology| {
        assert_eq!(
            topology.vhost_table().names().collect::<Vec<_>>(),
            ["awaited"]
        )
    });
}

#[test]
fn a_node_counts_as_closed_until_its_next_command() {
    let [own, other] = [OWN, OTHER].map(|pipe| Arc::new(Outbox::new(SetId::TOPOLOGY, pipe)));
    let shared = Arc::new(SharedTopology::default());
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::clone(&own));
    let level = || MembersCommand::EnableLevel {
        level: ClusterLevel::SEVENTH,
    };
    let close = |incarnation| MembersCommand::CloseNode {
        node: OWN.node,
        incarnation,
    };
    let steps = [
        (&own, level(), false),
        (&other, close(OWN.incarnation - 1), false),
        (&other, close(OWN.incarnation), true),
        // This command is fenced, and is applied when it is sent again.
        (&own, level(), true),
    ];
    let mut pending = Vec::new();
    for ((outbox, command, is_closed), index) in steps.into_iter().zip(1..) {
        let mut bytes = BytesMut::new();
        TopologyCommand::Members(command).encode(&mut bytes);
        pending.push(outbox.request_opaque(&bytes));
        replica.apply(index, 1, &outbox.seal(Timestamp(1)).unwrap());
        assert_eq!(shared.closed_at(OWN.node).is_some(), is_closed, "{index}");
        let (_, restored) = crate::topology_replica::open_snapshot(&replica.snapshot()).unwrap();
        assert_eq!(restored.closed_at(OWN.node).is_some(), is_closed, "{index}");
    }
    assert!(own.take_resend());
    replica.apply(5, 1, &own.unapplied()[0]);
    assert_eq!(shared.closed_at(OWN.node), None);
}

#[test]
fn each_recovery_skips_the_ids_that_lost_entries_may_have_assigned() {
    const EPOCH: u64 = 1_000_000_000;
    let (own, shared) = (
        Arc::new(Outbox::new(SetId::TOPOLOGY, OWN)),
        Arc::new(SharedTopology::default()),
    );
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::clone(&own));
    let mut command = BytesMut::new();
    TopologyCommand::Members(MembersCommand::EnableLevel {
        level: ClusterLevel::SEVENTH,
    })
    .encode(&mut command);
    for ((term, recoveries), index) in [(1, 0), (2, 0), (EPOCH, 1), (EPOCH + 1, 1), (2 * EPOCH, 2)]
        .into_iter()
        .zip(1..)
    {
        let _pending = own.request_opaque(&command);
        replica.apply(index, term, &own.seal(Timestamp(1)).unwrap());
        let snapshot = replica.snapshot();
        replica.restore(&snapshot).unwrap();
        shared.read(|topology| {
            assert_eq!(topology.queue_table().next_id().0, (recoveries << 32) + 1);
            assert_eq!(topology.members().has_left(NodeId(4)), recoveries > 0);
        });
    }
}
