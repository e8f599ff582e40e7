//! The automatic deletion of a queue affects neither a queue that is still in use, nor one that was declared again meanwhile.

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{Broker, eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer};

use crate::common::load::depth;
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, connect, publish_confirmed};

/// The broker removes their records one by one.
const QUEUES: usize = 200;

async fn declare(channel: &Channel, name: &str, partitions: i32) -> u32 {
    let options = QueueDeclareOptions {
        durable: true,
        auto_delete: true,
        ..QueueDeclareOptions::default()
    };
    let mut arguments = FieldTable::default();
    arguments.insert("x-parts".into(), AMQPValue::LongInt(partitions));
    let queue = channel.queue_declare(name.into(), options, arguments);
    queue.await.unwrap().consumer_count()
}

async fn consume(channel: &Channel, name: &str) -> Consumer {
    let consumer = channel.basic_consume(
        name.into(),
        name.into(),
        BasicConsumeOptions::default(),
        FieldTable::default(),
    );
    consumer.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_partition_does_not_delete_a_queue_whose_consumer_has_not_reached_it() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "900000".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let (slow, other) = (
        connect(&cluster.url(2)).await,
        connect(&cluster.url(0)).await,
    );
    let slow = slow.create_channel().await.unwrap();
    declare(&slow, "work", 1).await;
    let _consumer = consume(&slow, "work").await;

    cluster.pause(2);
    eventually(6 * RESPONSE_TIMEOUT, || {
        cluster
            .run_cluster_command(0, &["spread", "work", "2"])
            .ok()
    });
    let other = other.create_channel().await.unwrap();
    declare(&other, "work", 1).await;
    let _visitor = consume(&other, "work").await;
    other
        .basic_cancel("work".into(), BasicCancelOptions::default())
        .await
        .unwrap();
    assert_eq!(declare(&other, "work", 1).await, 1);
    cluster.unpause(2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_queue_is_deleted_with_its_last_consumer_and_not_before() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    let connections = [
        connect(&cluster.url(0)).await,
        connect(&cluster.url(1)).await,
    ];
    let (first, second) = (
        connections[0].create_channel().await.unwrap(),
        connections[1].create_channel().await.unwrap(),
    );
    first
        .confirm_select(lapin::options::ConfirmSelectOptions::default())
        .await
        .unwrap();
    let move_to = |name: &str, set| {
        eventually(3 * RESPONSE_TIMEOUT, || {
            cluster
                .run_cluster_command(0, &["move", "--leave-messages", name, set])
                .ok()
        })
    };
    for name in ["a", "b", "c", "d", "e", "f"] {
        declare(&first, name, 1).await;
        move_to(name, "1");
        // The unacknowledged message keeps the old partition.
        assert!(publish_confirmed(&first, name, b"job").await.unwrap());
        let mut old = consume(&first, name).await;
        tokio::time::timeout(RESPONSE_TIMEOUT, old.next())
            .await
            .unwrap();
        move_to(name, "2");
        let _new = consume(&second, name).await;
        first
            .basic_cancel(name.into(), BasicCancelOptions::default())
            .await
            .unwrap();
        assert_eq!(declare(&first, name, 1).await, 1, "{name}");
        second
            .basic_cancel(name.into(), BasicCancelOptions::default())
            .await
            .unwrap();
    }
    eventually(3 * RESPONSE_TIMEOUT, || {
        site_of(&cluster).list("queues").is_empty().then_some(())
    });
}

fn site_of(cluster: &TestCluster) -> Site {
    let address = cluster.management_address(0);
    let (host, port) = address.rsplit_once(':').unwrap();
    Site::new(host, 0, port.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_queue_that_is_declared_again_keeps_its_new_messages() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    redeclare_during_deletion(&cluster.url(0), &site_of(&cluster), 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_delete_queue_that_is_declared_again_keeps_its_new_messages() {
    if skip_on_external_broker("listing all queues") {
        return;
    }
    let broker = Broker::start();
    redeclare_during_deletion(broker.url(), &Site::of(&broker), 1).await;
}

async fn redeclare_during_deletion(url: &str, site: &Site, partitions: i32) {
    let (leaving, staying) = (connect(url).await, connect(url).await);
    let (old, new) = (
        leaving.create_channel().await.unwrap(),
        staying.create_channel().await.unwrap(),
    );
    new.confirm_select(lapin::options::ConfirmSelectOptions::default())
        .await
        .unwrap();
    let mut consumers = Vec::new();
    for name in (1..=QUEUES).map(|number| number.to_string()) {
        declare(&old, &name, partitions).await;
        consumers.push(consume(&old, &name).await);
    }
    let last = QUEUES.to_string();
    let redeclare = async {
        while declare(&new, &last, partitions).await > 0 {}
        assert!(publish_confirmed(&new, &last, b"job").await.unwrap());
    };
    let both = async { tokio::join!(leaving.close(200, "".into()), redeclare) };
    tokio::time::timeout(3 * RESPONSE_TIMEOUT, both)
        .await
        .unwrap()
        .0
        .unwrap();
    eventually(3 * RESPONSE_TIMEOUT, || {
        (site.list("queues").len() == 1).then_some(())
    });
    assert_eq!(depth(url, &last).await, 1);
}
