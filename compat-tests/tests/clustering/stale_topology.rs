//! A node whose copy of the topology lags drops nothing and grants nothing because of that.

use compat_tests::cluster::{AMQP_PORT, ClusterSpec, MANAGEMENT_PORT, Net, TestCluster};
use compat_tests::{eventually_async, skip_on_external_broker};
use lapin::options::QueueDeleteOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection};
use serde_json::json;

use crate::common::load::depth;
use crate::common::site::Site;
use crate::common::web;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

/// Enough queues that every broker set gets some.
const QUEUES: u32 = 9;

fn expiring_into_work() -> FieldTable {
    let mut arguments = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(0));
    arguments.insert("x-dead-letter-exchange".into(), text(""));
    arguments.insert("x-dead-letter-routing-key".into(), text("work"));
    arguments
}

/// Returns a cluster, with the topology's leader and its two followers.
fn start() -> Option<(TestCluster, [usize; 3])> {
    if skip_on_external_broker("starting a cluster") {
        return None;
    }
    let spec = ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "5000".to_owned())],
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::on(Net::namespaces(3)?, &spec);
    cluster.start_all();
    cluster.wait_balanced();
    // A leadership that passes to its preferred node later could move to the other side of a cut link.
    Site::new(&cluster.host(0), AMQP_PORT, MANAGEMENT_PORT).wait_for_preferred_leaders();
    let leader = compat_tests::eventually(RESPONSE_TIMEOUT, || cluster.leader(0));
    Some((cluster, [0, 1, 2].map(|step| (leader + step) % 3)))
}

async fn declare_sources(connection: &Connection) {
    for number in 0..QUEUES {
        channel_with_queue(connection, &format!("retry{number}"), expiring_into_work()).await;
    }
}

async fn declare_all(connection: &Connection) -> Channel {
    declare_sources(connection).await;
    channel_with_queue(connection, "work", FieldTable::default()).await
}

fn move_work_to_set_of(cluster: &TestCluster, through: usize, node: usize) {
    compat_tests::eventually(RESPONSE_TIMEOUT * 3, || {
        let set = (1..=3).find(|set| cluster.leader(*set) == Some(node))?;
        cluster
            .run_cluster_command(through, &["move", "work", &set.to_string()])
            .ok()
    });
}

async fn publish_to_all(channel: &Channel) {
    for number in 0..QUEUES {
        assert!(
            publish_confirmed(channel, &format!("retry{number}"), b"job")
                .await
                .unwrap()
        );
    }
}

async fn heal_and_await_all(cluster: &mut TestCluster, url: &str) {
    cluster.net().heal();
    eventually_async(RESPONSE_TIMEOUT * 2, || async {
        (depth(url, "work").await >= QUEUES).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_the_dead_letters_of_a_queue_that_it_does_not_know_yet() {
    let Some((mut cluster, [leader, lagging, third])) = start() else {
        return;
    };
    let url = cluster.url(third);
    let connection = connect(&url).await;
    let channel = channel_with_queue(&connection, "work", FieldTable::default()).await;

    cluster.net().cut(leader, lagging);
    declare_sources(&connection).await;
    publish_to_all(&channel).await;
    heal_and_await_all(&mut cluster, &url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_the_dead_letters_for_a_queue_that_has_moved_without_its_knowledge() {
    let Some((mut cluster, [leader, lagging, third])) = start() else {
        return;
    };
    let url = cluster.url(third);
    let connection = connect(&url).await;
    let channel = declare_all(&connection).await;
    // The lagging node can reach the third one, and so the queue's old partition.
    move_work_to_set_of(&cluster, leader, third);

    cluster.net().cut(leader, lagging);
    move_work_to_set_of(&cluster, leader, leader);
    publish_to_all(&channel).await;
    heal_and_await_all(&mut cluster, &url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_sends_no_dead_letter_to_a_queue_that_was_declared_again_without_its_knowledge() {
    let Some((mut cluster, [leader, lagging, third])) = start() else {
        return;
    };
    let url = cluster.url(third);
    let connection = connect(&url).await;
    let channel = declare_all(&connection).await;
    move_work_to_set_of(&cluster, leader, third);

    cluster.net().cut(leader, lagging);
    channel
        .queue_delete("work".into(), QueueDeleteOptions::default())
        .await
        .unwrap();
    channel_with_queue(&connection, "work", FieldTable::default()).await;
    publish_to_all(&channel).await;
    heal_and_await_all(&mut cluster, &url).await;
}

#[test]
fn deleted_administrator_cannot_create_itself_again_on_an_isolated_node() {
    let Some((mut cluster, [leader, isolated, _])) = start() else {
        return;
    };
    let [majority, minority] =
        [leader, isolated].map(|node| Site::new(&cluster.host(node), AMQP_PORT, MANAGEMENT_PORT));
    let (path, user) = (
        "users/former",
        json!({"password": "secret", "tags": "administrator"}),
    );
    majority.write("PUT", path, &user);
    compat_tests::eventually(RESPONSE_TIMEOUT, || {
        (minority.request("GET", path, "").0 == 200).then_some(())
    });
    cluster.net().isolate(isolated);
    compat_tests::eventually(RESPONSE_TIMEOUT, || {
        matches!(majority.request("DELETE", path, "").0, 204 | 404).then_some(())
    });

    let stream = std::net::TcpStream::connect(cluster.management_address(isolated)).unwrap();
    let creation = std::thread::spawn(move || {
        let (login, body) = (Some("former:secret"), user.to_string());
        web::send(stream, "PUT", "/api/users/former", login, &body).0
    });
    // This gives the request time to reach the node, which still knows the user.
    compat_tests::eventually(RESPONSE_TIMEOUT, || {
        let log = cluster.log(isolated);
        let is_cut_off = log.contains("a node has become unreachable");
        (is_cut_off && minority.request("GET", path, "").0 == 200).then_some(())
    });
    cluster.net().heal();
    assert!(matches!(creation.join().unwrap(), 401 | 503));
    compat_tests::eventually(RESPONSE_TIMEOUT, || {
        (majority.request("GET", path, "").0 == 404).then_some(())
    });
}
