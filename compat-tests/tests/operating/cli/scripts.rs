//! Commands as scripts run them.

use compat_tests::skip_on_external_broker;

use super::Tools;

/// Commands that scripts run, each with a text that its output must contain.
const SCRIPTED: &[(&str, &str)] = &[
    (
        "rabbitmqctl add_user ph kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR --pre-hashed-password",
        "Done.",
    ),
    ("rabbitmqctl authenticate_user ph test12", "Success"),
    ("rabbitmqctl -q add_vhost w", ""),
    (
        "rabbitmqctl update_vhost_metadata w --description d --tags a,b --default-queue-type quorum",
        "Updating",
    ),
    (
        "rabbitmqctl -s list_vhosts name description tags default_queue_type cluster_state",
        "w\td\t[a, b]\tquorum\t[{rabbit@",
    ),
    ("rabbitmqctl set_permissions -p w ph .* .* .*", ""),
    (
        "rabbitmqctl set_topic_permissions -p w ph amq.topic a b",
        "",
    ),
    (
        "rabbitmqctl -q list_user_topic_permissions ph",
        "vhost\texchange\twrite\tread\nw\tamq.topic\ta\tb\n",
    ),
    (
        "rabbitmqctl set_parameter federation-upstream u1 {\"uri\":\"amqp://x\"}",
        "",
    ),
    (
        "rabbitmqctl -q list_parameters",
        "component\tname\tvalue\nfederation-upstream\tu1\t{\"uri\":\"amqp://x\"}\n",
    ),
    ("rabbitmqctl clear_parameter federation-upstream u1", ""),
    ("rabbitmqctl set_global_parameter g 1", ""),
    ("rabbitmqctl clear_global_parameter g", ""),
    ("rabbitmqctl version", "4."),
    ("rabbitmq-diagnostics -q server_version", "4."),
    (
        "rabbitmq-diagnostics is_running",
        "is fully booted and running",
    ),
    (
        "rabbitmq-diagnostics is_booting",
        "is fully booted (check with is_running)",
    ),
    (
        "rabbitmq-diagnostics memory_breakdown --unit MB",
        "other_proc: ",
    ),
    (
        "rabbitmq-diagnostics environment",
        "[{rabbit,\n     [{auth_mechanisms,",
    ),
    ("rabbitmq-diagnostics cluster_status", "Running Nodes"),
    (
        "rabbitmqctl list_feature_flags name state stability",
        "stream_queue\tenabled\trequired\n",
    ),
    (
        "rabbitmqctl list_deprecated_features",
        "global_qos\tpermitted_by_default\n",
    ),
    (
        r#"rabbitmqctl set_parameter shovel s {"src-uri":"amqp://","dest-uri":"amqp://","src-queue":"a","dest-queue":"b"}"#,
        "Setting runtime parameter \"s\" for component \"shovel\"",
    ),
    ("rabbitmqctl shovel_status", "source_protocol"),
    (
        "rabbitmqctl delete_shovel s",
        "Deleting shovel s in vhost /",
    ),
    ("rabbitmq-plugins list -E -m", "rabbitmq_management\n"),
    ("rabbitmq-plugins list", "[E*] rabbitmq_prometheus "),
    ("rabbitmq-plugins directories -s", "Enabled plugins file: "),
    (
        "rabbitmq-plugins set rabbitmq_management rabbitmq_prometheus",
        "rabbitmq_prometheus\n",
    ),
    (
        "rabbitmq-plugins disable rabbitmq_management --offline",
        "rabbitmq_management\n",
    ),
    (
        "rabbitmq-queues rebalance all",
        "Re-balancing leaders of all queues",
    ),
    (
        "rabbitmq-queues rebalance quorum --vhost-pattern x --queue-pattern y",
        "quorum queues",
    ),
    (
        "rabbitmq-upgrade post_upgrade",
        "Executing post upgrade tasks",
    ),
    (
        "rabbitmq-upgrade await_online_synchronized_mirror -t 3",
        "3 seconds",
    ),
    (
        "rabbitmq-upgrade await_online_quorum_plus_one -t 3",
        "does not apply",
    ),
    (
        "rabbitmq-queues check_if_node_is_mirror_sync_critical",
        "does not apply",
    ),
    (
        "rabbitmqctl close_all_user_connections unknown bye",
        "Closing all connections of user unknown",
    ),
    ("rabbitmqctl trace_on", "Trace enabled for vhost /"),
    ("rabbitmqctl trace_off", "Trace disabled for vhost /"),
    ("rabbitmqctl force_gc", ""),
    ("rabbitmqctl suspend_listeners", "Will suspend"),
    ("rabbitmqctl resume_listeners", "Will resume"),
    (
        "rabbitmqctl list_unresponsive_queues",
        "Listing unresponsive queues",
    ),
    (
        "rabbitmqctl enable_vhost_deletion_protection w",
        "Protecting virtual host 'w'",
    ),
    (
        "rabbitmqctl disable_vhost_deletion_protection w",
        "Removing deletion protection",
    ),
    ("rabbitmqctl delete_vhost w", "Deleting vhost"),
    ("rabbitmqctl wait --pid 1 -t 9", "Waiting for pid 1"),
    (
        "rabbitmq-diagnostics -q cipher_suites",
        "ECDHE-RSA-AES256-GCM-SHA384\n",
    ),
    (
        "rabbitmq-diagnostics cipher_suites --format erlang",
        "[{cipher,<<\"aes_256_gcm\">>},{key_exchange,<<\"ecdhe_rsa\">>},{mac,<<\"aead\">>}",
    ),
    ("rabbitmq-diagnostics -q tls_versions", "tlsv1.3\ntlsv1.2\n"),
    (
        "rabbitmq-diagnostics resolve_hostname localhost --address-family ipv4",
        "127.0.0.1\n",
    ),
    ("rabbitmqctl list_ciphers", "[aes_128_cbc, aes_256_cbc]\n"),
    ("rabbitmqctl list_hashes", "[sha256, sha512]\n"),
    // Encrypted by RabbitMQ 4.0.5's own tool.
    (
        "rabbitmqctl -q decode {encrypted,<<\"DGRTWzyKa17fwzBxHbFaVh/5gbUh+jcnv5Nt2OM968hyOkir+0+2368RU7OiyDwJ\">>} pw",
        "<<\"hello\">>\n",
    ),
];

#[test]
fn commands_used_by_scripts_succeed_with_the_expected_output() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let tools = Tools::start();
    for (line, expected) in SCRIPTED {
        let output = tools.ok(line);
        assert!(output.contains(expected), "{line}: {output}");
    }
    let encrypted =
        tools.ok("rabbitmqctl -q encrypt_conf_value open~sesame pw --cipher aes_256_cbc");
    let encrypted = encrypted.trim();
    assert!(encrypted.starts_with("encrypted:"), "{encrypted}");
    let decrypt = format!("rabbitmqctl -q decrypt_conf_value {encrypted} pw --cipher aes_256_cbc");
    tools.assert_output(&decrypt, "open sesame\n");
    tools.assert_fails(
        &format!("rabbitmqctl decrypt_conf_value {encrypted} no"),
        69,
        "Failed to decrypt",
    );
    tools.assert_fails(
        "rabbitmqctl encode x pw --hash md5",
        64,
        "hash is not supported",
    );
    for line in [
        "grow rabbit@b all",
        "shrink rabbit@b",
        "add_member q rabbit@b",
        "delete_member q rabbit@b",
        "transfer_leadership q rabbit@b",
    ] {
        let line = format!("rabbitmq-queues {line}");
        tools.assert_fails(&line, 70, "replicas of their broker set");
    }
    tools.assert_fails("rabbitmqctl force_boot", 70, "always needs quorum");
    tools.assert_fails(
        "rabbitmq-diagnostics cipher_suites --format iana",
        64,
        "openssl, erlang or map",
    );
}
