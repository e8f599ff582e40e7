//! The event exchange `amq.rabbitmq.event`.

use compat_tests::{Broker, skip_on_external_broker};
use lapin::types::AMQPValue;
use serde_json::json;

use crate::common::site::Site;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_published_with_rabbitmq_routing_keys_and_headers() {
    if skip_on_external_broker("configuring a broker") {
        return;
    }
    let broker = Broker::start();
    let site = Site::of(&broker);
    let audit = site.open("audit").await;
    site.write("PUT", "leveret/event-exchange", &json!({}));
    for key in ["queue.deleted", "user.created", "policy.*"] {
        site.write(
            "POST",
            "bindings/%2f/e/amq.rabbitmq.event/q/audit",
            &json!({"routing_key": key}),
        );
    }
    site.write("PUT", "queues/%2f/jobs", &json!({"durable": true}));
    site.write("DELETE", "queues/%2f/jobs", &json!({}));
    site.write(
        "PUT",
        "users/ann",
        &json!({"password": "secret", "tags": ""}),
    );
    site.write(
        "PUT",
        "policies/%2f/short",
        &json!({"pattern": "^jobs$", "definition": {"max-length": 1}}),
    );
    site.write("DELETE", "policies/%2f/short", &json!({}));

    let expected = [
        ("queue.deleted", "jobs"),
        ("user.created", "ann"),
        ("policy.set", "short"),
        ("policy.cleared", "short"),
    ];
    for (event, (key, name)) in audit.receive(expected.len()).await.iter().zip(expected) {
        assert_eq!(event.routing_key.as_str(), key);
        let headers = event.properties.headers().as_ref().unwrap().inner();
        assert_eq!(headers["name"], AMQPValue::LongString(name.into()), "{key}");
        assert_eq!(
            headers["user_who_performed_action"],
            AMQPValue::LongString("guest".into()),
            "{key}"
        );
        assert!(headers.contains_key("timestamp_in_ms"), "{key}");
    }
}
