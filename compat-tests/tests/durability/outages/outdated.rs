//! Deletions, dead letters, publishes and logins while a node serves without the topology's lease.

use compat_tests::cluster::{AMQP_PORT, MANAGEMENT_PORT, Net};
use compat_tests::eventually_async;
use futures_util::FutureExt;

use super::*;
use crate::common::site::Site;

/// Starts five nodes whose links can be cut. Also returns a queue whose broker set is on the first three.
async fn start_with_links(failover_after_s: u32) -> Option<(TestCluster, String)> {
    if skip_on_external_broker("starting a cluster") {
        return None;
    }
    let spec = ClusterSpec {
        nodes: 5,
        settings: vec![
            ("consumer_disconnected_timeout", "3600000".to_owned()),
            (
                "leveret.cluster.failover_after",
                failover_after_s.to_string(),
            ),
        ],
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::on(Net::namespaces(5)?, &spec);
    cluster.start_all();
    let queue = queue_on(&cluster, &fill(&cluster.url(0), "q", 5).await, [0, 1, 2]);
    Some((cluster, queue))
}

fn site(cluster: &TestCluster, node: usize) -> Site {
    Site::new(&cluster.host(node), AMQP_PORT, MANAGEMENT_PORT)
}

/// Repeats a change until it succeeds, because an election may take longer than a request.
fn change(site: &Site, method: &str, path: &str, body: &Value) {
    eventually(TIMEOUT, || {
        (site.request(method, path, &body.to_string()).0 < 300).then_some(())
    });
}

fn cut_first_two(cluster: &mut TestCluster) {
    for other in 2..5 {
        (0..2).for_each(|node| cluster.net().cut(node, other));
    }
}

/// Separates the first two nodes from the others, and waits until the first one serves without the lease.
fn partition(cluster: &mut TestCluster) {
    cut_first_two(cluster);
    // This is answered when the leases of the smaller side have ended.
    change(&site(cluster, 4), "PUT", "vhosts/during", &json!({}));
}

/// Declares classic queues until one is in a broker set that has both of the first two nodes, and returns its name.
fn queue_on_smaller_side(cluster: &TestCluster, prefix: &str, auto_delete: bool) -> String {
    declare_on_smaller_side(
        cluster,
        &format!("{prefix}-{auto_delete}"),
        &json!({"durable": true, "auto_delete": auto_delete}),
    )
}

fn declare_on_smaller_side(cluster: &TestCluster, prefix: &str, declaration: &Value) -> String {
    let mut names = (0..).map(|number| format!("{prefix}-{number}qos1"));
    eventually(TIMEOUT, || {
        let name = names.next()?;
        let path = format!("queues/%2F/{name}");
        change(&site(cluster, 0), "PUT", &path, declaration);
        let set = api(cluster, 0, &format!("/api/{path}"))["partitions"][0]["set"].as_u64();
        matches!(set.expect("a partition"), 1 | 5).then_some(name)
    })
}

async fn next_body(channel: &Channel, queue: &str) -> Vec<u8> {
    eventually_async(TIMEOUT, || get_body(channel, queue)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_is_not_deleted_while_its_set_may_confirm_on_the_other_side() {
    let Some((mut cluster, queue)) = start_with_links(10).await else {
        return;
    };
    let (client, majority) = (site(&cluster, 0).open("other").await, site(&cluster, 4));
    let path = format!("queues/%2F/{queue}");
    partition(&mut cluster);
    eventually(TIMEOUT, || {
        let (status, text) = majority.request("DELETE", "vhosts/%2F", "");
        assert_eq!(status, 503, "{text}");
        text.contains("may still accept messages").then_some(())
    });
    // The queue has failed over when the larger side confirms a message.
    let other_side = majority.open("new").await;
    publish_until_confirmed(&other_side.channel, &queue, b"larger side").await;
    assert_eq!(majority.request("DELETE", &path, "").0, 503);
    publish_until_confirmed(&client.channel, &queue, b"smaller side").await;

    cluster.net().heal();
    let mut missing = BTreeSet::from([queue.as_bytes(), b"larger side", b"smaller side"]);
    while !missing.is_empty() {
        let body = next_body(&other_side.channel, &queue).await;
        missing.retain(|expected| *expected != body);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_is_deleted_without_a_set_whose_members_are_dead() {
    let Some((mut cluster, queue)) = start_with_links(10).await else {
        return;
    };
    (0..2).for_each(|node| cluster.kill(node));
    eventually(TIMEOUT, || {
        let (status, _) = site(&cluster, 4).request("DELETE", &format!("queues/%2F/{queue}"), "");
        matches!(status, 204 | 404).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_smaller_side_routes_dead_letters_and_nacks_what_no_queue_has_stored() {
    let Some((mut cluster, source)) = start_with_links(3600).await else {
        return;
    };
    let [target, temporary] =
        [false, true].map(|auto_delete| queue_on_smaller_side(&cluster, "classic", auto_delete));
    let definition = json!({"dead-letter-exchange": "", "dead-letter-routing-key": target});
    let minority = site(&cluster, 0);
    change(
        &minority,
        "PUT",
        "policies/%2F/retry",
        &json!({"pattern": "^q", "definition": definition}),
    );
    for queue in [&source, &temporary] {
        change(
            &minority,
            "POST",
            &format!("bindings/%2F/e/amq.fanout/q/{queue}"),
            &json!({}),
        );
    }
    let (client, deleter) = (minority.open("other").await, minority.open("other").await);
    let channel = &client.channel;
    let consume = deleter.channel.basic_consume(
        temporary.as_str().into(),
        "last".into(),
        Default::default(),
        FieldTable::default(),
    );
    let _consumer = with_timeout(consume).await.unwrap();
    partition(&mut cluster);

    let got = with_timeout(channel.basic_get(source.as_str().into(), Default::default())).await;
    got.unwrap()
        .unwrap()
        .reject(Default::default())
        .await
        .unwrap();
    assert_eq!(next_body(channel, &target).await, source.as_bytes());

    // The broker set deletes the queue, but this side keeps its record.
    let deletion = deleter
        .channel
        .basic_cancel("last".into(), Default::default());
    let until_nacked =
        async { while publish_confirmed(channel, &temporary, b"").await.unwrap() {} };
    tokio::select! {
        answer = deletion => panic!("the deletion was answered without a quorum: {answer:?}"),
        () = with_timeout(until_nacked) => {}
    }
    with_timeout(client.publish("amq.fanout", "", &["has another queue".to_owned()])).await;
    let late = channel.basic_consume(
        temporary.as_str().into(),
        "".into(),
        Default::default(),
        FieldTable::default(),
    );
    assert!(
        tokio::time::timeout(Duration::from_secs(2), late)
            .await
            .is_err(),
        "a 404 needs the lease"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_missed_a_change_waits_although_it_reaches_a_quorum_of_its_set() {
    let Some((mut cluster, old)) = start_with_links(3600).await else {
        return;
    };
    let (client, majority) = (site(&cluster, 0).open("new").await, site(&cluster, 1));
    let bind = |queue: &str| {
        change(
            &majority,
            "POST",
            &format!("bindings/%2F/e/amq.fanout/q/{queue}"),
            &json!({}),
        )
    };
    bind(&old);
    cluster.net().isolate(0);
    bind("new");
    // A leader would pass the change on.
    let peer = if cluster.leader(0) == Some(1) { 2 } else { 1 };
    // An answer before the end of a lease shows that the leader has reported all earlier changes as visible.
    eventually(TIMEOUT, || {
        let begin = Instant::now();
        change(
            &site(&cluster, peer),
            "PUT",
            "users/any",
            &json!({"password": "any", "tags": ""}),
        );
        (begin.elapsed() < Duration::from_secs(2)).then_some(())
    });
    cluster.net().isolate(peer);
    cluster.net().heal_between(&[0, peer]);

    let publish = || {
        client.channel.basic_publish(
            "amq.fanout".into(),
            "".into(),
            Default::default(),
            b"sees the binding",
            persistent(),
        )
    };
    let confirmed = async { while !publish().await.unwrap().await.unwrap().is_ack() {} }.shared();
    // This gives the node time to route with its outdated copy. A longer wait on a busy host does no harm.
    _ = tokio::time::timeout(Duration::from_secs(12), confirmed.clone()).await;
    cluster.net().heal();
    with_timeout(confirmed).await;
    assert_eq!(next_body(&client.channel, "new").await, b"sees the binding");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_with_an_outdated_password_ends_when_the_node_catches_up() {
    let Some((mut cluster, queue)) = start_with_links(3600).await else {
        return;
    };
    let majority = site(&cluster, 4);
    let set_password = |password| {
        change(
            &majority,
            "PUT",
            "users/app",
            &json!({"password": password, "tags": ""}),
        )
    };
    set_password("leaked");
    change(
        &majority,
        "PUT",
        "permissions/%2F/app",
        &json!({"configure": ".*", "write": ".*", "read": ".*"}),
    );
    let url = cluster.url(0).replace("guest:guest", "app:leaked");
    // The node knows the user when it has answered a later change.
    change(&site(&cluster, 0), "PUT", "vhosts/before", &json!({}));
    partition(&mut cluster);
    set_password("new");
    let (outdated, valid) = (connect(&url).await, connect(&cluster.url(0)).await);
    let channel = outdated.create_channel().await.unwrap();
    // This gives the request time to reach the node.
    let deletion = tokio::time::timeout(
        Duration::from_secs(3),
        channel.queue_delete(queue.as_str().into(), Default::default()),
    );
    assert!(deletion.await.is_err());
    let declarer = connect(&url).await;
    let declaration = channel_with_queue(&declarer, "forbidden", FieldTable::default());
    assert!(
        tokio::time::timeout(Duration::from_secs(2), declaration)
            .await
            .is_err()
    );
    cluster.net().heal();
    eventually(TIMEOUT, || (!outdated.status().connected()).then_some(()));
    let channel = with_timeout(channel_with_queue(&valid, "other", FieldTable::default())).await;
    assert_eq!(next_body(&channel, &queue).await, queue.as_bytes());
    assert!(
        site(&cluster, 0)
            .list("queues")
            .iter()
            .all(|queue| queue["name"] != "forbidden")
    );
    // The valid login is verified now, so it outlasts a new password like any other.
    majority.request(
        "PUT",
        "users/guest",
        r#"{"password": "guest", "tags": "administrator"}"#,
    );
    with_timeout(channel_with_queue(&valid, "later", FieldTable::default())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_deletion_does_not_take_the_messages_confirmed_after_a_failover() {
    let Some((mut cluster, queue)) = start_with_links(10).await else {
        return;
    };
    let (owner, majority) = (site(&cluster, 0).open("other").await, site(&cluster, 4));
    let options = lapin::options::QueueDeclareOptions::exclusive();
    owner
        .channel
        .queue_declare("owned".into(), options, FieldTable::default())
        .await
        .unwrap();
    cut_first_two(&mut cluster);
    // Unless the host is very busy, the node still has its lease, and the queue's broker set deletes the queue.
    assert_eq!(
        site(&cluster, 0)
            .request("DELETE", &format!("queues/%2F/{queue}"), "")
            .0,
        503
    );
    // The node's requests can no longer take effect once it has been declared failed.
    eventually(TIMEOUT, || {
        (majority.request("GET", "queues/%2F/owned", "").0 == 404).then_some(())
    });
    let client = majority.open("new").await;
    publish_until_confirmed(&client.channel, &queue, b"after the failover").await;
    change(
        &majority,
        "PUT",
        "policies/%2F/expiry",
        &json!({"pattern": "^q", "definition": {"expires": 3_600_000}}),
    );

    cluster.net().heal();
    while next_body(&client.channel, &queue).await != b"after the failover" {}
    // This fails if the queue is deleted.
    eventually(TIMEOUT, || {
        api(&cluster, 4, &format!("/api/queues/%2F/{queue}"))["partitions"][1]
            .is_null()
            .then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_does_not_expire_while_the_other_side_may_have_its_clients() {
    let Some((mut cluster, _)) = start_with_links(3600).await else {
        return;
    };
    let (majority, path) = (site(&cluster, 4), "queues/%2F/expiring");
    partition(&mut cluster);
    for node in 2..5 {
        eventually(TIMEOUT, || {
            let nodes = site(&cluster, node).list("nodes");
            (nodes.iter().filter(|node| node["running"] == false).count() == 2).then_some(())
        });
    }
    change(
        &majority,
        "PUT",
        path,
        &json!({"durable": true, "arguments": {"x-expires": 15_000}}),
    );
    // A longer wait on a busy host does no harm.
    tokio::time::sleep(Duration::from_secs(25)).await;
    assert_ne!(majority.request("GET", path, "").0, 404);
    cluster.net().heal();
    eventually(TIMEOUT, || {
        (majority.request("GET", path, "").0 == 404).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_does_not_expire_before_a_partition_is_detected() {
    let Some((mut cluster, _)) = start_with_links(3600).await else {
        return;
    };
    let queue = &declare_on_smaller_side(&cluster, "short", &json!({"durable": true}));
    let consumer = site(&cluster, 0).open("other").await;
    publish_until_confirmed(&consumer.channel, queue, b"stored").await;
    let _deliveries = consumer
        .channel
        .basic_consume(
            queue.as_str().into(),
            "only".into(),
            Default::default(),
            Default::default(),
        )
        .await
        .unwrap();
    change(
        &site(&cluster, 0),
        "PUT",
        "policies/%2F/short",
        &json!({"pattern": "^short", "definition": {"expires": 100}}),
    );
    cut_first_two(&mut cluster);
    with_timeout(consumer.channel.close(200, "".into()))
        .await
        .unwrap();
    // A longer wait on a busy host does no harm.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let connection = connect(&cluster.url(0)).await;
    assert_eq!(
        next_body(&connection.create_channel().await.unwrap(), queue).await,
        b"stored"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_get_from_an_expiring_queue_waits_until_its_home_has_recorded_the_use() {
    let Some((mut cluster, _)) = start_with_links(10).await else {
        return;
    };
    let declaration = json!({"durable": true, "arguments": {"x-expires": 3_600_000}});
    change(
        &site(&cluster, 0),
        "PUT",
        "policies/%2F/wait",
        &json!({"pattern": "^spread", "definition": {"failover": "wait"}}),
    );
    let queue = &declare_on_smaller_side(&cluster, "spread", &declaration);
    eventually(TIMEOUT, || {
        cluster.run_cluster_command(0, &["spread", queue, "5"]).ok()
    });
    let connection = connect(&cluster.url(4)).await;
    let mut channels = Vec::new();
    for _ in 0..5 {
        channels.push(connection.create_channel().await.unwrap());
    }
    // A connection publishes 64 messages to each partition in turn.
    channels[0]
        .confirm_select(Default::default())
        .await
        .unwrap();
    for _ in 0..5 * 64 {
        publish_until_confirmed(&channels[0], queue, b"stored").await;
    }
    partition(&mut cluster);
    // Each get begins with another partition. Meanwhile the home is marked as unavailable.
    let mut gets = futures_util::future::select_all(channels.iter().map(|channel| {
        channel
            .basic_get(queue.as_str().into(), BasicGetOptions::default())
            .boxed()
    }));
    assert!(
        tokio::time::timeout(Duration::from_secs(16), &mut gets)
            .await
            .is_err()
    );
    cluster.net().heal();
    assert!(with_timeout(gets).await.0.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiring_queue_that_has_moved_serves_gets_without_its_old_set() {
    let Some((mut cluster, _)) = start_with_links(10).await else {
        return;
    };
    change(
        &site(&cluster, 0),
        "PUT",
        "policies/%2F/available",
        &json!({"pattern": "^moved", "definition": {"failover": "available"}}),
    );
    let queue = &declare_on_smaller_side(
        &cluster,
        "moved",
        &json!({"durable": true, "arguments": {"x-expires": 3_600_000}}),
    );
    let client = site(&cluster, 4).open("other").await;
    publish_until_confirmed(&client.channel, queue, b"old").await;
    eventually(TIMEOUT, || {
        cluster
            .run_cluster_command(0, &["move", queue, "3", "--leave-messages"])
            .ok()
    });
    partition(&mut cluster);
    publish_until_confirmed(&client.channel, queue, b"new").await;
    assert_eq!(next_body(&client.channel, queue).await, b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_deletion_checks_its_condition_again_after_a_failover() {
    let Some((mut cluster, _)) = start_with_links(10).await else {
        return;
    };
    let queue = queue_on_smaller_side(&cluster, "classic", false);
    let deleter = site(&cluster, 0).open("other").await;
    cut_first_two(&mut cluster);
    let options = lapin::options::QueueDeleteOptions {
        if_empty: true,
        ..Default::default()
    };
    let deletion = deleter.channel.queue_delete(queue.as_str().into(), options);
    let failover = async {
        let client = site(&cluster, 4).open("new").await;
        publish_until_confirmed(&client.channel, &queue, b"after the failover").await;
        cluster.net().heal();
        client
    };
    let (answer, client) = tokio::join!(with_timeout(deletion), failover);
    assert!(answer.is_err(), "{answer:?}");
    assert_eq!(
        next_body(&client.channel, &queue).await,
        b"after the failover"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_smaller_side_confirms_nothing_for_a_session_that_the_other_side_can_end() {
    let Some((mut cluster, ordinary)) = start_with_links(3600).await else {
        return;
    };
    let session = queue_on_smaller_side(&cluster, "mqtt-subscription", false);
    let client = site(&cluster, 0).open("other").await;
    let other = site(&cluster, 0).open("other").await;
    partition(&mut cluster);
    let waiting = publish_until_confirmed(&client.channel, &session, b"waits").shared();
    assert!(
        tokio::time::timeout(Duration::from_secs(1), waiting.clone())
            .await
            .is_err()
    );
    publish_until_confirmed(&other.channel, &ordinary, b"continues").await;
    assert!(
        tokio::time::timeout(Duration::from_secs(3), waiting.clone())
            .await
            .is_err()
    );
    cluster.net().heal();
    waiting.await;
    assert_eq!(next_body(&client.channel, &session).await, b"waits");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_set_applies_a_missed_policy_before_the_waiting_publishes() {
    let Some((mut cluster, queue)) = start_with_links(3600).await else {
        return;
    };
    let (majority, path) = (site(&cluster, 2), "policies/%2F/limit");
    let policy = |length: u32| json!({"pattern": "^q", "definition": {"max-length": length}});
    change(&majority, "PUT", path, &policy(1));
    let client = majority.open("other").await;
    (0..2).for_each(|node| cluster.kill(node));
    change(&majority, "PUT", path, &policy(100));
    let confirm = client
        .channel
        .basic_publish(
            "".into(),
            queue.as_str().into(),
            Default::default(),
            b"second",
            persistent(),
        )
        .await
        .unwrap();
    (0..2).for_each(|node| cluster.spawn(node));
    with_timeout(confirm).await.unwrap();
    assert_eq!(next_body(&client.channel, &queue).await, queue.as_bytes());
}
