//! A real Prometheus scrapes the brokers and runs the queries of RabbitMQ's dashboards. The test is skipped with a message if `prometheus`
//! is not installed. `COMPAT_PROMETHEUS_NODES=3` runs it on three nodes.

use std::process::Command;

use compat_tests::cluster::{ClusterSpec, METRICS_PORT, TestCluster};
use compat_tests::suite::{python, require_tool};
use compat_tests::{Broker, suite_dir};

fn dashboards_have_data(amqp: &str, metrics: &[String]) {
    let Some(python) = python("python") else {
        return;
    };
    let mut command = Command::new(python);
    command
        .arg(suite_dir().join("clients/python/dashboards.py"))
        .arg(amqp)
        .args(metrics)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    let output = command.output().expect("python runs");
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "queries without data, see above");
}

#[test]
fn every_query_of_the_dashboards_has_data_in_a_real_prometheus() {
    if !require_tool("prometheus", &["prometheus", "--version"]) {
        return;
    }
    if std::env::var("COMPAT_PROMETHEUS_NODES").as_deref() == Ok("3") {
        let mut nodes = TestCluster::new(&ClusterSpec::default());
        nodes.start_all();
        let host = |node: usize| {
            let url = nodes.url(node);
            let authority = url.rsplit_once('@').expect("user").1;
            authority.split(':').next().expect("host").to_owned()
        };
        let metrics: Vec<String> = (0..3)
            .map(|node| format!("http://{}:{METRICS_PORT}/metrics", host(node)))
            .collect();
        dashboards_have_data(&nodes.url(0), &metrics);
        return;
    }
    let broker = Broker::start();
    let metrics = broker.metrics_url();
    let metrics = metrics.trim_end_matches("/metrics");
    dashboards_have_data(broker.url(), &[format!("{metrics}/metrics")]);
}
