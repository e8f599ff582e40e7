//! Zones, home zones, broker sets of five, and access nodes.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::load::{Load, LoadPlan, declare, drain};
use crate::common::web;
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::history::History;
use compat_tests::{eventually, eventually_async, skip_on_external_broker};
use serde_json::{Value, json};

const DEADLINE: Duration = Duration::from_secs(120);
const ZONES: [&str; 6] = ["a", "a", "b", "b", "c", "c"];

/// Starts nodes, each with the settings that `settings` returns for its index.
fn start(
    nodes: usize,
    settings: impl Fn(usize) -> Vec<(&'static str, &'static str)>,
) -> TestCluster {
    let owned = |(key, value): (&'static str, &str)| (key, value.to_owned());
    let of_node = |node| settings(node).into_iter().map(owned).collect();
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes,
        node_settings: (0..nodes).map(of_node).collect(),
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster
}

/// Sends a request to the management API of node 0, and returns the response.
pub(super) fn api(cluster: &TestCluster, method: &str, path: &str, body: &Value) -> Value {
    let stream = TcpStream::connect(cluster.management_address(0)).expect("connected");
    stream.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    let body = Some(body).filter(|body| !body.is_null());
    let body = body.map(Value::to_string).unwrap_or_default();
    let (status, body) = web::send(stream, method, path, Some("guest:guest"), &body);
    assert!(status < 300, "{path}: {status} {body}");
    serde_json::from_str(&body).unwrap_or_default()
}

/// Waits until the doctor's findings about placement have exactly these texts.
fn wait_for_findings(cluster: &TestCluster, expected: &[&str]) {
    eventually(DEADLINE, || {
        let report = api(
            cluster,
            "GET",
            "/api/leveret/doctor?threshold=0",
            &Value::Null,
        );
        let all = report["findings"].as_array()?.iter();
        let found = all.filter(|one| one["kind"] == "placement");
        let texts = found.filter_map(|one| one["problem"].as_str());
        texts.eq(expected.iter().copied()).then_some(())
    });
}

fn wait_for_log(cluster: &TestCluster, text: &str) {
    eventually(DEADLINE, || {
        (0..cluster.len()).find(|node| cluster.log(*node).contains(text))
    });
}

/// Returns the node indexes of the voters of the topology and of each broker set, once every one has a leader.
fn voters(cluster: &TestCluster) -> Option<Vec<BTreeSet<usize>>> {
    let index =
        |member: &Value| (0..cluster.len()).find(|node| member["node"] == cluster.name(*node));
    let of_set = |set: &Value| {
        set["leader"].as_str()?;
        let members = set["members"].as_array()?.iter();
        let voters = members.filter(|one| one["state"] == "leader" || one["state"] == "follower");
        voters.map(index).collect()
    };
    let sets = api(cluster, "GET", "/api/leveret/sets", &Value::Null);
    sets.as_array()?.iter().map(of_set).collect()
}

fn declare_with_five_replicas(cluster: &TestCluster) {
    let arguments = json!({"x-queue-type": "quorum", "x-quorum-initial-group-size": 5});
    let queue = json!({"durable": true, "arguments": arguments});
    api(cluster, "PUT", "/api/queues/%2f/large", &queue);
}

/// Publishes and consumes on `survivors` while the `victims` are killed, and checks that no confirmed message is lost.
async fn survives(cluster: &mut TestCluster, survivors: &[usize], victims: [usize; 2]) {
    let queues = declare(&cluster.url(0), "q", 6).await;
    let urls = (0..cluster.len()).map(|node| cluster.url(node)).collect();
    let mut plan = LoadPlan::new(urls, queues, survivors);
    (plan.window, plan.pause, plan.timeout) = (4, Duration::from_millis(50), DEADLINE);
    let mut load = Load::start(plan, Arc::new(History::default()));
    wait_for_confirms(&load).await;
    let killed_at = load.now_ms();
    for victim in victims {
        cluster.kill(victim);
    }
    wait_for_confirms(&load).await;
    let gaps = load.longest_confirm_gaps(killed_at);
    let gaps: Vec<u32> = gaps.into_iter().map(|(_, gap)| gap).collect();
    load.stop_publishing().await;
    let report = drain(&mut load, DEADLINE).await;
    println!("longest pause in each queue's confirms, in ms: {gaps:?}; {report}");
    assert!(report.is_clean(), "{report} {:?}", report.violations);
}

/// Waits until every queue has had more confirms than can have been in flight.
async fn wait_for_confirms(load: &Load) {
    let from = load.now_ms();
    eventually_async(DEADLINE, async || {
        (load.min_confirms_since(from) >= 20).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_nodes_in_three_zones_survive_the_loss_of_a_zone() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(6, |node| vec![("node_tags.zone", ZONES[node])]);
    let ready = Instant::now();
    let survives_any_zone = |group: &BTreeSet<usize>| {
        let in_zone = |zone| group.iter().filter(|node| ZONES[**node] == zone).count();
        ZONES.iter().all(|zone| in_zone(*zone) * 2 < group.len())
    };
    let groups = eventually(DEADLINE, || {
        voters(&cluster).filter(|groups| groups.iter().all(survives_any_zone))
    });
    println!("placed after {:?}: {groups:?}", ready.elapsed());
    wait_for_findings(&cluster, &[]);
    wait_for_log(&cluster, "held 2 of its 3 replicas");
    let node = api(
        &cluster,
        "GET",
        &format!("/api/nodes/{}", cluster.name(5)),
        &Value::Null,
    );
    assert_eq!([&node["zone"], &node["role"]], ["c", "storage"]);

    declare_with_five_replicas(&cluster);
    wait_for_findings(
        &cluster,
        &["it asks for 5 replicas, but its broker set has 3"],
    );
    wait_for_log(&cluster, "queue 'large' in vhost '/' asks for 5 replicas");

    survives(&mut cluster, &[0, 1, 4, 5], [2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sets_of_five_survive_two_lost_nodes_and_an_access_node_serves_their_clients() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(6, |node| {
        let role = if node == 0 { "access" } else { "storage" };
        vec![
            ("leveret.cluster.replicas", "5"),
            ("leveret.cluster.role", role),
        ]
    });
    let (ready, storage) = (Instant::now(), BTreeSet::from([1, 2, 3, 4, 5]));
    eventually(DEADLINE, || {
        voters(&cluster).filter(|groups| groups.iter().all(|group| *group == storage))
    });
    println!("placed after {:?}", ready.elapsed());
    let status = cluster.run_cluster_command(0, &["status"]).unwrap();
    let is_access = |line: &str| line.split_whitespace().eq([cluster.name(0), "access"]);
    assert!(status.lines().any(is_access), "{status}");

    declare_with_five_replicas(&cluster);
    eventually(DEADLINE, || {
        let queue = api(&cluster, "GET", "/api/queues/%2f/large", &Value::Null);
        (queue["members"].as_array()?.len() == 5).then_some(())
    });
    wait_for_findings(&cluster, &[]);

    survives(&mut cluster, &[0], [1, 2]).await;
}

/// Starts two nodes in each of the zones a and b, of which b is the main zone. Returns when every group has its majority at home.
fn start_in_two_zones() -> TestCluster {
    let cluster = start(4, |node| {
        vec![
            ("node_tags.zone", ZONES[node]),
            ("queue_leader_locator", "client-local"),
            ("leveret.cluster.main_zone", "b"),
            ("leveret.cluster.balance.window", "1"),
        ]
    });
    eventually(DEADLINE, || {
        let (groups, sets) = (
            voters(&cluster)?,
            api(&cluster, "GET", "/api/leveret/sets", &Value::Null),
        );
        let is_at_home = |(group, set): (&BTreeSet<usize>, &Value)| {
            group.len() == 3
                && group
                    .iter()
                    .filter(|node| set["home_zone"] == ZONES[**node])
                    .count()
                    == 2
        };
        groups
            .iter()
            .zip(sets.as_array()?)
            .all(is_at_home)
            .then_some(())
    });
    cluster
}

/// Waits until each of these queues has this home zone, and is led there.
fn wait_until_at_home(cluster: &TestCluster, queues: &[String], zone: &str) {
    for name in queues {
        eventually(DEADLINE, || {
            let queue = api(
                cluster,
                "GET",
                &format!("/api/queues/%2f/{name}"),
                &Value::Null,
            );
            let leader = (0..cluster.len()).find(|node| queue["node"] == cluster.name(*node))?;
            (queue["home_zone"] == zone && ZONES[leader] == zone).then_some(())
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_are_led_in_their_clients_zone_and_follow_a_policy_under_load() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = start_in_two_zones();
    let queues = declare(&cluster.url(0), "q", 3).await;
    wait_until_at_home(&cluster, &queues, "a");
    let urls = (0..cluster.len()).map(|node| cluster.url(node)).collect();
    let mut plan = LoadPlan::new(urls, queues.clone(), &[0, 2]);
    (plan.window, plan.pause, plan.timeout) = (4, Duration::from_millis(20), DEADLINE);
    let mut load = Load::start(plan, Arc::new(History::default()));
    wait_for_confirms(&load).await;
    let set_home = |zone| {
        api(
            &cluster,
            "PUT",
            "/api/policies/%2f/home",
            &json!({"pattern": "", "definition": {"home-zone": zone}}),
        )
    };
    set_home("nowhere");
    let report = api(&cluster, "GET", "/api/leveret/doctor", &Value::Null).to_string();
    assert!(
        report.contains(r#"no storage node is in zone \"nowhere\""#),
        "{report}"
    );
    set_home("b");
    wait_until_at_home(&cluster, &queues, "b");
    wait_for_confirms(&load).await;
    load.stop_publishing().await;
    let report = drain(&mut load, DEADLINE).await;
    assert!(report.is_clean(), "{report} {:?}", report.violations);
    wait_for_findings(&cluster, &[]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_recovers_from_the_loss_of_the_main_zone() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_in_two_zones();
    let queues = declare(&cluster.url(2), "q", 2).await;
    wait_until_at_home(&cluster, &queues, "b");
    let publish = |cluster: &TestCluster, queue: &str| {
        let message = json!({"properties": {}, "routing_key": queue, "payload": "x", "payload_encoding": "string"});
        assert_eq!(
            api(
                cluster,
                "POST",
                "/api/exchanges/%2f/amq.default/publish",
                &message
            )["routed"],
            true
        );
    };
    queues.iter().for_each(|queue| publish(&cluster, queue));
    eventually(DEADLINE, || {
        let sets = api(&cluster, "GET", "/api/leveret/sets", &Value::Null);
        let mut members = sets
            .as_array()?
            .iter()
            .filter_map(|set| set["members"].as_array())
            .flatten();
        members
            .all(|member| member["entries_behind"] == 0)
            .then_some(())
    });
    for (zone, reason) in [("b", "zone b is not lost"), ("x", "no node in zone x")] {
        let refusal = cluster
            .run_cluster_command(0, &["recover", "--zone", zone, "--confirm"])
            .unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
    cluster.kill(2);
    cluster.kill(3);
    let preview = cluster
        .run_cluster_command(0, &["recover", "--zone", "b"])
        .unwrap();
    assert!(
        preview.contains("no quorum for the topology, set") && preview.contains(&queues[1]),
        "{preview}"
    );
    // On a busy host, this node may notice the loss too late for the first attempt.
    eventually(DEADLINE, || {
        cluster
            .run_cluster_command(0, &["recover", "--zone", "b", "--confirm"])
            .ok()
    });
    (0..2).for_each(|node| cluster.wait_ready(node));
    for queue in &queues {
        publish(&cluster, queue);
        eventually(DEADLINE, || {
            (api(
                &cluster,
                "GET",
                &format!("/api/queues/%2f/{queue}"),
                &Value::Null,
            )["messages"]
                == 2)
                .then_some(())
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_ends_only_when_another_zone_has_the_copy() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start_in_two_zones();
    let queues = declare(&cluster.url(2), "q", 1).await;
    wait_until_at_home(&cluster, &queues, "b");
    let set_of_queue = |cluster: &TestCluster| {
        api(
            cluster,
            "GET",
            &format!("/api/queues/%2f/{}", queues[0]),
            &Value::Null,
        )["partitions"][0]["set"]
            .clone()
    };
    let (source, sets) = (
        set_of_queue(&cluster),
        api(&cluster, "GET", "/api/leveret/sets", &Value::Null),
    );
    let mut at_home = sets
        .as_array()
        .unwrap()
        .iter()
        .filter(|set| set["home_zone"] == "b")
        .map(|set| &set["id"]);
    let target = at_home.find(|id| **id != 0 && **id != source).unwrap();
    cluster.kill(0);
    cluster.kill(1);
    let output = eventually(DEADLINE, || {
        cluster
            .run_cluster_command(2, &["move", &queues[0], &target.to_string()])
            .ok()
    });
    assert!(output.contains("is being copied"), "{output}");
    cluster.start_all();
    eventually(DEADLINE, || {
        (set_of_queue(&cluster) == *target).then_some(())
    });
}
