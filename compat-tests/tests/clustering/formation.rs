//! A node that is alone belongs to the cluster that its configuration names, or that calls it as a member.

use std::fs;
use std::path::PathBuf;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};

use crate::common::RESPONSE_TIMEOUT;

const LIST: &str = "cluster_formation.classic_config";

fn configuration(cluster: &TestCluster, node: usize) -> PathBuf {
    cluster.dir().join(format!("n{node}/conf"))
}

/// Comments the node list out of each node's configuration, or back in.
fn set_listed(cluster: &TestCluster, is_listed: bool) {
    let (listed, unlisted) = (format!("\n{LIST}"), format!("\n#{LIST}"));
    for file in (0..cluster.len()).map(|node| configuration(cluster, node)) {
        let text = fs::read_to_string(&file).unwrap();
        let text = match is_listed {
            true => text.replace(&unlisted, &listed),
            false => text.replace(&listed, &unlisted),
        };
        fs::write(file, text).unwrap();
    }
}

fn start_alone(nodes: usize) -> TestCluster {
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes,
        ..ClusterSpec::default()
    });
    set_listed(&cluster, false);
    cluster.start_all();
    cluster
}

fn stop_all(cluster: &mut TestCluster) {
    for node in 0..cluster.len() {
        cluster.terminate(node);
        cluster.wait_for_clean_exit(node);
    }
}

fn run(cluster: &TestCluster, node: usize, line: &str) -> String {
    cluster
        .run_tool(node, line)
        .unwrap_or_else(|error| panic!("{line}: {error}"))
}

fn join(cluster: &TestCluster, node: usize, member: usize) {
    run(
        cluster,
        node,
        &format!("rabbitmqctl join_cluster {}", cluster.name(member)),
    );
}

fn await_one_cluster(cluster: &TestCluster) {
    let line = format!(
        "rabbitmqctl await_online_nodes {} --timeout 1",
        cluster.len()
    );
    for node in 0..cluster.len() {
        eventually(RESPONSE_TIMEOUT, || {
            cluster
                .run_tool(node, &line)
                .and(cluster.run_tool(node, "leveret check --ready"))
                .ok()
        });
    }
}

#[test]
fn nodes_that_ran_alone_join_the_one_that_has_definitions() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(3);
    run(&cluster, 2, "rabbitmqctl add_vhost shop");
    stop_all(&mut cluster);
    set_listed(&cluster, true);
    cluster.start_all();
    await_one_cluster(&cluster);
    assert!(run(&cluster, 0, "rabbitmqctl list_vhosts").contains("shop"));
}

#[test]
fn a_node_with_messages_stays_apart_and_joins_on_command_when_they_are_consumed() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(2);
    for node in 0..2 {
        run(&cluster, node, &format!("leveret publish orders of-{node}"));
    }
    stop_all(&mut cluster);
    set_listed(&cluster, true);
    cluster.start_all();
    let reason = eventually(RESPONSE_TIMEOUT, || {
        cluster.run_tool(1, "leveret check --ready").err()
    });
    assert!(
        reason.contains(&format!("leveret cluster join {}", cluster.peer_address(0))),
        "{reason}"
    );
    assert!(cluster.run_tool(1, "leveret doctor").is_err());
    assert!(
        cluster
            .run_tool(1, "leveret publish orders refused")
            .unwrap_err()
            .contains("apart")
    );
    run(&cluster, 0, "leveret check --ready");
    stop_all(&mut cluster);
    cluster.spawn(1);
    cluster.wait_ready(1);
    assert!(cluster.run_tool(1, "leveret check --ready").is_err());
    cluster.start_all();
    let join = format!("rabbitmqctl join_cluster {}", cluster.name(0));
    assert!(
        cluster
            .run_tool(1, &join)
            .unwrap_err()
            .contains("1 messages")
    );
    assert_eq!(run(&cluster, 1, "leveret get orders").trim(), "of-1");
    run(&cluster, 1, &join);
    await_one_cluster(&cluster);
    assert_eq!(run(&cluster, 1, "leveret get orders").trim(), "of-0");
}

#[test]
fn the_node_with_the_queues_keeps_serving_whatever_the_order_of_restarts_and_names() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(3);
    run(&cluster, 2, "leveret publish orders kept");
    set_listed(&cluster, true);
    cluster.terminate(0);
    cluster.wait_for_clean_exit(0);
    cluster.start_all();
    cluster.kill(1);
    cluster.start_all();
    eventually(RESPONSE_TIMEOUT, || {
        cluster.run_tool(1, "leveret check --ready").err()
    });
    join(&cluster, 1, 2);
    await_one_cluster(&cluster);
    assert_eq!(run(&cluster, 0, "leveret get orders").trim(), "kept");
}

#[test]
fn a_member_with_a_new_disk_and_no_list_rejoins_whether_it_starts_first_or_last() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(3);
    for node in 1..3 {
        join(&cluster, node, 0);
    }
    run(&cluster, 0, "leveret publish orders kept");
    for starts_first in [false, true] {
        await_one_cluster(&cluster);
        eventually(RESPONSE_TIMEOUT, || {
            cluster.run_tool(0, "leveret doctor").ok()
        });
        match starts_first {
            true => stop_all(&mut cluster),
            false => cluster.kill(2),
        }
        fs::remove_dir_all(cluster.data_dir(2)).unwrap();
        cluster.spawn(2);
        cluster.wait_ready(2);
        cluster.start_all();
    }
    await_one_cluster(&cluster);
    assert_eq!(run(&cluster, 2, "leveret get orders").trim(), "kept");
}

#[test]
fn a_member_without_a_quorum_keeps_a_node_with_a_new_disk_from_serving_alone() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(3);
    for node in 1..3 {
        join(&cluster, node, 0);
    }
    await_one_cluster(&cluster);
    eventually(RESPONSE_TIMEOUT, || {
        cluster.run_tool(0, "leveret doctor").ok()
    });
    stop_all(&mut cluster);
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.spawn(2);
    eventually(RESPONSE_TIMEOUT, || {
        cluster.log(2).contains("unreachable nodes").then_some(())
    });
    cluster.spawn(0);
    eventually(RESPONSE_TIMEOUT, || {
        cluster.log(0).contains("called_by").then_some(())
    });
    assert!(cluster.run_tool(0, "leveret check --ready").is_err());
    cluster.start_all();
    await_one_cluster(&cluster);
}

#[test]
fn a_member_that_has_left_is_not_called_back_by_the_last_one() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(2);
    join(&cluster, 1, 0);
    await_one_cluster(&cluster);
    run(
        &cluster,
        1,
        &format!("leveret cluster forget {}", cluster.name(0)),
    );
    eventually(RESPONSE_TIMEOUT, || {
        let status = cluster.run_tool(1, "leveret cluster status").ok();
        let (nodes, _) = status.as_deref()?.split_once("Broker sets")?;
        (!nodes.contains(cluster.name(0))).then_some(())
    });
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.start_all();
    assert!(!run(&cluster, 0, "leveret cluster status").contains(cluster.name(1)));
}

#[test]
fn only_one_of_two_clusters_under_one_list_serves() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_alone(4);
    join(&cluster, 1, 0);
    join(&cluster, 3, 2);
    stop_all(&mut cluster);
    set_listed(&cluster, true);
    cluster.start_all();
    for node in 2..4 {
        eventually(RESPONSE_TIMEOUT, || {
            let reason = cluster.run_tool(node, "leveret check --ready").err();
            reason.filter(|reason| reason.contains("belongs to the cluster of"))
        });
    }
    run(&cluster, 0, "leveret publish orders kept");
    for node in [3, 2] {
        for command in ["stop_app", "force_reset"] {
            run(&cluster, node, &format!("rabbitmqctl {command}"));
        }
    }
    for node in 2..4 {
        run(&cluster, node, "rabbitmqctl start_app");
    }
    await_one_cluster(&cluster);
    assert_eq!(run(&cluster, 3, "leveret get orders").trim(), "kept");
}

#[test]
fn a_deployment_that_waits_for_each_node_forms_the_cluster_and_can_reset_it() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec::default());
    for node in 0..3 {
        cluster.spawn(node);
        eventually(RESPONSE_TIMEOUT, || {
            cluster.run_tool(node, "rabbitmqctl wait --timeout 1").ok()
        });
        assert!(node == 2 || cluster.run_tool(node, "leveret check --ready").is_err());
    }
    await_one_cluster(&cluster);
    for node in 0..3 {
        run(&cluster, node, "rabbitmqctl stop_app");
    }
    assert!(
        cluster
            .run_tool(0, "rabbitmqctl reset")
            .unwrap_err()
            .contains("force_reset")
    );
    for node in 0..3 {
        run(&cluster, node, "rabbitmqctl force_reset");
        assert!(!cluster.data_dir(node).join("node.meta").exists());
    }
}
