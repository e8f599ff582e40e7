//! Sends a transaction to the broker set that decides it.

use std::sync::Arc;

use leveret_base::{QueueId, SetId};
use leveret_cluster::SetHandle;
use leveret_queue::batch::{MessageParts, PublishOptions};
use leveret_queue::set::{Command, Commit, CommitConditions, Reply, StagedPublish, StagedTarget};
use leveret_topology::Topology;

use crate::publish::outgoing::{Envelope, TransactionPublish};
use crate::work::{ClientIo, CommitProgress};

/// The last staged publish of a commit that has no reply yet. Without it, the deciding set refuses the commit.
struct LastStaged {
    handle: SetHandle,
    seq: Option<u64>,
}

impl Drop for LastStaged {
    fn drop(&mut self) {
        // The client has no answer, so it will repeat the transaction elsewhere.
        self.handle.outbox().abandon_if_fenced(self.seq);
    }
}

/// Stages the publishes for this set and for other durable ones, and commits them. Returns the wait for the decision.
pub(super) fn decide(
    io: &mut ClientIo,
    handle: SetHandle,
    conditions: CommitConditions,
    publishes: &[TransactionPublish],
) -> impl Future<Output = CommitProgress> + use<> {
    let (set, queues) = (
        handle.outbox().set(),
        Vec::from_iter(conditions.room.keys().copied()),
    );
    let mut outbox = handle.outbox().lock_for(&io.context.mailbox);
    let mut index = 0;
    for publish in publishes {
        let (
            Envelope {
                set: to,
                queues,
                options,
                ..
            },
            mut parts,
        ) = (&publish.envelope, publish.message.parts());
        let stored_keys;
        let target = if *to == set {
            StagedTarget::Queues(
                queues.clone(),
                (*options != PublishOptions::default()).then(|| Box::new(*options)),
            )
        } else if to.is_local() {
            continue;
        } else {
            stored_keys = publish.stored_keys();
            parts = MessageParts {
                bcc_keys: &stored_keys,
                ..parts
            };
            StagedTarget::Set(*to)
        };
        let size = u32::try_from(publish.message.body_size()).unwrap_or(u32::MAX);
        let staged = StagedPublish {
            index,
            size,
            target,
            slot: 0,
            whole_size: 0,
        };
        outbox.push_with_message(&Command::Stage(Box::new(staged)), &parts);
        index += 1;
    }
    let (seq, mut reply) = outbox.request(&Command::Commit(Box::new(Commit {
        publishes: index,
        conditions,
    })));
    drop(outbox);
    io.context.mark_for_flush(set);
    let (node, mut last) = (
        Arc::clone(&io.node),
        LastStaged {
            handle,
            seq: (index > 0).then(|| seq - 1),
        },
    );
    async move {
        let reply = tokio::select! {
            biased;
            reply = &mut reply => reply.ok(),
            () = node.topology().until(|topology| has_failed_over(topology, set, &queues)) => {
                last.handle.outbox().abandon(last.seq);
                None
            }
        };
        last.seq = None;
        drop(last);
        match reply {
            Some(Reply::Committed(numbers)) => CommitProgress::Decided(numbers),
            Some(Reply::CommitRefused(why)) => CommitProgress::Refused(why),
            _ => CommitProgress::Unknown,
        }
    }
}

/// A transaction cannot follow its queues to another broker set, so its client must repeat it.
fn has_failed_over(topology: &Topology, set: SetId, queues: &[QueueId]) -> bool {
    let mut records = queues
        .iter()
        .filter_map(|queue| topology.queue_by_id(*queue));
    topology.scheduling().is_unavailable(set) && records.any(|record| !record.is_active_in(set))
}
