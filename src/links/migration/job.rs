//! Coordinates a migration on the topology's leader. Each round reads the source, copies definitions, starts the bridges that are needed,
//! stores the status, and ends the migration once one side has had no messages and no clients for the quiet period.

mod connections;
mod end;
mod expiry;
mod forced_end;
mod holding_queues;
mod queue;
mod report;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use leveret_api_types::migration::{MigrationPhase, MigrationStatus, QueueState};
use leveret_base::{Clock, WallClock};
use leveret_core::Broker;

use super::MigrationHost;
use super::definitions::{self, DefinitionCopier};
use super::hold;
use super::record::{self, JobRecord};
use super::source::{QueueKey, Source, SourceQueue, describe_client, is_session_queue};
use connections::SourceConnections;
use expiry::MigratedQueues;
use queue::{BridgeNeed, QueueJob, RoundContext};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Each this many queues lengthen a round by [`ROUND_INTERVAL`], because listing them costs the source time.
const QUEUES_PER_INTERVAL: usize = 100;
const ROUNDS_PER_COPY: u32 = 6;
/// The time until a node tries again to open a request that it could not open, for example because a CA file is missing.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// An ordered queue counts as having no publishers at the source after this time without a message, or after the quiet period.
const IDLE_AFTER: Duration = Duration::from_secs(10);

struct Job<'a> {
    node: &'a Arc<Broker>,
    host: &'a dyn MigrationHost,
    source: Source,
    /// See [`RoundContext::clients_seen_at`].
    clients_seen_at: Instant,
    clientless_for: Duration,
    copier: DefinitionCopier,
    queues: BTreeMap<QueueKey, QueueJob>,
    migrated: &'a MigratedQueues,
    status: MigrationStatus,
    rounds: u32,
    quiet_since: Option<Instant>,
}

/// Runs the migration until it ends, its record changes, or this node no longer leads the topology.
pub(crate) async fn run(node: &Arc<Broker>, host: &dyn MigrationHost, record: &JobRecord) {
    let Some(mut status) = record::status(node) else {
        return;
    };
    let migrated = status
        .queues
        .iter()
        .filter(|queue| !matches!(queue.state, QueueState::Skipped(_)))
        .map(|queue| (queue.vhost.clone(), queue.name.clone()));
    let migrated = MigratedQueues::new(migrated.collect());
    let lost = async {
        let mut leadership = node.cluster.topology_group().leadership();
        let mut changes = node.topology().changes();
        while node.leads_topology() && JobRecord::read(node).as_ref() == Some(record) {
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(()) = changes.changed() => {}
                else => return,
            }
        }
    };
    if record.is_forced {
        return tokio::select! {
            () = forced_end::run(node, host, status) => {}
            () = lost => {}
            () = node.supervisor.stopping() => {}
        };
    }
    let request = record.request(node);
    let source = match request.and_then(|request| Source::new(node, &request)) {
        Ok(source) => source,
        Err(error) => {
            if status.error.replace(error.clone()) != Some(error) {
                drop(record::store_status(node, &status).await);
            }
            // The messages that have moved must outlast the error.
            let alive = expiry::keep_queues_alive(node, &migrated);
            return drop(tokio::time::timeout(RETRY_INTERVAL, alive).await);
        }
    };
    tracing::info!(source = status.source, phase = ?status.phase, "this node runs the migration");
    status.resumed |= !record.is_aborted && !status.queues.is_empty();
    let queues = status.queues.iter().map(|queue| {
        (
            (queue.vhost.clone(), queue.name.clone()),
            QueueJob::resume(queue.clone()),
        )
    });
    let (queues, copier) = (queues.collect(), DefinitionCopier::resume(node, &status));
    let mut job = Job {
        node,
        host,
        source,
        clients_seen_at: Instant::now(),
        clientless_for: Duration::ZERO,
        copier,
        queues,
        migrated: &migrated,
        status,
        rounds: 0,
        quiet_since: None,
    };
    tokio::select! {
        () = job.run() => return,
        () = lost => {}
        never = expiry::keep_queues_alive(node, &migrated) => match never {},
        () = node.supervisor.stopping() => return,
    }
    if node.leads_topology() {
        // The next job continues these counts.
        job.stop_all().await;
        drop(job.store_status().await);
    }
}

impl<'a> Job<'a> {
    fn queue_context(&self) -> RoundContext<'a> {
        let request = &self.source.request;
        RoundContext {
            node: self.node,
            started_at: self.status.started_at,
            is_aborting: self.is_aborting(),
            copies_streams: request.streams,
            idle_after: IDLE_AFTER.min(Duration::from_secs(request.quiet_period.max(1))),
            clients_seen_at: self.clients_seen_at,
            clientless_for: self.clientless_for,
        }
    }

    fn is_aborting(&self) -> bool {
        self.status.phase == MigrationPhase::Aborting
    }

    async fn run(&mut self) {
        let mut connections = None;
        loop {
            let error = self.round(&mut connections).await.err();
            if let Some(error) = &error {
                self.quiet_since = None;
                if self.status.error.is_none() {
                    tracing::warn!(error, "the migration keeps trying after an error");
                }
            }
            self.status.error = error;
            if self.store_status().await.is_ok() && self.status.phase.has_ended() {
                return tracing::info!(source = self.status.source, phase = ?self.status.phase, "the migration has ended");
            }
            sleep(
                ROUND_INTERVAL
                    * u32::try_from(1 + self.queues.len() / QUEUES_PER_INTERVAL)
                        .unwrap_or(1)
                        .min(20),
            )
            .await;
        }
    }

    fn collect_status(&mut self) {
        let is_aborting = self.is_aborting();
        self.queues
            .values_mut()
            .for_each(|queue| queue.take_counts(is_aborting));
        self.status.queues = self
            .queues
            .values()
            .map(|queue| queue.status.clone())
            .collect();
        self.status.problems.clone_from(&self.copier.problems);
        self.status.ends_at = self.quiet_since.and(self.status.ends_at);
    }

    async fn store_status(&mut self) -> Result<(), String> {
        self.collect_status();
        if record::store_status(self.node, &self.status).await? {
            self.copier.statuses_stored += 1;
        }
        self.queues
            .values()
            .for_each(QueueJob::confirm_stored_offset);
        Ok(())
    }

    /// Like [`Self::stop_bridges`] for all queues, also for the bridges of their holding queues.
    async fn stop_all(&mut self) -> bool {
        self.stop_bridges(|_| true).await
            & hold::stop_all(
                self.queues
                    .values_mut()
                    .map(|queue| &mut queue.hold)
                    .collect(),
            )
            .await
    }

    async fn round(&mut self, connections: &mut Option<SourceConnections>) -> Result<(), String> {
        if self.status.phase.has_ended() {
            return Ok(());
        }
        hold::unblock_all(self.node).await?;
        self.copier.begin(self.node).await?;
        let connections = match connections {
            Some(known) => known,
            None => connections.insert(SourceConnections::new(&self.source).await?),
        };
        let mut listed = self.source.queues().await?;
        let copied = listed.iter().filter(|queue| queue.skip_reason().is_none());
        self.migrated.lock().extend(copied.map(SourceQueue::key));
        if !self.is_aborting() && self.rounds.is_multiple_of(ROUNDS_PER_COPY) {
            self.copier
                .copy(
                    self.node,
                    self.host,
                    &definitions::read(&self.source, &listed).await?,
                )
                .await?;
        }
        self.rounds = self.rounds.wrapping_add(1);
        self.mark_ended_sessions(&mut listed);
        let record_of = |queue: &SourceQueue| {
            let record = queue.local_record(self.node);
            record.filter(|_| queue.skip_reason().is_none())
        };
        let records: Vec<_> = listed.iter().map(record_of).collect();
        let existing: Vec<_> = records.iter().flatten().cloned().collect();
        let mut stats = self
            .host
            .queue_stats(&existing)
            .await
            .ok_or("a queue in this cluster is unavailable")?
            .into_iter();
        self.forget_deleted(&listed).await?;
        let (mut is_quiet, context) = (true, self.queue_context());
        for (queue, record) in listed.iter().zip(&records) {
            let local = record
                .as_ref()
                .and_then(|record| Some((record, stats.next()?)));
            let job = self.queues.entry(queue.key()).or_default();
            let updated = job
                .update(&context, (queue, self.source.is_ordered(queue)), local)
                .await;
            is_quiet &= updated == Ok(true);
            if let Err(error) = updated {
                job.status.state = QueueState::Failed(error);
            }
        }
        is_quiet &= !self.has_held_messages().await?;
        self.count_clients_and_delayed(&listed, connections).await?;
        if !self.status.clients.is_empty() {
            self.clients_seen_at = Instant::now();
        }
        self.clientless_for = self.clients_seen_at.elapsed();
        self.assign_bridges(&listed, connections).await;
        self.renew_waiting_queues(connections).await;
        let has_no_delayed = self.status.delayed == 0 && self.status.uncounted_nodes.is_empty();
        if !(is_quiet && self.status.clients.is_empty() && has_no_delayed) {
            self.quiet_since = None;
            return Ok(());
        }
        let quiet_period = self.source.request.quiet_period;
        if self.quiet_since.is_none() {
            let period_ms = quiet_period.saturating_mul(1000);
            self.status.ends_at = Some(WallClock.now().0.saturating_add(period_ms));
        }
        let quiet_for = self.quiet_since.get_or_insert_with(Instant::now).elapsed();
        if quiet_for.as_secs() >= quiet_period {
            self.end(&listed, connections).await?;
        }
        Ok(())
    }

    /// Marks the queues whose clients have ended their sessions in this cluster, so that their messages stay at the source. A later session
    /// of the same client has a queue with another ID.
    fn mark_ended_sessions(&mut self, listed: &mut [SourceQueue]) {
        for queue in listed {
            let key = queue.key();
            if !is_session_queue(&key.1) || queue.skip_reason().is_some() {
                continue;
            }
            let id = queue.local_record(self.node).map(|record| record.id.0);
            let copied = &mut self.queues.entry(key).or_default().status.session_queue_id;
            *copied = copied.or(id);
            if *copied != id {
                queue.mark_ended_here();
            }
        }
    }

    /// Updates the status with what remains on the side that is being left, apart from the queues.
    async fn count_clients_and_delayed(
        &mut self,
        listed: &[SourceQueue],
        connections: &SourceConnections,
    ) -> Result<(), String> {
        if self.is_aborting() {
            (self.status.clients, self.status.delayed) =
                (self.host.clients().await, self.delayed_here().await?);
            self.status.uncounted_nodes.clear();
            return Ok(());
        }
        let clients = self.source.clients(connections.open()).await?;
        let mut delayed = self.source.delayed_messages(listed).await?;
        delayed
            .uncounted_nodes
            .retain(|_| !self.source.request.no_delayed_messages);
        self.status.clients = clients.iter().map(describe_client).collect();
        (self.status.delayed, self.status.uncounted_nodes) =
            (delayed.counted, delayed.uncounted_nodes);
        Ok(())
    }

    /// Stops the work for queues that the source no longer has. Their counts stay in the report.
    async fn forget_deleted(&mut self, listed: &[SourceQueue]) -> Result<(), String> {
        let listed: std::collections::BTreeSet<_> = listed.iter().map(SourceQueue::key).collect();
        self.queues.retain(|key, queue| {
            listed.contains(key) || !matches!(queue.status.state, QueueState::Skipped(_))
        });
        for (key, queue) in self
            .queues
            .iter_mut()
            .filter(|(key, _)| !listed.contains(*key))
        {
            (queue.need, queue.status.state) = (BridgeNeed::None, QueueState::Deleted);
            queue.status.source.consumers = 0;
            queue.hold.release_by_name(self.node, key).await?;
        }
        Ok(())
    }
}
