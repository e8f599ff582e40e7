//! A queue that is declared again while the broker deletes it automatically is a new queue, which that deletion does not affect.

use compat_tests::{Broker, eventually, skip_on_external_broker};
use lapin::Channel;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::FieldTable;

use crate::common::load::depth;
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, connect, publish_confirmed};

/// The broker removes their records one by one.
const QUEUES: usize = 200;

async fn declare(channel: &Channel, name: &str) -> u32 {
    let options = QueueDeclareOptions {
        durable: true,
        auto_delete: true,
        ..QueueDeclareOptions::default()
    };
    let queue = channel.queue_declare(name.into(), options, FieldTable::default());
    queue.await.unwrap().consumer_count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_delete_queue_that_is_declared_again_keeps_its_new_messages() {
    if skip_on_external_broker("listing all queues") {
        return;
    }
    let broker = Broker::start();
    let (leaving, staying) = (connect(broker.url()).await, connect(broker.url()).await);
    let (old, new) = (
        leaving.create_channel().await.unwrap(),
        staying.create_channel().await.unwrap(),
    );
    new.confirm_select(lapin::options::ConfirmSelectOptions::default())
        .await
        .unwrap();
    let mut consumers = Vec::new();
    for name in (1..=QUEUES).map(|number| number.to_string()) {
        declare(&old, &name).await;
        let consumer = old.basic_consume(
            name.into(),
            "".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        );
        consumers.push(consumer.await.unwrap());
    }
    let last = QUEUES.to_string();
    let redeclare = async {
        while declare(&new, &last).await > 0 {}
        assert!(publish_confirmed(&new, &last, b"job").await.unwrap());
    };
    let both = async { tokio::join!(leaving.close(200, "".into()), redeclare) };
    tokio::time::timeout(3 * RESPONSE_TIMEOUT, both)
        .await
        .unwrap()
        .0
        .unwrap();
    let site = Site::of(&broker);
    eventually(3 * RESPONSE_TIMEOUT, || {
        (site.list("queues").len() == 1).then_some(())
    });
    assert_eq!(depth(broker.url(), &last).await, 1);
}
