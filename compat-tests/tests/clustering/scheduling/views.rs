//! Disk routing and failover in the status, the API, the metrics and the doctor.

use std::net::TcpStream;

use compat_tests::cluster::{MANAGEMENT_PORT, METRICS_PORT, TestCluster};
use compat_tests::{eventually, skip_on_external_broker};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};

use super::{TIMEOUT, publish, queue_in_first_set, start, with};
use crate::common::web;

/// This node has no replica of broker set 1.
const OBSERVER: usize = 4;

fn request(cluster: &TestCluster, method: &str, path: &str, body: &str) -> (u16, String) {
    let port = if path == "/metrics" {
        METRICS_PORT
    } else {
        MANAGEMENT_PORT
    };
    let socket = TcpStream::connect((cluster.host(OBSERVER), port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    web::send(socket, method, path, Some("guest:guest"), body)
}

fn get(cluster: &TestCluster, path: &str) -> Value {
    serde_json::from_str(&request(cluster, "GET", &format!("/api/{path}"), "").1).unwrap()
}

/// Waits until the doctor reports a problem with all these texts.
fn wait_for_finding(cluster: &TestCluster, texts: &[&str]) {
    eventually(TIMEOUT, || {
        let report = get(cluster, "leveret/doctor");
        println!("{report}");
        let mut findings = report["findings"].as_array()?.iter().map(Value::to_string);
        findings.find(|finding| texts.iter().all(|text| finding.contains(text)))
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_see_a_disk_alarm_and_a_lost_set_in_every_view() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = start(&[
        ("leveret.cluster.failover_after", "3"),
        ("leveret.cluster.balance", "advise"),
    ]);
    let policy =
        r#"rabbitmqctl set_policy waiting ^waiting$ {"failover":"available","max-parts":2}"#;
    cluster.run_tool(0, policy).unwrap();
    let name = "two\twords";
    let ordered = queue_in_first_set(&cluster, OBSERVER, name, FieldTable::default(), true).await;
    let deduplicated = with("x-deduplication", AMQPValue::LongInt(600_000));
    queue_in_first_set(&cluster, OBSERVER, "waiting", deduplicated, true).await;
    assert_eq!(publish(&ordered, name, 0..10).await.len(), 10);
    for option in ["the option max-parts", "the option failover"] {
        wait_for_finding(
            &cluster,
            &[option, "queue 'waiting'", "it has deduplication"],
        );
    }
    let path = "queues/%2F/two%09words";
    let queue = get(&cluster, path);
    assert_eq!(queue.get("counts_partial"), None);
    assert_eq!(queue["failover"], "ordered");

    cluster.kill(0);
    cluster.kill(1);
    let texts = [
        "nothing is delivered from queue 'two words'",
        "Publishers wait for queue 'waiting'",
    ];
    wait_for_finding(&cluster, &texts);
    assert_eq!(publish(&ordered, name, 10..13).await.len(), 3);
    let queue = eventually(TIMEOUT, || {
        Some(get(&cluster, path))
            .filter(|queue| queue["messages"] == 3 && queue["partitions"][1]["messages"] == 3)
    });
    let lost =
        json!({"set": 1, "state": "draining", "available": false, "held": false, "messages": null});
    assert_eq!(queue["partitions"][0], lost);
    assert_eq!(queue["partitions"][1]["held"], true);
    assert_eq!(queue["pinned"], true);
    let expected = json!([{"state": "running", "counts_partial": true}, {"state": "down", "counts_partial": true}]);
    eventually(TIMEOUT, || {
        (get(&cluster, "queues?columns=state,counts_partial") == expected).then_some(())
    });

    let messages = format!("leveret/{path}/messages");
    eventually(TIMEOUT, || {
        let page = get(&cluster, &messages);
        (page["items"].as_array()?.len() == 3 && page["skipped_sets"] == json!([1])).then_some(())
    });
    let delete = r#"{"action": "delete", "messages": [{"set": 1, "position": "1.0"}]}"#;
    let (status, reason) = request(&cluster, "POST", &format!("/api/{messages}"), delete);
    assert!(
        status == 503 && reason.contains("in broker set 1 is unavailable"),
        "{reason}"
    );
    let (status, reason) = request(&cluster, "PUT", &format!("/api/{path}/pause"), "");
    assert!(
        status == 503 && reason.contains("broker set 1 does not respond"),
        "{reason}"
    );

    eventually(TIMEOUT, || {
        let balance = get(&cluster, "leveret/balance");
        let is_complete = balance["mode"] == "advise"
            && balance["sets"][0]["state"] == "unavailable"
            && balance["sets"][2]["load"]["utilisation"].is_u64()
            && balance["pinned"][0]["name"] == name
            && balance["decisions"]
                .to_string()
                .contains("marked set 1 as unavailable");
        is_complete.then_some(())
    });
    let status = cluster
        .run_cluster_command(OBSERVER, &["status", "--json"])
        .unwrap();
    let status: Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["pins"][0]["name"], name);
    assert_eq!(status["loads"][0]["state"], "unavailable");
    assert!(status["decisions"][0]["time"].is_u64(), "{status}");
    let metrics = request(&cluster, "GET", "/metrics", "").1;
    for line in [
        "leveret_set_unavailable{set=\"1\"} 1",
        "leveret_set_unavailable{set=\"4\"} 0",
    ] {
        assert!(metrics.contains(line), "{line}");
    }

    cluster
        .run_tool(3, "rabbitmqctl set_disk_free_limit 1000000GB")
        .unwrap();
    wait_for_finding(
        &cluster,
        &[
            "blocks the publishers to broker sets 2, 3, 4",
            "not to the other sets",
        ],
    );
    eventually(TIMEOUT, || {
        (get(&cluster, "leveret/sets")[3]["state"] == "disk_alarm").then_some(())
    });
}
