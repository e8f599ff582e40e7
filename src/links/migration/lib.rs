//! Live migration from RabbitMQ: `leveret migrate`.
//!
//! - `source`: reads the source's management API. `check`: the dry run. `definitions`: copies definitions.
//! - `bridge`: moves the messages of one queue, in either direction. `room`: what its destination can take.
//! - `hold`: keeps new publishes behind the moved messages.
//! - `job`: coordinates these on the topology's leader. `record`: the state in the topology, from which another leader resumes.
//!
//! A message is acknowledged at one side only after the other has confirmed it, so a failure can duplicate messages but never lose them.

mod bridge;
mod check;
mod definitions;
mod hold;
mod job;
mod record;
mod room;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::Value;

use leveret_api_types::migration::{MigrationCheck, MigrationRequest};
use leveret_base::{Clock, WallClock};
use leveret_core::{Broker, LeaderRounds, NextRound, QueueStats};
use leveret_runtime::BoxedTask;
use leveret_topology::QueueRecord;

pub use definitions::describe_row;
pub use record::status;

use record::JobRecord;
use source::Source;

const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(500);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The operations of the management API that a migration needs.
pub trait MigrationHost: Send + Sync {
    /// Imports the valid rows of one section of a definitions document. Returns the position of each other row, and why it was refused.
    fn import<'a>(
        &'a self,
        section: &'a str,
        rows: Vec<Value>,
    ) -> BoxFuture<'a, Result<BTreeMap<usize, String>, String>>;

    /// Checks one row of a definitions document without importing it. Returns its settings that would have no effect.
    ///
    /// # Errors
    /// The reason why the import would fail.
    fn validate(&self, section: &str, row: &Value) -> Result<Vec<String>, String>;

    /// Returns the statistics of these queues in the same order, or `None` if some are unavailable.
    fn queue_stats<'a>(
        &'a self,
        queues: &'a [QueueRecord],
    ) -> BoxFuture<'a, Option<Vec<QueueStats>>>;

    /// Describes the client connections of this cluster.
    fn clients(&self) -> BoxFuture<'_, Vec<String>>;

    /// Returns the bytes that this node may still write to its disk.
    fn disk_room(&self) -> u64;
}

/// Checks a source and, unless the request is a dry run or the check finds errors, starts the migration. Repeating the request of a
/// running migration replaces its options.
///
/// # Errors
/// The request is invalid, the source cannot be read, or another migration is running.
pub async fn start(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    request: MigrationRequest,
) -> Result<MigrationCheck, String> {
    let source = Source::new(node, &request)?;
    let running = status(node).filter(|status| !status.phase.has_ended() && !request.dry_run);
    if let Some(running) = running
        .as_ref()
        .filter(|running| running.source != source.address)
    {
        return Err(format!(
            "a migration from {} is running; let it finish or abort it first",
            running.source
        ));
    }
    let check = check::check(node, host, &source).await?;
    if !request.dry_run && check.errors.is_empty() {
        let started_at = running.map_or(WallClock.now().0, |running| running.started_at);
        JobRecord::new(node, &request, source.address, started_at)?
            .store(node)
            .await?;
    }
    Ok(check)
}

fn running_job(node: &Broker) -> Option<JobRecord> {
    JobRecord::read(node).filter(|_| status(node).is_some_and(|status| !status.phase.has_ended()))
}

/// Reverses the running migration, so that messages move back to the source.
///
/// # Errors
/// No migration is running.
pub async fn abort(node: &Arc<Broker>) -> Result<(), String> {
    let mut record = running_job(node).ok_or("no migration is running")?;
    (record.is_aborted, record.is_forced) = (true, false);
    record.store(node).await
}

/// Ends the running migration without moving any further message between the two sides, as an aborted or a finished one.
///
/// # Errors
/// No migration is running.
pub async fn end_now(node: &Arc<Broker>, is_aborted: bool) -> Result<(), String> {
    let mut record = running_job(node).ok_or("no migration is running")?;
    (record.is_aborted, record.is_forced) = (is_aborted, true);
    record.store(node).await
}

/// Runs the cluster's migration whenever this node leads the topology, until the node stops.
pub fn run(node: Arc<Broker>, host: Arc<dyn MigrationHost>) -> BoxedTask {
    Box::pin(async move {
        let (mut rounds, mut next) = (
            LeaderRounds::new(&node.cluster, ROUND_INTERVAL_MIN),
            NextRound::OnChange,
        );
        loop {
            tokio::select! {
            biased;
            () = node.supervisor.stopping() => return,
            _ = rounds.wait_for(next) => {}
            }
            next = running_job(&node).map_or(NextRound::OnChange, |_| {
                NextRound::After(ROUND_INTERVAL_MIN)
            });
            // A new leader may not have applied its predecessor's last steps yet, and would repeat them.
            if next != NextRound::OnChange
                && let Ok(Ok(())) =
                    tokio::time::timeout(CATCH_UP_TIMEOUT, node.cluster.topology_barrier()).await
                && let Some(record) = running_job(&node)
            {
                job::run(&node, &*host, &record).await;
            }
        }
    })
}
