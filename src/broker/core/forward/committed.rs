//! Follows a transaction's publishes on its client's node, which answers the commit when they are stored.
//!
//! The leader of the deciding set forwards those for other durable sets, and this node only waits for them. It sends the others itself.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use leveret_base::{Feature, QueueId, SetId, SourceSequence};
use leveret_queue::set::{
    Command, CommittedNumbers, CommittedPart, ForwardReport, ForwardResult, Forwarding,
    OutgoingList, Reply,
};
use leveret_runtime::Backoff;
use leveret_topology::Topology;

use super::leaders::is_removed;
use super::sender::{Sender, place};
use crate::node::Broker;
use crate::publish::confirms::PublishResult;
use crate::publish::outgoing::{Envelope, TransactionPublish};
use crate::publish::routes::group_by_set;

/// The target shows a stored publish first. After this time, the deciding set is asked too, because a queue may have moved or been deleted.
/// Below feature level 9, it is the pause before a publish is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The longest pause between two looks at a set.
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Envelope {
    /// Returns the queues that get the message now. The holding queue of a migration may have been deleted.
    pub(super) fn current_queues<'a>(
        &'a self,
        topology: &'a Topology,
    ) -> impl Iterator<Item = QueueId> + 'a {
        self.queues.iter().map(|&queue| {
            let ended = self
                .held
                .iter()
                .find(|(holding, _)| *holding == queue && topology.queue_by_id(queue).is_none());
            ended.map_or(queue, |(_, held)| *held)
        })
    }
}

/// Completes when the publishes that remain after `set` has decided a transaction are stored. Returns false if the transaction may be
/// incomplete. The loss of a queue that is not durable does not undo a durable decision.
pub(crate) async fn complete(
    node: &Broker,
    set: SetId,
    numbers: &[CommittedNumbers],
    mut publishes: Vec<TransactionPublish>,
) -> bool {
    if !node.has(Feature::OrderedForwarding) {
        return send_with_numbers(node, set, numbers, publishes).await || !set.is_local();
    }
    let parts: Vec<_> = numbers
        .iter()
        .map(|numbers| part_of(numbers, &publishes))
        .collect();
    publishes.retain(|publish| publish.envelope.set.is_local());
    publishes.shrink_to_fit();
    for publish in &mut publishes {
        publish.envelope.options.identity.forwarding = Some(Forwarding {
            floor: 0,
            is_committed: true,
        });
    }
    let forwarded = parts.iter().map(async |part| {
        let in_deciding_set = async {
            sleep(RETRY_AFTER).await;
            await_forwarded(node, set, part).await
        };
        tokio::select! {
            biased;
            true = await_forwarded(node, part.target, part) => true,
            is_stored = in_deciding_set => is_stored,
        }
    });
    let sent = async { publishes.is_empty() || send(node, publishes, false).await.is_empty() };
    let (is_sent, are_forwarded) = tokio::join!(sent, join_all(forwarded));
    (is_sent || !set.is_local()) && !are_forwarded.contains(&false)
}

fn part_of(numbers: &CommittedNumbers, publishes: &[TransactionPublish]) -> CommittedPart {
    let (target, mut last) = (numbers.target, BTreeMap::new());
    let own = publishes
        .iter()
        .filter(|publish| publish.envelope.set == target);
    for (publish, number) in own.zip(numbers.first..) {
        last.extend(publish.envelope.queues.iter().map(|queue| (*queue, number)));
    }
    let source = numbers.source;
    CommittedPart {
        target,
        source,
        last,
    }
}

/// Waits until a set shows that the publishes have been stored. Returns false if the set has been removed.
async fn await_forwarded(node: &Broker, set: SetId, part: &CommittedPart) -> bool {
    let mut backoff = None;
    while let Some(handle) = node.cluster.set(set).filter(|_| !is_removed(node, set)) {
        let next_entry = handle
            .with(|replica| (!replica.machine().has_forwarded(part)).then(|| replica.next_entry()));
        match next_entry {
            Some(None) => return true,
            // The replica may stop serving this node.
            Some(Some(applied)) => drop(timeout(PAUSE_MAX, applied).await),
            None => {
                let check = Command::CheckForwarded(Box::new(part.clone()));
                if handle.request(&check).await == Ok(Reply::Done) {
                    return true;
                }
                // The first repeat follows at once.
                match &mut backoff {
                    Some(backoff) => Backoff::sleep(backoff).await,
                    None => backoff = Some(Backoff::new(Duration::from_millis(1), PAUSE_MAX)),
                }
            }
        }
    }
    false
}

/// Like [`complete`], at feature level 8. A leader of release 0.5.0 forwards the publishes only after a second, so this node sends them.
async fn send_with_numbers(
    node: &Broker,
    set: SetId,
    numbers: &[CommittedNumbers],
    mut publishes: Vec<TransactionPublish>,
) -> bool {
    let mut counts = vec![0; numbers.len()];
    for TransactionPublish { envelope, .. } in &mut publishes {
        let (identity, mut floor) = (&mut envelope.options.identity, 0);
        if let Some(at) = numbers
            .iter()
            .position(|numbers| numbers.target == envelope.set)
        {
            let (source, number) = (numbers[at].source, numbers[at].first + counts[at]);
            (identity.sequence, floor) =
                (Some(SourceSequence { source, number }), numbers[at].floor);
            counts[at] += 1;
        }
        identity.forwarding = Some(Forwarding {
            floor,
            is_committed: true,
        });
    }
    let mut is_complete = true;
    loop {
        let failed = send(node, publishes, false).await;
        publishes = failed.into_iter().map(|(publish, _)| publish).collect();
        let has_number = |publish: &TransactionPublish| !publish.envelope.set.is_local();
        is_complete &= publishes.iter().all(has_number);
        publishes.retain(has_number);
        if publishes.is_empty() {
            break;
        }
        sleep(RETRY_AFTER).await;
    }
    if let Some(handle) = node.cluster.set(set) {
        for (numbers, count) in numbers.iter().zip(counts) {
            let (list, end) = (
                OutgoingList::of(QueueId::committed_for(numbers.target)),
                numbers.first + count,
            );
            for first in (numbers.first..end).step_by(u16::MAX.into()) {
                let count = u16::try_from(end - first).unwrap_or(u16::MAX);
                let report = ForwardReport {
                    list,
                    source: numbers.source,
                    first,
                    count,
                    result: ForwardResult::Finished,
                };
                handle
                    .outbox()
                    .push_deferred(&Command::Forwarded(Box::new(report)));
            }
        }
    }
    is_complete
}

/// Sends each publish once, and returns those that may not have been stored, with their results. It appends them at its first poll,
/// unless one of their queues is being switched to another broker set.
pub(crate) async fn send(
    node: &Broker,
    publishes: Vec<TransactionPublish>,
    needs_queue: bool,
) -> Vec<(TransactionPublish, PublishResult)> {
    let mut sender = Sender::new(node, needs_queue);
    let is_switching = |topology: &Topology| {
        let mut queues = publishes
            .iter()
            .flat_map(|publish| publish.envelope.current_queues(topology));
        queues.any(|queue| topology.queue_table().is_switching(queue))
    };
    let sent = loop {
        if let Some(sent) = append_unless(node, &mut sender, &publishes, is_switching) {
            break sent;
        }
        node.topology()
            .until(|topology| !is_switching(topology))
            .await;
    };
    sender.await_results().await;
    let mut failures = vec![None; publishes.len()];
    for (publish, index) in sent {
        let result = sender.result(index);
        if !matches!(result, PublishResult::Stored | PublishResult::Duplicate) {
            failures[publish] = Some(result);
        }
    }
    let all = publishes.into_iter().zip(failures);
    all.filter_map(|(publish, failure)| Some((publish, failure?)))
        .collect()
}

/// Appends the publishes, and returns the index of each with the index of its result.
fn append_unless(
    node: &Broker,
    sender: &mut Sender<'_>,
    publishes: &[TransactionPublish],
    must_wait: impl Fn(&Topology) -> bool,
) -> Option<Vec<(usize, usize)>> {
    let _publishing = node.topology().publishing();
    let placed: Vec<_> = node.topology().read(|topology| {
        let placed = publishes.iter().map(|TransactionPublish { envelope, .. }| {
            place(
                node,
                topology,
                envelope.current_queues(topology),
                Some(envelope.set),
                (0, &envelope.options),
            )
        });
        (!must_wait(topology)).then(|| placed.collect())
    })?;
    node.cluster.reroute_publishes();
    let mut sent = Vec::new();
    for (at, (publish, targets)) in publishes.iter().zip(placed).enumerate() {
        for (set, queues) in group_by_set(&targets) {
            sent.push((
                at,
                sender.send(
                    set,
                    &queues,
                    publish.envelope.options,
                    &publish.message.parts(),
                ),
            ));
        }
    }
    sender.flush();
    Some(sent)
}
