//! Commands that a client gave up on do not run later.

use std::net::TcpStream;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually_async, skip_on_external_broker};
use lapin::options::BasicGetOptions;
use lapin::types::FieldTable;

use crate::common::load::depth;
use crate::common::web::send;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

const QUEUE: &str = "orders";
const PUBLISH: &str = r#"{"properties": {}, "routing_key": "orders", "payload": "stale", "payload_encoding": "string"}"#;
const GET: &str = r#"{"ackmode": "ack_requeue_false", "count": 100, "encoding": "auto"}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_failed_without_quorum_do_not_run_when_the_node_returns() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("consumer_disconnected_timeout", "5000".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let isolated = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&isolated, QUEUE, FieldTable::default()).await;
    // The end of this lease shows later that the cluster has declared the node lost.
    assert!(publish_confirmed(&channel, QUEUE, b"leased").await.unwrap());
    let leased = channel.basic_get(QUEUE.into(), BasicGetOptions::default());
    assert!(leased.await.unwrap().is_some());

    cluster.kill(1);
    cluster.kill(2);
    let host = cluster.management_address(0);
    std::thread::scope(|scope| {
        for (method, path, body) in [
            ("DELETE", "/api/queues/%2F/orders/contents", ""),
            ("POST", "/api/queues/%2F/orders/get", GET),
            ("DELETE", "/api/queues/%2F/orders", ""),
            ("POST", "/api/exchanges/%2F/amq.default/publish", PUBLISH),
        ] {
            let stream = TcpStream::connect(&host).unwrap();
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT * 2)).unwrap();
            scope.spawn(move || {
                let (status, text) = send(stream, method, path, Some("guest:guest"), body);
                assert_eq!(status, 503, "{method} {path}: {text}");
            });
        }
    });

    cluster.pause(0);
    (1..3).for_each(|node| cluster.spawn(node));
    (1..3).for_each(|node| cluster.wait_ready(node));
    let majority = connect(&cluster.url(1)).await;
    let publisher = channel_with_queue(&majority, QUEUE, FieldTable::default()).await;
    eventually_async(RESPONSE_TIMEOUT * 2, || async {
        (depth(&cluster.url(1), QUEUE).await == 1).then_some(())
    })
    .await;
    for _ in 0..5 {
        assert!(
            publish_confirmed(&publisher, QUEUE, b"confirmed")
                .await
                .unwrap()
        );
    }

    cluster.unpause(0);
    // This follows the abandoned commands in the node's pipe.
    assert_eq!(depth(&cluster.url(0), QUEUE).await, 6);
}
