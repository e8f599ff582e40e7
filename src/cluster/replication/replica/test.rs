//! Tests of what a replica does for another node: it passes on that node's direct replies, and buffers its results.

use parking_lot::Mutex;

use leveret_base::{ClusterLevel, SessionId, limits};
use leveret_queue::batch::{Message, MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::{ConsumerConfig, Credit, StreamStart};

use super::*;
use crate::registry::ReplyReceiver;
use crate::ring::RECENT_EVENTS;

const OWN: PipeId = PipeId {
    node: NodeId(1),
    incarnation: 1,
};
const OTHER: PipeId = PipeId {
    node: NodeId(2),
    incarnation: 1,
};

/// A replica at the newest feature level, and the pipes of its own node and of another.
struct TestSet {
    replica: SetReplica,
    registry: Arc<Registry>,
    own: Arc<Outbox<Reply>>,
    other: Arc<Outbox<Reply>>,
}

impl TestSet {
    fn new(set: SetId) -> Self {
        let [own, other] = [OWN, OTHER].map(|pipe| Arc::new(Outbox::new(set, pipe)));
        let registry = Arc::new(Registry::new(OWN));
        let replica = SetReplica::new(
            SetMachine::new(Box::new(MemoryPages::default())),
            Arc::clone(&own),
            Arc::clone(&registry),
            SetEffects::default(),
            Arc::new(EventRing::for_all(OWN.node)),
        );
        own.push(&Command::OpenPipe);
        own.push(&Command::EnableLevel {
            level: ClusterLevel::NEWEST,
        });
        other.push(&Command::OpenPipe);
        let mut set = Self {
            replica,
            registry,
            own,
            other,
        };
        set.commit(OWN);
        set.commit(OTHER);
        set
    }

    fn index(&self) -> u64 {
        self.replica.machine().applied_index()
    }

    fn apply(&mut self, payload: &Bytes) {
        self.replica.apply_entry(self.index() + 1, payload);
    }

    /// Applies the pending commands of a pipe, and returns their batch.
    fn commit(&mut self, pipe: PipeId) -> Bytes {
        let outbox = if pipe == OWN { &self.own } else { &self.other };
        let payload = outbox.seal(Timestamp(1)).unwrap();
        self.apply(&payload);
        payload
    }

    /// Leases more runs than a ring's recent events to new consumers of the node with this `registry`, in one entry. Returns their number.
    fn deliver_burst(&mut self, registry: &Registry, pipe: PipeId) -> usize {
        let queues: Vec<QueueId> = (1..=40).map(QueueId).collect();
        for queue in queues.iter().copied() {
            let outbox = if pipe == OWN { &self.own } else { &self.other };
            outbox.push(&Command::Create {
                queue,
                config: Box::default(),
            });
            outbox.push(&Command::Subscribe {
                consumer: registry.register_consumer(&Arc::default()),
                queue,
                config: ConsumerConfig {
                    session: SessionId(1),
                    channel: 1,
                    no_ack: false,
                    until_sent: false,
                    keep_leases: false,
                    is_mover: false,
                    read_only: false,
                    exclusive: false,
                    priority: 0,
                    credit: Credit::Window(limits::WINDOW_MESSAGES.get()),
                    visibility: Some(leveret_base::Millis(60_000)),
                    timeout_action: None,
                    start: StreamStart::Next,
                },
            });
        }
        self.commit(pipe);
        let count = RECENT_EVENTS / queues.len() + 100;
        for number in 0..count {
            // Neighbours of equal size would be one run.
            publish(&self.own, &queues, &b"ab"[..1 + number % 2]);
        }
        self.commit(OWN);
        count * queues.len()
    }

    /// Returns how many deliveries the other node's watch reads after an entry, or `None` if some have been dropped.
    fn deliveries_after(&self, index: u64) -> Option<usize> {
        let (events, _) = self.replica.ring().read(OTHER, index, usize::MAX)?;
        Some(
            events
                .iter()
                .filter(|event| matches!(event, PipeEvent::Deliver(_)))
                .count(),
        )
    }
}

fn publish(outbox: &Outbox<Reply>, queues: &[QueueId], body: &[u8]) {
    let parts = MessageParts {
        flags: MessageFlags::default(),
        exchange: b"",
        routing_key: b"key",
        bcc_keys: &[],
        properties: &[],
        body: &[body],
    };
    outbox.publish(&Arc::default(), queues, PublishOptions::default(), &parts);
}

#[derive(Debug, Default)]
struct ReceivedReplies(Mutex<Vec<Bytes>>);

impl ReplyReceiver for ReceivedReplies {
    fn receive(&self, reply: &Message) {
        self.0.lock().push(reply.body.clone());
    }
}

#[test]
fn direct_reply_is_passed_on_once_and_leaves_nothing_that_a_repair_could_delete() {
    let (mut set, received) = (
        TestSet::new(SetId::local(OWN.node)),
        Arc::<ReceivedReplies>::default(),
    );
    set.registry.set_reply_receiver(Arc::clone(&received) as _);
    publish(&set.other, &[QueueId::DIRECT_REPLIES], b"first");
    let batch = set.commit(OTHER);
    set.apply(&batch);
    assert_eq!(set.replica.machine().view().part_flags().count(), 0);

    set.own.push(&Command::delete(QueueId::DIRECT_REPLIES));
    set.commit(OWN);
    publish(&set.other, &[QueueId::DIRECT_REPLIES], b"second");
    set.commit(OTHER);
    assert_eq!(*received.0.lock(), ["first", "second"]);
    let (events, _) = set.replica.ring().read(OTHER, set.index() - 1, 9).unwrap();
    assert_eq!(events, [PipeEvent::Applied(3)]);
}

#[test]
fn burst_for_a_node_without_a_replica_is_kept_until_that_node_acknowledges_it() {
    let mut set = TestSet::new(SetId(1));
    let before = set.index();
    let delivered = set.deliver_burst(&Registry::new(OTHER), OTHER);
    let burst = set.index();
    assert_eq!(set.deliveries_after(before), Some(delivered));

    // Neither another node's acknowledgement counts, nor one of an entry that does not exist yet.
    set.own.push(&Command::AcknowledgeResults { index: burst });
    set.commit(OWN);
    set.other
        .push(&Command::AcknowledgeResults { index: burst + 9 });
    set.commit(OTHER);
    assert_eq!(set.deliveries_after(before), Some(delivered));

    set.other
        .push(&Command::AcknowledgeResults { index: burst });
    set.commit(OTHER);
    assert_eq!(set.deliveries_after(before), None);
    assert_eq!(set.deliveries_after(burst), Some(0));
}

#[test]
fn node_with_a_replica_acknowledges_a_burst_too() {
    let mut set = TestSet::new(SetId(1));
    assert!(!set.own.is_busy());
    set.deliver_burst(&Arc::clone(&set.registry), OWN);
    let (index, payload) = (set.index(), set.commit(OWN));
    let mut batch = Batch::new(&payload).unwrap();
    let (_, mut items) = batch.next_chunk().unwrap().unwrap();
    assert!(
        matches!(items.next_item(), Ok(Some(BatchItem::Command(command))) if command == Command::AcknowledgeResults { index })
    );
    assert!(!set.own.is_busy());
}
