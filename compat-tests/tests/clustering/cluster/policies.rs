//! A change of a policy is in effect on all nodes when its request returns.

use std::time::Instant;

use compat_tests::cluster::TestCluster;
use compat_tests::{Broker, skip_on_external_broker};
use lapin::types::FieldTable;
use serde_json::json;

use crate::common::site::Site;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

/// Enough queues that every broker set gets some.
const QUEUES: usize = 9;

fn port_of(address: &str) -> u16 {
    address.rsplit(':').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_publish_on_another_node_follows_a_changed_policy() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    cluster.wait_balanced();
    let (amqp, management) = (cluster.amqp_address(0), cluster.management_address(0));
    let site = Site::new(&cluster.host(0), port_of(&amqp), port_of(&management));
    site.wait_for_preferred_leaders();
    let connection = connect(&cluster.url(1)).await;
    let policy =
        json!({"pattern": "^q", "definition": {"max-length": 1, "overflow": "reject-publish"}});
    let mut queues = Vec::new();
    for name in (0..QUEUES).map(|number| format!("q{number}")) {
        let channel = channel_with_queue(&connection, &name, FieldTable::default()).await;
        for _ in 0..2 {
            assert!(publish_confirmed(&channel, &name, b"job").await.unwrap());
        }
        queues.push((name, channel));
    }
    for (name, channel) in &queues {
        site.write("PUT", "policies/%2F/full", &policy);
        assert!(!publish_confirmed(channel, name, b"job").await.unwrap());
        site.write("DELETE", "policies/%2F/full", &json!({}));
        assert!(publish_confirmed(channel, name, b"job").await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_that_is_deleted_while_it_is_being_applied_leaves_no_limit() {
    if skip_on_external_broker("changing policies") {
        return;
    }
    let broker = Broker::start();
    let (site, connection) = (Site::of(&broker), connect(broker.url()).await);
    let channel = channel_with_queue(&connection, "q", FieldTable::default()).await;
    let policy =
        json!({"pattern": "^q", "definition": {"max-length": 0, "overflow": "reject-publish"}});
    for _ in 0..30 {
        std::thread::scope(|scope| {
            scope.spawn(|| site.write("PUT", "policies/%2F/full", &policy));
            let until = Instant::now() + RESPONSE_TIMEOUT;
            while site.request("DELETE", "policies/%2F/full", "").0 == 404 {
                assert!(Instant::now() < until, "the policy was not stored");
            }
        });
        assert!(publish_confirmed(&channel, "q", b"job").await.unwrap());
    }
}
