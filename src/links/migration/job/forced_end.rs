//! Ends a migration at the operator's command. This needs nothing from the source, which may be gone for good.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use leveret_api_types::migration::{MigrationStatus, QueueState};
use leveret_core::Broker;

use super::{ROUND_INTERVAL, holding_queues, report};
use crate::MigrationHost;
use crate::definitions::DefinitionCopier;
use crate::hold::{self, Hold};
use crate::record;
use crate::source::QueueKey;

/// If the holding queues do not shrink for this long, the holds end. After twice that time, they keep their messages.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Releases the held messages, and reports the source's last known counts.
pub(super) async fn run(node: &Arc<Broker>, host: &dyn MigrationHost, mut status: MigrationStatus) {
    let (mut holds, mut copier) = (BTreeMap::new(), DefinitionCopier::resume(node, &status));
    let mut last = (u64::MAX, Instant::now());
    status.ends_at = None;
    for queue in &mut status.queues {
        let is_lost = matches!(queue.state, QueueState::Deleted | QueueState::Unavailable);
        if queue.next_offset.is_some() || !is_lost {
            queue.state = QueueState::Ended;
        }
    }
    loop {
        if !status.phase.has_ended() {
            let ended = async {
                release_all(node, host, &mut holds, &mut last).await?;
                report::conclude(node, host, &mut status, &mut copier).await
            };
            status.error = ended.await.err();
        }
        if record::store_status(node, &status).await.is_ok() && status.phase.has_ended() {
            return tracing::info!(source = status.source, phase = ?status.phase, "the operator has ended the migration");
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// `last` is the previous number of held messages, and the time at which it last fell.
async fn release_all(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    holds: &mut BTreeMap<QueueKey, Hold>,
    last: &mut (u64, Instant),
) -> Result<(), String> {
    let (mut waiting, mut total) = (None, 0);
    for holding in holding_queues::list(node, host, &|_| true).await? {
        if let Some(key) = holding.owner {
            total += holding.messages;
            let hold = holds.entry(key.clone()).or_default();
            hold.may_overflow = true;
            hold.release_by_name(node, &key).await?;
            waiting = waiting.or((holding.messages > 0).then_some(key));
        }
    }
    if total < std::mem::replace(&mut last.0, total) {
        last.1 = Instant::now();
    }
    if last.1.elapsed() >= STALL_TIMEOUT {
        // New publishes may be keeping the holding queues long. From here on, they overtake the held messages.
        hold::end_all(node).await?;
    }
    let is_stalled = total > 0 && last.1.elapsed() >= 2 * STALL_TIMEOUT;
    if let Some((vhost, name)) = waiting.filter(|_| !is_stalled) {
        return Err(format!(
            "held messages have yet to reach queue '{name}' in vhost '{vhost}'; they wait if it is full or they have a delay"
        ));
    }
    let is_done = hold::stop_all(holds.values_mut().collect()).await
        && holding_queues::remove(node, host, &|_| !is_stalled).await?;
    is_done
        .then_some(())
        .ok_or_else(|| "the last held messages are on their way".to_owned())
}
