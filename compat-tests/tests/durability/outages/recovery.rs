//! `leveret cluster recover` continues a broker set, or the topology, after the permanent loss of its quorum.

use super::*;

fn lose(cluster: &mut TestCluster, nodes: &[usize]) {
    for node in nodes {
        cluster.kill(*node);
        cluster.reap(*node);
    }
}

/// Recovers a set through the last running node, with the options that the preview names. Returns the preview.
fn recover(cluster: &TestCluster, set: &str) -> String {
    let node = (0..cluster.len())
        .rfind(|node| cluster.is_running(*node))
        .unwrap();
    let run = |options: &[&str]| {
        cluster.run_cluster_command(node, &[&["recover", set], options].concat())
    };
    let options_of = |plan: &str| Some(plan.split_once("add these options: ")?.1.trim().to_owned());
    // On a busy host, a running node may fail to respond, and then counts as lost.
    let names_running_node = |options: &str| {
        let mut ids = options
            .split([' ', ','])
            .filter_map(|word| word.parse::<usize>().ok());
        ids.any(|id| cluster.is_running(id - 1))
    };
    let plan = eventually(TIMEOUT, || {
        run(&[])
            .ok()
            .filter(|plan| options_of(plan).is_some_and(|options| !names_running_node(&options)))
    });
    let options = options_of(&plan).unwrap();
    let options: Vec<&str> = options.split(' ').collect();
    assert!(run(&["--confirm", "--lost", "99"]).is_err());
    if let Some(without_consent) = options.strip_suffix(&["--give-up"]) {
        assert!(run(without_consent).is_err());
    }
    // On a busy host, the command may time out although it succeeds.
    let has_ended = |error: String| {
        error.contains("needs no recovery") || error.contains("there is no broker set")
    };
    eventually(TIMEOUT, || {
        run(&options).map_or_else(has_ended, |_| true).then_some(())
    });
    plan
}

/// Destroys nodes, and recovers `sets` on the last node as soon as it has noticed the loss.
fn lose_and_recover(cluster: &mut TestCluster, lost: &[usize], sets: &[&str]) {
    lose(cluster, lost);
    for set in sets {
        let plan = recover(cluster, set);
        assert!(plan.contains(cluster.name(lost[1])), "{plan}");
        if *set == "0" {
            await_topology(cluster);
        }
    }
}

fn await_topology(cluster: &TestCluster) {
    eventually(TIMEOUT, || group(&status(cluster, cluster.len() - 1)?, 0));
}

/// Waits until every replica of five nodes has applied as much as the others of its set.
fn await_equal_replicas(cluster: &TestCluster) {
    eventually(TIMEOUT, || {
        let status = status(cluster, 0)?;
        let rows = status["replicas"].as_array()?;
        let positions: BTreeSet<_> = rows
            .iter()
            .map(|row| (row["set"].as_u64(), row["applied"].as_u64().unwrap()))
            .collect();
        (rows.len() == 5 + 5 * 3 && positions.len() == 1 + 5).then_some(())
    });
}

fn await_members(cluster: &TestCluster, count: usize) {
    eventually(TIMEOUT, || {
        (status(cluster, cluster.len() - 1)?["nodes"]
            .as_array()?
            .len()
            == count)
            .then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_set_keeps_its_messages_when_its_lost_members_return() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(5, &[("leveret.cluster.failover_after", "3600")]);
    let queue = queue_on(&cluster, &fill(&cluster.url(4), "q", 5).await, [0, 1, 2]);
    await_equal_replicas(&cluster);
    eventually(TIMEOUT, || {
        let refusal = cluster
            .run_cluster_command(4, &["recover", "1"])
            .unwrap_err();
        refusal.contains("needs no recovery").then_some(())
    });
    lose_and_recover(&mut cluster, &[0, 1], &["1", "5"]);
    let connection = connect(&cluster.url(4)).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    publish_until_confirmed(&channel, &queue, b"recovered").await;
    await_members(&cluster, 3);
    for node in [0, 1] {
        cluster.spawn(node);
    }
    eventually(TIMEOUT, || {
        cluster
            .log(0)
            .contains("it was removed from the cluster")
            .then_some(())
    });
    assert_eq!(get_body(&channel, &queue).await.unwrap(), queue.as_bytes());
    assert_eq!(get_body(&channel, &queue).await.unwrap(), b"recovered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_topology_is_recovered_and_a_set_without_replicas_is_given_up() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(5, &[("leveret.cluster.failover_after", "3600")]);
    let queues = fill(&cluster.url(4), "q", 5).await;
    let [lost, kept] = [[0, 1, 2], [1, 2, 3]].map(|nodes| queue_on(&cluster, &queues, nodes));
    await_equal_replicas(&cluster);
    lose_and_recover(&mut cluster, &[0, 1, 2], &["0", "2", "5", "1"]);
    await_members(&cluster, 2);
    eventually(TIMEOUT, || cluster.is_ready(4).then_some(()));
    let connection = connect(&cluster.url(4)).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    assert_eq!(get_body(&channel, &kept).await.unwrap(), kept.as_bytes());
    // A publish is refused until the queue's new broker set has created it.
    publish_until_confirmed(&channel, &lost, b"new").await;
    assert_eq!(get_body(&channel, &lost).await.unwrap(), b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_replica_continues_with_a_survivor_that_has_lagged() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(
        5,
        &[
            ("consumer_disconnected_timeout", "15000"),
            ("leveret.cluster.failover_after", "3600"),
        ],
    );
    let queue = queue_on(&cluster, &fill(&cluster.url(4), "q", 5).await, [0, 1, 2]);
    let moved = queue_on(
        &cluster,
        &fill(&cluster.url(4), "moved", 5).await,
        [0, 1, 2],
    );
    let copied = queue_on(
        &cluster,
        &fill(&cluster.url(4), "copied", 5).await,
        [0, 1, 2],
    );
    let connection = connect(&cluster.url(4)).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    await_equal_replicas(&cluster);
    lose(&mut cluster, &[2]);
    assert_eq!(get_body(&channel, &moved).await.unwrap(), moved.as_bytes());
    for command in [
        &["move", &moved, "3", "--leave-messages"][..],
        &["move", &copied, "3"],
    ] {
        eventually(TIMEOUT, || {
            drop(cluster.run_cluster_command(4, command));
            let partitions =
                api(&cluster, 4, &format!("/api/queues/%2F/{}", command[1]))["partitions"].take();
            (partitions[0]["set"] == 3 && partitions[1].is_null()).then_some(())
        });
    }
    for _ in 0..200 {
        publish_until_confirmed(&channel, &queue, b"not on the survivor").await;
    }
    lose(&mut cluster, &[0, 1]);
    cluster.spawn(2);
    let plan = recover(&cluster, "1");
    assert!(plan.contains("need a recovery too: 5"), "{plan}");

    publish_until_confirmed(&channel, &queue, b"recovered").await;
    assert_eq!(get_body(&channel, &queue).await.unwrap(), queue.as_bytes());
    assert_eq!(get_body(&channel, &queue).await.unwrap(), b"recovered");
    // The survivor has missed the delivery and the move.
    assert_eq!(
        compat_tests::eventually_async(TIMEOUT, || get_body(&channel, &moved)).await,
        moved.as_bytes()
    );
    // The same repair discards the survivor's copy of a queue that has taken its messages along.
    assert_eq!(
        get_body(&channel, &copied).await.unwrap(),
        copied.as_bytes()
    );
    assert_eq!(get_body(&channel, &copied).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_topology_is_recovered_by_nodes_that_are_still_starting() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(5, &[("leveret.cluster.failover_after", "3600")]);
    let queue = queue_on(&cluster, &fill(&cluster.url(4), "q", 5).await, [2, 3, 4]);
    await_equal_replicas(&cluster);
    let restart_survivors = |cluster: &mut TestCluster| {
        lose(cluster, &[3, 4]);
        (3..5).for_each(|node| cluster.spawn(node));
    };
    lose(&mut cluster, &[0, 1, 2]);
    restart_survivors(&mut cluster);
    recover(&cluster, "0");
    restart_survivors(&mut cluster);

    (3..5).for_each(|node| cluster.wait_ready(node));
    let connection = connect(&cluster.url(4)).await;
    let channel = connection.create_channel().await.unwrap();
    assert_eq!(get_body(&channel, &queue).await.unwrap(), queue.as_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_down_during_a_recovery_excludes_the_lost_nodes_too() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    // The last node does not vote in the topology, and has no replica of set 2.
    let mut cluster = start(6, &[("leveret.cluster.failover_after", "3600")]);
    fill(&cluster.url(0), "q", 6).await;
    lose(&mut cluster, &[5, 1, 2]);
    recover(&cluster, "2");
    cluster.spawn(5);
    let list = |node| std::fs::read(cluster.data_dir(node).join("sets/0/excluded")).ok();
    assert_eq!(
        eventually(TIMEOUT, || list(5)),
        eventually(TIMEOUT, || list(3))
    );
}

#[test]
fn the_topology_is_not_recovered_without_a_running_node_that_joined_later() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::on(
        compat_tests::cluster::Net::loopback(4),
        &ClusterSpec::default(),
    );
    cluster.start_all();
    lose(&mut cluster, &[2]);
    let newer = cluster.add_node(&ClusterSpec::default());
    cluster.spawn(newer);
    cluster.wait_ready(newer);
    lose(&mut cluster, &[0, 1]);
    cluster.spawn(2);
    let advice = format!("run the command on {}", cluster.name(newer));
    eventually(TIMEOUT, || {
        cluster
            .run_cluster_command(2, &["recover", "0"])
            .err()
            .filter(|error| error.contains(&advice))
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_continues_with_a_draining_partition_in_a_recovered_set() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(5, &[("leveret.cluster.failover_after", "3600")]);
    let queue = queue_on(&cluster, &fill(&cluster.url(4), "q", 5).await, [0, 1, 2]);
    let connection = connect(&cluster.url(4)).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    publish_until_confirmed(&channel, &queue, b"second").await;
    eventually(TIMEOUT, || {
        cluster
            .run_cluster_command(4, &["move", "--leave-messages", &queue, "3"])
            .ok()
    });
    publish_until_confirmed(&channel, &queue, b"moved").await;
    channel.basic_qos(1, Default::default()).await.unwrap();
    let consume = channel.basic_consume(
        queue.as_str().into(),
        "".into(),
        Default::default(),
        FieldTable::default(),
    );
    let mut consumer = with_timeout(consume).await.unwrap();
    let mut delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
    lose_and_recover(&mut cluster, &[0, 1], &["1"]);
    while delivery.data != b"moved" {
        delivery.ack(Default::default()).await.unwrap();
        delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
    }
}
