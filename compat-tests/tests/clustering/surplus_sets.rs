//! The retirement of broker sets that a smaller cluster no longer needs.

use std::net::TcpStream;
use std::time::Duration;

use crate::clustering::replica_moves::{replica_directories, start};
use crate::common::web::get;
use crate::common::{channel_with_queue, connect, publish_confirmed};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::{BasicGetOptions, QueueDeleteOptions};
use lapin::types::FieldTable;

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_surplus_set_takes_no_new_queues_and_is_deleted_when_it_is_empty() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(4, vec![("leveret.cluster.replace_after", "3".to_owned())]);
    let connection = connect(&cluster.url(0)).await;
    // Streams cannot be moved, so each of these keeps its set alive.
    let mut stream = FieldTable::default();
    stream.insert(
        "x-queue-type".into(),
        lapin::types::AMQPValue::LongString("stream".into()),
    );
    let streams: Vec<String> = (0..4).map(|number| format!("stream-{number}")).collect();
    for name in &streams {
        channel_with_queue(&connection, name, stream.clone()).await;
    }
    cluster
        .run_cluster_command(0, &["forget", cluster.name(3)])
        .unwrap();
    eventually(TIMEOUT, || {
        let stream = TcpStream::connect(cluster.management_address(0)).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        let (_, sets) = get(stream, "/api/leveret/sets", Some("guest:guest"));
        sets.contains(r#""retiring":true"#).then_some(())
    });
    let queues: Vec<String> = (0..4).map(|number| format!("new-{number}")).collect();
    for queue in &queues {
        let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
        assert!(publish_confirmed(&channel, queue, b"kept").await.unwrap());
    }
    assert_eq!(cluster.broker_sets().len(), 4);
    // This node misses the removal, and must delete its replica when it returns.
    cluster.kill(2);
    cluster.reap(2);
    let channel = connection.create_channel().await.unwrap();
    for name in &streams {
        channel
            .queue_delete(name.as_str().into(), QueueDeleteOptions::default())
            .await
            .unwrap();
    }
    let has_three_sets =
        |cluster: &_, node| (replica_directories(cluster, node).len() == 3).then_some(());
    eventually(TIMEOUT, || {
        has_three_sets(&cluster, 0).and(has_three_sets(&cluster, 1))
    });
    cluster.spawn(2);
    cluster.wait_ready(2);
    eventually(TIMEOUT, || has_three_sets(&cluster, 2));
    let channel = connect(&cluster.url(2))
        .await
        .create_channel()
        .await
        .unwrap();
    for queue in &queues {
        let got = channel.basic_get(queue.as_str().into(), BasicGetOptions { no_ack: true });
        assert_eq!(
            got.await.unwrap().expect("a message").delivery.data,
            b"kept"
        );
    }
    // This connection has used the removed set.
    connection.close(200, "".into()).await.unwrap();
}
