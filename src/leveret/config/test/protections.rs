//! Tests of the protective settings: each is honoured or refused.

use super::*;

const ARGUMENTS: &str = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS";

#[test]
fn a_protection_that_is_not_implemented_is_refused_and_a_harmless_value_is_not() {
    for (key, protective, harmless) in [
        ("queue_types.stream.enabled", "false", "true"),
        ("ranch_connection_max", "100", "infinity"),
        ("log.syslog", "true", "false"),
        (
            "log.file.rotation.date",
            "$D0\nlog.file = x.log\nlog.file.rotation.size = 0",
            "$D0\nlog.file = false",
        ),
        (
            "quorum_queue.initial_cluster_size",
            "5",
            "5\nleveret.cluster.replicas = 5",
        ),
        ("ssl_options.reuse_sessions", "false", "true"),
        (
            "amqp_client.ssl_options.versions.1",
            "tlsv1.3",
            "tlsv1.3\namqp_client.ssl_options.versions.2 = tlsv1.2",
        ),
        ("amqp10_client.ssl_options.versions.1", "tlsv1.3", "tlsv1.2"),
    ] {
        let refused = Case::new().load(&format!("{key} = {protective}"));
        assert!(
            matches!(refused.unwrap_err().0[..], [ConfigError::Refused { .. }]),
            "{key}"
        );
        assert!(
            Case::new().load(&format!("{key} = {harmless}")).is_ok(),
            "{key}"
        );
    }
    for (arguments, is_accepted) in [
        ("-crypto fips_mode true", false),
        ("-config /etc/other", false),
        ("-rabbit default_consumer_prefetch {false,250}", false),
        ("-rabbit default_consumer_prefetch {false,0}", true),
        ("-rabbit tcp_listen_options [{ip,{127,0,0,1}}]", false),
        (
            "-rabbit tcp_listen_options [binary,{packet,raw},{linger,{true,0}}]",
            true,
        ),
        (
            "-rabbit ssl_options [{ciphers,[{ecdhe_rsa,aes_256_gcm,aead,sha384}]}]",
            false,
        ),
    ] {
        let loaded = Case::new().env(ARGUMENTS, arguments).load("");
        assert_eq!(loaded.is_ok(), is_accepted, "{arguments}: {loaded:?}");
    }
}

#[test]
fn other_listeners_follow_amqp_to_loopback_unless_they_have_an_address() {
    let other_keys =
        "management.tcp.ip = 0.0.0.0\nprometheus.tcp.listener = 9000\nmqtt.listeners.tcp.1 = 1883";
    for (amqp, expected) in [
        ("[{{127,0,0,1},5672}]", "127.0.0.1"),
        ("[{{127,0,0,1},5672},5673]", "::"),
    ] {
        let case = Case::new().env(ARGUMENTS, &format!("-rabbit tcp_listeners {amqp}"));
        let config = case.load(other_keys).unwrap().config;
        let mqtt = config.protocols.plugins[0].addresses[0][0];
        let addresses = [
            config.prometheus[0].unwrap(),
            config.http[0].unwrap(),
            mqtt,
            config.management[0].unwrap(),
        ];
        assert_eq!(
            addresses.map(|one| one.ip().to_string()),
            [expected, expected, expected, "0.0.0.0"]
        );
    }
}

#[test]
fn the_inter_node_listener_keeps_to_its_interface_and_its_host_name() {
    let case = Case::new().env("RABBITMQ_NODENAME", "rabbit@host1");
    let loaded =
        case.load("leveret.cluster.secret = s\ndistribution.listener.interface = 10.0.0.1");
    let cluster = loaded.unwrap().config.cluster_with_default_listener();
    assert_eq!(cluster.listener, "10.0.0.1:25672".parse().ok());
    assert_eq!(cluster.address.as_deref(), Some("host1:25672"));
}
