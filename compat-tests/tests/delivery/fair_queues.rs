//! Fair queues and the SQS purge in a cluster.

use std::time::Duration;

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, skip_on_external_broker};

use crate::common::cmq::AccessKey;
use crate::common::sqs;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The attributes that count visible, in-flight and delayed messages.
const COUNTS: [&str; 3] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
];

/// An SQS client of one node.
struct Client {
    key: AccessKey,
    host: String,
}

impl Client {
    /// Calls an action until it succeeds. A failed attempt may have taken effect too.
    fn call(&self, queue: &str, action: &str, params: &[(&str, &str)]) -> String {
        let params = [&[("QueueUrl", queue)], params].concat();
        eventually(WAIT_TIMEOUT, || {
            sqs::try_call(&self.key, &self.host, action, &params)
        })
    }

    fn create(&self, queue: &str) {
        let name = [("QueueName", queue)];
        eventually(WAIT_TIMEOUT, || {
            sqs::try_call(&self.key, &self.host, "CreateQueue", &name)
        });
    }

    /// Sends messages whose body is their group.
    fn send(&self, queue: &str, group: &str, count: usize) {
        for _ in 0..count {
            self.call(
                queue,
                "SendMessage",
                &[("MessageBody", group), ("MessageGroupId", group)],
            );
        }
    }

    /// Receives up to `count` messages for an hour, and returns their bodies.
    fn receive(&self, queue: &str, count: &str) -> Vec<String> {
        let params = [
            ("MaxNumberOfMessages", count),
            ("VisibilityTimeout", "3600"),
        ];
        let response = self.call(queue, "ReceiveMessage", &params);
        let messages = response.split("<Message>").skip(1);
        messages
            .map(|message| sqs::text_of(message, "Body").expect("a body").to_owned())
            .collect()
    }

    fn wait_for_counts(&self, queue: &str, expected: [u64; 3]) {
        let count = |name| {
            let response = self.call(queue, "GetQueueAttributes", &[("AttributeName.1", name)]);
            sqs::text_of(&response, "Value").and_then(|value| value.parse().ok())
        };
        eventually(WAIT_TIMEOUT, || {
            (COUNTS.map(count) == expected.map(Some)).then_some(())
        });
    }
}

#[test]
fn groups_take_turns_and_purged_messages_stay_deleted_after_a_leader_failure() {
    if skip_on_external_broker("a cluster of our own") {
        return;
    }
    let mut cluster = TestCluster::start();
    let key = AccessKey::create(&cluster.management_address(1));
    let client = Client {
        key,
        host: cluster.http_address(1),
    };
    // Each broker set gets one of these queues, so the failed node leads at least one.
    let queues = ["one", "two", "three"];
    for queue in queues {
        client.create(queue);
    }
    let spread = || {
        cluster
            .run_cluster_command(1, &["spread", "three", "3"])
            .ok()
    };
    eventually(WAIT_TIMEOUT, spread);
    for queue in queues {
        client.send(queue, "old", 6);
        client.call(
            queue,
            "SendMessage",
            &[("MessageBody", "old"), ("DelaySeconds", "900")],
        );
        eventually(WAIT_TIMEOUT, || client.receive(queue, "1").pop());
        client.call(queue, "PurgeQueue", &[]);
        client.wait_for_counts(queue, [0, 0, 0]);
    }
    let merge = || {
        cluster
            .run_cluster_command(1, &["spread", "three", "1"])
            .ok()
    };
    eventually(WAIT_TIMEOUT, merge);
    for queue in queues {
        client.send(queue, "noisy", 30);
        client.send(queue, "quiet", 10);
    }

    cluster.kill(0);
    for queue in queues {
        let mut bodies = eventually(WAIT_TIMEOUT, || {
            Some(client.receive(queue, "2")).filter(|bodies| bodies.len() == 2)
        });
        bodies.sort();
        assert_eq!(bodies, ["noisy", "quiet"], "queue {queue}");
    }

    cluster.spawn(0);
    cluster.wait_ready(0);
    let client = Client {
        host: cluster.http_address(0),
        ..client
    };
    for queue in queues {
        client.call(queue, "PurgeQueue", &[]);
        client.wait_for_counts(queue, [0, 0, 0]);
    }
}
