//! Tests of the listener configuration.

use super::*;

#[test]
fn listeners_come_from_the_file_then_the_environment() {
    let cases: [(&str, &[(&str, &str)], &[&str]); 7] = [
        ("", &[], &["[::]:5672"]),
        ("", &[("RABBITMQ_NODE_PORT", "7000")], &["[::]:7000"]),
        (
            "listeners.tcp.default = 1",
            &[("RABBITMQ_NODE_PORT", "7000")],
            &["[::]:1"],
        ),
        (
            "listeners.tcp.default = 1",
            &[("RABBITMQ_NODE_IP_ADDRESS", "::1")],
            &["[::1]:1"],
        ),
        (
            "listeners.tcp.1 = 1\nlisteners.tcp.2 = [::1]:2",
            &[],
            &["[::]:1", "[::1]:2"],
        ),
        ("listeners.tcp = none", &[], &[]),
        (
            "listeners.tcp.default = 5673\nlisteners.tcp = none",
            &[],
            &[],
        ),
    ];
    for (text, env, want) in cases {
        let case = env
            .iter()
            .fold(Case::new(), |case, (name, value)| case.env(name, value));
        assert_eq!(
            listeners(&case.load(text).unwrap().config),
            want,
            "{text} {env:?}"
        );
    }
}

#[test]
fn tls_http_listener_replaces_the_plain_one_unless_both_are_configured() {
    let tls = "management.ssl.certfile = c\nmanagement.ssl.keyfile = k\n";
    let cases = [
        (String::new(), [Some("[::]:15672"), None]),
        (tls.to_owned(), [None, Some("[::]:15671")]),
        (
            format!("{tls}management.ssl.port = 1\nmanagement.ssl.ip = ::1"),
            [None, Some("[::1]:1")],
        ),
        (
            format!("{tls}management.tcp.port = 2"),
            [Some("[::]:2"), Some("[::]:15671")],
        ),
    ];
    for (text, want) in cases {
        let config = Case::new().load(&text).unwrap().config;
        let got = config.management.map(|at| at.map(|at| at.to_string()));
        assert_eq!(got.each_ref().map(Option::as_deref), want, "{text}");
    }
}

#[test]
fn http_queue_listener_is_required_only_if_configured() {
    for (text, at, named) in [
        ("", Some("[::]:9324"), false),
        ("leveret.http.tcp.port = 9324", Some("[::]:9324"), true),
        (
            "leveret.http.tcp.listener = 127.0.0.1:0",
            Some("127.0.0.1:0"),
            true,
        ),
        ("leveret.http.tcp.listener = none", None, false),
    ] {
        let config = Case::new().load(text).unwrap().config;
        let got = config.http[0].map(|at| at.to_string());
        assert_eq!((got.as_deref(), config.http_named), (at, named), "{text}");
    }
}

#[test]
fn enabled_plugins_select_the_http_listeners() {
    for (list, management, prometheus) in [
        (None, true, true),
        (
            Some("[rabbitmq_management,rabbitmq_prometheus]."),
            true,
            true,
        ),
        (Some("[rabbitmq_prometheus]."), false, true),
        (Some("rabbitmq_management"), true, false),
        (Some("[]."), false, false),
        (Some("ALL"), true, true),
    ] {
        let case = match list {
            Some(list) => Case::new().env("RABBITMQ_ENABLED_PLUGINS", list),
            None => Case::new(),
        };
        let config = case.load("").unwrap().config;
        let served = (
            config.management[0].is_some(),
            config.prometheus[0].is_some(),
        );
        assert_eq!(served, (management, prometheus), "{list:?}");
    }
    let case = Case::new().env("RABBITMQ_ENABLED_PLUGINS", "[a b]");
    assert!(
        case.load("")
            .unwrap_err()
            .to_string()
            .contains("enabled_plugins")
    );
    let case = Case::new().env(
        "RABBITMQ_ENABLED_PLUGINS",
        "[rabbitmq_management,rabbitmq_prometheus,mine].",
    );
    let notes = case.load("").unwrap().notes;
    assert_eq!(notes[0].key, "mine");
    assert_eq!(notes[0].place.to_string(), "environment");
}

#[test]
fn legacy_management_listener_keys_support_tls() {
    let text = "
        management.listener.port = 15671
        management.listener.ssl = true
        management.listener.ssl_opts.certfile = /c
        management.listener.ssl_opts.keyfile = /k
    ";
    let config = Case::new().load(text).unwrap().config;
    let got = config.management.map(|at| at.map(|at| at.port()));
    assert_eq!(got, [None, Some(15_671)]);
    assert_eq!(config.management_tls.key.as_deref(), Some(Path::new("/k")));
}

#[test]
fn metrics_listener_can_be_set_or_disabled_with_one_key() {
    for (text, want) in [
        ("prometheus.tcp.listener = none", None),
        ("prometheus.tcp.listener = 127.0.0.1:7", Some("127.0.0.1:7")),
        ("prometheus.listeners.tcp.1 = 8", Some("[::]:8")),
    ] {
        let config = Case::new().load(text).unwrap().config;
        let got = config.prometheus[0].map(|at| at.to_string());
        assert_eq!(got.as_deref(), want, "{text}");
    }
}

#[test]
fn enabled_plugins_file_is_erlang_terms_and_enables_dependencies() {
    let case = Case::new();
    let path = case.directory.path().join("enabled_plugins");
    let case = case.env("RABBITMQ_ENABLED_PLUGINS_FILE", &path.display().to_string());
    for (text, want) in [
        (
            "%% ours\r\n['rabbitmq_management', rabbitmq_prometheus % metrics\r\n].\r\n",
            (true, true),
        ),
        (
            "[rabbitmq_shovel_management, rabbitmq_shovel ].",
            (true, false),
        ),
        ("", (false, false)),
    ] {
        fs::write(&path, text).unwrap();
        let config = case.load("").unwrap().config;
        let served = (
            config.management[0].is_some(),
            config.prometheus[0].is_some(),
        );
        assert_eq!(served, want, "{text}");
    }
}
