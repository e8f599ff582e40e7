//! Receiving on a node of its own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::node::stage::Stage;
use leveret_amqp::{FieldTable, Properties, ProtocolError, ReplyCode};
use leveret_core::{Direct, Receive, Received, Redeemed};
use leveret_queue::set::Outcome;

const LONG: Duration = Duration::from_secs(600);

async fn declared(stage: &Stage, queue: &str, durable: bool) -> Direct {
    let direct = Direct::operator(stage.node(), "/");
    let declared = direct.declare_queue(queue.to_owned(), durable, false, FieldTable::default());
    declared.await.unwrap();
    direct
}

async fn publish(direct: &Direct, queue: &str, body: &str) {
    let (key, body) = (
        Bytes::copy_from_slice(queue.as_bytes()),
        Bytes::copy_from_slice(body.as_bytes()),
    );
    let properties = Properties::default().encode();
    let routed = direct.publish(&Bytes::new(), &key, &properties, body).await;
    assert!(routed.unwrap());
}

fn wish(count: u32, wait: Duration) -> Receive {
    Receive {
        count,
        visibility: None,
        wait,
        bytes_max: usize::MAX,
    }
}

fn bodies(received: &[Received]) -> Vec<&str> {
    let bodies = received.iter().map(|one| &one.got.body);
    bodies
        .map(|body| std::str::from_utf8(body).unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_received_is_settled_by_its_receipt_wherever_the_queue_lives() {
    let stage = Stage::start(&[]).await;
    for (queue, durable) in [("stays", true), ("goes", false)] {
        let direct = declared(&stage, queue, durable).await;
        let other = declared(&stage, "other", true).await;
        assert!(
            direct
                .receive(queue, &wish(1, Duration::ZERO))
                .await
                .unwrap()
                .is_empty()
        );
        for body in ["a", "b", "c"] {
            publish(&direct, queue, body).await;
        }
        let received = direct.receive(queue, &wish(2, LONG)).await.unwrap();
        assert_eq!(bodies(&received), ["a", "b"]);
        assert!(received.iter().all(|one| one.receives == 1));
        let receipt = |at: usize| received[at].receipt.as_str();
        let wrong = other
            .redeem_all(Some("other"), &[(receipt(0), Outcome::Delete)])
            .await;
        assert!(wrong[0].is_err());
        let back = Outcome::Requeue { failed: false };
        let all = [
            (receipt(0), Outcome::Delete),
            ("nonsense", Outcome::Delete),
            (receipt(1), back),
            (receipt(1), Outcome::Ack),
            (receipt(0), Outcome::Delete),
        ];
        let redeemed = direct.redeem_all(Some(queue), &all).await;
        assert_eq!(redeemed[0], Ok(Redeemed::Done));
        assert!(redeemed[1].is_err());
        let rest = [Redeemed::Done, Redeemed::Over, Redeemed::Gone];
        let rest: Vec<Result<Redeemed, ProtocolError>> = rest.map(Ok).into();
        assert_eq!(redeemed[2..], rest);
        let again = direct.receive(queue, &wish(9, LONG)).await.unwrap();
        assert_eq!(bodies(&again), ["b", "c"]);
        assert_eq!((again[0].receives, again[1].receives), (2, 1));
        assert_eq!(again[0].first_received, received[1].first_received);
    }
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_wait_and_each_message_goes_to_one_that_is_still_there() {
    let stage = Stage::start(&[]).await;
    let direct = Arc::new(declared(&stage, "q", true).await);
    let (got, mut gets) = tokio::sync::mpsc::unbounded_channel();
    let poll = |_| {
        let (direct, got) = (Arc::clone(&direct), got.clone());
        tokio::spawn(async move {
            let received = direct.receive("q", &wish(1, LONG)).await.unwrap();
            got.send(bodies(&received).concat()).unwrap();
        })
    };
    let polls: Vec<_> = (0..10_000).map(poll).collect();
    while stage.node().stats.get_empty.get() < 10_000 {
        tokio::task::yield_now().await;
    }
    // Every second one gives up.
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
    let record = direct.readable("q").unwrap();
    assert_eq!(direct.counts(&record).await.unwrap()[..2], [0, 200]);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_queue_is_told_to_all_who_wait_for_it() {
    let stage = Stage::start(&[]).await;
    let direct = Arc::new(declared(&stage, "q", true).await);
    let poll = |_| {
        let direct = Arc::clone(&direct);
        tokio::spawn(async move { direct.receive("q", &wish(1, LONG)).await })
    };
    let polls: Vec<_> = (0..3).map(poll).collect();
    while stage.node().stats.get_empty.get() < 3 {
        tokio::task::yield_now().await;
    }
    direct.delete_queue("q", false, false).await.unwrap();
    for poll in polls {
        let error = poll.await.unwrap().unwrap_err();
        assert_eq!(error.code, ReplyCode::NotFound);
    }
    stage.stop().await;
}
