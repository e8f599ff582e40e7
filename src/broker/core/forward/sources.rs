//! Lets the queues of the sets that this node leads forget the sources that have nothing left to repeat.
//!
//! A target may forget a source only on proof, so its leader asks every broker set that can have that source's messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use leveret_base::{Limit, Millis, QueueId, SetId};
use leveret_control::SetHandle;
use leveret_queue::set::{Command, FinishedSources, Reply, UnfinishedSources, queue_of_source};
use leveret_runtime::Backoff;
use leveret_topology::Topology;

use super::leaders::{ask, is_removed, led_sets};
use crate::node::Broker;

/// A source is checked once it has sent nothing for this long. This is also the interval between checks.
const IDLE: Limit<Duration> = Limit::new(Duration::from_secs(4), Duration::from_millis(20));
/// While idle sources exist and none has finished, the interval doubles up to this many times [`IDLE`].
const INTERVAL_FACTOR_MAX: u32 = 16;
/// The most sources in one command.
const SOURCES_MAX: Limit<usize> = Limit::new(4096, 2);

/// Never returns.
pub(super) async fn forget_finished(node: &Broker) {
    let mut pauses = Backoff::new(IDLE.get(), INTERVAL_FACTOR_MAX * IDLE.get());
    loop {
        pauses.sleep().await;
        let all = led_sets(node).map(async |handle| {
            let (mut after, mut has_finished) = (0, None);
            while let Some((last, is_any_finished)) = forget_next(node, handle, after).await {
                (after, has_finished) = (last, has_finished.max(Some(is_any_finished)));
            }
            has_finished
        });
        if join_all(all).await.into_iter().max().flatten() != Some(false) {
            pauses.reset();
        }
    }
}

/// Checks the next idle sources whose names follow `after`. Returns the last name, and whether any has finished.
async fn forget_next(node: &Broker, handle: &SetHandle, after: u128) -> Option<(u128, bool)> {
    let (own, in_ms) = (handle.outbox().set(), |time: Duration| {
        Millis(time.as_millis() as u64)
    });
    // The set's clock stands still between entries.
    let (since, idle) = handle.with(|replica| {
        let machine = replica.machine();
        let now = machine.clock().plus(in_ms(replica.since_last_entry()));
        let since = now.minus(in_ms(IDLE.get()));
        (
            since,
            machine.view().idle_sources(since, after, SOURCES_MAX.get()),
        )
    })?;
    let last = *idle.last_key_value()?.0;
    ask(node, own, &Command::BARRIER).await?;
    let asked_at = since.min(handle.with(|replica| replica.machine().clock())?);
    node.cluster.try_sync_topology().await.then_some(())?;

    let holders: BTreeMap<u128, BTreeSet<SetId>> = node.topology().read(|topology| {
        let of = |(name, origins): (&u128, _)| (*name, holders_of(topology, *name, origins));
        idle.iter().map(of).collect()
    });
    // A set that no longer has the source is still asked for its round.
    let origins = idle.values().flatten();
    let mut questions: BTreeMap<_, _> = origins.map(|set| (*set, Vec::new())).collect();
    for (name, set) in holders
        .iter()
        .flat_map(|(name, sets)| sets.iter().map(move |set| (name, set)))
    {
        questions
            .entry(*set)
            .or_default()
            .push(queue_of_source(*name));
    }
    let answers = questions
        .into_iter()
        .map(async |(set, queues)| Some((set, find_unfinished(node, set, queues).await?)));
    let answers: BTreeMap<_, _> = join_all(answers).await.into_iter().flatten().collect();

    let is_finished = |name: &u128| {
        let has_none =
            |answer: &UnfinishedSources| !answer.queues.contains(&queue_of_source(*name));
        holders[name]
            .iter()
            .all(|set| answers.get(set).is_some_and(has_none))
            && idle[name].iter().all(|set| answers.contains_key(set))
    };
    let finished = FinishedSources {
        names: idle.keys().copied().filter(is_finished).collect(),
        asked_at,
        rounds: answers
            .iter()
            .map(|(set, answer)| (*set, answer.round))
            .collect(),
    };
    let is_any_finished = !finished.names.is_empty();
    if is_any_finished {
        ask(node, own, &Command::ForgetSources(Box::new(finished))).await?;
    }
    Some((last, is_any_finished))
}

/// Returns the sets that may have a source's messages now. Dead letters move with their queue. Without a queue, messages stay where they
/// are, and a local set may have ended with its node.
fn holders_of(topology: &Topology, name: u128, origins: &BTreeSet<SetId>) -> BTreeSet<SetId> {
    let queue = queue_of_source(name);
    match topology
        .queue_by_id(queue)
        .or_else(|| topology.deleted_queues().get(queue))
    {
        Some(record) => record.sets().collect(),
        None => origins
            .iter()
            .copied()
            .filter(|set| !set.is_local())
            .collect(),
    }
}

async fn find_unfinished(
    node: &Broker,
    set: SetId,
    queues: Vec<QueueId>,
) -> Option<UnfinishedSources> {
    if (set.is_local() && queues.is_empty()) || is_removed(node, set) {
        let (round, queues) = (u64::MAX, BTreeSet::new());
        return Some(UnfinishedSources { round, queues });
    }
    match ask(node, set, &Command::FindUnfinished { queues }).await? {
        Reply::Unfinished(answer) => Some(answer),
        _ => None,
    }
}
