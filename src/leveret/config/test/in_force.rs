//! Tests of the effective configuration: sources, reloads and redaction.

use super::*;

#[test]
fn reload_reports_changed_keys_and_whether_they_are_live() {
    let case = Case::new();
    let mut before = case
        .load("heartbeat = 1\nleveret.segment_size = 1MiB\ndefault_pass = a\nframe_max = 8192")
        .unwrap();
    let after = case
        .load(
            "heartbeat = 2\nleveret.segment_size = 2MiB\nssl_options.keyfile = k\nframe_max = 8192",
        )
        .unwrap();
    let value = |loaded: &Loaded, key: &str, field: &str| {
        let rows = serde_json::json!(loaded.in_force.rows());
        let mut rows = rows.as_array().unwrap().iter();
        let row = rows.find(|row| row["key"] == key).unwrap();
        row[field].as_str().map(str::to_owned)
    };
    let changes = before.in_force.reread(after.in_force);
    let changes: Vec<_> = changes
        .iter()
        .map(|(key, live)| (key.as_str(), *live))
        .collect();
    let want = [
        ("default_pass", false),
        ("heartbeat", true),
        ("leveret.segment_size", false),
        ("ssl_options.keyfile", true),
    ];
    assert_eq!(changes, want);
    assert!(!format!("{:?}", before.in_force).contains("1MiB"));
    let seen = |key, field| value(&before, key, field);
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(seen("heartbeat", "value"), some("2"));
    assert!(seen("heartbeat", "place").unwrap().ends_with("x.conf:1"));
    assert_eq!(seen("leveret.segment_size", "value"), some("1MiB"));
    assert_eq!(seen("leveret.segment_size", "after_restart"), some("2MiB"));
    assert_eq!(seen("frame_max", "after_restart"), None);
    assert_eq!(seen("default_pass", "value"), some("(hidden)"));
    // A second reload does not report the pending changes again.
    let again = case.load(
        "heartbeat = 2\nleveret.segment_size = 2MiB\nssl_options.keyfile = k\nframe_max = 8192",
    );
    let changes = before.in_force.reread(again.unwrap().in_force);
    assert!(changes.is_empty(), "{changes:?}");
}

#[test]
fn each_key_reports_its_source_and_secrets_are_hidden() {
    let case = Case::new()
        .env("RABBITMQ_DEFAULT_USER", "ann")
        .env("RABBITMQ_ERLANG_COOKIE", "c00kie");
    let text = "default_user = bob\nheartbeat = 7\nheartbeat = 8\ndefault_pass = hunter2\n\
                default_users.a.password = hunter2\ncluster_name = amqp://u:hunter2@h\n\
                vm_memory_high_watermark.absolute = 1GB\nqueue_master_locator = min-masters";
    let path = case.directory.path().join("x.conf");
    fs::write(&path, text).unwrap();
    let env = |name: &str| case.env.get(name).cloned();
    let loaded = load(&Sources {
        file: Some(path),
        data_dir: Some("d".into()),
        listen: vec!["127.0.0.1:1".parse().unwrap()],
        management: Some(ListenerOverride::Off),
        http: Some(ListenerOverride::At("127.0.0.1:2".parse().unwrap())),
        prometheus: None,
        log_level: Some(LogLevel::Warning),
        env: &env,
    });
    let mut loaded = loaded.unwrap();
    loaded.in_force.command("disk_free_limit.relative", "2");
    let rows = serde_json::json!(loaded.in_force.rows());
    assert!(!rows.to_string().contains("hunter2") && !rows.to_string().contains("c00kie"));
    let rows = rows.as_array().unwrap();
    let find = |key: &str| rows.iter().find(|row| row["key"] == key);
    for (key, value, source, place) in [
        (
            "default_user",
            "ann",
            "environment",
            "RABBITMQ_DEFAULT_USER",
        ),
        ("heartbeat", "8", "file", "x.conf:3"),
        ("frame_max", "131072", "default", ""),
        ("leveret.data_dir", "d", "option", "--data-dir"),
        ("listeners.tcp.1", "127.0.0.1:1", "option", "--listen"),
        ("management.tcp.port", "off", "option", "--management"),
        ("leveret.http.tcp.port", "2", "option", "--http"),
        ("leveret.http.tcp.ip", "127.0.0.1", "option", "--http"),
        ("log.console.level", "warning", "option", "--log-level"),
        (
            "vm_memory_high_watermark.absolute",
            "1GB",
            "file",
            "x.conf:7",
        ),
        ("disk_free_limit.relative", "2", "command", ""),
        (
            "leveret.cluster.secret",
            "(hidden)",
            "environment",
            "RABBITMQ_ERLANG_COOKIE",
        ),
        ("cluster_name", "(hidden)", "file", "x.conf:6"),
    ] {
        let row = find(key).unwrap_or_else(|| panic!("{key}"));
        assert_eq!(row["value"], value, "{key}");
        assert_eq!(row["source"], source, "{key}");
        let at = row["place"].as_str().unwrap_or_default();
        assert!(at.ends_with(place), "{key}: {at}");
    }
    for gone in [
        "vm_memory_high_watermark.relative",
        "disk_free_limit.absolute",
        "listeners.tcp.$n",
    ] {
        assert!(find(gone).is_none(), "{gone}");
    }
    assert_eq!(find("heartbeat").unwrap()["needs_restart"], false);
    assert!(find("queue_master_locator").unwrap()["without_effect"].is_string());
}

#[test]
fn passphrase_may_follow_the_encrypted_value() {
    // Made by `rabbitmqctl encrypt_conf_value hello pw` of RabbitMQ 4.0.5.
    let line =
        "default_pass = encrypted:z3m3O+tBIl5/52vwBoCFKPhueaaFM3P1N9WC3fwiDpKjbYH4UgCMXAwctMYfz2+C";
    let case = Case::new().env("PHRASE", "pw");
    let loaded = case.load(&format!(
        "{line}\nconfig_entry_decoder.passphrase = $(PHRASE)"
    ));
    assert_eq!(loaded.unwrap().config.default_pass, "hello");
    for (more, words) in [
        ("", "`config_entry_decoder.passphrase` beside"),
        ("config_entry_decoder.passphrase = no", "decrypts"),
        (
            "config_entry_decoder.passphrase = pw\nconfig_entry_decoder.iterations = 2",
            "decrypts",
        ),
    ] {
        let problems = case
            .load(&format!("{line}\n{more}"))
            .unwrap_err()
            .to_string();
        assert!(
            problems.contains("`default_pass`") && problems.contains(words),
            "{problems}"
        );
    }
}
