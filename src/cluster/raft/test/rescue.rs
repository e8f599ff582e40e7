//! Tests recovery after two of three replicas are permanently lost.

use std::sync::Arc;

use super::super::{NoPeersTransport, rescue};
use super::three::{TestNetwork, leader, start_three};
use super::{payload, start};
use leveret_base::NodeId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_continues_alone_with_all_its_entries() {
    let wires = TestNetwork::default();
    let mut nodes = start_three(&wires).await;
    let leader_at = leader(&nodes).await;
    let mut last = 0;
    for number in 0..50 {
        let receipt = nodes[leader_at].group.propose(payload(number)).unwrap();
        last = receipt.await.unwrap().index;
    }
    let survivor = nodes.remove((leader_at + 1) % 3);
    survivor.group.wait_applied(last).await.unwrap();
    let before = survivor.machine.lock().fingerprint();
    for node in nodes.iter().chain([&survivor]) {
        wires.disconnect(node.options.node);
        node.group.raft().shutdown().await.unwrap();
    }
    let log = survivor.group.log().clone();
    drop(survivor.group);
    let mut group_options = survivor.options.clone();
    group_options.transport = Arc::new(NoPeersTransport);
    let rescued = tokio::task::spawn_blocking(move || {
        log.close().unwrap();
        drop(log);
        // Run it twice, because an operator may repeat the command.
        rescue(&group_options, "here").unwrap();
        (rescue(&group_options, "here").unwrap(), group_options)
    });
    let (rescued, group_options) = rescued.await.unwrap();
    assert!(rescued > last);
    let (group, machine) = start(group_options).await;
    assert!(group.is_leader());
    assert_eq!(machine.lock().fingerprint(), before);
    let voters = group.members().voters;
    assert_eq!(voters.into_keys().collect::<Vec<NodeId>>(), [group.node()]);
    group.propose(payload(50)).unwrap().await.unwrap();
    group.shutdown().await.unwrap();
}
