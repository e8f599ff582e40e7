//! Raft metrics under RabbitMQ's names (those of 4.2, and older ones that dashboards still query), and Leveret's own metrics for broker
//! sets, pipes, leases, logs and the controller.
//!
//! RabbitMQ has a Raft group per queue, while a broker set is one group for many queues. Each series has a `set` label, and the set's name
//! as its `queue` label, by which the Raft dashboard groups. The number of series is proportional to the node's replicas.

use super::MetricsState;
use super::text::{LEVERET_PREFIX, Metric, MetricsWriter, labels};
use leveret_api_types::sets::DiskBytes;
use leveret_base::SetId;
use leveret_control::{Group, GroupMetrics, MemberProgress, SetHandle};
use leveret_queue::set::SetTotals;

struct Replica {
    set: String,
    group: Group,
    metrics: GroupMetrics,
    latency: f64,
}

fn replicas(state: &MetricsState) -> Vec<Replica> {
    let cluster = &state.node.cluster;
    let topology = (SetId::TOPOLOGY, cluster.topology_group().clone(), None);
    let sets = cluster.sets().filter_map(|(set, handle)| {
        let group = handle.group()?;
        Some((set, group, Some(handle.outbox().latency())))
    });
    std::iter::once(topology)
        .chain(sets)
        .map(|(set, group, latency)| Replica {
            set: set.0.to_string(),
            metrics: group.metrics(),
            latency: latency.map_or(0.0, |latency| latency.last.as_secs_f64()),
            group,
        })
        .collect()
}

const RABBITMQ_METRICS: &[Metric<Replica, f64>] = &[
    ("raft_term_total", "Current Raft term number", term),
    ("raft_term", "Current Raft term number", term),
    ("raft_commit_index", "Raft commit index", committed),
    ("raft_log_commit_index", "Raft log commit index", committed),
    ("raft_last_written_index", "Raft last written index", last),
    (
        "raft_log_last_written_index",
        "Raft log last written index",
        last,
    ),
    ("raft_snapshot_index", "Raft snapshot index", snapshot),
    (
        "raft_log_snapshot_index",
        "Raft log snapshot index",
        snapshot,
    ),
    ("raft_last_applied", "Raft last applied index", applied),
    (
        "raft_log_last_applied_index",
        "Raft log last applied index",
        applied,
    ),
    (
        "raft_commit_latency_seconds",
        "Time from sending the latest batch of commands until this node applied it",
        |replica| replica.latency,
    ),
    (
        "raft_entry_commit_latency_seconds",
        "Time taken to commit the latest log entry",
        |replica| replica.latency,
    ),
];

/// Writes the Raft metrics under RabbitMQ's names. The aggregated form adds the maximum commit latency.
pub fn write_rabbitmq_metrics(text: &mut MetricsWriter, state: &MetricsState, per_object: bool) {
    let replicas = replicas(state);
    let rows = replicas.iter().map(|replica| {
        let queue = match replica.set.as_str() {
            "0" => "topology".to_owned(),
            set => format!("set {set}"),
        };
        let labels = labels(&[("set", &replica.set), ("vhost", ""), ("queue", &queue)]);
        (labels, replica)
    });
    text.families(None, RABBITMQ_METRICS, rows);
    if !per_object {
        let slowest = replicas.iter().map(|replica| replica.latency);
        let slowest = slowest.fold(0.0, f64::max);
        let help = "Commit latency of the slowest broker set";
        text.family("raft_max_commit_latency_seconds", help);
        text.sample("ra_system=\"quorum_queues\"", slowest);
    }
}

fn term(replica: &Replica) -> f64 {
    replica.metrics.term as f64
}

fn committed(replica: &Replica) -> f64 {
    replica.metrics.committed.unwrap_or(0) as f64
}

fn last(replica: &Replica) -> f64 {
    replica.metrics.last_log.unwrap_or(0) as f64
}

fn snapshot(replica: &Replica) -> f64 {
    replica.metrics.snapshot.unwrap_or(0) as f64
}

fn applied(replica: &Replica) -> f64 {
    replica.metrics.applied.unwrap_or(0) as f64
}

const LEVERET_METRICS: &[Metric<Replica, u64>] = &[
    ("set_leading", "1 if this node leads the broker set", |r| {
        u64::from(r.group.is_leader())
    }),
    (
        "set_leader",
        "Id of the node that leads the broker set",
        |r| r.metrics.leader.map_or(0, |node| node.0),
    ),
    (
        "set_quiet",
        "1 if the replica is idle and exchanges no Raft heartbeats",
        |r| u64::from(r.group.is_quiet()),
    ),
    ("set_term", "Raft term of the replica", |r| r.metrics.term),
    (
        "set_applied",
        "Index of the last log entry that the replica has applied",
        |r| r.metrics.applied.unwrap_or(0),
    ),
    ("set_proposals", "Proposals not yet applied", |r| {
        r.metrics.proposals_in_flight as u64
    }),
    ("log_writes_total", "Writes to the broker set's log", |r| {
        r.metrics.log.writes
    }),
    (
        "log_written_bytes_total",
        "Bytes written to the broker set's log",
        |r| r.metrics.log.bytes_written,
    ),
    (
        "log_tail_hits_total",
        "Entries read from the tail cache",
        |r| r.metrics.log.tail_hits,
    ),
    (
        "log_read_hits_total",
        "Entries read from the read cache",
        |r| r.metrics.log.read_hits,
    ),
    ("log_disk_reads_total", "Entries read from the disk", |r| {
        r.metrics.log.disk_reads
    }),
    (
        "log_queued_bytes",
        "Bytes waiting to be written to the log",
        |r| r.metrics.log.queued_bytes,
    ),
    (
        "log_purged_index",
        "Index of the last purged log entry",
        |r| r.metrics.purged.unwrap_or(0),
    ),
];

/// Writes Leveret's own metrics.
pub fn write_leveret_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let replicas = replicas(state);
    let rows = replicas
        .iter()
        .map(|one| (labels(&[("set", &one.set)]), one));
    text.families(LEVERET_PREFIX, LEVERET_METRICS, rows);
    syncs(text, &replicas);
    disks(text, state);
    members(text, state);
    pipes(text, state);
    leases(text, state);
    controller(text, state);
    let help = "Requests, responses and stream messages sent to other nodes";
    text.raw_single(
        "leveret_cluster_messages_sent_total",
        help,
        leveret_control::peer::messages_sent(),
    );
}

/// Writes the disk space of this node's replicas of broker sets.
fn disks(text: &mut MetricsWriter, state: &MetricsState) {
    const DISK: &[Metric<DiskBytes, u64>] = &[
        (
            "set_disk_live_bytes",
            "Disk space that the replica's live messages take",
            |bytes| bytes.live,
        ),
        (
            "set_disk_reclaimable_bytes",
            "Disk space of the replica's consumed, expired and purged messages",
            |bytes| bytes.reclaimable,
        ),
        (
            "set_disk_bytes",
            "Size of the replica's segments and block files",
            |bytes| bytes.total,
        ),
    ];
    let sets = state.node.cluster.sets();
    let rows = sets
        .filter_map(|(set, handle)| Some((label(set), state.api.disk_usages.of(handle)?.bytes)));
    text.families(LEVERET_PREFIX, DISK, rows);
}

/// Writes the histogram of the logs' group commit durations.
fn syncs(text: &mut MetricsWriter, replicas: &[Replica]) {
    let name = "leveret_log_sync_seconds";
    text.append(&format!(
        "# HELP {name} Duration of a log write and its fsync\n# TYPE {name} histogram\n"
    ));
    for Replica { set, metrics, .. } in replicas {
        let (log, mut count) = (&metrics.log, 0);
        for (bound, bucket_count) in log.sync_bounds().iter().zip(&log.sync_micros) {
            count += bucket_count;
            let bound = *bound as f64 / 1e6;
            text.append(&format!(
                "{name}_bucket{{set=\"{set}\",le=\"{bound}\"}} {count}\n"
            ));
        }
        let count: u64 = log.sync_micros.iter().sum();
        let sum = log.sync_micros_sum as f64 / 1e6;
        text.append(&format!(
            "{name}_bucket{{set=\"{set}\",le=\"+Inf\"}} {count}\n\
             {name}_sum{{set=\"{set}\"}} {sum}\n{name}_count{{set=\"{set}\"}} {count}\n"
        ));
    }
}

/// Writes each member's replication lag and time since last contact, for the broker sets that this node leads.
fn members(text: &mut MetricsWriter, state: &MetricsState) {
    let replicas: Vec<_> = state.node.cluster.reports().replicas().collect();
    let members = || {
        let all = replicas.iter();
        all.flat_map(|one| one.progress.iter().map(|member| (one.set, member)))
    };
    let labels = |set: SetId, member: &MemberProgress| {
        let (set, node) = (set.to_string(), member.node.to_string());
        labels(&[("set", &set), ("node", &node)])
    };
    let help = "Replication lag of a replica, in log entries";
    text.raw_family("leveret_set_lag_entries", help);
    for (set, member) in members() {
        text.sample(&labels(set, member), member.behind);
    }
    let help = "Milliseconds since the leader last heard from a replica";
    text.raw_family("leveret_set_last_contact_ms", help);
    for (set, member) in members() {
        if let Some(since_last_contact) = member.silent {
            text.sample(&labels(set, member), since_last_contact.as_millis());
        }
    }
}

fn label(set: SetId) -> String {
    let set = match set.is_local() {
        true => "local".to_owned(),
        false => set.to_string(),
    };
    labels(&[("set", &set)])
}

/// Writes the metrics of this node's pipes to its broker sets.
fn pipes(text: &mut MetricsWriter, state: &MetricsState) {
    const PIPES: &[Metric<SetHandle, f64>] = &[
        (
            "pipe_waiting_bytes",
            "Bytes waiting in this node's command pipeline to the broker set",
            |handle| handle.outbox().depth().0 as f64,
        ),
        (
            "pipe_in_flight",
            "Entries proposed and not applied",
            |handle| handle.outbox().depth().1 as f64,
        ),
        (
            "pipe_batches_total",
            "Command batches from this node that were applied",
            |handle| handle.outbox().latency().batches as f64,
        ),
        (
            "pipe_batch_seconds_total",
            "Total time from sending command batches until this node applied them",
            |handle| handle.outbox().latency().sum.as_secs_f64(),
        ),
    ];
    let sets = state.node.cluster.sets();
    let rows = sets.map(|(set, handle)| (label(set), handle));
    text.families(LEVERET_PREFIX, PIPES, rows);
}

/// Writes the totals of this node's state machines, which are the same on every replica of a broker set.
fn leases(text: &mut MetricsWriter, state: &MetricsState) {
    const TOTALS: &[Metric<SetTotals, u64>] = &[
        (
            "set_messages_ready",
            "Ready messages in the broker set",
            |totals| totals.ready,
        ),
        (
            "set_leases",
            "Unacknowledged messages in the broker set",
            |totals| totals.unsettled,
        ),
        (
            "set_leases_expired_total",
            "Deliveries whose visibility or consumer timeout expired, and push retries",
            |totals| totals.leases_expired,
        ),
        (
            "set_late_settles_total",
            "Acknowledgements and rejections that arrived after the delivery's lease had ended",
            |totals| totals.late_settles,
        ),
        (
            "set_refused_total",
            "Publishes refused by a length limit",
            |totals| totals.refused,
        ),
    ];
    let totals = state.node.cluster.sets().filter_map(|(set, handle)| {
        let totals = handle.with(|replica| replica.machine().totals())?;
        Some((label(set), totals))
    });
    text.families(LEVERET_PREFIX, TOTALS, totals);
    let help = "Dead letters, due messages of delayed exchanges and committed publishes that wait to be forwarded";
    text.raw_family("leveret_set_messages_outgoing", help);
    for (set, handle) in state.node.cluster.sets() {
        if let Some(count) = handle.with(|replica| replica.machine().lists().count_outgoing()) {
            text.sample(&label(set), count);
        }
    }
    let help = "Deliveries whose visibility or consumer timeout expired, without push retries";
    text.raw_family("leveret_set_consumer_timeouts_total", help);
    for (set, count) in state.consumer_timeouts.update(&state.node) {
        text.sample(&label(set), count);
    }
}

/// Writes the cluster metrics that come from the topology.
fn controller(text: &mut MetricsWriter, state: &MetricsState) {
    let cluster = &state.node.cluster;
    let help = "Queues with a partition in the broker set";
    text.raw_family("leveret_set_queues", help);
    let (sets, nodes, draining) = cluster.topology().read(|topology| {
        let sets = topology.members().sets();
        let sets: Vec<_> = sets
            .map(|set| {
                (
                    label(set.id),
                    leveret_control::listed_queues_in(topology, set.id),
                )
            })
            .collect();
        (
            sets,
            topology.members().nodes().count(),
            topology.queue_table().draining().count(),
        )
    });
    for (label, queues) in &sets {
        text.sample(label, queues);
    }
    for (name, help, value) in [
        ("leveret_nodes", "Members of the cluster", nodes),
        (
            "leveret_queues_moving",
            "Queues that are being moved to another broker set",
            draining,
        ),
        (
            "leveret_controller",
            "1 if this node leads the topology and runs the controller",
            usize::from(cluster.topology_group().is_leader()),
        ),
    ] {
        text.raw_single(name, help, value);
    }
}
