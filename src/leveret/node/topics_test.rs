//! Tests of the repair of topics and subscriptions, on a single node.

use crate::node::test_node::TestNode;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_core::DirectClient;
use leveret_pubsub::topics::reconcile;
use leveret_topology::Destination;

#[tokio::test(flavor = "multi_thread")]
async fn repair_deletes_the_queue_of_a_deleted_subscription_and_no_queue_of_a_client() {
    let node = TestNode::start(&[]).await;
    let direct = DirectClient::operator(node.node(), "/");
    let (orphan, own) = ("subscription:amq.fanout/old", "subscription:renewals/eu");
    for queue in [orphan, own] {
        let declared = direct.declare_queue(queue.to_owned(), true, false, FieldTable::default());
        declared.await.unwrap();
        let mut arguments = FieldTable::default();
        arguments.insert("x-subscription".into(), AMQPValue::LongString("old".into()));
        let queue = Destination::Queue(queue.to_owned());
        let bound = direct.bind(
            "amq.fanout".to_owned(),
            queue,
            String::new(),
            arguments,
            true,
        );
        bound.await.unwrap();
    }
    reconcile(node.node()).await;
    assert!(!direct.has_queue(orphan).await.unwrap());
    assert!(direct.has_queue(own).await.unwrap());
    node.stop().await;
}
