//! Tests that a transfer leaves out what the replica has already.

use super::*;

/// The bytes of the test machine's state, which every transfer carries.
const STATE: usize = 1_250_000;
const LARGE_BODY: usize = 100_000;

async fn publish_large(leader_node: &Node, bodies: &mut Bodies, numbers: Range<u64>) -> u64 {
    for number in numbers {
        let payload = body(number, LARGE_BODY);
        let receipt = leader_node.group.propose(payload.clone()).unwrap();
        bodies.insert(receipt.await.unwrap().index, payload);
    }
    *bodies.keys().last().unwrap()
}

/// Takes a snapshot on each node, and waits until none has entry `index` in its Raft log.
async fn purge(nodes: &[Node], index: u64) {
    for node in nodes {
        node.group.wait_applied(index).await.unwrap();
        node.group.snapshot_now().await.unwrap();
        crate::test::wait_until(|| node.group.metrics().purged >= Some(index)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_replica_fetches_only_the_messages_that_it_has_missed() {
    let (wires, mut bodies) = (TestNetwork::default(), Bodies::new());
    let nodes = start_two(&wires).await;
    let leader_node = leader(&nodes).await;
    let dir = tempfile::tempdir().unwrap();
    let third = join(&wires, small_segment_options(&wires, &dir, 3), dir).await;
    let last = publish_large(leader_node, &mut bodies, 0..100).await;
    third.group.wait_applied(last).await.unwrap();
    third.group.snapshot_now().await.unwrap();
    wires.disconnect(NodeId(3));
    kill(third.group).await;

    let last = publish_large(leader_node, &mut bodies, 100..110).await;
    purge(&nodes, last).await;
    wires.snapshot_bytes.store(0, Ordering::Relaxed);
    for _restart in 0..2 {
        let (group, machine) = run(&third.options).await;
        wires.connect(NodeId(3), &group);
        group.wait_applied(last).await.unwrap();
        assert_all_present(&group, &machine, &bodies);
        wires.disconnect(NodeId(3));
        kill(group).await;
    }
    let sent = wires.snapshot_bytes.load(Ordering::Relaxed);
    assert!(
        (10 * LARGE_BODY..STATE + 12 * LARGE_BODY).contains(&sent),
        "{sent}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_continues_after_a_restart_and_a_change_of_leader() {
    let (wires, mut bodies) = (TestNetwork::default(), Bodies::new());
    let mut nodes = start_two(&wires).await;
    let last = publish_large(leader(&nodes).await, &mut bodies, 0..150).await;
    purge(&nodes, last).await;
    // The first transfer brings about two thirds of the messages, and the later ones nothing.
    *wires.interrupt.lock() = Some(Box::new(|before| if before == 0 { 12 } else { 0 }));
    let dir = tempfile::tempdir().unwrap();
    let third = join(&wires, small_segment_options(&wires, &dir, 3), dir).await;
    crate::test::wait_until(|| wires.snapshots.load(Ordering::Relaxed) > 1).await;
    wires.disconnect(NodeId(3));
    kill(third.group).await;
    let first_leader = nodes
        .iter()
        .position(|node| node.group.is_leader())
        .unwrap();
    let first_leader = nodes.remove(first_leader);
    wires.disconnect(first_leader.options.node);
    kill(first_leader.group).await;

    *wires.interrupt.lock() = None;
    let (group, machine) = run(&third.options).await;
    wires.connect(NodeId(3), &group);
    group.wait_applied(last).await.unwrap();
    assert_all_present(&group, &machine, &bodies);
    let sent = wires.snapshot_bytes.load(Ordering::Relaxed);
    assert!(sent < 2 * STATE + 170 * LARGE_BODY, "{sent}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_another_history_keeps_nothing() {
    let (other_wires, wires, mut bodies) = (
        TestNetwork::default(),
        TestNetwork::default(),
        Bodies::new(),
    );
    let others = start_two(&other_wires).await;
    let other_leader = leader(&others).await;
    let dir = tempfile::tempdir().unwrap();
    let third = join(
        &other_wires,
        small_segment_options(&other_wires, &dir, 3),
        dir,
    )
    .await;
    let last = publish_large(other_leader, &mut Bodies::new(), 100..110).await;
    third.group.wait_applied(last).await.unwrap();
    third.group.snapshot_now().await.unwrap();
    other_wires.disconnect(NodeId(3));
    kill(third.group).await;

    let nodes = start_two(&wires).await;
    // A replica follows no second leader in one term.
    let old_term = other_leader.group.metrics().term;
    while leader(&nodes).await.group.metrics().term <= old_term {
        let first = leader(&nodes).await;
        first
            .group
            .transfer_leadership(NodeId(3 - first.options.node.0))
            .await
            .unwrap();
        crate::test::wait_until(|| !first.group.is_leader()).await;
    }
    let last = publish_large(leader(&nodes).await, &mut bodies, 0..30).await;
    purge(&nodes, last).await;
    let (group, machine) = run(&GroupOptions {
        transport: Arc::new(wires.clone()),
        ..third.options
    })
    .await;
    wires.connect(NodeId(3), &group);
    group.wait_applied(last).await.unwrap();
    assert_all_present(&group, &machine, &bodies);
}
