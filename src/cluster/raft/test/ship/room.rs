//! Tests a follower whose disk is too small for what it has missed.

use super::super::wait_until;
use super::*;

/// Starts the third replica on a disk whose size the test sets.
async fn join_on(wires: &TestNetwork, disk: &FaultyDisk) -> Node {
    let dir = tempfile::tempdir().unwrap();
    let mut options = small_segment_options(wires, &dir, 3);
    options.dir = PathBuf::from("/set");
    options.disk = Arc::new(disk.clone());
    options.log.direct = false;
    options.log.spare_segments = 0;
    options.log.segment_size_bytes = 1 << 20;
    join(wires, options, dir).await
}

async fn publish_megabytes(node: &Node, bodies: &mut Bodies, megabytes: u64) -> u64 {
    for number in 0..megabytes * 8 {
        let payload = body(number, 125_000);
        let receipt = node.group.propose(payload.clone()).unwrap();
        bodies.insert(receipt.await.unwrap().index, payload);
    }
    *bodies.keys().last().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_refuses_entries_until_its_disk_has_room() {
    let (wires, disk, mut bodies) = (TestNetwork::default(), FaultyDisk::new(1), Bodies::new());
    let nodes = start_two(&wires).await;
    let leader_node = leader(&nodes).await;
    let third = join_on(&wires, &disk).await;
    third.group.ready().await.unwrap();
    disk.leave_free(300_000);
    let last = publish_megabytes(leader_node, &mut bodies, 2).await;
    wait_until(|| third.group.shared().room.refusals.load(Ordering::Relaxed) > 0).await;
    disk.clear_faults();
    third.group.wait_applied(last).await.unwrap();
    assert_all_present(&third.group, &third.machine, &bodies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_replica_needs_no_room_for_two_copies() {
    let (wires, disk, mut bodies) = (TestNetwork::default(), FaultyDisk::new(1), Bodies::new());
    let nodes = start_two(&wires).await;
    let leader_node = leader(&nodes).await;
    let third = join_on(&wires, &disk).await;
    let last = publish_megabytes(leader_node, &mut bodies, 12).await;
    third.group.wait_applied(last).await.unwrap();
    third.group.snapshot_now().await.unwrap();
    wires.disconnect(NodeId(3));
    kill(third.group).await;
    let last = publish_megabytes(leader_node, &mut bodies, 1).await;
    while leader_node.group.metrics().purged < Some(last) {
        leader_node.group.reclaim_disk_space().await.unwrap();
        tokio::task::yield_now().await;
    }

    disk.leave_free(6 << 20);
    let (group, machine) = run(&third.options).await;
    wires.connect(NodeId(3), &group);
    wait_until(|| group.metrics().applied >= Some(last)).await;
    assert_all_present(&group, &machine, &bodies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_without_room_for_consumed_messages_gets_a_snapshot() {
    let (wires, disk, mut bodies) = (TestNetwork::default(), FaultyDisk::new(1), Bodies::new());
    let nodes = start_two(&wires).await;
    let leader_node = leader(&nodes).await;
    let published = publish_megabytes(leader_node, &mut bodies, 30).await;
    let last = forget(leader_node, &mut bodies, published).await;
    disk.leave_free(12 << 20);
    let third = join_on(&wires, &disk).await;
    wait_until(|| third.group.metrics().applied >= Some(last)).await;
    assert_eq!(third.machine.lock().restores, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn even_a_small_snapshot_is_postponed_on_a_disk_without_any_room() {
    let (wires, disk) = (TestNetwork::default(), FaultyDisk::new(1));
    let nodes = start_two(&wires).await;
    let leader_node = leader(&nodes).await;
    let third = join_on(&wires, &disk).await;
    let receipt = leader_node.group.propose(body(0, 100)).unwrap();
    let last = receipt.await.unwrap().index;
    third.group.wait_applied(last).await.unwrap();
    disk.leave_free(0);
    // An attempt to write it would stop the replica.
    drop(third.group.snapshot_now().await);
    disk.clear_faults();
    third.group.snapshot_now().await.unwrap();
}
