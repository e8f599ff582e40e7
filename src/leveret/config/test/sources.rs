//! Tests of which files and variables are read, and of their precedence.

use super::*;

#[test]
fn the_environment_overrides_the_file() {
    let case = Case::new()
        .env("RABBITMQ_DEFAULT_USER", "u")
        .env("RABBITMQ_DEFAULT_PASS", "p")
        .env("RABBITMQ_DEFAULT_VHOST", "v")
        .env("RABBITMQ_NODENAME", "rabbit@a")
        .env("RABBITMQ_MNESIA_BASE", "/base");
    let config = case.load("default_user = other").unwrap().config;
    let names = (config.default_user.as_str(), config.default_pass.as_str());
    assert_eq!(names, ("u", "p"));
    assert_eq!(config.default_vhost, "v");
    assert_eq!(config.node_name, "rabbit@a");
    assert_eq!(config.cluster_name, None);
    assert_eq!(config.data_dir, Path::new("/base/leveret"));
}

#[test]
fn invalid_environment_variable_is_reported_by_name() {
    let cases = [
        ("RABBITMQ_NODE_PORT", "many"),
        ("RABBITMQ_NODE_IP_ADDRESS", "host"),
        ("RABBITMQ_DEFAULT_USER", ""),
        ("RABBITMQ_DEFAULT_PASS_FILE", "/run/secret"),
    ];
    for (name, value) in cases {
        let problems = Case::new()
            .env(name, value)
            .load("")
            .unwrap_err()
            .to_string();
        assert!(problems.contains(name), "{problems}");
    }
}

#[test]
fn conf_d_files_override_the_main_file_in_order() {
    let mut case = Case::new();
    let directory = case.directory.path().join("conf.d");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("20.conf"), "heartbeat = 20").unwrap();
    fs::write(
        directory.join("10.conf"),
        "heartbeat = 10\nchannel_max = 10",
    )
    .unwrap();
    fs::write(directory.join("30.txt"), "heartbeat = 30").unwrap();
    for form in [
        directory.display().to_string(),
        format!("{}/*.conf", directory.display()),
    ] {
        case = case.env("RABBITMQ_CONFIG_FILES", &form);
        let loaded = case
            .load("heartbeat = 1\nchannel_max = 1\nframe_max = 8192")
            .unwrap();
        let config = loaded.config;
        assert_eq!(
            (
                config.session.heartbeat_s,
                config.session.channel_max,
                config.session.frame_max
            ),
            (20, 10, 8192)
        );
        assert_eq!(loaded.files.len(), 3);
    }
}

#[test]
fn missing_file_is_an_error_and_the_extension_is_optional() {
    let case = Case::new();
    let missing = case.directory.path().join("missing");
    assert!(matches!(
        case.load_from(Some(missing)).unwrap_err().0[..],
        [ConfigError::Read { .. }]
    ));
    let stem = case.directory.path().join("y");
    fs::write(stem.with_extension("conf"), "heartbeat = 7").unwrap();
    let case = case.env("RABBITMQ_CONFIG_FILE", &stem.display().to_string());
    assert_eq!(case.load_from(None).unwrap().config.session.heartbeat_s, 7);
}

#[test]
fn environment_overrides_the_env_file() {
    let case = Case::new();
    let file = case.directory.path().join("env.conf");
    fs::write(&file, "NODENAME=rabbit@a\nNODE_PORT=7\n").unwrap();
    let case = case
        .env("RABBITMQ_CONF_ENV_FILE", &file.display().to_string())
        .env("RABBITMQ_NODE_PORT", "8");
    let config = case.load("").unwrap().config;
    assert_eq!(config.node_name, "rabbit@a");
    assert_eq!(listeners(&config), ["[::]:8"]);
    fs::write(&file, "\nNODENAME=$(cat name)\n").unwrap();
    let problems = case.load("").unwrap_err().to_string();
    assert!(
        problems.contains("env.conf:2: only a shell can compute the value of NODENAME"),
        "{problems}"
    );
}

#[test]
fn env_file_reports_each_line_without_effect() {
    let case = Case::new();
    let file = case.directory.path().join("env.conf");
    let case = case
        .env("RABBITMQ_CONF_ENV_FILE", &file.display().to_string())
        .env("HOSTNAME", "mq1.example.org")
        .env("RABBITMQ_NODENAME", "");
    let text = "\u{feff}#!/bin/sh
        export NODENAME=hare@$(hostname -s) # the short name
        ERL_SSL_PATH=`erl -noinput -eval 'code:lib_dir(ssl, ebin)'`
        SERVER_ADDITIONAL_ERL_ARGS=\"-pa $ERL_SSL_PATH
          -proto_dist inet_tls\"
        RABBITMQ_CTL_ERL_ARGS=\"$SERVER_ADDITIONAL_ERL_ARGS\"
        ulimit -S -n 4096
        NODE_PROT=1
        NODE_PORT=2; RABBITMQ_NODE_PORT=${PORT:-3}
        export BEAT=7";
    fs::write(&file, text.replace('\n', "\r\n")).unwrap();
    let loaded = case.load("heartbeat = $(BEAT)").unwrap();
    assert_eq!(loaded.config.node_name, "hare@mq1");
    assert_eq!(listeners(&loaded.config), ["[::]:3"]);
    assert_eq!(loaded.config.session.heartbeat_s, 7);
    let in_file = loaded
        .notes
        .iter()
        .filter(|note| note.place.source.ends_with("env.conf"));
    let mut lines: Vec<usize> = in_file.map(|note| note.place.line).collect();
    lines.sort_unstable();
    assert_eq!(lines, [4, 6, 7, 8, 9], "{:?}", loaded.notes);
    assert!(loaded.notes.iter().any(|note| note.key == "-proto_dist"));

    fs::write(&file, "SERVER_START_ARGS=\"-setcookie $(cat cookie)\"").unwrap();
    assert!(
        case.load("")
            .unwrap_err()
            .to_string()
            .contains("env.conf:1: only a shell")
    );
}

#[test]
fn environment_sets_log_levels_and_format() {
    use crate::config::LogFormat;
    let case = Case::new().env(
        "RABBITMQ_LOG",
        "debug,+json,connection=error,-color,+single_line",
    );
    let config = case
        .load("log.console.level = warning\nlog.connection.level = info")
        .unwrap()
        .config;
    assert_eq!(config.log_level, LogLevel::Debug);
    assert_eq!(config.log_format, LogFormat::Json);
    assert_eq!(
        config.log_categories,
        [("connection".to_owned(), LogLevel::Error)]
    );
    let errors = Case::new()
        .env("RABBITMQ_LOG", "loud")
        .load("")
        .unwrap_err();
    assert!(errors.to_string().contains("RABBITMQ_LOG"));
}

#[test]
fn included_files_are_expanded_in_place() {
    let case = Case::new();
    let more = case.directory.path().join("more");
    fs::create_dir(&more).unwrap();
    fs::write(more.join("1.conf"), "heartbeat = 2\nchannel_max = 2").unwrap();
    fs::write(more.join("2.conf"), "default_pass = $(<pass)").unwrap();
    fs::write(more.join("pass"), "s3cret\n").unwrap();
    let text = "heartbeat = 1\ninclude more/*.conf # all\nchannel_max = 3\ninclude none.conf";
    let loaded = case.load(text).unwrap();
    let config = &loaded.config;
    assert_eq!(
        (config.session.heartbeat_s, config.session.channel_max),
        (2, 3)
    );
    assert_eq!(config.default_pass, "s3cret");
    assert_eq!(loaded.files.len(), 3);
    assert_eq!(loaded.notes[0].key, "include none.conf");
}

#[test]
fn file_is_decoded_by_its_byte_order_mark() {
    let text = "# für alle\r\ndefault_pass = grün\r\n";
    let units = || text.encode_utf16();
    let case = Case::new();
    let path = case.directory.path().join("y.conf");
    for bytes in [
        text.as_bytes().to_vec(),
        [&b"\xef\xbb\xbf"[..], text.as_bytes()].concat(),
        [
            vec![0xff, 0xfe],
            units().flat_map(u16::to_le_bytes).collect(),
        ]
        .concat(),
        [
            vec![0xfe, 0xff],
            units().flat_map(u16::to_be_bytes).collect(),
        ]
        .concat(),
    ] {
        fs::write(&path, bytes).unwrap();
        let config = case.load_from(Some(path.clone())).unwrap().config;
        assert_eq!(config.default_pass, "grün");
    }
    // A bare carriage return ends a line too, so the comment does not swallow the rest of the file.
    fs::write(&path, "# all\rheartbeat = 7\r").unwrap();
    let config = case.load_from(Some(path.clone())).unwrap().config;
    assert_eq!(config.session.heartbeat_s, 7);
    fs::write(&path, b"heartbeat = 1\n# f\xfcr\n").unwrap();
    let problems = case.load_from(Some(path)).unwrap_err().to_string();
    assert!(
        problems.contains("line 2, column 4: not UTF-8, probably Windows-1252"),
        "{problems}"
    );
}

#[test]
fn erlang_term_files_override_conf_files_but_erlang_arguments_do_not() {
    let case = Case::new();
    let directory = case.directory.path().to_owned();
    let (main, advanced) = (directory.join("rabbitmq"), directory.join("a.config"));
    let terms =
        r#"[{rabbit, [{tcp_listeners, [1]}, {heartbeat, 5}, {nonsense, [{a, 1}, {b, 2}]}]}]."#;
    fs::write(main.with_extension("config"), terms).unwrap();
    fs::write(&advanced, "[{rabbit, [{channel_max, 9}]}].").unwrap();
    let conf_d = directory.join("conf.d");
    fs::create_dir(&conf_d).unwrap();
    let lines = "listeners.tcp.default = 2\nheartbeat = 6\nframe_max = 8192";
    fs::write(conf_d.join("1.conf"), lines).unwrap();
    let arguments = "-rabbit frame_max 4096 consumer_timeout 5";
    let case = case
        .env("RABBITMQ_CONFIG_FILE", &main.display().to_string())
        .env(
            "RABBITMQ_ADVANCED_CONFIG_FILE",
            &advanced.display().to_string(),
        )
        .env("RABBITMQ_CONFIG_FILES", &conf_d.display().to_string())
        .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", arguments);
    let loaded = case.load_from(None).unwrap();
    let config = &loaded.config;
    assert_eq!(listeners(config), ["[::]:1"]);
    assert_eq!(
        (config.session.heartbeat_s, config.session.channel_max),
        (5, 9)
    );
    assert_eq!(
        (
            config.session.frame_max,
            config.queue_defaults.consumer_timeout.0
        ),
        (8192, 5)
    );
    let noted: Vec<_> = loaded.notes.iter().map(|n| n.key.as_str()).collect();
    assert_eq!(noted, ["rabbit.nonsense"]);
    fs::write(&advanced, "[{rabbit, [\n{heartbeat, }]}].").unwrap();
    let problems = case.load_from(None).unwrap_err().to_string();
    assert!(problems.contains("a.config:2: expected"), "{problems}");
}

#[test]
fn node_without_peers_has_an_inter_node_listener_only_if_it_has_a_secret() {
    let port = |case: &Case, text: &str| {
        let cluster = case
            .load(text)
            .unwrap()
            .config
            .cluster_with_default_listener();
        cluster.listener.map(|listener| listener.port())
    };
    let case = Case::new();
    assert_eq!(port(&case, ""), None);
    assert_eq!(port(&case, "leveret.cluster.secret = x"), Some(25_672));
    let case = case.env("RABBITMQ_ERLANG_COOKIE", "ABC");
    assert_eq!(port(&case, ""), Some(25_672));
    assert_eq!(port(&case, "leveret.cluster.listener = none"), None);
    assert!(
        case.load("leveret.cluster.listener = none\nleveret.cluster.join = a:1")
            .is_err()
    );
    assert!(
        case.load("leveret.cluster.tls.mode = accept").is_err(),
        "the mode needs certificates"
    );
}

#[test]
fn erlang_cookie_is_the_default_cluster_secret() {
    let secret = |case: &Case, more: &str| {
        let peer = "cluster_formation.classic_config.nodes.1 = rabbit@a";
        let loaded = case.load(&format!("{peer}\n{more}"));
        loaded.map(|loaded| loaded.config.cluster.secret)
    };
    let case = Case::new();
    let problems = secret(&case, "").unwrap_err().to_string();
    assert!(problems.contains(".erlang.cookie"), "{problems}");
    let home = case.directory.path().to_owned();
    fs::write(home.join(".erlang.cookie"), "ABC\n").unwrap();
    let case = case.env("HOME", &home.display().to_string());
    assert_eq!(secret(&case, "").unwrap(), "ABC");
    assert_eq!(secret(&case, "leveret.cluster.secret = x").unwrap(), "x");
    let case = case.env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-setcookie DEF");
    assert_eq!(secret(&case, "").unwrap(), "DEF");
    let case = case.env("RABBITMQ_ERLANG_COOKIE", "GHI");
    assert_eq!(secret(&case, "").unwrap(), "GHI");
    let overridden = secret(
        &case,
        "leveret.cluster.secret = new\nleveret.cluster.accepted_secret = GHI",
    );
    assert!(overridden.unwrap_err().to_string().contains("it overrides"));
}

#[test]
fn unsupported_restriction_in_erlang_terms_is_an_error() {
    for (application, setting, key) in [
        (
            "rabbitmq_trust_store",
            r#"{url, "https://x"}"#,
            "trust_store.url",
        ),
        (
            "rabbit",
            "{ssl_options, [{verify_fun, {pins, check}}]}",
            "verify_fun",
        ),
        (
            "amqp_client",
            "{ssl_options, [{verify_fun, {pins, check}}]}",
            "verify_fun",
        ),
        (
            "amqp_client",
            "{ssl_options, [{crl_cache, {own_cache, {internal, []}}}]}",
            "crl_sources",
        ),
        (
            "rabbitmq_auth_backend_ldap",
            "{vhost_acess_query, {constant, false}}",
            "vhost_acess_query",
        ),
    ] {
        let case = Case::new();
        let advanced = case.directory.path().join("a.config");
        fs::write(&advanced, format!("[{{{application}, [{setting}]}}].")).unwrap();
        let case = case.env(
            "RABBITMQ_ADVANCED_CONFIG_FILE",
            &advanced.display().to_string(),
        );
        let problems = case
            .load("auth_backends.1 = ldap\nauth_ldap.servers.1 = localhost")
            .expect_err(key)
            .to_string();
        assert!(problems.contains(key), "{problems}");
    }
}
