//! Ends a migration at the operator's command. This needs nothing from the source, which may be gone for good.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_api_types::migration::MigrationStatus;
use leveret_core::Broker;

use super::{ROUND_INTERVAL, holding_queues, report};
use crate::MigrationHost;
use crate::definitions::DefinitionCopier;
use crate::hold::{self, Hold};
use crate::record;
use crate::source::QueueKey;

/// The state of every queue afterwards.
pub(super) const STATE: &str = "ended by the operator";

/// Releases the held messages, and reports the source's last known counts.
pub(super) async fn run(node: &Arc<Broker>, host: &dyn MigrationHost, mut status: MigrationStatus) {
    let (mut holds, mut copier) = (BTreeMap::new(), DefinitionCopier::resume(node, &status));
    status.ends_at = None;
    status
        .queues
        .iter_mut()
        .for_each(|queue| STATE.clone_into(&mut queue.state));
    loop {
        if !status.phase.has_ended() {
            let ended = async {
                release_all(node, host, &mut holds).await?;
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

async fn release_all(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    holds: &mut BTreeMap<QueueKey, Hold>,
) -> Result<(), String> {
    let mut waiting = None;
    for holding in holding_queues::list(node, host, &|_| true).await? {
        if let Some(key) = holding.owner {
            holds
                .entry(key.clone())
                .or_default()
                .release_by_name(node, &key)
                .await?;
            waiting = waiting.or((holding.messages > 0).then_some(key));
        }
    }
    if let Some((vhost, name)) = waiting {
        return Err(format!(
            "held messages have yet to reach queue '{name}' in vhost '{vhost}'; they wait if it is full or they have a delay"
        ));
    }
    let is_done = hold::stop_all(holds.values_mut().collect()).await
        && holding_queues::remove(node, host, &|_| true).await?;
    is_done
        .then_some(())
        .ok_or_else(|| "the last held messages are on their way".to_owned())
}
