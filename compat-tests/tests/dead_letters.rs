//! A rejected message reaches its dead-letter queue, even if its own queue is deleted right afterwards.

use compat_tests::{Broker, eventually, eventually_async};
use futures_util::StreamExt;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::common::load::depth;
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_message_survives_the_deletion_of_its_queue() {
    let broker = Broker::start();
    for ending in ["delete", "cancel", "channel", "connection", "exclusive"] {
        let connection = connect(broker.url()).await;
        let target = format!("dead-{ending}");
        let channel = channel_with_queue(&connection, &target, FieldTable::default()).await;
        let mut arguments = FieldTable::default();
        for (key, value) in [
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", &target),
        ] {
            arguments.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        let exclusive = ending == "exclusive";
        let options = QueueDeclareOptions {
            exclusive,
            auto_delete: !exclusive,
            ..QueueDeclareOptions::durable()
        };
        let declared = channel.queue_declare(ending.into(), options, arguments);
        declared.await.unwrap();
        assert!(publish_confirmed(&channel, ending, b"job").await.unwrap());
        let consuming = channel.basic_consume(
            ending.into(),
            "c".into(),
            Default::default(),
            FieldTable::default(),
        );
        let mut consumer = consuming.await.unwrap();
        let tag = consumer.next().await.unwrap().unwrap().delivery_tag;
        channel.basic_reject(tag, Default::default()).await.unwrap();
        let ended = match ending {
            "delete" => channel
                .queue_delete(ending.into(), Default::default())
                .await
                .map(drop),
            "cancel" => channel.basic_cancel("c".into(), Default::default()).await,
            "channel" => channel.close(200, "".into()).await,
            _ => connection.close(200, "".into()).await,
        };
        ended.unwrap();
        println!("waiting for {target}");
        eventually_async(RESPONSE_TIMEOUT, || async {
            (depth(broker.url(), &target).await == 1).then_some(())
        })
        .await;
        let path = format!("queues/%2f/{ending}");
        eventually(RESPONSE_TIMEOUT, || {
            (Site::of(&broker).request("GET", &path, "").0 == 404).then_some(())
        });
    }
}
