//! Takes a transaction's decision to the further broker sets in which it has [prepared](leveret_queue::set::Preparation) leases.
//!
//! The client's node does that itself. If it has failed, or does not know the decision, the leaders of the sets complete the work.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use leveret_base::{Limit, SetId};
use leveret_control::SetHandle;
use leveret_queue::set::{Command, Reply, Resolution, TransactionId};

use super::leaders::{ask, is_removed, led_sets};
use crate::node::Broker;

const CHECK_INTERVAL: Limit<Duration> =
    Limit::new(Duration::from_secs(1), Duration::from_millis(10));

/// Tells the further sets about a commit. Once all have applied that, the deciding set forgets it.
pub(crate) async fn announce_commit(
    node: &Broker,
    deciding_set: SetId,
    id: TransactionId,
    further: &[SetId],
) {
    let resolve = Command::Resolve(id, Resolution::Committed);
    let all = further
        .iter()
        .map(async |&set| is_removed(node, set) || ask(node, set, &resolve).await.is_some());
    if !join_all(all).await.contains(&false)
        && let Some(handle) = node.cluster.set(deciding_set)
    {
        handle.outbox().push_deferred(&Command::ForgetDecision(id));
    }
}

/// Never returns.
pub(super) async fn complete_interrupted(node: &Broker) {
    let mut recorded_before = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL.get()).await;
        let (mut in_doubt, mut recorded) = (Vec::new(), Vec::new());
        for handle in led_sets(node) {
            handle.with(|replica| {
                let (machine, set) = (replica.machine(), handle.outbox().set());
                in_doubt.extend(machine.transactions_in_doubt().map(|one| (handle, one)));
                let commits = machine.recorded_commits().iter();
                recorded.extend(commits.map(|(id, further)| (set, *id, further.clone())));
            });
        }
        let overdue = recorded
            .iter()
            .filter(|(_, id, _)| recorded_before.contains(id));
        tokio::join!(
            join_all(
                in_doubt
                    .into_iter()
                    .map(|(handle, one)| resolve(node, handle, one))
            ),
            join_all(overdue.map(|(set, id, further)| announce_commit(node, *set, *id, further))),
        );
        recorded_before = recorded.iter().map(|(_, id, _)| *id).collect();
    }
}

async fn resolve(node: &Broker, handle: &SetHandle, (id, deciding_set): (TransactionId, SetId)) {
    let resolution = match is_removed(node, deciding_set) {
        true => Resolution::RolledBack,
        false => match ask(node, deciding_set, &Command::AskDecision(id)).await {
            Some(Reply::Done) => Resolution::Committed,
            Some(Reply::CommitRefused(_)) => Resolution::RolledBack,
            _ => return,
        },
    };
    ask(
        node,
        handle.outbox().set(),
        &Command::Resolve(id, resolution),
    )
    .await;
}
