//! Tests of how values are validated and applied.

use super::*;

#[test]
fn accepts_keys_set_by_docker_images_and_operators() {
    let text = "
        loopback_users.guest = false
        log.console = true
        management_agent.disable_metrics_collector = true
        management.tcp.port = 15672
        queue_master_locator = min-masters
        disk_free_limit.absolute = 2GB
        cluster_partition_handling = pause_minority
        cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s
        cluster_formation.k8s.host = kubernetes.default
        cluster_formation.target_cluster_size_hint = 3
        cluster_name = blue
        auth_mechanisms.1 = PLAIN
        auth_mechanisms.2 = AMQPLAIN
        total_memory_available_override_value = 1717986919
        listeners.ssl = none
    ";
    let loaded = Case::new().load(text).unwrap();
    let config = &loaded.config;
    assert!(config.loopback_users.is_empty());
    assert_eq!(
        config.disk_free_limit,
        crate::config::Threshold::Absolute(2_000_000_000)
    );
    assert_eq!(config.cluster_name.as_deref(), Some("blue"));
    assert_eq!(config.total_memory_bytes, Some(1_717_986_919));
    let noted: Vec<_> = loaded.notes.iter().map(|n| n.key.as_str()).collect();
    assert!(
        noted.contains(&"management_agent.disable_metrics_collector")
            && noted.contains(&"queue_master_locator")
    );
    assert!(!noted.contains(&"cluster_name"));
}

#[test]
fn error_names_the_key_line_and_expected_value() {
    let cases = [
        (
            "heartbeat = soon",
            "x.conf:1: `heartbeat` expects a whole number",
        ),
        (
            "\nhartbeat = 1",
            "x.conf:2: unknown key `hartbeat`; did you mean `heartbeat`?",
        ),
        (
            "frame_max = 100",
            "`frame_max` expects 0, or bytes from 4096",
        ),
        (
            "max_message_size = 1GiB",
            "`max_message_size` expects a size of 1 to 536870912",
        ),
        ("leveret.cluster.replicas = 4", "expects 3, 5 or 7"),
        ("leveret.cluster.role = edge", "expects storage or access"),
        ("leveret.cluster.role = access", "this node runs alone"),
        ("leveret.cluster.sets_per_node = 0", "1 to 64, or auto"),
        ("max_message_size = 0", "`max_message_size` expects"),
        ("listeners.ssl.default = 5671", "`ssl_options.certfile`"),
        ("management.ssl.port = 1", "`management.ssl.certfile`"),
        (
            "listeners.ssl.1 = 1\nssl_options.certfile = x",
            "`ssl_options.keyfile`",
        ),
        (
            "listeners.ssl.1 = 1\nssl_options.certfile = x\nssl_options.keyfile = x\nssl_options.verify = verify_peer",
            "`ssl_options.cacertfile`",
        ),
        ("ssl_options.verify = maybe", "verify_none, verify_peer"),
        (
            "ssl_options.versions.1 = tlsv1",
            "at least one of the versions",
        ),
        ("ssl_options.versions.1 = sslv3", "tlsv1.2 or tlsv1.3"),
        (
            "ssl_options.ciphers.1 = AES128-SHA",
            "at least one supported cipher",
        ),
        ("ssl_options.crl_check = all", "best_effort"),
        ("proxy_protocol = 1", "true or false"),
        ("management.listener.ssl = true", "management.ssl.certfile"),
        ("leveret.http.ssl.port = 1", "`leveret.http.ssl.certfile`"),
        ("leveret.http.region = a b", "letters, digits and `-`"),
        ("leveret.http.public_url = a.b/c", "a URL without a path"),
        ("leveret.http.push.listed = 10.0.0.0/33", "networks such as"),
        ("ssl_cert_login_from = serial", "common_name"),
        ("definitions.https.url = https://x", "from files only"),
        (
            "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_consul",
            "expects classic_config (a list of nodes), dns (one name for all nodes) or k8s",
        ),
        (
            "cluster_formation.k8s.seed_node = pod-0",
            "expects a node name",
        ),
        (
            "cluster_formation.classic_config.nodes.1 = rabbit@a:25673",
            "a node name without a port",
        ),
        (
            "cluster_formation.classic_config.node.1 = rabbit@a",
            "did you mean `cluster_formation.classic_config.nodes.1`?",
        ),
        (
            "ssl_options.verfy = verify_peer",
            "did you mean `ssl_options.verify`?",
        ),
        (
            "log.conection.level = debug",
            "did you mean `log.connection.level`?",
        ),
        (
            "default_user = $(NOTHING)",
            "environment variable NOTHING is not set",
        ),
        ("include x.conf", "x.conf: it includes itself"),
        (
            "definitions.import_backend = https",
            "not fetched over HTTPS",
        ),
        ("auth_backends.1 = kerberos", "`auth_backends.1` expects"),
        (
            "auth_mechanisms.1 = RABBIT-CR-DEMO",
            "at least one supported mechanism",
        ),
        (
            "auth_mechanisms.1 = ANONYMOUS\nanonymous_login_user = none",
            "at least one supported mechanism",
        ),
        ("default_permissions.read = '('", "a regular expression"),
        ("vm_memory_high_watermark.relative = 2", "at most 1"),
        ("leveret.segment_size = 1", "`leveret.segment_size` expects"),
        ("default_queue_type = lazy", "classic, quorum, stream"),
    ];
    for (text, want) in cases {
        let problems = Case::new().load(text).unwrap_err().to_string();
        assert!(problems.contains(want), "{text}: {problems}");
    }
}

#[test]
fn all_errors_are_reported_without_passwords() {
    let text = "nonsense = 1\nheartbeat = x\ndefault_pass = hunter2\nlog.console = maybe";
    let problems = Case::new().load(text).unwrap_err();
    assert_eq!(problems.0.len(), 3);
    assert!(!problems.to_string().contains("hunter2"));
}

#[test]
fn tls_and_login_keys_are_applied() {
    use leveret_net::tls::{AlternativeName, NameFrom, TlsVersion};
    let text = "
        listeners.ssl.default = 5671
        ssl_options.cacertfile = /ca
        ssl_options.certfile = /cert
        ssl_options.keyfile = /key
        ssl_options.password = s3cret
        ssl_options.verify = verify_peer
        ssl_options.fail_if_no_peer_cert = true
        ssl_options.depth = 2
        ssl_options.versions.1 = tlsv1.3
        ssl_options.versions.2 = tlsv1.1
        ssl_options.honor_cipher_order = true
        ssl_cert_login_from = subject_alternative_name
        ssl_cert_login_san_type = email
        ssl_cert_login_san_index = 1
        auth_mechanisms.1 = EXTERNAL
        auth_mechanisms.2 = PLAIN
        anonymous_login_user = visitor
        anonymous_login_pass = pw
        proxy_protocol = true
    ";
    let loaded = Case::new().load(text).unwrap();
    let (config, tls) = (&loaded.config, &loaded.config.tls);
    assert_eq!(config.tls_listeners, ["[::]:5671".parse().unwrap()]);
    assert_eq!(tls.authorities.as_deref(), Some(Path::new("/ca")));
    assert_eq!(tls.password.as_deref(), Some("s3cret"));
    assert!(tls.verify && tls.require && tls.server_order);
    assert_eq!(
        (tls.depth, &tls.versions[..]),
        (Some(2), &[TlsVersion::V13][..])
    );
    assert_eq!(
        config.name_from,
        NameFrom::AlternativeName(AlternativeName::Email, 1)
    );
    assert_eq!(config.auth_mechanisms, ["EXTERNAL", "PLAIN"]);
    assert_eq!(
        config.anonymous,
        Some(("visitor".to_owned(), "pw".to_owned()))
    );
    assert!(config.proxy_protocol);
    let noted: Vec<_> = loaded.notes.iter().map(|n| n.key.as_str()).collect();
    assert_eq!(noted, ["ssl_options.versions.2"]);
}

#[test]
fn vhost_defaults_are_grouped_by_id() {
    let text = "
        default_limits.vhosts.10.max_queues = 9
        default_limits.vhosts.2.pattern = ^dev
        default_limits.vhosts.2.max_connections = 5
        default_policies.operator.short.vhost_pattern = ^dev
        default_policies.operator.short.queue_pattern = ^tmp
        default_policies.operator.short.apply_to = classic_queues
        default_policies.operator.short.message_ttl = 1h
        default_policies.operator.short.max_length = 7
        default_policies.operator.short.max_length = 8
        default_policies.operator.short.max_in_memory_length = 5
        default_users.app.password = s3cret
        default_users.app.tags = monitoring, management
        default_users.app.write = ^app
    ";
    let loaded = Case::new().load(text).unwrap();
    let rules = &loaded.config.api.vhost_defaults;
    let [dev, rest] = &rules.limits[..] else {
        panic!("{rules:?}")
    };
    assert!(dev.vhosts.search("dev1") && !dev.vhosts.search("prod"));
    assert_eq!((dev.max_connections, dev.max_queues), (Some(5), None));
    assert!(rest.vhosts.search("prod"));
    assert_eq!((rest.max_connections, rest.max_queues), (None, Some(9)));
    let [short] = &rules.policies[..] else {
        panic!("{rules:?}")
    };
    assert_eq!(
        (short.name.as_str(), short.queues.source()),
        ("short", "^tmp")
    );
    assert_eq!(short.apply_to.name(), "classic_queues");
    let want = [("message-ttl", 3_600_000), ("max-length", 8)];
    assert_eq!(short.definition, want);
    let [app] = &rules.users[..] else {
        panic!("{rules:?}")
    };
    assert_eq!(app.password.as_deref(), Some("s3cret"));
    assert_eq!(app.permissions, [".*", "^app", ".*"]);
    assert_eq!(app.tags, ["monitoring", "management"]);
    let noted: Vec<_> = loaded.notes.iter().map(|n| n.key.as_str()).collect();
    assert_eq!(
        noted,
        ["default_policies.operator.short.max_in_memory_length"]
    );
    for invalid in [
        "default_limits.vhosts.1.pattern = '('",
        "default_limits.vhosts.1.max_queues = 0",
        "default_policies.operator.p.expires = 0",
        "default_policies.operator.p.apply_to = exchanges",
        "default_users.app.read = '['",
        "management.http.max_body_size = 0",
    ] {
        Case::new().load(invalid).unwrap_err();
    }
}

#[test]
fn log_file_is_set_by_keys_or_the_environment() {
    let path = |case: &Case, text: &str| {
        let config = case.load(text).unwrap().config;
        let path = config.log_file.map(|file| file.path.display().to_string());
        (path, config.log_console)
    };
    let some = |path: &str| Some(path.to_owned());
    let plain = Case::new();
    assert_eq!(
        path(&plain, "log.console = false"),
        (None, true),
        "the console is used if there is no log file"
    );
    assert_eq!(
        path(&plain, "log.file = r.log"),
        (some("/var/log/rabbitmq/r.log"), true)
    );
    let quiet = "log.dir = /d\nlog.file = r.log\nlog.console = false";
    assert_eq!(path(&plain, quiet), (some("/d/r.log"), false));
    assert_eq!(
        path(&plain, "log.file = /e/r.log\nlog.dir = /d"),
        (some("/e/r.log"), true)
    );
    assert_eq!(
        path(&plain, "log.file = r.log\nlog.file = false"),
        (None, true)
    );
    let console = Case::new().env("RABBITMQ_LOGS", "-");
    assert_eq!(path(&console, quiet), (None, true));
    let named = Case::new()
        .env("RABBITMQ_LOGS", "n.log")
        .env("RABBITMQ_LOG_BASE", "/base");
    assert_eq!(path(&named, ""), (some("/base/n.log"), true));
    let loaded =
        plain.load("log.file = r.log\nlog.file.rotation.size = 10MB\nlog.file.rotation.count = 2");
    let file = loaded.unwrap().config.log_file.unwrap();
    assert_eq!((file.size_max, file.kept), (Some(10_000_000), 2));
}

#[test]
fn paths_and_headers_of_http_are_checked() {
    let load = |text: &str| Case::new().load(text);
    let config = load("management.path_prefix = /a/\nprometheus.path = /m/")
        .unwrap()
        .config;
    assert_eq!(
        (&*config.api.front.prefix, &*config.prometheus_options.path),
        ("/a", "/m")
    );
    for (text, words) in [
        ("management.path_prefix = a", "begins with `/`"),
        ("management.path_prefix = /{x}", "begins with `/`"),
        ("prometheus.path = //", ""),
        ("management.headers.nope = x", "frame_options"),
        ("management.cors.allow_origins = *", "none"),
    ] {
        match load(text) {
            Ok(loaded) => assert_eq!(
                (text, &*loaded.config.prometheus_options.path),
                ("prometheus.path = //", "")
            ),
            Err(problems) => assert!(problems.to_string().contains(words), "{text}: {problems}"),
        }
    }
}

#[test]
fn every_rabbitmq_key_is_applied_ignored_or_refused_with_a_reason() {
    // One key for each prefix in RabbitMQ's schemas. Unsupported keys must not be reported as unknown.
    let text = "
        aws.prefer_imdsv2 = true
        classic_queue.default_version = 2
        cluster_formation.aws.region = x
        cluster_partition_handling = pause_if_all_down
        cluster_partition_handling.pause_if_all_down.nodes.1 = rabbit@a
        collect_statistics_interval = 5000
        default_worker_pool_size = 4
        erlang.K = true
        log.connection.file = connection.log
        log.connection.rotation.count = 3
        log.console.formatter.json.field_map = time:ts
        log.exchange = true
        log.file.formatter = json
        log.syslog.ip = 10.0.0.1
        management.rates_mode = basic
        management.sample_retention_policies.global.minute = 5
        message_store_shutdown_timeout = 600000
        motd_file = /etc/motd
        product.name = Rabbit
        prometheus.filter_aggregated_queue_metrics_pattern = ^amq
        prometheus.tcp.idle_timeout = 120000
        quorum_queue.initial_cluster_size = 3
        raft.wal_max_size_bytes = 64000000
        ranch_connection_max = infinity
        socket_writer.gc_threshold = off
        ssl_allow_poodle_attack = false
        ssl_options = none
        stream.initial_credits = 50000
        tcp_listen_options = none
        tracing.dir = /var/log
        vhost_restart_strategy = continue
    ";
    let loaded = Case::new().load(text).unwrap();
    let keys = text.lines().filter(|line| !line.trim().is_empty()).count();
    assert_eq!(
        loaded.notes.len(),
        keys,
        "one note per key: {:?}",
        loaded.notes
    );
    for line in [
        "trust_store.url = https://x",
        "message_interceptors.incoming.none_of_ours = true",
        "definitions.https.url = https://x",
    ] {
        let problems = Case::new().load(line).unwrap_err().to_string();
        assert!(problems.contains("is not supported"), "{problems}");
    }
}

#[test]
fn values_are_parsed_as_in_rabbitmq() {
    let text = r"
        default_pass = 'secret\'
        default_user = $(default_pass)1
        default_permissions.configure = ^(?!amq\.).*$
        default_permissions.read = '''
^a$
'''
        loopback_users.guest = false
        loopback_users.app = app
        loopback_users.a\.b = true
        frame_max = 128KB
        consumer_timeout = 31622400000
        handshake_timeout = infinity
        default_queue_type = rabbit_quorum_queue
        disk_free_limit.absolute = 1G
        vm_memory_high_watermark.absolute = 2GiB
        leveret.segment_size = 2m
        default_policies.operator.p.max_length_bytes = 1MB
        heartbeat = wrong
        heartbeat = 7
    ";
    let loaded = Case::new().load(text).unwrap();
    let config = &loaded.config;
    assert_eq!(config.default_pass, r"secret\");
    assert_eq!(config.default_user, r"secret\1");
    assert_eq!(config.default_permissions, [r"^(?!amq\.).*$", ".*", "^a$"]);
    assert_eq!(config.loopback_users, ["a.b"]);
    assert_eq!(
        (config.session.frame_max, config.session.heartbeat_s),
        (131_072, 7)
    );
    assert_eq!(config.queue_defaults.consumer_timeout.0, 31_622_400_000);
    assert_eq!(config.default_queue_type, "quorum");
    let absolute = crate::config::Threshold::Absolute;
    assert_eq!(config.disk_free_limit, absolute(1_000_000_000));
    assert_eq!(config.memory_high_watermark, absolute(2 << 30));
    assert_eq!(config.segment_bytes, 2 << 20);
    let policy = &config.api.vhost_defaults.policies[0];
    assert_eq!(policy.definition, [("max-length-bytes", 1 << 20)]);
    let noted: Vec<_> = loaded.notes.iter().map(|n| n.key.as_str()).collect();
    assert_eq!(noted, ["loopback_users.app"]);
}

#[test]
fn the_profile_has_the_zone_and_only_a_configured_number_of_sets() {
    let profile = |zone, text| {
        let loaded = Case::new().env("POD_ZONE", zone).load(text).unwrap();
        loaded.config.cluster.profile(&loaded.config.tags[1])
    };
    for (value, zone) in [("", None), ("a\t1", Some("a1"))] {
        let profile = profile(value, "node_tags.zone = $(POD_ZONE)");
        assert_eq!(
            (profile.zone.as_deref(), profile.sets_per_node),
            (zone, None)
        );
    }
    let configured = profile("", "leveret.cluster.sets_per_node = 1");
    assert_eq!(configured.sets_per_node, Some(1));
}
