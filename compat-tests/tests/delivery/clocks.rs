//! A wall clock jump of an hour does not affect TTLs, queue expiry or leases.

use crate::common::{RESPONSE_TIMEOUT, connect, persistent};
use compat_tests::cluster::build_skew;
use compat_tests::{Broker, eventually_async, skip_on_external_broker};
use lapin::message::BasicGetMessage;
use lapin::options::{BasicGetOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Confirmation};

const HOUR_NS: i64 = 3_600_000_000_000;

async fn declare(channel: &Channel, queue: &str, durable: bool, arguments: &[(&str, i32)]) {
    let options = QueueDeclareOptions {
        durable,
        ..QueueDeclareOptions::default()
    };
    let mut table = FieldTable::default();
    for (key, value) in arguments {
        table.insert((*key).into(), AMQPValue::LongInt(*value));
    }
    let declared = channel.queue_declare(queue.into(), options, table).await;
    declared.expect("declared");
}

async fn publish(channel: &Channel, queue: &str) {
    let options = BasicPublishOptions::default();
    let sent = channel.basic_publish("".into(), queue.into(), options, b"it", persistent());
    let confirmed = sent.await.expect("sent").await.expect("answered");
    assert!(
        matches!(confirmed, Confirmation::Ack(None)),
        "{confirmed:?}"
    );
}

async fn get(channel: &Channel, queue: &str) -> Option<BasicGetMessage> {
    let got = channel.basic_get(queue.into(), BasicGetOptions::default());
    got.await.expect("the queue is there")
}

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_jump_neither_hastens_nor_delays_expiry() {
    if skip_on_external_broker("it moves the broker's clock") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let skew = dir.path().join("skew");
    std::fs::write(&skew, 0_i64.to_ne_bytes()).unwrap();
    let library = build_skew(dir.path()).unwrap().display().to_string();
    let file = skew.display().to_string();
    let broker = Broker::start_with_env(&[("LD_PRELOAD", &library), ("SKEW_FILE", &file)], &[]);
    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    channel.confirm_select(Default::default()).await.unwrap();
    let queues = [("durable", true), ("transient", false)];
    for (queue, durable) in queues {
        // These would expire if the broker counted the jump of an hour.
        let half_hour = [("x-message-ttl", 1_800_000), ("x-expires", 1_800_000)];
        declare(&channel, queue, durable, &half_hour).await;
        publish(&channel, queue).await;
        publish(&channel, queue).await;
        get(&channel, queue).await.expect("leased from now on");
    }
    // Write in place, because the broker has mapped the file.
    let jump = |by: i64| {
        use std::os::unix::fs::FileExt;
        let file = std::fs::OpenOptions::new().write(true).open(&skew);
        file.unwrap().write_all_at(&by.to_ne_bytes(), 0).unwrap();
    };
    jump(HOUR_NS);
    for (queue, _) in queues {
        // The second message has not expired, and the leased one is not redelivered.
        publish(&channel, queue).await;
        let second = get(&channel, queue).await.expect("nothing has expired");
        assert!(!second.redelivered);
    }
    jump(-HOUR_NS);
    for (queue, durable) in [("brief durable", true), ("brief transient", false)] {
        declare(&channel, queue, durable, &[("x-expires", 1_000)]).await;
        eventually_async(RESPONSE_TIMEOUT, || async {
            let options = BasicPublishOptions {
                mandatory: true,
                ..Default::default()
            };
            let sent = channel.basic_publish("".into(), queue.into(), options, b"?", persistent());
            match sent.await.unwrap().await.unwrap() {
                Confirmation::Ack(returned) => returned.map(|_| ()),
                other => panic!("{other:?}"),
            }
        })
        .await;
    }
}
