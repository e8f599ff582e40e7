//! Clusters that lose several nodes at once, drain or forget a node, or have only just formed.

mod outdated;
mod recovery;

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::common::cmq::AccessKey;
use crate::common::web::get;
use crate::common::{channel_with_queue, connect, persistent, publish_confirmed, sqs};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicGetOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection, Consumer};
use serde_json::{Value, json};

/// The timeout for every condition. It allows for a busy host.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a cluster. Node `n` has the ID `n + 1`, and broker set `k` is on the nodes with the IDs `k`, `k + 1` and `k + 2`.
fn start(nodes: usize, settings: &[(&'static str, &str)]) -> TestCluster {
    let settings = settings.iter();
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes,
        settings: settings
            .map(|(key, value)| (*key, (*value).to_owned()))
            .collect(),
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster
}

fn api(cluster: &TestCluster, node: usize, path: &str) -> Value {
    let address = cluster.management_address(node);
    let stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let (status, body) = get(stream, path, Some("guest:guest"));
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).expect("JSON")
}

fn status(cluster: &TestCluster, node: usize) -> Option<Value> {
    serde_json::from_str(
        &cluster
            .run_cluster_command(node, &["status", "--json"])
            .ok()?,
    )
    .ok()
}

/// Returns the IDs of a broker set's voters and learners as its leader reports them, or `None` if it has no leader.
fn group(status: &Value, set: u64) -> Option<Vec<u64>> {
    let mut replicas = status["replicas"].as_array()?.iter();
    let leader = replicas.find(|row| row["set"] == set && row["role"] == "leader")?;
    leader["group"]
        .as_array()?
        .iter()
        .map(Value::as_u64)
        .collect()
}

/// Returns the name of a queue among `queues` whose broker set is on exactly these nodes.
fn queue_on(cluster: &TestCluster, queues: &[String], nodes: [usize; 3]) -> String {
    let expected: BTreeSet<&str> = nodes.map(|node| cluster.name(node)).into();
    eventually(TIMEOUT, || {
        let (rows, mut seen, mut spare) = (api(cluster, 0, "/api/queues"), BTreeSet::new(), None);
        for queue in queues {
            rows.as_array()?
                .iter()
                .find(|row| row["name"] == queue.as_str())?;
            let row = Some(api(cluster, 0, &format!("/api/queues/%2F/{queue}")))
                .filter(|row| row["move"].is_null())?;
            if row["members"]
                .as_array()?
                .iter()
                .filter_map(Value::as_str)
                .collect::<BTreeSet<_>>()
                == expected
            {
                return Some(queue.clone());
            }
            if !seen.insert(row["partitions"][0]["set"].as_u64()) {
                spare = Some(queue.as_str());
            }
        }
        // A set that was slow during the declarations has no queue, so another one has two.
        drop(cluster.run_cluster_command(0, &["move", spare?, &(nodes[0] + 1).to_string()]));
        None
    })
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(TIMEOUT, work).await;
    done.expect("an answer before the deadline")
}

/// Declares `count` quorum queues, and publishes each queue's name to it.
async fn fill(url: &str, prefix: &str, count: usize) -> Vec<String> {
    let connection = connect(url).await;
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    let queues: Vec<String> = (0..count).map(|at| format!("{prefix}{at}")).collect();
    for queue in &queues {
        let channel = with_timeout(channel_with_queue(&connection, queue, arguments.clone())).await;
        assert!(
            with_timeout(publish_confirmed(&channel, queue, queue.as_bytes()))
                .await
                .unwrap()
        );
    }
    queues
}

/// Publishes until the message is confirmed. A publish that is on its way during a recovery or a failover is nacked.
async fn publish_until_confirmed(channel: &Channel, queue: &str, body: &[u8]) {
    with_timeout(async { while !publish_confirmed(channel, queue, body).await.unwrap() {} }).await;
}

async fn get_body(channel: &Channel, queue: &str) -> Option<Vec<u8>> {
    let got = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true });
    with_timeout(got)
        .await
        .unwrap()
        .map(|got| got.delivery.data)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_long_outage_of_two_of_six_nodes_every_set_serves_and_no_node_has_exited() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(6, &[("leveret.cluster.replace_after", "5")]);
    let old = fill(&cluster.url(0), "old", 6).await;
    // Sets 1 and 2 lose their quorum. Sets 3 and 6 lose one member each.
    cluster.kill(1);
    cluster.pause(2);
    // A node trusts its last probe of a broker set for 250 ms, so the declarations start after that. This is a minimum: a longer wait on a
    // busy host does no harm.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let new = fill(&cluster.url(0), "new", 6).await;
    let replaced = eventually(TIMEOUT, || {
        let status = status(&cluster, 0)?;
        let dropped = !group(&status, 3)?.contains(&3) && !group(&status, 6)?.contains(&2);
        // The topology's five voters are listed before its learners.
        let has_new_voter = group(&status, 0)?[..5].contains(&6);
        // A busy node may be slow to notice that it has lost its quorum.
        let lack_leaders = [1, 2].iter().all(|set| group(&status, *set).is_none());
        (dropped && has_new_voter && lack_leaders).then_some(status)
    });
    for set in [0, 1] {
        let members = replaced["sets"][set]["members"].as_array().unwrap();
        let absent = [json!(2), json!(3)];
        assert!(absent.iter().all(|id| members.contains(id)), "{replaced}");
    }

    cluster.unpause(2);
    cluster.start_all();
    eventually(TIMEOUT, || {
        api(&cluster, 2, "/api/queues")
            .to_string()
            .contains(&new[5])
            .then_some(())
    });
    // The paused node still runs its replica of set 3, which the set has dropped.
    let channel = connect(&cluster.url(2))
        .await
        .create_channel()
        .await
        .unwrap();
    for queue in old.iter().chain(&new) {
        // A get skips the queue's old partition until the controller has marked its set as available again.
        let body = with_timeout(async {
            loop {
                match get_body(&channel, queue).await {
                    Some(body) => return body,
                    None => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        });
        assert_eq!(body.await, queue.as_bytes());
    }
    assert!((0..6).all(|node| !cluster.has_exited(node)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_topology_is_behind_finds_a_queue_that_was_declared_elsewhere() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    /// A node waits this long for its topology, which a very busy host can exceed.
    const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
    let cluster = start(3, &[]);
    let leader = eventually(TIMEOUT, || cluster.leader(0));
    let follower = (leader + 1) % 3;
    let connection = connect(&cluster.url(follower)).await;
    for prefix in ["first", "second"] {
        let channel = connection.create_channel().await.unwrap();
        cluster.pause(follower);
        let queue = fill(&cluster.url(leader), prefix, 1).await.remove(0);
        let started = Instant::now();
        // The request is sent while the node is still paused.
        let get = channel.basic_get(queue.as_str().into(), BasicGetOptions::default());
        match tokio::join!(with_timeout(get), async { cluster.unpause(follower) }).0 {
            Ok(got) => assert_eq!(got.unwrap().delivery.data, queue.as_bytes()),
            Err(error) => assert!(started.elapsed() >= CATCH_UP_TIMEOUT, "{error}"),
        }
    }
    let channel = connection.create_channel().await.unwrap();
    let missing =
        with_timeout(channel.basic_get("missing".into(), BasicGetOptions::default())).await;
    assert!(
        missing
            .unwrap_err()
            .to_string()
            .contains("no queue 'missing'")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_with_quorum_keeps_delivering_while_the_topology_has_none() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(5);
    let timeout = DISCONNECTED_TIMEOUT.as_millis().to_string();
    let mut cluster = start(6, &[("consumer_disconnected_timeout", &timeout)]);
    let queues = fill(&cluster.url(5), "q", 6).await;
    // The client's node has a replica of the first queue's set, and none of the second one's.
    let queues = [[3, 4, 5], [1, 2, 3]].map(|nodes| queue_on(&cluster, &queues, nodes));
    let connection = connect(&cluster.url(5)).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    let mut consumers = Vec::new();
    for queue in &queues {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let name = queue.as_str().into();
        let consumer = channel.basic_consume(name, "".into(), options, FieldTable::default());
        let mut consumer = consumer.await.unwrap();
        with_timeout(consumer.next()).await.unwrap().unwrap();
        consumers.push(consumer);
    }
    for node in [0, 2, 4] {
        cluster.kill(node);
    }
    // The controller's last response is valid for half of `DISCONNECTED_TIMEOUT`, so the last round cannot rely on it.
    let (killed, mut is_last) = (Instant::now(), false);
    while !is_last {
        is_last = killed.elapsed() >= DISCONNECTED_TIMEOUT / 2;
        for (queue, consumer) in queues.iter().zip(&mut consumers) {
            assert!(
                with_timeout(publish_confirmed(&channel, queue, b"confirmed"))
                    .await
                    .unwrap()
            );
            let delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
            assert_eq!(delivery.data, b"confirmed");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_unroutable_messages_and_new_definitions_need_the_quorum_of_the_topology() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = start(5, &[]);
    let queue = queue_on(&cluster, &fill(&cluster.url(0), "jobs", 5).await, [0, 1, 2]);
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "other", FieldTable::default()).await;
    let key = AccessKey::create(&cluster.management_address(0));
    let create = |name| {
        sqs::raw_response(
            &key,
            &cluster.http_address(0),
            "CreateQueue",
            &[("QueueName", name)],
        )
    };
    (2..5).for_each(|node| cluster.pause(node));
    // The log may have this line from a slow election. A lease lasts 2.5 seconds, and a longer wait does no harm.
    tokio::time::sleep(Duration::from_secs(3)).await;
    eventually(TIMEOUT, || {
        cluster
            .log(0)
            .contains("unroutable messages and unknown names wait")
            .then_some(())
    });
    let mandatory = BasicPublishOptions {
        mandatory: true,
        ..BasicPublishOptions::default()
    };
    let unroutable = channel.basic_publish(
        "amq.direct".into(),
        "nobody".into(),
        mandatory,
        b"waits",
        persistent(),
    );
    let mut unroutable = unroutable.await.unwrap();
    let other = channel.basic_publish(
        "".into(),
        queue.as_str().into(),
        BasicPublishOptions::default(),
        b"next",
        persistent(),
    );
    assert!(with_timeout(other.await.unwrap()).await.unwrap().is_ack());
    assert!(futures_util::FutureExt::now_or_never(&mut unroutable).is_none());
    eventually(TIMEOUT, || {
        create("other").starts_with("HTTP/1.1 200").then_some(())
    });
    let refusal = create("new");
    assert!(refusal.starts_with("HTTP/1.1 503"), "{refusal}");
    (2..5).for_each(|node| cluster.unpause(node));
    let returned = with_timeout(unroutable).await.unwrap().take_message();
    assert_eq!(returned.unwrap().delivery.data, b"waits");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_of_three_leads_nothing_and_still_counts_for_the_quorum() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(3, &[]);
    let output = cluster
        .run_cluster_command(0, &["drain", cluster.name(2)])
        .unwrap();
    assert!(output.contains("keeps voting"), "{output}");
    eventually(TIMEOUT, || {
        let status = status(&cluster, 0)?;
        let mut sets = status["sets"].as_array()?.iter();
        let reassigned = sets.all(|set| set["leader_should_be"] != 3);
        let led_elsewhere = (0..=3).all(|set| cluster.leader(set).is_some_and(|node| node != 2));
        (reassigned && led_elsewhere).then_some(())
    });
    cluster.kill(1);
    fill(&cluster.url(0), "q", 3).await;
    assert!(!cluster.has_exited(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_leader_that_is_forgotten_leaves_three_named_voters() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(4, &[]);
    let leader = eventually(TIMEOUT, || cluster.leader(0));
    let others: Vec<usize> = (0..4).filter(|node| *node != leader).collect();
    let forget = ["forget", cluster.name(leader)];
    cluster.run_cluster_command(others[0], &forget).unwrap();
    let ids: Vec<u64> = others.iter().map(|node| *node as u64 + 1).collect();
    eventually(TIMEOUT, || {
        let status = status(&cluster, others[0])?;
        let nodes = status["nodes"].as_array()?.iter();
        let names = nodes.map(|node| node["name"].as_str());
        let named = names.eq(others.iter().map(|node| Some(cluster.name(*node))));
        let moved = (0..=4).all(|set| group(&status, set).as_ref() == Some(&ids));
        (named && moved).then_some(())
    });
    cluster.reap(leader);
    cluster.kill(others[1]);
    fill(&cluster.url(others[0]), "q", 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_queue_of_a_new_node_or_cluster_obeys_its_arguments() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    for nodes in [1, 3] {
        let cluster = start(nodes, &[]);
        let mut arguments = FieldTable::default();
        arguments.insert("x-deduplication".into(), AMQPValue::LongInt(300_000));
        let connection = connect(&cluster.url(nodes - 1)).await;
        let channel = channel_with_queue(&connection, "once", arguments).await;
        for _ in 0..2 {
            let properties = persistent().with_message_id("same".into());
            let options = BasicPublishOptions::default();
            let sent = channel.basic_publish("".into(), "once".into(), options, b"x", properties);
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        }
        assert!(get_body(&channel, "once").await.is_some());
        assert_eq!(get_body(&channel, "once").await, None, "{nodes} nodes");
    }
}

const TRANSIENT: &str = "transient";

/// Declares a non-durable queue with one message on node 0. Returns the connection, and its channel with confirms.
async fn fill_transient(cluster: &TestCluster, other: usize) -> (Connection, Channel) {
    let connection = connect(&cluster.url(0)).await;
    let channel = connection.create_channel().await.unwrap();
    with_timeout(channel.confirm_select(Default::default()))
        .await
        .unwrap();
    let declared =
        channel.queue_declare(TRANSIENT.into(), Default::default(), FieldTable::default());
    with_timeout(declared).await.unwrap();
    assert!(
        with_timeout(publish_confirmed(&channel, TRANSIENT, b"m"))
            .await
            .unwrap()
    );
    eventually(TIMEOUT, || {
        api(cluster, other, "/api/queues")
            .to_string()
            .contains(TRANSIENT)
            .then_some(())
    });
    (connection, channel)
}

/// Starts a consumer and waits for its first message. Returns whether that was redelivered, and the consumer, which keeps holding it.
async fn hold_first(channel: &Channel, queue: &str) -> (bool, Consumer) {
    let consume = channel.basic_consume(
        queue.into(),
        "".into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    let mut consumer = with_timeout(consume).await.unwrap();
    let delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
    (delivery.redelivered, consumer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_loses_its_leases_in_sets_that_it_does_not_use_again() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    // The node is back long before it would count as lost.
    let mut cluster = start(4, &[("consumer_disconnected_timeout", "3600000")]);
    cluster.wait_balanced();
    let queues = fill(&cluster.url(0), "held", 8).await;
    let replicated = queue_on(&cluster, &queues, [0, 1, 2]);
    let (_connection, channel) = fill_transient(&cluster, 3).await;
    let doomed = connect(&cluster.url(3)).await;
    let holder = doomed.create_channel().await.unwrap();
    let _held = [
        hold_first(&holder, &replicated).await,
        hold_first(&holder, TRANSIENT).await,
    ];
    cluster.kill(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    for queue in [&replicated, TRANSIENT] {
        assert!(hold_first(&channel, queue).await.0, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_node_loses_its_leases_in_a_non_durable_queue_and_can_use_it_when_it_returns()
 {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = start(3, &[("consumer_disconnected_timeout", "5000")]);
    cluster.wait_balanced();
    let (_connection, channel) = fill_transient(&cluster, 2).await;
    let frozen = connect(&cluster.url(2)).await;
    let holder = frozen.create_channel().await.unwrap();
    let _held = hold_first(&holder, TRANSIENT).await;
    cluster.pause(2);
    let (redelivered, mut consumer) = hold_first(&channel, TRANSIENT).await;
    assert!(redelivered);

    cluster.unpause(2);
    let returned = connect(&cluster.url(2)).await;
    let publisher = returned.create_channel().await.unwrap();
    with_timeout(publisher.confirm_select(Default::default()))
        .await
        .unwrap();
    with_timeout(async {
        while !publish_confirmed(&publisher, TRANSIENT, b"later")
            .await
            .unwrap()
        {}
    })
    .await;
    assert_eq!(
        with_timeout(consumer.next()).await.unwrap().unwrap().data,
        b"later"
    );
}
