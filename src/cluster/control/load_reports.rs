//! Sends this node's [load reports](crate::load) to the controller.

mod sampler;

use self::sampler::Sampler;
use crate::load::SAMPLES_PER_WINDOW;
use crate::sets::Cluster;
use leveret_replication::load_report::LoadReport;
use std::sync::Arc;
use tokio::time::Instant;

/// Reports to the controller until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let monitor = cluster.load();
    let mut sampler = Sampler::new(Instant::now());
    let sample_interval = cluster.options().balance.window / SAMPLES_PER_WINDOW;
    loop {
        let next = Instant::now() + monitor.time_to_next_report();
        monitor.advance_history();
        let blocked = cluster
            .table()
            .outboxes()
            .filter(|(_, outbox)| !outbox.has_room());
        let report = LoadReport {
            node: cluster.node(),
            resources: monitor.resources(),
            leads: cluster.led_sets(),
            sample: sampler.sample_if_due(&cluster, sample_interval),
            last_decision: monitor.last_decision(),
            disk_times: sampler.disk_times.clone(),
            blocked_by: blocked.map(|(set, _)| set).collect(),
        };
        monitor.send_report(report).await;
        drop(tokio::time::timeout_at(next, monitor.alarms_changed()).await);
    }
}
