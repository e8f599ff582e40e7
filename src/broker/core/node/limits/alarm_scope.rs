//! Exchanges alarms and resource use with the controller, and tells the alarms which broker sets each node belongs to.

use std::sync::Arc;
use std::time::Duration;

use leveret_control::Cluster;

use crate::node::limits::alarm::{Alarm, Alarms, SetMembers};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub async fn follow_cluster(cluster: Arc<Cluster>, alarms: Arc<Alarms>) {
    let (mut measured, mut version) = (alarms.subscribe_to_resources(), None);
    loop {
        cluster.load().set_resources(*measured.borrow_and_update());
        if version.replace(cluster.topology().version()) != version {
            alarms.set_members(set_members(&cluster));
        }
        if let Some(load) = cluster.load().summary() {
            let others = cluster
                .other_nodes()
                .into_iter()
                .filter_map(|(node, name, _)| {
                    let resources = load.node(node)?;
                    let (memory, disk) = (resources.memory_alarm, resources.disk_alarm);
                    Some((
                        name,
                        Alarm {
                            memory,
                            disk,
                            apart: false,
                        },
                    ))
                });
            alarms.set_remote(others.collect());
        }
        tokio::select! {
            _ = measured.changed() => {}
            _ = tokio::time::timeout(REFRESH_INTERVAL * 2, cluster.load().summary_updated()) => {}
        }
    }
}

fn set_members(cluster: &Cluster) -> SetMembers {
    cluster.topology().read(|topology| {
        let name = |node| {
            (node != cluster.node()).then(|| {
                topology
                    .members()
                    .node(node)
                    .map(|record| record.name.clone())
                    .unwrap_or_default()
            })
        };
        let sets = topology.members().sets();
        sets.map(|set| (set.id, set.members.iter().copied().map(name).collect()))
            .collect()
    })
}
