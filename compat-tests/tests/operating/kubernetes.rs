//! The Kubernetes manifests, the Helm chart and the pods of RabbitMQ's cluster operator.

mod api_server;
mod image;
mod kubelet;
mod manifests;
mod operator;

use std::collections::BTreeSet;
use std::fs;

use compat_tests::eventually;
use lapin::options::BasicGetOptions;
use lapin::types::FieldTable;
use lapin::{Channel, Connection};
use serde_json::{Value, json};

use crate::common::{channel_with_queue, connect, publish_confirmed, web};
use kubelet::{StatefulSet, TIMEOUT};

const ALL: [usize; 3] = [0, 1, 2];
const QUEUE: &str = "orders";
const MESSAGES: u8 = 20;
/// With this setting a pod runs alone, as it did when Kubernetes peer discovery was not supported.
const NO_DISCOVERY: &str = "cluster_formation.peer_discovery_backend = classic_config";

fn start_operator_pods(ordinals: &[usize], additional_config: &str) -> Option<StatefulSet> {
    let mut pods = StatefulSet::new(operator::objects(ordinals.len(), additional_config))?;
    pods.create(ordinals);
    pods.wait_until_ready(ordinals);
    Some(pods)
}

/// The ID of the cluster that the pod logged at its start.
fn cluster_id(pods: &StatefulSet, ordinal: usize) -> String {
    let log = pods.log(ordinal);
    let line = log
        .lines()
        .find(|line| line.contains("member of a cluster"))
        .unwrap();
    line.rsplit_once("cluster=").unwrap().1.to_owned()
}

fn assert_one_cluster(pods: &StatefulSet, ordinals: &[usize]) {
    let ids: BTreeSet<String> = ordinals
        .iter()
        .map(|ordinal| cluster_id(pods, *ordinal))
        .collect();
    assert_eq!(ids.len(), 1, "{ids:?}");
}

/// Waits until the topology and three broker sets each have three voters that are up to date, so that any one volume may be lost.
fn wait_until_replicated(pods: &StatefulSet) {
    let login = format!("{}:{}", operator::USER, operator::PASSWORD);
    let is_current_voter = |member: &&Value| {
        member["state"] == "leader"
            || (member["state"] == "follower" && member["entries_behind"] == 0)
    };
    let has_three_voters = |set: &Value| {
        set["members"]
            .as_array()
            .unwrap()
            .iter()
            .filter(is_current_voter)
            .count()
            == 3
    };
    eventually(TIMEOUT, || {
        let (_, body) = web::get(
            pods.connect(0, "management")?,
            "/api/leveret/sets",
            Some(&login),
        );
        let sets: Vec<Value> = serde_json::from_str(&body).ok()?;
        (sets.len() == 4 && sets.iter().all(has_three_voters)).then_some(())
    });
}

async fn open_queue(pods: &StatefulSet, ordinal: usize) -> (Connection, Channel) {
    let url = format!(
        "amqp://{}:{}@{}/%2f",
        operator::USER,
        operator::PASSWORD,
        pods.address(ordinal)
    );
    let connection = connect(&url).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    (connection, channel)
}

async fn publish(pods: &StatefulSet, ordinal: usize) {
    let (_connection, channel) = open_queue(pods, ordinal).await;
    for number in 0..MESSAGES {
        assert!(publish_confirmed(&channel, QUEUE, &[number]).await.unwrap());
    }
}

async fn assert_has_messages(pods: &StatefulSet, ordinal: usize) {
    let (_connection, channel) = open_queue(pods, ordinal).await;
    for number in 0..MESSAGES {
        let message = channel
            .basic_get(QUEUE.into(), BasicGetOptions { no_ack: true })
            .await
            .unwrap();
        assert_eq!(
            message.expect("a confirmed message").delivery.data,
            [number]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_pods_form_one_cluster_and_keep_messages_when_they_are_replaced() {
    let Some(mut pods) = start_operator_pods(&ALL, "") else {
        return;
    };
    assert_one_cluster(&pods, &ALL);
    let cluster = cluster_id(&pods, 0);
    // The operator runs these commands after it has created or restarted the pods.
    pods.exec(
        0,
        &[
            "bash",
            "-c",
            "rabbitmqctl enable_feature_flag all && rabbitmq-queues rebalance all",
        ],
    );
    publish(&pods, 0).await;

    pods.delete(2);
    pods.create(&[2]);
    pods.wait_until_ready(&ALL);

    pods.kill(&ALL);
    pods.create(&ALL);
    pods.wait_until_ready(&ALL);
    assert_eq!(
        ALL.map(|ordinal| cluster_id(&pods, ordinal)),
        [cluster.as_str(); 3]
    );
    assert_has_messages(&pods, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_pod_without_its_volume_waits_for_the_others_and_joins_them() {
    let Some(mut pods) = start_operator_pods(&ALL, "") else {
        return;
    };
    publish(&pods, 0).await;
    wait_until_replicated(&pods);
    pods.kill(&ALL);
    fs::remove_dir_all(pods.claim(0)).unwrap();

    pods.create(&[0]);
    pods.wait_for_log(0, "cannot reach a peer");
    assert!(!pods.try_exec(0, &["leveret", "check", "--ready"]).0);
    pods.create(&[1, 2]);
    pods.wait_until_ready(&ALL);
    assert_one_cluster(&pods, &ALL);
    assert_has_messages(&pods, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_pods_join_even_if_their_names_resolve_late_and_the_size_is_out_of_date() {
    let Some(mut pods) = start_operator_pods(&[0], "") else {
        return;
    };
    publish(&pods, 0).await;

    pods.create_without_dns(&[1]);
    pods.wait_for_log(1, "trying again");
    pods.objects = operator::objects(3, "");
    pods.create(&[2]);
    pods.wait_until_ready(&ALL);
    assert_one_cluster(&pods, &ALL);
    wait_until_replicated(&pods);

    pods.objects = operator::objects(1, "");
    pods.delete(0);
    fs::remove_dir_all(pods.claim(0)).unwrap();
    pods.create(&[0]);
    pods.wait_until_ready(&ALL);
    assert_one_cluster(&pods, &ALL);
    assert_has_messages(&pods, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_that_ran_alone_keep_their_data_warn_and_can_be_merged() {
    let Some(mut pods) = StatefulSet::new(operator::objects(1, NO_DISCOVERY)) else {
        return;
    };
    pods.create(&[0, 1]);
    pods.wait_until_ready(&[0, 1]);
    publish(&pods, 0).await;
    pods.kill(&[0, 1]);

    pods.objects = operator::objects(2, "");
    pods.create(&[0, 1]);
    for ordinal in [0, 1] {
        pods.wait_for_log(ordinal, "a configured peer belongs to another cluster");
        pods.wait_for_log(ordinal, "Server startup complete");
        assert!(!pods.is_ready(ordinal));
    }
    pods.exec(
        1,
        &[
            "leveret",
            "cluster",
            "join",
            "mq-server-0.mq-nodes.apps:25672",
        ],
    );
    pods.wait_until_ready(&[0, 1]);
    assert_has_messages(&pods, 1).await;
}

#[test]
fn unusable_discovery_settings_stop_only_a_node_that_has_no_cluster() {
    let no_size = "cluster_formation.target_cluster_size_hint = 0";
    let Some(mut pods) = StatefulSet::new(operator::objects(1, no_size)) else {
        return;
    };
    pods.create(&[0]);
    assert!(!pods.wait_for_exit(0).success());
    assert!(
        pods.log(0)
            .contains("Set cluster_formation.target_cluster_size_hint")
    );

    for config in [NO_DISCOVERY, no_size] {
        pods.kill(&[0]);
        pods.objects = operator::objects(1, config);
        pods.create(&[0]);
        pods.wait_until_ready(&[0]);
    }
    assert!(pods.log(0).contains("peer discovery is off"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_finds_the_data_of_an_earlier_image_and_refuses_two_data_directories() {
    let Some(mut pods) = start_operator_pods(&[0], "") else {
        return;
    };
    publish(&pods, 0).await;
    pods.kill(&[0]);

    // Mounted one level higher, the volume has its data where the image of 0.2.0 kept it.
    let container =
        &mut pods.objects.last_mut().unwrap()["spec"]["template"]["spec"]["containers"][0];
    container["volumeMounts"][1]["mountPath"] = "/var/lib/rabbitmq".into();
    container["env"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "RABBITMQ_ERLANG_COOKIE", "value": "cookie"}));
    pods.create(&[0]);
    pods.wait_until_ready(&[0]);
    assert!(
        pods.exec(0, &["rabbitmqctl", "list_queues"])
            .contains(QUEUE)
    );
    assert_has_messages(&pods, 0).await;
    pods.kill(&[0]);

    let second = pods.claim(0).join("mnesia/leveret");
    fs::create_dir_all(&second).unwrap();
    fs::write(second.join("node.meta"), "").unwrap();
    pods.create(&[0]);
    assert!(!pods.wait_for_exit(0).success());
    assert!(
        pods.log(0).contains(
            "both /var/lib/rabbitmq/leveret and /var/lib/rabbitmq/mnesia/leveret have data"
        )
    );
}
