//! Tests of a cluster whose node and set IDs are above 1,023.

use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, Consumer};

use crate::node::test_node::{TestNode, until};
use leveret_base::{NodeId, SetId};
use leveret_topology::{
    MembersCommand, RetireSet, RetirementStep, SetRecord, TopologyCommand, TopologyReply,
};

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// Changes the topology as if nodes up to ID 70,000 and sets up to ID 5,000 had come and gone. Only set 5,000 remains.
async fn use_up_ids(node: &TestNode) {
    let cluster = &node.node().cluster;
    let gone = NodeId(70_000);
    let last_set = SetRecord {
        id: SetId(5000),
        members: vec![NodeId(1)],
        leader: NodeId(1),
        generation: 0,
        ..SetRecord::default()
    };
    let retire = |step| {
        MembersCommand::RetireSet(RetireSet {
            set: SetId(1),
            step,
        })
    };
    let members = [
        MembersCommand::RemoveNode { node: gone },
        MembersCommand::PutSet(last_set),
        retire(RetirementStep::Begin),
        retire(RetirementStep::Remove),
    ];
    let open = TopologyCommand::OpenNode {
        node: gone,
        incarnation: 1,
        first: None,
    };
    for command in std::iter::once(open).chain(members.map(TopologyCommand::Members)) {
        let reply = cluster.submit_topology_command(&command).await.unwrap();
        assert!(!matches!(reply, TopologyReply::Failed(_)), "{reply:?}");
    }
}

async fn open_channel(node: &TestNode) -> (Connection, Channel) {
    let connection = node.connect().await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await
        .unwrap();
    (connection, channel)
}

async fn declare(channel: &Channel, queue: &str, durable: bool, exclusive: bool) {
    let options = QueueDeclareOptions {
        durable,
        exclusive,
        ..QueueDeclareOptions::default()
    };
    channel
        .queue_declare(queue.into(), options, FieldTable::default())
        .await
        .unwrap();
}

async fn consume(channel: &Channel, queue: &str) -> Consumer {
    let options = BasicConsumeOptions {
        no_ack: queue == REPLY_TO,
        ..BasicConsumeOptions::default()
    };
    channel
        .basic_consume(queue.into(), "".into(), options, FieldTable::default())
        .await
        .unwrap()
}

async fn publish(channel: &Channel, key: &str, body: &str, properties: BasicProperties) {
    let options = BasicPublishOptions::default();
    let sent = channel.basic_publish("".into(), key.into(), options, body.as_bytes(), properties);
    assert!(sent.await.unwrap().await.unwrap().is_ack());
}

/// Sends a request from `client` to a consumer of `queue` on `server`, and the response back by direct reply-to.
async fn call(client: &TestNode, server: &Channel, queue: &str) {
    let (_connection, client) = open_channel(client).await;
    // After this later declaration, the client's node knows `queue` too.
    declare(&client, &format!("after-{queue}"), false, true).await;
    let (mut requests, mut responses) = (
        consume(server, queue).await,
        consume(&client, REPLY_TO).await,
    );
    let properties = BasicProperties::default().with_reply_to(REPLY_TO.into());
    publish(&client, queue, "request", properties).await;
    let request = requests.next().await.unwrap().unwrap();
    assert_eq!(request.data, b"request");
    request.ack(BasicAckOptions::default()).await.unwrap();
    let reply_to = request.properties.reply_to().clone().unwrap();
    publish(
        server,
        reply_to.as_str(),
        "response",
        BasicProperties::default(),
    )
    .await;
    assert_eq!(responses.next().await.unwrap().unwrap().data, b"response");
}

async fn exchange_messages(low: &TestNode, high: &TestNode, round: &str) {
    let ((_first, on_low), (_second, on_high)) =
        (open_channel(low).await, open_channel(high).await);
    let [durable, exclusive, transient, other] =
        ["durable", "exclusive", "transient", "other"].map(|kind| format!("{round}-{kind}"));
    declare(&on_high, &durable, true, false).await;
    call(low, &on_high, &durable).await;
    declare(&on_high, &exclusive, false, true).await;
    call(low, &on_high, &exclusive).await;
    // The other node's local set finds the consumer's node from the consumer's ID.
    declare(&on_low, &transient, false, false).await;
    call(low, &on_high, &transient).await;
    declare(&on_low, &other, true, false).await;
    call(high, &on_low, &other).await;
}

async fn serve_and_restart() {
    let network = format!(
        "127.{}.{}",
        100 + std::process::id() / 256 % 100,
        std::process::id() % 256
    );
    let (first, second) = (
        format!("{network}.201:25672"),
        format!("{network}.202:25672"),
    );
    let settings = |address| {
        vec![
            ("leveret.cluster.listener", address),
            ("leveret.cluster.address", address),
            ("leveret.cluster.secret", "a secret for high IDs"),
            ("leveret.cluster.sets_per_node", "1"),
            (
                "deprecated_features.permit.transient_nonexcl_queues",
                "true",
            ),
        ]
    };
    let low = TestNode::start_named(Some("rabbit@low"), &settings(&first)).await;
    use_up_ids(&low).await;
    let mut joining = settings(&second);
    joining.push(("leveret.cluster.join", &first));
    let high = TestNode::start_named(Some("rabbit@high"), &joining).await;
    assert_eq!(high.node().cluster.node(), NodeId(70_001));
    let has_replica = |set| high.node().cluster.sets().any(|(id, _)| id == SetId(set));
    until(|| has_replica(5000) && has_replica(5001)).await;
    exchange_messages(&low, &high, "first").await;

    let (_connection, channel) = open_channel(&high).await;
    declare(&channel, "kept", true, false).await;
    publish(&channel, "kept", "kept", BasicProperties::default()).await;
    let high = high.restart().await;
    let (_connection, channel) = open_channel(&high).await;
    let kept = consume(&channel, "kept").await.next().await;
    assert_eq!(kept.unwrap().unwrap().data, b"kept");
    exchange_messages(&low, &high, "second").await;
    tokio::join!(high.stop(), low.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_and_sets_with_high_ids_serve_clients_and_restart() {
    let test = tokio::time::timeout(Duration::from_secs(120), serve_and_restart());
    test.await.expect("the test completes");
}
