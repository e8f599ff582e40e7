//! Direct reply-to and reply queues in a cluster, where requester and responder are usually on different nodes.

use std::time::Duration;

use compat_tests::amqp::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use futures_util::StreamExt;
use lapin::options::{
    BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel};

use crate::start_cluster;

async fn publish(channel: &Channel, key: &str, body: &[u8], properties: BasicProperties) {
    let options = BasicPublishOptions::default();
    channel
        .basic_publish("".into(), key.into(), options, body, properties)
        .await
        .expect("published");
}

fn copied_to(key: &str) -> BasicProperties {
    let keys = vec![AMQPValue::LongString(key.into())];
    let mut headers = FieldTable::default();
    headers.insert("CC".into(), AMQPValue::FieldArray(keys.into()));
    BasicProperties::default().with_headers(headers)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_published_at_any_node_finds_its_requester() {
    let Some((_turn, cluster)) = start_cluster(&[]).await else {
        return;
    };
    let connection = connect(&cluster.url(0)).await;
    let requester = connection.create_channel().await.expect("a channel");
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let reply_to = "amq.rabbitmq.reply-to";
    let mut replies = requester
        .basic_consume(reply_to.into(), "".into(), no_ack, FieldTable::default())
        .await
        .expect("consuming");
    // The second round follows the periodic repair of queues, which acts after two checks.
    for round in 0..2 * cluster.len() {
        let node = round % cluster.len();
        if round == cluster.len() {
            tokio::time::sleep(Duration::from_secs(11)).await;
        }
        let connection = connect(&cluster.url(node)).await;
        let responder = connection.create_channel().await.expect("a channel");
        let queue = format!("rpc-{node}");
        let declare = QueueDeclareOptions::durable();
        responder
            .queue_declare(queue.as_str().into(), declare, FieldTable::default())
            .await
            .expect("declared");
        // The requester's node drops a publish to a queue that it does not know yet.
        requester
            .queue_declare(queue.as_str().into(), declare, FieldTable::default())
            .await
            .expect("declared");
        for count in 0..20 {
            let request_properties = BasicProperties::default().with_reply_to(reply_to.into());
            publish(&requester, &queue, b"ask", request_properties).await;
            let request = compat_tests::eventually_async(RESPONSE_TIMEOUT, || async {
                let options = BasicGetOptions { no_ack: true };
                let got = responder.basic_get(queue.as_str().into(), options).await;
                got.expect("basic.get succeeds")
            })
            .await;
            let address = request
                .delivery
                .properties
                .reply_to()
                .clone()
                .expect("an address");
            let passive = QueueDeclareOptions {
                passive: true,
                ..QueueDeclareOptions::default()
            };
            responder
                .queue_declare(address.clone(), passive, FieldTable::default())
                .await
                .expect("the reply address exists");
            let reply_body = format!("{node}.{count}");
            // Every other reply is routed by its `CC` header.
            let (key, properties) = match count % 2 {
                0 => (address.as_str(), BasicProperties::default()),
                _ => ("elsewhere", copied_to(address.as_str())),
            };
            publish(&responder, key, reply_body.as_bytes(), properties).await;
            let reply = tokio::time::timeout(RESPONSE_TIMEOUT, replies.next())
                .await
                .expect("in time");
            let reply = reply.expect("a reply").expect("delivered");
            assert_eq!(reply.data, reply_body.as_bytes());
            assert_eq!(reply.routing_key.as_str(), key);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_policies_is_not_mistaken_for_a_batch_to_an_exclusive_queue() {
    let Some((_turn, cluster)) = start_cluster(&[]).await else {
        return;
    };
    let (requester, responder) = (
        connect(&cluster.url(2)).await,
        connect(&cluster.url(0)).await,
    );
    let requester = requester.create_channel().await.expect("a channel");
    let declare = requester.queue_declare(
        "replies".into(),
        QueueDeclareOptions::exclusive(),
        FieldTable::default(),
    );
    declare.await.expect("declared");
    let responder = channel_with_queue(&responder, "requests", FieldTable::default()).await;
    for length in 1..=3 {
        let set_policy =
            format!("rabbitmqctl set_policy other ^other$ {{\"max-length\":{length}}}");
        cluster.run_tool(1, &set_policy).expect("the policy is set");
        assert!(
            publish_confirmed(&responder, "replies", b"reply")
                .await
                .expect("published")
        );
    }
    let log = cluster.log(2);
    assert!(!log.contains("invalid batch"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_reaches_an_exclusive_queue_on_a_node_that_has_just_restarted() {
    let Some((_turn, mut cluster)) = start_cluster(&[]).await else {
        return;
    };
    let responder = connect(&cluster.url(0)).await;
    for restarts in 0..5 {
        if restarts > 0 {
            cluster.kill(2);
            cluster.start_all();
        }
        let connection = connect(&cluster.url(2)).await;
        let requester = connection.create_channel().await.expect("a channel");
        let exclusive = QueueDeclareOptions {
            exclusive: true,
            ..QueueDeclareOptions::default()
        };
        let queue = requester.queue_declare("".into(), exclusive, FieldTable::default());
        let queue = queue.await.expect("declared").name().clone();
        // After this later declaration, the responder's node knows the reply queue too.
        let requests = format!("requests-{restarts}");
        let channel = channel_with_queue(&responder, &requests, FieldTable::default()).await;
        let confirmed = publish_confirmed(&channel, queue.as_str(), b"reply").await;
        assert!(
            confirmed.expect("published"),
            "nacked after {restarts} restarts"
        );
        let reply = requester.basic_get(queue, BasicGetOptions { no_ack: true });
        let reply = reply.await.expect("basic.get succeeds").expect("a reply");
        assert_eq!(reply.delivery.data, b"reply");
    }
}
