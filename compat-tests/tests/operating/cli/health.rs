//! Health checks and diagnostics commands.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use compat_tests::{Certificates, free_port, skip_on_external_broker};

use super::Tools;

#[test]
fn health_checks_give_the_expected_output_and_exit_codes() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let mut tools = Tools::start();
    let node = tools.node_name();
    let mode = fs::metadata(tools.data_dir().join("control.sock"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(
        mode & 0o777,
        0o600,
        "only the broker's account may use the commands"
    );
    for line in [
        "rabbitmqctl -q ping",
        "rabbitmq-diagnostics ping -q",
        "rabbitmq-diagnostics -s ping",
    ] {
        tools.assert_output(line, "Ping succeeded\n");
    }
    tools.assert_output(
        "rabbitmq-diagnostics ping --formatter json",
        "{\"message\":\"Ping succeeded\"}\n",
    );
    tools.assert_output(
        "rabbitmq-diagnostics check_running",
        &format!("Checking if RabbitMQ is running on node {node} ...\nRabbitMQ on node {node} is fully booted and running\n"),
    );
    tools.assert_output(
        "rabbitmq-diagnostics -q check_local_alarms",
        &format!("Node {node} reported no local alarms\n"),
    );
    tools.assert_output(
        "rabbitmq-diagnostics check_alarms --formatter json",
        "{\"result\":\"ok\"}\n",
    );
    tools.assert_output(
        "rabbitmq-diagnostics -q check_virtual_hosts",
        &format!("Node {node} reported all vhosts as running\n"),
    );
    let connected = tools.ok("rabbitmq-diagnostics -q check_port_connectivity");
    assert!(
        connected.starts_with("Successfully connected to ports "),
        "{connected}"
    );
    let port = tools.broker.amqp_port();
    tools.assert_output(
        &format!("rabbitmq-diagnostics -q check_port_listener {port}"),
        &format!("A listener for port {port} is running on node {node}.\n"),
    );
    tools.assert_fails(
        "rabbitmq-diagnostics -q check_port_listener 1",
        69,
        "No listener for port 1 is active",
    );
    tools.assert_output(
        "rabbitmq-diagnostics -q check_protocol_listener amqp",
        &format!("A listener for protocol amqp is running on node {node}.\n"),
    );
    tools.assert_fails(
        "rabbitmq-diagnostics check_protocol_listener mqtt",
        69,
        "No listener for protocol mqtt",
    );
    let listeners = tools.ok("rabbitmq-diagnostics -s listeners");
    let line = format!(
        "Interface: 127.0.0.1, port: {port}, protocol: amqp, purpose: AMQP 0-9-1 and AMQP 1.0\n"
    );
    assert!(listeners.contains(&line), "{listeners}");
    let status = tools.ok("rabbitmqctl status");
    assert!(status.contains("\nRabbitMQ version: 4."), "{status}");
    let status = tools.ok("rabbitmqctl status --formatter json");
    for key in [
        "\"rabbitmq_version\":\"4.",
        "\"alarms\":[]",
        "\"virtual_host_count\":1",
        "\"erlang_version\"",
    ] {
        assert!(status.contains(key), "{key} in {status}");
    }
    let cluster = tools.ok("rabbitmqctl cluster_status --formatter json");
    assert!(
        cluster.contains(&format!("\"running_nodes\":[\"{node}\"]")),
        "{cluster}"
    );
    let cluster = tools.ok("rabbitmqctl cluster_status");
    assert!(
        cluster.contains(&format!("Running Nodes\n\n{node}\n")),
        "{cluster}"
    );
    tools.ok("rabbitmqctl await_startup");
    tools.ok("rabbitmqctl await_online_nodes 1");
    tools.assert_fails("rabbitmqctl await_online_nodes 2 -t 1", 75, "timed out");
    tools.ok("rabbitmq-queues check_if_node_is_quorum_critical");
    tools.ok("rabbitmq-upgrade await_online_quorum_plus_one -t 5");
    tools.ok("rabbitmqctl enable_feature_flag all");
    tools.assert_output(
        "rabbitmqctl eval rabbit_nodes:reached_target_cluster_size().",
        "true\n",
    );
    tools.assert_fails(
        "rabbitmqctl eval os:cmd(\"id\").",
        64,
        "not written in Erlang",
    );
    tools.ok("rabbitmq-plugins enable rabbitmq_management --offline");
    tools.assert_fails("rabbitmq-plugins enable nope", 70, "plugins_not_found");
    tools.ok("rabbitmq-plugins -q is_enabled rabbitmq_management");
    let minimal = tools.ok("rabbitmq-plugins list -m -q");
    assert!(
        minimal.lines().any(|name| name == "rabbitmq_prometheus"),
        "{minimal}"
    );
    let output = tools.run("rabbitmqctl bogus");
    assert_eq!(output.code, 64, "{output:?}");
    tools.assert_fails(
        "rabbitmqctl list_user",
        64,
        "Command 'list_user' not found. \nDid you mean 'list_users'? \n",
    );
    tools.assert_fails(
        "rabbitmqctl -n nope@localhost list_users",
        69,
        "nope@localhost",
    );
    tools.ok(&format!("rabbitmqctl -n {node} list_users"));
    tools.assert_fails(
        "rabbitmqctl -n nope@localhost status",
        69,
        "unable to perform an operation on node 'nope@localhost'",
    );

    // A command to a paused node fails after the specified timeout.
    tools.broker.signal("STOP");
    tools.assert_fails(
        "rabbitmqctl list_users -t 1",
        75,
        "timed out. Timeout value used: 1000",
    );
    tools.broker.signal("CONT");
    tools.ok("rabbitmqctl list_users");

    tools.broker.kill();
    tools.assert_fails(
        "rabbitmqctl list_users",
        69,
        "unable to perform an operation on node",
    );
    tools.assert_fails(
        "rabbitmq-diagnostics ping",
        69,
        "Failed to connect and authenticate to",
    );
    tools.assert_fails(
        "rabbitmq-diagnostics -q check_running",
        69,
        "Target node is not running",
    );
    tools.broker.restart();
    tools.ok("rabbitmq-diagnostics check_running");
}

#[test]
fn certificates_and_sizes_of_messages_are_shown() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let tools = Tools::start();
    let none = tools.ok("rabbitmq-diagnostics -q certificates");
    assert!(none.contains("has no TLS-enabled listeners"), "{none}");
    let sizes = tools.ok("rabbitmq-diagnostics -q message_size_stats");
    let header = "Message Size\tCount\tPercentage\n0B to 100B\t0\t0.0%\n100B to 1KB\t0\t0.0%\n";
    assert!(
        sizes.starts_with(header) && sizes.ends_with("above 100MB\t0\t0.0%\n"),
        "{sizes}"
    );
    for line in [
        "rabbitmq-diagnostics report",
        "rabbitmq-diagnostics metadata_store_status",
        "rabbitmqctl check_if_any_deprecated_features_are_used",
    ] {
        tools.ok(line);
    }
    drop(tools);

    let certificates = Certificates::new();
    let port = free_port();
    let mut settings = certificates.settings("ssl_options");
    settings.push(("listeners.ssl.default".to_owned(), port.to_string()));
    let settings: Vec<(&str, &str)> = settings.iter().map(|(a, b)| (&**a, &**b)).collect();
    let tools = Tools::start_with(&settings);
    let shown = tools.ok("rabbitmq-diagnostics -q certificates");
    let file = certificates.path("server.pem").display().to_string();
    for expected in [
        &format!("port: {port}, protocol: amqp/ssl\n certfile: {file}\n  subject: "),
        "serial number: ",
        "validity: ",
    ] {
        assert!(shown.contains(expected), "{expected} in {shown}");
    }
    tools.ok("rabbitmq-diagnostics check_certificate_expiration --within 2 --unit weeks");
    tools.assert_fails(
        "rabbitmq-diagnostics -q check_certificate_expiration --within 5000 --unit years",
        69,
        "Certificates expiring",
    );
}
