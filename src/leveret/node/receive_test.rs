//! Tests of receiving without a connection, on a single node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::node::test_node::TestNode;
use leveret_amqp::{FieldTable, Properties};
use leveret_base::{BrokerError, ErrorCode, SetId};
use leveret_core::{DirectClient, ReceiptResult, ReceiveRequest, ReceivedMessage};
use leveret_queue::set::Outcome;
use leveret_topology::{DeclareQueue, TopologyCommand};

const LONG: Duration = Duration::from_secs(600);

async fn declared(node: &TestNode, queue: &str, durable: bool) -> DirectClient {
    let direct = DirectClient::operator(node.node(), "/");
    let declared = direct.declare_queue(queue.to_owned(), durable, false, FieldTable::default());
    declared.await.unwrap();
    direct
}

async fn publish(direct: &DirectClient, queue: &str, body: &str) {
    let (key, body) = (
        Bytes::copy_from_slice(queue.as_bytes()),
        Bytes::copy_from_slice(body.as_bytes()),
    );
    let properties = Properties::default().encode();
    let routed = direct.publish(&Bytes::new(), &key, &properties, body).await;
    assert!(routed.unwrap());
}

fn request(count: u32, wait: Duration) -> ReceiveRequest {
    ReceiveRequest {
        count,
        visibility: None,
        wait,
        bytes_max: usize::MAX,
    }
}

fn bodies(received: &[ReceivedMessage]) -> Vec<&str> {
    let bodies = received.iter().map(|one| &one.message.body);
    bodies
        .map(|body| std::str::from_utf8(body).unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_settle_messages_in_durable_and_transient_queues() {
    let node = TestNode::start(&[]).await;
    for (queue, durable) in [("stays", true), ("goes", false)] {
        let direct = declared(&node, queue, durable).await;
        let other = declared(&node, "other", true).await;
        assert!(
            direct
                .receive(queue, &request(1, Duration::ZERO))
                .await
                .unwrap()
                .is_empty()
        );
        for body in ["a", "b", "c"] {
            publish(&direct, queue, body).await;
        }
        let received = direct.receive(queue, &request(2, LONG)).await.unwrap();
        assert_eq!(bodies(&received), ["a", "b"]);
        assert!(received.iter().all(|one| one.receive_count == 1));
        let receipt = |at: usize| received[at].receipt.as_str();
        let wrong = other
            .settle_by_receipts(Some("other"), &[(receipt(0), Outcome::Delete)])
            .await;
        assert!(wrong[0].is_err());
        let requeue = Outcome::Requeue { failed: false };
        let all = [
            (receipt(0), Outcome::Delete),
            ("nonsense", Outcome::Delete),
            (receipt(1), requeue),
            (receipt(1), Outcome::Ack),
            (receipt(0), Outcome::Delete),
        ];
        let results = direct.settle_by_receipts(Some(queue), &all).await;
        assert_eq!(results[0], Ok(ReceiptResult::Done));
        assert!(results[1].is_err());
        let rest = [
            ReceiptResult::Done,
            ReceiptResult::Expired,
            ReceiptResult::MessageGone,
        ];
        let rest: Vec<Result<ReceiptResult, BrokerError>> = rest.map(Ok).into();
        assert_eq!(results[2..], rest);
        let again = direct.receive(queue, &request(9, LONG)).await.unwrap();
        assert_eq!(bodies(&again), ["b", "c"]);
        assert_eq!((again[0].receive_count, again[1].receive_count), (2, 1));
        assert_eq!(again[0].first_received, received[1].first_received);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_goes_to_one_live_poll_among_thousands() {
    let node = TestNode::start(&[]).await;
    let direct = Arc::new(declared(&node, "q", true).await);
    let (got, mut gets) = tokio::sync::mpsc::unbounded_channel();
    let poll = |_| {
        let (direct, got) = (Arc::clone(&direct), got.clone());
        tokio::spawn(async move {
            let received = direct.receive("q", &request(1, LONG)).await.unwrap();
            got.send(bodies(&received).concat()).unwrap();
        })
    };
    let polls: Vec<_> = (0..10_000).map(poll).collect();
    while node.node().stats.get_empty.get() < 10_000 {
        tokio::task::yield_now().await;
    }
    // Cancel every second poll.
    for poll in polls.iter().step_by(2) {
        poll.abort();
    }
    for body in 0..200 {
        publish(&direct, "q", &body.to_string()).await;
    }
    let mut all = Vec::new();
    while all.len() < 200 {
        all.push(gets.recv().await.unwrap().parse::<u32>().unwrap());
    }
    all.sort_unstable();
    assert!(all.into_iter().eq(0..200));
    polls.iter().for_each(tokio::task::JoinHandle::abort);
    let record = direct.find_readable_queue("q").unwrap();
    assert_eq!(direct.counts(&record).await.unwrap()[..2], [0, 200]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poll_that_begins_between_the_steps_of_a_declaration_gets_the_first_message() {
    let node = TestNode::start(&[]).await;
    let (direct, pipe) = (
        Arc::new(declared(&node, "other", true).await),
        node.node().cluster.pipe(),
    );
    let first_step = TopologyCommand::DeclareQueue(DeclareQueue {
        vhost: "/".to_owned(),
        name: "q".to_owned(),
        server_named: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: FieldTable::default(),
        session: node.node().new_session_id(),
        node: pipe.node,
        incarnation: pipe.incarnation,
        sets: vec![SetId(1)],
        relaxed: false,
        is_client_local: false,
        user: String::new(),
    });
    direct.change_topology(first_step).await.unwrap();
    let poller = Arc::clone(&direct);
    let poll = tokio::spawn(async move { poller.receive("q", &request(1, LONG / 10)).await });
    while node.node().stats.get_empty.get() == 0 {
        tokio::task::yield_now().await;
    }
    publish(&declared(&node, "q", true).await, "q", "first").await;
    assert_eq!(bodies(&poll.await.unwrap().unwrap()), ["first"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_queue_fails_all_waiting_polls() {
    let node = TestNode::start(&[]).await;
    let direct = Arc::new(declared(&node, "q", true).await);
    let poll = |_| {
        let direct = Arc::clone(&direct);
        tokio::spawn(async move { direct.receive("q", &request(1, LONG)).await })
    };
    let polls: Vec<_> = (0..3).map(poll).collect();
    while node.node().stats.get_empty.get() < 3 {
        tokio::task::yield_now().await;
    }
    direct.delete_queue("q", false, false).await.unwrap();
    for poll in polls {
        let error = poll.await.unwrap().unwrap_err();
        assert_eq!(error.code, ErrorCode::NotFound);
    }
    node.stop().await;
}
