//! Coordinates a migration on the topology's leader. Each round reads the source, copies definitions, starts the bridges that are needed,
//! stores the status, and ends the migration once one side has had no messages and no clients for the quiet period.

mod end;
mod expiry;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use leveret_api_types::migration::{
    MigratedQueue, MigrationPhase, MigrationRequest, MigrationStatus, SideCounts,
};
use leveret_base::{Clock, WallClock};
use leveret_core::{Broker, QueueStats};
use leveret_endpoint::BrokerUri;
use leveret_topology::QueueRecord;

use super::MigrationHost;
use super::bridge::{self, BridgeHandle, BridgePlan, BridgeProgress, Direction};
use super::definitions::{self, DefinitionCopier};
use super::hold::{self, Hold};
use super::record::{self, JobRecord};
use super::room::LengthLimits;
use super::source::{QueueKey, Source, SourceQueue, describe_client};
use expiry::MigratedQueues;

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Each this many queues lengthen a round by [`ROUND_INTERVAL`], because listing them costs the source time.
const QUEUES_PER_INTERVAL: usize = 100;
const ROUNDS_PER_COPY: u32 = 6;
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The time until a node tries again to open a request that it could not open, for example because a CA file is missing.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Each bridge has a connection. Above this many queues, only those with recent messages have a bridge.
const ALWAYS_BRIDGED_MAX: usize = 200;
const BRIDGES_MAX: usize = 500;
/// An ordered queue counts as having no publishers at the source after this time without a message, or after the quiet period.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The prefetch is lowered for large messages, so that a bridge holds at most about this many bytes.
const PREFETCH_BYTES: u64 = 64 << 20;

#[derive(Default)]
struct QueueJob {
    status: MigratedQueue,
    bridge: Option<BridgeHandle>,
    hold: Hold,
    /// Whether a count over AMQP has found messages that the source's management API did not report.
    has_unlisted_messages: bool,
}

struct Job<'a> {
    node: &'a Arc<Broker>,
    host: &'a dyn MigrationHost,
    request: MigrationRequest,
    source: Source,
    uri: Option<BrokerUri>,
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
        .filter(|queue| !queue.state.starts_with("skipped"))
        .map(|queue| (queue.vhost.clone(), queue.name.clone()));
    let migrated = MigratedQueues::new(migrated.collect());
    let opened = record
        .request(node)
        .and_then(|request| Ok((Source::new(node, &request)?, request)));
    let (source, request) = match opened {
        Ok(opened) => opened,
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
            QueueJob {
                status: queue.clone(),
                ..QueueJob::default()
            },
        )
    });
    let (queues, copier) = (queues.collect(), DefinitionCopier::resume(node, &status));
    let mut job = Job {
        node,
        host,
        request,
        source,
        uri: None,
        copier,
        queues,
        migrated: &migrated,
        status,
        rounds: 0,
        quiet_since: None,
    };
    let lost = async {
        while node.leads_topology() && JobRecord::read(node).as_ref() == Some(record) {
            sleep(OWNER_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = job.run() => return,
        () = lost => {}
        never = expiry::keep_queues_alive(node, &migrated) => match never {},
        () = node.supervisor.stopping() => return,
    }
    if node.leads_topology() {
        // The next job continues these counts.
        job.stop_bridges().await;
        drop(job.store_status().await);
    }
}

impl Job<'_> {
    fn is_aborting(&self) -> bool {
        self.status.phase == MigrationPhase::Aborting
    }

    async fn run(&mut self) {
        loop {
            let error = self.round().await.err();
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

    async fn store_status(&mut self) -> Result<(), String> {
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
        if record::status(self.node).as_ref() != Some(&self.status) {
            record::store_status(self.node, &self.status).await?;
        }
        for queue in self.queues.values() {
            queue
                .bridge
                .iter()
                .for_each(|bridge| bridge.progress.lock().stored_offset = queue.status.next_offset);
        }
        Ok(())
    }

    /// Returns whether every bridge has closed its connections, so that it holds no more messages.
    async fn stop_bridges(&mut self) -> bool {
        let (is_aborting, mut are_closed) = (self.is_aborting(), true);
        let stopping: Vec<_> = self
            .queues
            .values_mut()
            .map(|queue| {
                (
                    queue.bridge.take().map(BridgeHandle::stop),
                    queue.hold.stop(),
                )
            })
            .collect();
        for (queue, (bridge, held)) in self.queues.values_mut().zip(stopping) {
            if let Some(bridge) = bridge {
                let mut progress = bridge.join().await;
                are_closed &= progress.is_closed;
                queue.add_counts(&mut progress, is_aborting);
            }
            if let Some(held) = held {
                are_closed &= held.join().await.is_closed;
            }
        }
        are_closed
    }

    async fn round(&mut self) -> Result<(), String> {
        if self.status.phase.has_ended() {
            return Ok(());
        }
        hold::unblock_all(self.node).await?;
        self.copier.begin(self.node).await?;
        let uri = match &self.uri {
            Some(uri) => uri.clone(),
            None => self.uri.insert(self.source.amqp_uri().await?).clone(),
        };
        let listed = self.source.queues().await?;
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
        let record_of = |queue: &SourceQueue| {
            let (vhost, name) = queue.key();
            self.node
                .topology()
                .read(|topology| topology.queue(&vhost, &name).cloned())
                .filter(|_| queue.skip_reason().is_none())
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
        let mut is_quiet = true;
        for (queue, record) in listed.iter().zip(&records) {
            let local = record
                .as_ref()
                .and_then(|record| Some((record, stats.next()?)));
            is_quiet &= self.update_queue(queue, local, &uri, listed.len()).await?;
        }
        is_quiet &= !self.has_held_messages().await?;
        (self.status.clients, self.status.delayed) = match self.is_aborting() {
            true => (self.host.clients().await, self.delayed_here().await?),
            false => (
                self.source
                    .clients()
                    .await?
                    .iter()
                    .map(describe_client)
                    .collect(),
                self.source.delayed_messages(&listed).await?,
            ),
        };
        if !(is_quiet && self.status.clients.is_empty() && self.status.delayed == 0) {
            self.quiet_since = None;
            return Ok(());
        }
        if self.quiet_since.is_none() {
            self.status.ends_at = Some(
                WallClock
                    .now()
                    .0
                    .saturating_add(self.request.quiet_period.saturating_mul(1000)),
            );
        }
        if self
            .quiet_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            .as_secs()
            >= self.request.quiet_period
        {
            self.end(&listed, &uri).await?;
        }
        Ok(())
    }

    /// Stops the work for queues that the source no longer has. Their counts stay in the report.
    async fn forget_deleted(&mut self, listed: &[SourceQueue]) -> Result<(), String> {
        let listed: std::collections::BTreeSet<_> = listed.iter().map(SourceQueue::key).collect();
        self.queues.retain(|key, queue| {
            listed.contains(key) || !queue.status.state.starts_with("skipped")
        });
        for (key, queue) in self
            .queues
            .iter_mut()
            .filter(|(key, _)| !listed.contains(*key))
        {
            (queue.bridge, queue.status.source, queue.status.state) = (
                None,
                SideCounts::default(),
                "deleted at the source".to_owned(),
            );
            queue.hold.release_by_name(self.node, key).await?;
        }
        Ok(())
    }

    /// Starts or stops a queue's bridge and hold. Returns whether nothing remains to be moved.
    async fn update_queue(
        &mut self,
        listed: &SourceQueue,
        local: Option<(&QueueRecord, QueueStats)>,
        uri: &BrokerUri,
        all: usize,
    ) -> Result<bool, String> {
        let (key, is_aborting) = (listed.key(), self.is_aborting());
        let bridges = self
            .queues
            .values()
            .filter(|queue| queue.bridge.is_some())
            .take(BRIDGES_MAX)
            .count();
        let queue = self.queues.entry(key.clone()).or_default();
        (queue.status.vhost, queue.status.name, queue.status.source) =
            (key.0.clone(), key.1.clone(), listed.counts());
        let at_source = queue.status.source.ready + queue.status.source.unacknowledged;
        let Some((record, stats)) = local else {
            queue.status.state = listed
                .skip_reason()
                .map_or("not in this cluster".to_owned(), |reason| {
                    format!("skipped: {reason}")
                });
            queue.hold.release_by_name(self.node, &key).await?;
            return Ok(listed.skip_reason().is_some() || is_aborting || at_source == 0);
        };
        let ready = stats.ready + stats.delayed + stats.dead_letters;
        queue.status.here = SideCounts {
            ready,
            unacknowledged: stats.unsettled,
            consumers: stats.consumers.into(),
        };
        if listed.is_stream() && (is_aborting || !self.request.streams) {
            "stream: not copied".clone_into(&mut queue.status.state);
            queue.hold.release(self.node, record).await?;
            return Ok(true);
        }
        let is_ordered = listed.has("single-active-consumer")
            || self
                .source
                .ordered
                .as_ref()
                .is_some_and(|pattern| pattern.search(&key.1));
        let is_ordered = is_ordered || listed.is_stream();
        let remaining = if is_aborting {
            ready + stats.unsettled
        } else {
            at_source.max(queue.has_unlisted_messages.into())
        };
        let idle_after = IDLE_AFTER.min(Duration::from_secs(self.request.quiet_period.max(1)));
        let progress = queue
            .bridge
            .as_ref()
            .map(|bridge| bridge.progress.lock().clone());
        let is_idle = |progress: &BridgeProgress| {
            progress.counts.is_some()
                && progress
                    .last_active
                    .is_none_or(|at| at.elapsed() >= idle_after)
        };
        let is_idle = progress.as_ref().map_or(
            remaining == 0 && (is_aborting || queue.status.source.consumers == 0),
            is_idle,
        );
        let needs_bridge = all <= ALWAYS_BRIDGED_MAX
            || listed.is_stream()
            || if progress.is_some() {
                !is_idle
            } else {
                remaining > 0
            };
        let mut held = 0;
        if is_ordered && !is_aborting && !is_idle {
            let has_backlog = progress.as_ref().is_none_or(|progress| {
                progress
                    .counts
                    .as_ref()
                    .is_some_and(|counts| counts.ready > 0)
            });
            if has_backlog || !queue.hold.is_released(self.node, record) {
                queue.hold.begin(self.node, record).await?;
                held = 1;
            }
        } else if progress.is_some() || !needs_bridge {
            held = queue.hold.release(self.node, record).await?;
        }
        if !needs_bridge {
            queue.take_counts(is_aborting);
            (queue.bridge, queue.status.state) = (None, "idle".to_owned());
            return Ok(held == 0);
        }
        let Some(progress) = progress else {
            "waiting for a connection".clone_into(&mut queue.status.state);
            if bridges < BRIDGES_MAX {
                let mean_size = listed.number("message_bytes") / at_source.max(1);
                let plan = BridgePlan {
                    queue: key,
                    direction: if is_aborting {
                        Direction::Back(uri.clone())
                    } else {
                        Direction::In(uri.clone())
                    },
                    prefetch: (PREFETCH_BYTES / mean_size.max(1)).clamp(1, 1000) as u16,
                    waits_for_consumers: is_ordered,
                    has_dead_letter_exchange: listed.has("dead-letter-exchange"),
                    source_limits: LengthLimits::at_source(listed),
                    stream: listed.is_stream().then_some(
                        u128::from(self.status.started_at) << 64 | u128::from(record.id.0),
                    ),
                };
                let MigratedQueue {
                    offset_difference,
                    next_offset,
                    next_message_bytes,
                    waits_for_expiry,
                    ..
                } = queue.status;
                // Finding these two out again would cost the source's messages another delivery.
                let is_delay_queue = listed.is_delay_queue() || (waits_for_expiry && !is_aborting);
                let next_message_bytes = next_message_bytes.filter(|_| !is_aborting);
                let progress = BridgeProgress {
                    is_delay_queue,
                    next_message_bytes,
                    offset_difference,
                    next_offset,
                    stored_offset: next_offset,
                    ..BridgeProgress::default()
                };
                queue.bridge = Some(bridge::start(self.node, plan, progress));
                queue.has_unlisted_messages = false;
            }
            return Ok(false);
        };
        queue.status.state = if held > 0 {
            format!("{}; new publishes are held", progress.state)
        } else {
            progress.state
        };
        let Some(counts) = progress.counts else {
            return Ok(false);
        };
        let leaving = if is_aborting {
            &mut queue.status.here
        } else {
            &mut queue.status.source
        };
        leaving.consumers = counts.consumers;
        if !listed.is_stream() && !is_aborting {
            // The bridge's counts are newer than the management API's.
            leaving.ready = counts.ready;
            leaving.unacknowledged = if counts.consumers == 0 {
                progress.pending
            } else {
                leaving.unacknowledged
            };
        }
        let is_empty = progress.pending == 0
            && (listed.is_stream() || leaving.ready + leaving.unacknowledged == 0);
        let has_moved = progress.moved > 0
            || progress
                .last_active
                .is_some_and(|at| at.elapsed() < ROUND_INTERVAL && counts.consumers == 0);
        Ok(is_empty && held == 0 && !has_moved)
    }
}

impl QueueJob {
    fn take_counts(&mut self, is_aborting: bool) {
        if let Some(progress) = self
            .bridge
            .as_ref()
            .map(|bridge| Arc::clone(&bridge.progress))
        {
            self.add_counts(&mut progress.lock(), is_aborting);
        }
    }

    fn add_counts(&mut self, progress: &mut BridgeProgress, is_aborting: bool) {
        let status = &mut self.status;
        *if is_aborting {
            &mut status.returned
        } else {
            &mut status.moved
        } += std::mem::take(&mut progress.moved);
        status.redelivered += std::mem::take(&mut progress.redelivered);
        (status.offset_difference, status.next_offset) =
            (progress.offset_difference, progress.next_offset);
        if !is_aborting {
            (status.next_message_bytes, status.waits_for_expiry) =
                (progress.next_message_bytes, progress.is_delay_queue);
        }
    }
}
