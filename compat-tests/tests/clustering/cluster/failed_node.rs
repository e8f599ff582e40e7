//! A dead or silent node holds up no client of the other nodes. Its leases last an hour here, so no test passes by waiting for their end.

use std::time::Duration;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{
    BasicConsumeOptions, BasicPublishOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Confirmation, Connection, Consumer};

use crate::common::{channel_with_queue, connect, publish_confirmed};

const TIMEOUT: Duration = Duration::from_secs(120);
const FAILING: usize = 2;

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work)
        .await
        .expect("an answer before the deadline")
}

async fn subscribe_to_news(channel: &Channel) -> lapin::Result<Consumer> {
    let (name, none) = ("subscriber", FieldTable::default);
    channel
        .queue_declare(name.into(), QueueDeclareOptions::exclusive(), none())
        .await?;
    channel
        .queue_bind(
            name.into(),
            "amq.fanout".into(),
            "".into(),
            QueueBindOptions::default(),
            none(),
        )
        .await?;
    channel
        .basic_consume(
            name.into(),
            "".into(),
            BasicConsumeOptions::default(),
            none(),
        )
        .await
}

async fn consume_jobs_exclusively(channel: &Channel) -> lapin::Result<Consumer> {
    let options = BasicConsumeOptions {
        exclusive: true,
        ..BasicConsumeOptions::default()
    };
    channel
        .basic_consume("jobs".into(), "".into(), options, FieldTable::default())
        .await
}

/// The clients of the node that fails: a subscriber with an exclusive queue, and an exclusive consumer that holds a message.
struct Clients {
    subscriber: Connection,
    _news: Consumer,
    _worker: Connection,
    jobs: Consumer,
}

async fn start() -> (TestCluster, Clients) {
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "3600000".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    eventually(TIMEOUT, || {
        let flags = cluster.run_tool(0, "rabbitmqctl list_feature_flags").ok()?;
        (!flags.contains("disabled")).then_some(())
    });
    let (subscriber, worker) = (
        connect(&cluster.url(FAILING)).await,
        connect(&cluster.url(FAILING)).await,
    );
    let news = subscribe_to_news(&subscriber.create_channel().await.unwrap())
        .await
        .unwrap();
    let channel = channel_with_queue(&worker, "jobs", FieldTable::default()).await;
    assert!(publish_confirmed(&channel, "jobs", b"held").await.unwrap());
    let mut jobs = consume_jobs_exclusively(&channel).await.unwrap();
    with_timeout(jobs.next()).await.unwrap().unwrap();
    (
        cluster,
        Clients {
            subscriber,
            _news: news,
            _worker: worker,
            jobs,
        },
    )
}

/// Publishes to the failed node's subscriber, and takes over its queue and its consumer. Returns the first job that this consumer gets.
async fn take_over(cluster: &TestCluster) -> Vec<u8> {
    let connection = connect(&cluster.url(0)).await;
    let channel = with_timeout(channel_with_queue(
        &connection,
        "jobs",
        FieldTable::default(),
    ))
    .await;
    let publish = channel.basic_publish(
        "amq.fanout".into(),
        "".into(),
        BasicPublishOptions::default(),
        b"news",
        BasicProperties::default(),
    );
    assert!(matches!(
        with_timeout(publish.await.unwrap()).await.unwrap(),
        Confirmation::Ack(_)
    ));
    let _news = with_timeout(subscribe_to_news(&channel)).await.unwrap();
    let mut jobs = with_timeout(async {
        loop {
            if let Ok(jobs) =
                consume_jobs_exclusively(&connection.create_channel().await.unwrap()).await
            {
                return jobs;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    assert!(
        with_timeout(publish_confirmed(&channel, "jobs", b"new"))
            .await
            .unwrap()
    );
    with_timeout(jobs.next()).await.unwrap().unwrap().data
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_node_holds_up_no_publisher_and_its_clients_continue_elsewhere() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (mut cluster, _clients) = start().await;
    cluster.kill(FAILING);
    cluster.reap(FAILING);
    assert_eq!(take_over(&cluster).await, b"held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_node_keeps_its_leases_and_tells_its_clients_what_they_have_lost() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (cluster, mut clients) = start().await;
    cluster.pause(FAILING);
    assert_eq!(take_over(&cluster).await, b"new");
    cluster.unpause(FAILING);
    assert!(
        with_timeout(clients.jobs.next()).await.is_none(),
        "the consumer is cancelled"
    );
    eventually(TIMEOUT, || {
        (!clients.subscriber.status().connected()).then_some(())
    });
}
