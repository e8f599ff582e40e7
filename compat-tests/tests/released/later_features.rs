//! Puts the commands of the features that came with feature levels 6 to 8 into a fixture's logs.
//!
//! Nothing that expires or is not durable may remain afterwards, because the fixture's definitions must be complete whenever it is opened.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use compat_tests::{Broker, binary, eventually};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection};
use serde_json::json;

use super::{api, consume_mixed, forwarding, publish_mixed, table};
use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};

/// The zone of the node that writes a fixture.
pub const ZONE: &str = "north";

/// Uses each feature, kills and restarts the broker, and deletes what would not last.
pub async fn exercise(broker: &mut Broker, mqtt_port: u16, stream_port: u16) {
    api(broker, "PUT", "/api/feature-flags/all/enable", &json!({}));
    let site = Site::of(broker);
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, "shared", FieldTable::default()).await;
    for action in ["pause", "resume"] {
        site.write("PUT", &format!("queues/%2F/shared/{action}"), &json!({}));
        publish_mixed(&channel, "shared").await;
    }
    share_a_backlog(&connection, &channel).await;
    use_exchanges(&site, &channel).await;
    use_limits_and_keys(&site, &connection, &channel).await;
    refuse_duplicates(&site, &channel).await;
    ignore_limits(&connection, &channel).await;
    choose_home_zones(&site);
    move_a_queue(broker, &site, &channel).await;
    forwarding::commit_transactions(broker, &connection, &channel).await;
    forwarding::hold_up_dead_letters(broker, &channel).await;
    track_a_stream(&site, stream_port);
    let session = use_an_mqtt_session(mqtt_port);
    let expires = json!({"durable": true, "arguments": {"x-expires": 1000}});
    site.write("PUT", "queues/%2F/unused", &expires);

    broker.restart();
    drop(session);
    for clean_session in [false, true] {
        MqttClient::connect(mqtt_port, clean_session).send(0xE0, &[]);
    }
    let connection = connect(broker.url()).await;
    let channel = connection.create_channel().await.unwrap();
    let deleted = channel.exchange_delete("transient".into(), Default::default());
    deleted.await.unwrap();
    let deleted = channel.queue_delete("waiting".into(), QueueDeleteOptions::default());
    deleted.await.unwrap();
    eventually(RESPONSE_TIMEOUT, || {
        let (status, queues) = site.request("GET", "queues?columns=name", "");
        (status == 200 && !queues.contains("unused") && !queues.contains("mqtt-")).then_some(())
    });
}

/// Takes a backlog with `basic.get` and with several consumers on one node, which use a lease pool, and then without acknowledgements.
async fn share_a_backlog(connection: &Connection, publisher: &Channel) {
    for _ in 0..300 {
        let confirmed = publish_confirmed(publisher, "shared", b"backlog").await;
        assert!(confirmed.unwrap());
    }
    let channel = connection.create_channel().await.unwrap();
    for _ in 0..100 {
        let got = channel.basic_get("shared".into(), Default::default()).await;
        let got = got.unwrap().unwrap();
        got.acker.ack(Default::default()).await.unwrap();
    }
    channel.basic_qos(1, Default::default()).await.unwrap();
    let consume = async |no_ack| {
        let options = BasicConsumeOptions {
            no_ack,
            ..Default::default()
        };
        let consumer =
            channel.basic_consume("shared".into(), "".into(), options, FieldTable::default());
        consumer.await.unwrap()
    };
    let mut deliveries = futures_util::stream::select(consume(false).await, consume(false).await);
    for _ in 0..150 {
        let delivery = deliveries.next().await.unwrap().unwrap();
        delivery.ack(Default::default()).await.unwrap();
    }
    consume(true).await.next().await.unwrap().unwrap();
    channel.close(200, "".into()).await.unwrap();
}

/// Publishes delayed messages through an exchange that is not durable and through one of the type `x-delayed-message`.
async fn use_exchanges(site: &Site, channel: &Channel) {
    site.write("PUT", "queues/%2F/waiting", &json!({"durable": true}));
    let delayed = json!({"type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "fanout"}});
    let transient = json!({"type": "fanout", "durable": false});
    for (exchange, declaration) in [("delayed", delayed), ("transient", transient)] {
        site.write("PUT", &format!("exchanges/%2F/{exchange}"), &declaration);
        let binding = format!("bindings/%2F/e/{exchange}/q/waiting");
        site.write("POST", &binding, &json!({}));
        for delay_ms in [1, 3_600_000] {
            let headers = table("x-delay", AMQPValue::LongLongInt(delay_ms));
            let (options, properties) = (Default::default(), persistent().with_headers(headers));
            let sent =
                channel.basic_publish(exchange.into(), "".into(), options, b"later", properties);
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        }
    }
}

/// Consumes from queues with delivery limits, and publishes, reschedules, cancels and purges messages with keys.
async fn use_limits_and_keys(site: &Site, connection: &Connection, channel: &Channel) {
    let cache = json!({"type": "x-message-deduplication", "durable": true, "arguments": {"x-cache-size": 2}});
    site.write("PUT", "exchanges/%2F/cache", &cache);
    for (queue, arguments) in [
        (
            "one-by-one",
            json!({"x-max-in-flight": 2, "x-max-in-flight-per-group": 1}),
        ),
        (
            "paced",
            json!({"x-max-delivery-rate": 50, "x-max-delivery-rate-per-group": 20}),
        ),
        ("keep-first", json!({"x-message-keys": "keep-first"})),
        ("keep-latest", json!({"x-message-keys": "keep-latest"})),
        ("keep-all", json!({"x-message-keys": "keep-all"})),
    ] {
        let path = format!("queues/%2F/{queue}");
        site.write(
            "PUT",
            &path,
            &json!({"durable": true, "arguments": arguments}),
        );
        site.write(
            "POST",
            &format!("bindings/%2F/e/cache/q/{queue}"),
            &json!({}),
        );
        for (exchange, header) in [("", "x-message-key"), ("cache", "x-deduplication-header")] {
            for key in ["a", "b", "a", "c", "d", "a"] {
                let headers = table(header, AMQPValue::LongString(key.into()));
                let (options, properties) =
                    (Default::default(), persistent().with_headers(headers));
                let sent = channel.basic_publish(
                    exchange.into(),
                    queue.into(),
                    options,
                    b"keyed",
                    properties,
                );
                assert!(sent.await.unwrap().await.unwrap().is_ack());
            }
        }
        if queue.starts_with("keep-") {
            let later = json!({"key": "b", "delay": 3_600_000});
            site.write("POST", &format!("{path}/reschedule"), &later);
            site.write("POST", &format!("{path}/cancel"), &json!({"key": "c"}));
        }
        publish_mixed(channel, queue).await;
        consume_mixed(connection.create_channel().await.unwrap(), queue).await;
        site.write(
            "DELETE",
            &format!("{path}/contents?delayed=true"),
            &json!(""),
        );
    }
}

/// Publishes duplicates to a queue that refuses them, and through an exchange whose cache a policy has enlarged.
async fn refuse_duplicates(site: &Site, channel: &Channel) {
    let declaration = json!({"durable": true, "arguments": {"x-message-deduplication": true}});
    site.write("PUT", "queues/%2F/refusing", &declaration);
    let definition = json!({"x-cache-size": 3, "x-cache-ttl": 3_600_000});
    let policy = json!({"pattern": "^cache$", "apply-to": "exchanges", "definition": definition});
    site.write("PUT", "policies/%2F/cache", &policy);
    for exchange in ["", "cache"] {
        for (key, is_new) in [("x", true), ("y", true), ("z", true), ("x", false)] {
            let headers = table("x-deduplication-header", AMQPValue::LongString(key.into()));
            let (options, properties) = (Default::default(), persistent().with_headers(headers));
            let queue = "refusing".into();
            let sent = channel.basic_publish(exchange.into(), queue, options, b"keyed", properties);
            let is_confirmed = sent.await.unwrap().await.unwrap().is_ack();
            assert_eq!(is_confirmed, is_new || exchange == "cache");
        }
    }
}

/// Takes more messages than a queue's limit allows, as the consumer of a move does.
async fn ignore_limits(connection: &Connection, publisher: &Channel) {
    publish_mixed(publisher, "one-by-one").await;
    let channel = connection.create_channel().await.unwrap();
    let (options, mover) = (
        Default::default(),
        table("x-ignore-limits", AMQPValue::Boolean(true)),
    );
    let consumer = channel.basic_consume("one-by-one".into(), "".into(), options, mover);
    let mut deliveries = consumer.await.unwrap();
    for _ in 0..5 {
        let delivery = tokio::time::timeout(RESPONSE_TIMEOUT, deliveries.next()).await;
        delivery.unwrap().unwrap().unwrap();
    }
    channel.close(200, "".into()).await.unwrap();
}

/// Gives one queue the node's zone as its home by a policy, and another by its leader locator.
fn choose_home_zones(site: &Site) {
    let definition = json!({"home-zone": ZONE});
    let policy = json!({"pattern": "^at-home$", "apply-to": "queues", "definition": definition});
    site.write("PUT", "policies/%2F/home", &policy);
    site.write("PUT", "queues/%2F/at-home", &json!({"durable": true}));
    let local = json!({"durable": true, "arguments": {"x-queue-leader-locator": "client-local"}});
    site.write("PUT", "queues/%2F/local", &local);
}

/// Moves a queue with its messages and an unacknowledged delivery to each broker set.
async fn move_a_queue(broker: &Broker, site: &Site, channel: &Channel) {
    let declaration = json!({"durable": true, "arguments": {"x-deduplication": 3_600_000}});
    site.write("PUT", "queues/%2F/moved", &declaration);
    publish_mixed(channel, "moved").await;
    let got = channel.basic_get("moved".into(), Default::default()).await;
    for set in ["1", "2", "1"] {
        move_to_set(broker, "moved", set);
    }
    let acker = got.unwrap().unwrap().delivery.acker;
    acker.ack(Default::default()).await.unwrap();
}

pub fn move_to_set(broker: &Broker, queue: &str, set: &str) {
    let output = Command::new(binary())
        .arg("--data-dir")
        .arg(broker.data_dir().join("data"))
        .args(["cluster", "move", queue, set])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn connect_tcp(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    socket
}

/// A string of MQTT and of the stream protocol.
fn string(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).unwrap();
    [&length.to_be_bytes(), text.as_bytes()].concat()
}

/// Stores a consumer's offset over the stream protocol.
fn track_a_stream(site: &Site, port: u16) {
    let stream = json!({"durable": true, "arguments": {"x-queue-type": "stream"}});
    site.write("PUT", "queues/%2F/tracked", &stream);
    let mut socket = connect_tcp(port);
    let (correlation, position) = ([0, 0, 0, 1], [string("reader"), string("tracked")].concat());
    let login = [&string("PLAIN")[..], b"\0\0\0\x0c\0guest\0guest"].concat();
    // The key of each frame, its fields, and the key of the frame to wait for.
    let steps: [(u16, Vec<u8>, Option<u16>); 7] = [
        (0x11, [correlation, [0; 4]].concat(), Some(0x8011)),
        (0x12, correlation.to_vec(), Some(0x8012)),
        (0x13, [&correlation[..], &login].concat(), Some(0x14)),
        (0x14, vec![0, 16, 0, 0, 0, 0, 0, 0], None),
        (
            0x15,
            [&correlation[..], &string("/")].concat(),
            Some(0x8015),
        ),
        (0x0A, [&position[..], &[0; 8]].concat(), None),
        (0x0B, [&correlation[..], &position].concat(), Some(0x800B)),
    ];
    for (key, fields, mut awaited) in steps {
        let size = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
        let frame = [&size[..], &key.to_be_bytes(), &[0, 1], &fields].concat();
        socket.write_all(&frame).unwrap();
        while let Some(key) = awaited {
            let mut size = [0; 4];
            socket.read_exact(&mut size).unwrap();
            let mut frame = vec![0; u32::from_be_bytes(size) as usize];
            socket.read_exact(&mut frame).unwrap();
            awaited = awaited.filter(|_| frame[..2] != key.to_be_bytes());
        }
    }
}

/// Subscribes in a persistent session, and publishes a retained message with QoS 2 to it. Returns the connected client.
fn use_an_mqtt_session(port: u16) -> MqttClient {
    let mut client = MqttClient::connect(port, false);
    client.send(0x82, &[&[0, 1], &string("sensors/#"), &[2]]);
    client.wait_for(0x90);
    client.send(0x35, &[&string("sensors/a"), &[0, 2], b"retained"]);
    client.wait_for(0x50);
    client.send(0x62, &[&[0, 2]]);
    client.wait_for(0x70);
    client
}

/// An MQTT 3.1.1 connection whose packets are shorter than 128 bytes.
struct MqttClient(TcpStream);

impl MqttClient {
    /// Connects as the client `sensor`, with a will.
    fn connect(port: u16, clean_session: bool) -> Self {
        let mut client = Self(connect_tcp(port));
        let level_flags_keepalive = [4, 0x04 | (u8::from(clean_session) << 1), 0, 0];
        let payload = ["sensor", "wills/sensor", "gone"].map(string).concat();
        client.send(0x10, &[&string("MQTT"), &level_flags_keepalive, &payload]);
        assert_eq!(client.wait_for(0x20)[1], 0, "the return code");
        client
    }

    fn send(&mut self, first_byte: u8, fields: &[&[u8]]) {
        let body = fields.concat();
        let header = [first_byte, u8::try_from(body.len()).unwrap()];
        self.0.write_all(&[&header[..], &body].concat()).unwrap();
    }

    /// Skips packets until one starts with `first_byte`, and returns its body.
    fn wait_for(&mut self, first_byte: u8) -> Vec<u8> {
        loop {
            let mut header = [0; 2];
            self.0.read_exact(&mut header).unwrap();
            let mut body = vec![0; usize::from(header[1])];
            self.0.read_exact(&mut body).unwrap();
            if header[0] == first_byte {
                return body;
            }
        }
    }
}
