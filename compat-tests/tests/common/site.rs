//! One node of a Leveret or RabbitMQ cluster, as the tests of federation and migration use it.

use std::net::TcpStream;
use std::time::Duration;

use compat_tests::{Broker, eventually, eventually_async};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{Channel, Connection};
use serde_json::{Value, json};

use super::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, web};

/// Links reach any state that a test waits for within this time.
pub const LINK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone)]
pub struct Site {
    host: String,
    amqp_port: u16,
    management_port: u16,
}

impl Site {
    pub fn new(host: &str, amqp_port: u16, management_port: u16) -> Self {
        Self {
            host: host.to_owned(),
            amqp_port,
            management_port,
        }
    }

    pub fn of(broker: &Broker) -> Self {
        let url = broker.management_url();
        let port = url.trim_end_matches('/').rsplit(':').next().unwrap();
        Self::new("127.0.0.1", broker.amqp_port(), port.parse().unwrap())
    }

    pub fn uri(&self) -> String {
        format!("amqp://guest:guest@{}:{}/%2f", self.host, self.amqp_port)
    }

    pub fn management_url(&self) -> String {
        format!("http://guest:guest@{}:{}", self.host, self.management_port)
    }

    /// Sends a request to the management API. Returns the status and the body.
    pub fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let stream = TcpStream::connect((&*self.host, self.management_port)).unwrap();
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        web::send(
            stream,
            method,
            &format!("/api/{path}"),
            Some("guest:guest"),
            body,
        )
    }

    /// Returns the rows of a list, or none while the list is unavailable.
    pub fn list(&self, path: &str) -> Vec<Value> {
        serde_json::from_str(&self.request("GET", path, "").1).unwrap_or_default()
    }

    pub fn write(&self, method: &str, path: &str, body: &Value) {
        let (status, text) = self.request(method, path, &body.to_string());
        assert!(status < 300, "{method} {path}: {status} {text}");
    }

    /// Waits until no broker set will pass its leadership on.
    pub fn wait_for_preferred_leaders(&self) {
        eventually(super::RESPONSE_TIMEOUT * 3, || {
            let sets = self.list("leveret/sets");
            sets.first()?;
            let mut sets = sets.iter().filter(|set| set["id"] != 0);
            sets.all(|set| !set["leader"].is_null() && set["leader"] == set["preferred_leader"])
                .then_some(())
        });
    }

    /// Declares the topic exchange `exchange`, and binds the queue `queue` to it with the pattern `order.*`.
    pub fn declare(&self, exchange: &str, queue: &str) {
        self.write(
            "PUT",
            &format!("exchanges/%2f/{exchange}"),
            &json!({"type": "topic", "durable": true}),
        );
        self.write(
            "PUT",
            &format!("queues/%2f/{queue}"),
            &json!({"durable": true}),
        );
        self.write(
            "POST",
            &format!("bindings/%2f/e/{exchange}/q/{queue}"),
            &json!({"routing_key": "order.*"}),
        );
    }

    /// Federates the exchange or queue `name` from the upstream `upstream`.
    pub fn federate(&self, name: &str, upstream: &Value) {
        self.write(
            "PUT",
            &format!("parameters/federation-upstream/%2f/{name}"),
            &json!({"value": upstream}),
        );
        let policy =
            json!({"pattern": format!("^{name}$"), "definition": {"federation-upstream": name}});
        self.write("PUT", &format!("policies/%2f/{name}"), &policy);
    }

    /// Waits until the link of the upstream `name` has `status`, and returns the link.
    pub fn wait_for_link(&self, name: &str, status: &str) -> Value {
        eventually(LINK_TIMEOUT, || {
            let mut links = self.list("federation-links").into_iter();
            links.find(|link| link["upstream"] == name && link["status"] == status)
        })
    }

    /// Connects, declares `queue`, and returns a channel in confirm mode.
    pub async fn open(&self, queue: &str) -> Client {
        let connection = connect(&self.uri()).await;
        let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
        Client {
            connection,
            channel,
            queue: queue.to_owned(),
        }
    }
}

pub struct Client {
    pub connection: Connection,
    pub channel: Channel,
    queue: String,
}

impl Client {
    /// Publishes persistent messages, and waits for their confirms.
    pub async fn publish(&self, exchange: &str, key: &str, bodies: &[String]) {
        let mut confirms = Vec::new();
        for body in bodies {
            let options = BasicPublishOptions::default();
            let publish = self.channel.basic_publish(
                exchange.into(),
                key.into(),
                options,
                body.as_bytes(),
                persistent(),
            );
            confirms.push(publish.await.unwrap());
        }
        for confirm in confirms {
            assert!(confirm.await.unwrap().is_ack());
        }
    }

    /// Returns the number of ready messages in the client's queue.
    pub async fn ready(&self) -> u32 {
        let declare = self.channel.queue_declare(
            (&*self.queue).into(),
            QueueDeclareOptions::durable(),
            FieldTable::default(),
        );
        declare.await.unwrap().message_count()
    }

    pub async fn wait_for_ready(&self, count: u32) {
        eventually_async(LINK_TIMEOUT, async || {
            (self.ready().await >= count).then_some(())
        })
        .await;
    }

    /// Consumes and acknowledges messages until `is_done` accepts those received so far.
    pub async fn receive_until(
        &self,
        mut is_done: impl FnMut(&[Delivery]) -> bool,
    ) -> Vec<Delivery> {
        let channel = self.connection.create_channel().await.unwrap();
        let consume = channel.basic_consume(
            (&*self.queue).into(),
            "".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        );
        let mut consumer = consume.await.unwrap();
        let mut received = Vec::new();
        while !is_done(&received) {
            let next = tokio::time::timeout(LINK_TIMEOUT, consumer.next()).await;
            let delivery = next
                .unwrap_or_else(|_| panic!("only {} messages arrived", received.len()))
                .unwrap()
                .unwrap();
            delivery.ack(BasicAckOptions::default()).await.unwrap();
            received.push(delivery);
        }
        channel.close(200, "done".into()).await.unwrap();
        received
    }

    pub async fn receive(&self, count: usize) -> Vec<Delivery> {
        self.receive_until(|received| received.len() == count).await
    }

    pub async fn close(self) {
        self.connection.close(200, "done".into()).await.unwrap();
    }
}

/// Returns the bodies `PREFIX-0`, `PREFIX-1`, and so on.
pub fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("{prefix}-{number}"))
        .collect()
}

pub fn bodies(deliveries: &[Delivery]) -> Vec<String> {
    deliveries
        .iter()
        .map(|delivery| String::from_utf8_lossy(&delivery.data).into_owned())
        .collect()
}
