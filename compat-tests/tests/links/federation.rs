//! Federation between Leveret clusters, and with RabbitMQ in both directions.

use compat_tests::cluster::{AMQP_PORT, MANAGEMENT_PORT};
use compat_tests::{Broker, eventually, eventually_async, skip_on_external_broker};
use serde_json::json;

use crate::clustering::replica_moves;
use crate::common::rabbitmq::RabbitMq;
use crate::common::site::{LINK_TIMEOUT, Site, bodies, numbered};

fn start(name: &str) -> (Broker, Site) {
    let broker = Broker::start_with(&[("cluster_name", name)]);
    let site = Site::of(&broker);
    (broker, site)
}

/// Waits until the downstream's binding has reached `upstream`.
fn wait_for_binding(upstream: &Site) {
    eventually(LINK_TIMEOUT, || {
        let mut bindings = upstream
            .list("exchanges/%2f/orders/bindings/source")
            .into_iter();
        bindings.find(|binding| {
            binding["destination_type"] == "exchange" && binding["routing_key"] == "order.*"
        })
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes_and_policy_edits_neither_lose_nor_duplicate_messages() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let ((_upstream, up), (mut downstream, down)) = (start("up"), start("down"));
    up.declare("orders", "local");
    down.declare("orders", "copy");
    down.federate("orders", &json!({"uri": up.uri(), "prefetch-count": 50}));
    down.wait_for_link("orders", "running");
    wait_for_binding(&up);

    let sent = numbered("order", 6000);
    downstream.kill();
    let publisher = up.open("local").await;
    publisher
        .publish("orders", "invoice.new", &numbered("unbound", 1))
        .await;
    publisher.publish("orders", "order.new", &sent).await;
    for count in [1, 1000] {
        downstream.restart();
        down.open("copy").await.wait_for_ready(count).await;
        downstream.kill();
    }
    downstream.restart();
    down.federate("orders", &json!({"uri": up.uri(), "prefetch-count": 200}));

    let received = down.open("copy").await.receive(sent.len()).await;
    assert!(bodies(&received) == sent, "the messages differ");
    assert_eq!(received[0].routing_key.as_str(), "order.new");
    eventually(LINK_TIMEOUT, || {
        (down.wait_for_link("orders", "running")["lag"] == 0).then_some(())
    });
    assert!(
        downstream
            .metrics()
            .contains("leveret_federation_link_lag_messages")
    );

    down.write("DELETE", "policies/%2f/orders", &json!({}));
    eventually(LINK_TIMEOUT, || {
        (up.list("queues").len() == 1).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_link_forwards_rewound_messages_again() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let ((_upstream, up), (_downstream, down)) = (start("up"), start("down"));
    up.declare("orders", "local");
    down.declare("orders", "copy");
    down.federate("orders", &json!({"uri": up.uri()}));
    wait_for_binding(&up);
    let policy = json!({"pattern": "^federation", "apply-to": "queues", "definition": {"rewind": 3_600_000}});
    up.write("PUT", "policies/%2f/retain", &policy);
    let name = up.list("queues").into_iter().find_map(|queue| {
        let name = queue["name"].as_str()?;
        name.starts_with("federation")
            .then(|| name.replace(' ', "%20").replace('>', "%3E"))
    });
    let rewind = format!("leveret/queues/%2f/{}/rewind", name.unwrap());
    let request = json!({"to": 0}).to_string();
    eventually(LINK_TIMEOUT, || {
        (up.request("POST", &rewind, &request).0 == 200).then_some(())
    });

    let publisher = up.open("local").await;
    publisher
        .publish("orders", "order.new", &numbered("order", 1))
        .await;
    let copy = down.open("copy").await;
    copy.wait_for_ready(1).await;
    // A rewind leaves out the message until the link has acknowledged it.
    eventually(LINK_TIMEOUT, || {
        let answer: serde_json::Value =
            serde_json::from_str(&up.request("POST", &rewind, &request).1).ok()?;
        (answer["messages"] == 1).then_some(())
    });
    copy.wait_for_ready(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_password_is_named_in_the_status_and_never_shown() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let ((_upstream, up), (downstream, down)) = (start("up"), start("down"));
    let (producer, consumer) = (up.open("jobs").await, down.open("jobs").await);
    let sent = numbered("job", 20);
    producer.publish("", "jobs", &sent).await;
    down.federate(
        "jobs",
        &json!({"uri": up.uri().replace(":guest@", ":s3cret@")}),
    );
    let link = down.wait_for_link("jobs", "error");
    assert!(
        link["error"].as_str().unwrap().contains("ACCESS_REFUSED"),
        "{link}"
    );
    for shown in [
        link.to_string(),
        down.request("GET", "parameters", "").1,
        downstream.log(),
        downstream.metrics(),
    ] {
        assert!(!shown.contains("s3cret"), "{shown}");
    }

    down.federate("jobs", &json!({"uri": up.uri()}));
    down.wait_for_link("jobs", "running");
    assert_eq!(
        producer.ready().await,
        20,
        "messages move only for a consumer"
    );
    assert_eq!(bodies(&consumer.receive(20).await), sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_resumes_on_another_node_when_its_node_dies() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (_upstream, up) = start("up");
    let mut cluster = replica_moves::start(3, Vec::new());
    let nodes = [0, 1, 2].map(|node| Site::new(&cluster.host(node), AMQP_PORT, MANAGEMENT_PORT));
    up.declare("orders", "local");
    nodes[0].declare("orders", "copy");
    nodes[0].federate("orders", &json!({"uri": up.uri(), "prefetch-count": 50}));
    let link = nodes[0].wait_for_link("orders", "running");
    wait_for_binding(&up);
    let victim = (0..3)
        .find(|node| link["node"] == cluster.name(*node))
        .unwrap();

    let sent = numbered("order", 4000);
    let publisher = up.open("local").await;
    publisher
        .publish("orders", "order.new", &sent[..3000])
        .await;
    cluster.kill(victim);
    publisher
        .publish("orders", "order.new", &sent[3000..])
        .await;

    let survivor = &nodes[(victim + 1) % 3];
    eventually(LINK_TIMEOUT, || {
        (survivor.wait_for_link("orders", "running")["node"] != link["node"]).then_some(())
    });
    let received = survivor.open("copy").await.receive(sent.len()).await;
    assert!(bodies(&received) == sent, "the messages differ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_with_rabbitmq_delivers_each_message_once_per_site() {
    if skip_on_external_broker("starting three brokers") {
        return;
    }
    let Some(rabbitmq) = RabbitMq::start() else {
        return;
    };
    let ((_first, first), (_second, second)) = (start("first"), start("second"));
    let ring = [&first, &second, &rabbitmq.site];
    let mut clients = Vec::new();
    for (index, site) in ring.iter().enumerate() {
        site.declare("orders", "copy");
        clients.push(site.open("copy").await);
        // One hop more than the ring needs, so that only loop prevention stops a message.
        let upstream = ring[(index + 2) % 3];
        upstream.declare("orders", "copy");
        site.federate("orders", &json!({"uri": upstream.uri(), "max-hops": 3}));
    }
    for site in ring {
        site.wait_for_link("orders", "running");
        wait_for_binding(site);
    }
    let mut sent = Vec::new();
    for (index, client) in clients.iter().enumerate() {
        let batch = numbered(&format!("site{index}"), 50);
        client.publish("orders", "order.new", &batch).await;
        sent.extend(batch);
    }
    sent.sort();
    for client in &clients {
        let mut received = bodies(&client.receive(sent.len()).await);
        received.sort();
        assert_eq!(received, sent);
    }
    // Links keep the order, so a message that went round the ring would arrive before these.
    for (index, client) in clients.iter().enumerate() {
        client
            .publish("orders", "order.new", &numbered(&format!("last{index}"), 1))
            .await;
    }
    for client in &clients {
        let last = bodies(&client.receive(3).await);
        assert!(last.iter().all(|body| body.starts_with("last")), "{last:?}");
    }

    for (name, up, down) in [
        ("in", &rabbitmq.site, &first),
        ("out", &first, &rabbitmq.site),
    ] {
        let (producer, consumer) = (up.open(name).await, down.open(name).await);
        down.federate(name, &json!({"uri": up.uri()}));
        let sent = numbered(name, 100);
        producer.publish("", name, &sent).await;
        assert_eq!(bodies(&consumer.receive(sent.len()).await), sent);
        eventually_async(LINK_TIMEOUT, async || {
            (producer.ready().await == 0).then_some(())
        })
        .await;
    }
}
