//! A short test of each main guarantee of `docs/guarantees.md`, on three nodes. The integration suites and the simulation test them under
//! load and random faults.

use std::time::Duration;

use compat_tests::amqp::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, eventually_async};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicGetOptions, BasicPublishOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection};
use tokio::time::timeout;

use crate::start_cluster;

const QUEUE: &str = "orders";

/// On a host that stalls, a failover would change the order of the messages.
const NO_FAILOVER: &[(&str, &str)] = &[("leveret.cluster.failover_after", "0")];

/// A client of one node, with a channel in confirm mode on which [`QUEUE`] is declared.
struct Client {
    channel: Channel,
    connection: Connection,
}

impl Client {
    async fn connect(cluster: &TestCluster, node: usize) -> Self {
        let connection = connect(&cluster.url(node)).await;
        let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
        Self {
            channel,
            connection,
        }
    }

    async fn publish(&self, numbers: impl IntoIterator<Item = u8>) {
        for number in numbers {
            let confirmed = timeout(
                RESPONSE_TIMEOUT,
                publish_confirmed(&self.channel, QUEUE, &[number]),
            )
            .await;
            assert!(confirmed.expect("a confirm in time").unwrap());
        }
    }

    /// Gets the next message, and does not acknowledge it.
    async fn get(&self) -> Option<Delivery> {
        let get = self
            .channel
            .basic_get(QUEUE.into(), BasicGetOptions::default());
        let message = timeout(RESPONSE_TIMEOUT, get)
            .await
            .expect("a response in time");
        message.unwrap().map(|message| message.delivery)
    }

    /// Gets all ready messages, and returns their numbers.
    async fn get_all(&self) -> Vec<u8> {
        let mut numbers = Vec::new();
        while let Some(delivery) = self.get().await {
            numbers.extend(&delivery.data);
        }
        numbers
    }

    /// Acknowledges a message, and waits until its broker set has applied that.
    async fn acknowledge(&self, delivery: &Delivery) {
        delivery.ack(BasicAckOptions::default()).await.unwrap();
        // This publish follows the acknowledgement through the same broker set.
        self.publish([u8::MAX]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_messages_survive_a_crash_of_all_nodes_and_acknowledged_ones_stay_gone() {
    let Some((_turn, mut cluster)) = start_cluster(NO_FAILOVER).await else {
        return;
    };
    let client = Client::connect(&cluster, 0).await;
    client.publish(0..20).await;
    client.acknowledge(&client.get().await.unwrap()).await;
    for node in 0..3 {
        cluster.kill(node);
    }
    cluster.start_all();
    let expected: Vec<u8> = (1..20).chain([u8::MAX]).collect();
    assert_eq!(Client::connect(&cluster, 1).await.get_all().await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_keep_their_order_while_each_node_fails_in_turn() {
    let Some((_turn, mut cluster)) = start_cluster(NO_FAILOVER).await else {
        return;
    };
    for (node, first) in [(0, 0), (1, 10), (2, 20)] {
        let client = Client::connect(&cluster, (node + 1) % 3).await;
        client.publish(first..first + 5).await;
        cluster.kill(node);
        client.publish(first + 5..first + 10).await;
        cluster.start_all();
    }
    assert_eq!(
        Client::connect(&cluster, 2).await.get_all().await,
        Vec::from_iter(0..30)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_message_reaches_no_other_client_until_its_holder_has_died() {
    let Some((_turn, mut cluster)) = start_cluster(NO_FAILOVER).await else {
        return;
    };
    let (holder, other) = (
        Client::connect(&cluster, 0).await,
        Client::connect(&cluster, 1).await,
    );
    holder.publish([7]).await;
    assert!(!holder.get().await.unwrap().redelivered);
    assert!(other.get().await.is_none());

    cluster.kill(0);
    let delivery = eventually_async(4 * RESPONSE_TIMEOUT, || other.get()).await;
    assert!(delivery.redelivered && delivery.data == [7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_routes_with_a_binding_as_soon_as_it_has_been_answered() {
    let Some((_turn, cluster)) = start_cluster(NO_FAILOVER).await else {
        return;
    };
    let mut clients = Vec::new();
    for node in 0..3 {
        clients.push(Client::connect(&cluster, node).await);
    }
    for number in 0..12_u8 {
        let (binder, publisher) = (
            &clients[usize::from(number) % 3],
            &clients[usize::from(number + 1) % 3],
        );
        let (key, options) = (number.to_string(), QueueBindOptions::default());
        let bind = binder.channel.queue_bind(
            QUEUE.into(),
            "amq.direct".into(),
            key.as_str().into(),
            options,
            FieldTable::default(),
        );
        bind.await.unwrap();
        let (options, body) = (BasicPublishOptions::default(), [number]);
        let publish = publisher.channel.basic_publish(
            "amq.direct".into(),
            key.as_str().into(),
            options,
            &body,
            BasicProperties::default(),
        );
        assert!(publish.await.unwrap().await.unwrap().is_ack());
    }
    assert_eq!(clients[0].get_all().await, Vec::from_iter(0..12));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_confirms_nothing_until_the_quorum_has_returned() {
    let Some((_turn, mut cluster)) = start_cluster(NO_FAILOVER).await else {
        return;
    };
    let client = Client::connect(&cluster, 0).await;
    client.publish([1]).await;
    cluster.kill(1);
    cluster.kill(2);
    let mut confirmed = std::pin::pin!(publish_confirmed(&client.channel, QUEUE, &[2]));
    assert!(
        timeout(Duration::from_secs(2), &mut confirmed)
            .await
            .is_err()
    );
    eventually(RESPONSE_TIMEOUT, || {
        cluster.led_by(0).is_empty().then_some(())
    });

    cluster.start_all();
    assert!(
        timeout(4 * RESPONSE_TIMEOUT, confirmed)
            .await
            .expect("a confirm in time")
            .unwrap()
    );
    assert_eq!(Client::connect(&cluster, 1).await.get_all().await, [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusive_queue_of_a_dead_node_can_be_declared_on_another() {
    let Some((_turn, mut cluster)) = start_cluster(NO_FAILOVER).await else {
        return;
    };
    let declares = async |client: &Client| {
        let (channel, options) = (
            client.connection.create_channel().await.unwrap(),
            QueueDeclareOptions::exclusive(),
        );
        channel
            .queue_declare("lock".into(), options, FieldTable::default())
            .await
            .is_ok()
    };
    let (owner, other) = (
        Client::connect(&cluster, 0).await,
        Client::connect(&cluster, 1).await,
    );
    assert!(declares(&owner).await);
    assert!(!declares(&other).await);

    cluster.kill(0);
    eventually_async(4 * RESPONSE_TIMEOUT, || async {
        declares(&other).await.then_some(())
    })
    .await;
}
