//! Two of three are lost for good.

use std::sync::Arc;

use super::super::{Alone, rescue};
use super::three::{Wires, leader, three};
use super::{payload, start};
use leveret_base::NodeId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_goes_on_alone_with_all_that_it_had() {
    let wires = Wires::default();
    let mut nodes = three(&wires).await;
    let lead = leader(&nodes).await;
    let mut last = 0;
    for number in 0..50 {
        let receipt = nodes[lead].group.propose(payload(number)).unwrap();
        last = receipt.await.unwrap().index;
    }
    let survivor = nodes.remove((lead + 1) % 3);
    survivor.group.wait_applied(last).await.unwrap();
    let before = survivor.machine.lock().standing();
    for node in nodes.iter().chain([&survivor]) {
        wires.part(node.options.node);
        node.group.raft().shutdown().await.unwrap();
    }
    let log = survivor.group.log().clone();
    drop(survivor.group);
    let mut rule = survivor.options.clone();
    rule.transport = Arc::new(Alone);
    let had = tokio::task::spawn_blocking(move || {
        log.close().unwrap();
        drop(log);
        // Twice: an operator who is not sure does it again.
        rescue(&rule, "here").unwrap();
        (rescue(&rule, "here").unwrap(), rule)
    });
    let (had, rule) = had.await.unwrap();
    assert!(had > last);
    let (group, machine) = start(rule).await;
    assert!(group.is_leader());
    assert_eq!(machine.lock().standing(), before);
    let voters = group.members().voters;
    assert_eq!(voters.into_keys().collect::<Vec<NodeId>>(), [group.node()]);
    group.propose(payload(50)).unwrap().await.unwrap();
    group.shutdown().await.unwrap();
}
