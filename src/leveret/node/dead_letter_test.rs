//! Tests that nothing stays behind of a deleted queue with dead letters.

use std::time::Duration;

use serde_json::json;

use crate::node::test_node::TestNode;

#[tokio::test(flavor = "multi_thread")]
async fn deleted_queue_is_forgotten_although_its_dead_letter_has_no_target() {
    let node = TestNode::start(&[]).await;
    for (queue, kind, durable) in [("replicated", "quorum", true), ("local", "classic", false)] {
        let mut arguments =
            json!({"x-queue-type": kind, "x-message-ttl": 0, "x-dead-letter-exchange": "missing"});
        if durable {
            arguments["x-overflow"] = json!("reject-publish");
            arguments["x-dead-letter-strategy"] = json!("at-least-once");
        }
        let path = format!("/queues/%2f/{queue}");
        let declaration = json!({"durable": durable, "arguments": arguments});
        assert_eq!(node.api("PUT", &path, &declaration).await.0, 201);
        let message = json!({"routing_key": queue, "payload": "", "payload_encoding": "string", "properties": {}});
        let published = node.api("POST", "/exchanges/%2f/amq.default/publish", &message);
        assert_eq!(published.await.1["routed"], true);
        let topology = node.node().topology();
        let id = topology.read(|topology| topology.queue("/", queue).unwrap().id);
        assert_eq!(node.api("DELETE", &path, &json!({})).await.0, 204);
        let forgotten = async {
            while topology.read(|topology| topology.deleted_queues().get(id).is_some()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), forgotten)
            .await
            .expect("the record is removed");
    }
    node.stop().await;
}
