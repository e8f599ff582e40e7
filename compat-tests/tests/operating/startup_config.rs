//! Startup configuration and its reload: TLS on every listener, the PROXY protocol, definitions, vhost defaults and systemd notifications.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use crate::common::raw::RawClient;
use crate::common::web::{connect_tcp, connect_tls, get, send};
use compat_tests::suite::skip;
use compat_tests::{
    Broker, Certificates, TempDir, eventually, free_port, skip_on_external_broker, suite_dir,
};

const TIMEOUT: Duration = Duration::from_secs(30);

fn start_broker(settings: &[(String, String)]) -> Broker {
    let settings: Vec<_> = settings
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .collect();
    Broker::start_with(&settings)
}

fn startup_failure(settings: &[(&str, &str)]) -> String {
    let dir = TempDir::new().expect("a temporary directory");
    match Broker::try_start_in_dir(dir, settings) {
        Ok(_) => panic!("started with {settings:?}"),
        Err(startup_failure) => startup_failure.stderr,
    }
}

fn management_port(broker: &Broker) -> u16 {
    let url = broker.management_url();
    url.rsplit(':').next().unwrap().parse().unwrap()
}

#[test]
fn every_listener_serves_tls_and_follows_renewed_certificates() {
    if skip_on_external_broker("configuring TLS") {
        return;
    }
    let mut certificates = Certificates::new();
    let [amqp, api, metrics] = [free_port(), free_port(), free_port()];
    let mut settings = Vec::new();
    for prefix in ["ssl_options", "management.ssl", "prometheus.ssl"] {
        settings.extend(certificates.settings(prefix));
    }
    for (key, port) in [
        ("listeners.ssl.default", amqp),
        ("management.ssl.port", api),
        ("prometheus.ssl.port", metrics),
    ] {
        settings.push((key.to_owned(), port.to_string()));
    }
    let mut broker = start_broker(&settings);
    assert!(
        broker
            .log()
            .contains(&format!("started TLS (SSL) listener on [::]:{amqp}"))
    );
    let old = certificates.path("old.pem");
    std::fs::copy(certificates.path("ca.pem"), &old).unwrap();

    let (status, body) = get(
        connect_tls(api, &old).unwrap(),
        "/api/overview",
        Some("guest:guest"),
    );
    assert_eq!(status, 200);
    assert!(
        body.contains("\"amqp/ssl\"") && body.contains("\"https\""),
        "{body}"
    );
    let (status, body) = get(connect_tls(metrics, &old).unwrap(), "/metrics", None);
    assert!(status == 200 && body.contains("rabbitmq_identity_info"));
    let mut open_connection = connect_tls(amqp, &old).unwrap();

    certificates.replace();
    let new = certificates.path("ca.pem");
    for port in [amqp, api, metrics] {
        eventually(TIMEOUT, || connect_tls(port, &new).ok().map(drop));
        assert!(
            connect_tls(port, &old).is_err(),
            "the old certificate is still served"
        );
    }
    // An open connection continues with the old certificate.
    open_connection.write_all(b"AMQP\0\0\x09\x01").unwrap();
    let mut start = [0; 11];
    open_connection.read_exact(&mut start).unwrap();
    assert_eq!(start[7..], [0, 10, 0, 10]);

    // A truncated certificate file is ignored.
    std::fs::write(certificates.path("server.pem"), "-----BEGIN CERT").unwrap();
    eventually(TIMEOUT, || {
        let (_, report) = get(
            connect_tls(api, &new).unwrap(),
            "/api/leveret/doctor",
            Some("guest:guest"),
        );
        (report.contains("a TLS file is unusable") && report.contains("server.pem")).then_some(())
    });
    broker.signal("HUP");
    eventually(TIMEOUT, || {
        broker
            .log()
            .contains("ssl_options keeps its previous certificate")
            .then_some(())
    });
    drop(connect_tls(amqp, &new).unwrap());
    broker.stop();
}

#[test]
fn unusable_certificate_fails_startup_and_names_the_key_or_file() {
    if skip_on_external_broker("a refused start") {
        return;
    }
    let error = startup_failure(&[("leveret.http.push.cacertfile", "/nowhere/ca.pem")]);
    assert!(error.contains("/nowhere/ca.pem"), "{error}");
    let error = startup_failure(&[("listeners.ssl.default", "1")]);
    assert!(error.contains("ssl_options.certfile"), "{error}");
    let error = startup_failure(&[
        ("listeners.ssl.default", "1"),
        ("ssl_options.certfile", "/nowhere/cert.pem"),
        ("ssl_options.keyfile", "/nowhere/key.pem"),
    ]);
    assert!(error.contains("/nowhere/cert.pem"), "{error}");
}

/// Version 2 of the protocol, from 203.0.113.9:4321 to 192.0.2.1:5672.
const PROXY_V2_HEADER: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c\xcb\x00\x71\x09\xc0\x00\x02\x01\x10\xe1\x16\x28";

#[test]
fn proxy_protocol_header_sets_the_client_address() {
    if skip_on_external_broker("the PROXY protocol") {
        return;
    }
    let settings = [
        ("proxy_protocol", "true"),
        ("loopback_users", "none"),
        ("handshake_timeout", "3000"),
    ];
    let mut broker = Broker::start_with(&settings);
    let through = |header: &[u8]| {
        let mut socket = TcpStream::connect(("127.0.0.1", broker.amqp_port())).unwrap();
        socket.write_all(header).unwrap();
        RawClient::from_socket(socket, false)
    };
    let line = through(b"PROXY TCP4 203.0.113.7 192.0.2.1 56324 5672\r\n");
    let six = through(b"PROXY TCP6 2001:db8::7 ::1 56325 5672\r\n");
    let binary = through(PROXY_V2_HEADER);
    let itself = through(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
    let (status, rows) = get(
        connect_tcp(management_port(&broker)),
        "/api/connections?columns=name,peer_host",
        Some("guest:guest"),
    );
    assert_eq!(status, 200);
    for name in [
        "203.0.113.7:56324 -> 192.0.2.1:5672",
        "[2001:db8::7]:56325 -> [::1]:5672",
        "203.0.113.9:4321 -> 192.0.2.1:5672",
        "\"peer_host\":\"127.0.0.1\"",
    ] {
        assert!(rows.contains(name), "{name} is not in {rows}");
    }
    drop((line, six, binary, itself));

    for header in [
        &b"AMQP\0\0\x09\x01"[..],
        b"PROXY TCP4 x y 1 2\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x99\0\0",
        b"PROXY ",
    ] {
        let mut socket = connect_tcp(broker.amqp_port());
        socket.write_all(header).unwrap();
        let mut response = Vec::new();
        // The broker closes without a response, or resets the connection if input was left unread.
        drop(socket.read_to_end(&mut response));
        assert!(response.is_empty(), "{header:?} was answered");
    }
    broker.stop();
}

#[test]
fn under_tls_the_proxy_header_comes_before_the_handshake() {
    if skip_on_external_broker("the PROXY protocol") {
        return;
    }
    let certificates = Certificates::new();
    let port = free_port();
    let mut settings = certificates.settings("ssl_options");
    settings.push(("listeners.ssl.default".to_owned(), port.to_string()));
    settings.push(("proxy_protocol".to_owned(), "true".to_owned()));
    settings.push(("handshake_timeout".to_owned(), "3000".to_owned()));
    let broker = start_broker(&settings);
    assert!(connect_tls(port, &certificates.path("ca.pem")).is_err());
    let python = "import socket,ssl,sys\n\
        raw=socket.create_connection(('127.0.0.1',int(sys.argv[1])),20)\n\
        raw.sendall(b'PROXY TCP4 203.0.113.7 192.0.2.1 56324 5672\\r\\n')\n\
        tls=ssl.create_default_context(cafile=sys.argv[2]).wrap_socket(raw,server_hostname='localhost')\n\
        tls.sendall(b'AMQP\\0\\0\\x09\\x01')\n\
        got=b''\n\
        while len(got)<11: got+=tls.recv(100)\n\
        sys.exit(0 if got[7:11]==bytes([0,10,0,10]) else 1)\n";
    let ran = std::process::Command::new("python3")
        .args(["-c", python, &port.to_string()])
        .arg(certificates.path("ca.pem"))
        .status();
    match ran {
        Ok(status) => assert!(status.success(), "{}", broker.log()),
        Err(_) => skip("python", "`python3` does not run here"),
    }
}

fn fixtures() -> std::path::PathBuf {
    suite_dir().join("tests/fixtures")
}

/// Exports a broker's definitions as its imported administrator.
fn export_definitions(broker: &Broker) -> String {
    let (status, body) = get(
        connect_tcp(management_port(broker)),
        "/api/definitions",
        Some("admin:secret-of-admin"),
    );
    assert_eq!(status, 200, "{body}");
    body
}

fn load_definitions_settings(path: &Path) -> Vec<(String, String)> {
    vec![("load_definitions".to_owned(), path.display().to_string())]
}

#[test]
fn definitions_of_older_and_newer_rabbitmqs_are_imported_at_the_start_and_again_without_change() {
    if skip_on_external_broker("a start with definitions") {
        return;
    }
    for version in ["3.12.14", "3.13.7", "4.1.4"] {
        let mut broker = start_broker(&load_definitions_settings(
            &fixtures().join(format!("rabbitmq-{version}.json")),
        ));
        let before = export_definitions(&broker);
        for part in [
            "\"name\":\"orders.eu\"",
            "\"routing_key\":\"eu.#\"",
            "\"name\":\"cert-only\"",
            "\"max-connections\":10",
            "\"operator_policy\"",
            "\"delivery-limit\":5",
            "\"federation-upstream\"",
            "\"alternate-exchange\":\"orders.lost\"",
            "\"x-match\":\"all\"",
            "\"exchange\":\"orders.topic\"",
        ] {
            assert!(
                before.contains(part),
                "{version}: {part} is not in {before}"
            );
        }
        assert_eq!(before.contains("ha-mode"), version.starts_with("3."));
        assert!(
            !before.contains("\"name\":\"guest\""),
            "a default user was made"
        );
        let (status, _) = get(
            connect_tcp(management_port(&broker)),
            "/api/whoami",
            Some("guest:guest"),
        );
        assert_eq!(status, 401);
        broker.stop();
        broker.restart();
        assert_eq!(
            export_definitions(&broker),
            before,
            "{version}: the second import changed something"
        );
        broker.stop();
    }
}

#[test]
fn definitions_directory_is_imported_in_order_and_an_invalid_file_fails_startup() {
    if skip_on_external_broker("a start with definitions") {
        return;
    }
    let dir = TempDir::new().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let all = std::fs::read_to_string(fixtures().join("rabbitmq-4.1.4.json")).unwrap();
    write("10-all.json", &format!("\u{feff}{all}"));
    write(
        "20-more.json",
        r#"{"queues":[{"name":"more","vhost":"orders","durable":true,"auto_delete":false,"arguments":{}}]}"#,
    );
    write("30-not.txt", "not read");
    let settings = [
        (
            "definitions.import_backend".to_owned(),
            "local_filesystem".to_owned(),
        ),
        (
            "definitions.local.path".to_owned(),
            dir.path().display().to_string(),
        ),
    ];
    let mut broker = start_broker(&settings);
    assert!(export_definitions(&broker).contains("\"name\":\"more\""));
    broker.stop();

    for (text, expected) in [
        ("{", "not_json"),
        ("\n{\"queues\": [{},\n]}", "trailing comma at line 3"),
        (
            r#"{"queues":[{"name":"q","durable":true,"arguments":{}}]}"#,
            "vhost",
        ),
        (
            r#"{"queues":[{"name":"q","vhost":"nowhere","durable":true,"auto_delete":false,"arguments":{}}]}"#,
            "queue 'q' in vhost 'nowhere'",
        ),
    ] {
        let file = dir.path().join("wrong.json");
        std::fs::write(&file, text).unwrap();
        let error = startup_failure(&[("load_definitions", &file.display().to_string())]);
        assert!(
            error.contains("wrong.json") && error.contains(expected),
            "{text}: {error}"
        );
    }
    let error = startup_failure(&[("load_definitions", "/nowhere/d.json")]);
    assert!(error.contains("/nowhere/d.json"), "{error}");
}

#[test]
fn sighup_applies_reloadable_keys_reports_others_and_rejects_invalid_files() {
    if skip_on_external_broker("a reload") {
        return;
    }
    let mut broker = Broker::start_with(&[("disk_free_limit.absolute", "1MB")]);
    let limit = |broker: &Broker, bytes: u64| {
        let (status, body) = get(
            connect_tcp(management_port(broker)),
            "/api/nodes",
            Some("guest:guest"),
        );
        status == 200 && body.contains(&format!("\"disk_free_limit\":{bytes},"))
    };
    let wait_for_log = |broker: &Broker, text: &str| {
        eventually(TIMEOUT, || broker.log().contains(text).then_some(()));
    };
    assert!(limit(&broker, 1_000_000));
    broker.reconfigure(&[
        ("disk_free_limit.absolute", "2MB"),
        ("log.console.level", "debug"),
        ("leveret.segment_size", "32MiB"),
    ]);
    broker.signal("HUP");
    wait_for_log(&broker, "configuration reloaded");
    assert!(limit(&broker, 2_000_000));
    let log = broker.log();
    let restart = log.lines().find(|line| line.contains("requires a restart"));
    assert!(
        restart.is_some_and(|line| line.contains("leveret.segment_size")),
        "{log}"
    );
    assert!(!log.contains("[debug]"));
    drop(RawClient::connect(broker.amqp_port(), false));
    wait_for_log(&broker, "[debug] <0.0.0> accepting AMQP connection");

    broker.reconfigure(&[("disk_free_limit.absolute", "3MB"), ("hartbeat", "1")]);
    broker.signal("HUP");
    wait_for_log(&broker, "did you mean `heartbeat`?");
    wait_for_log(&broker, "failed to reload the configuration");
    assert!(limit(&broker, 2_000_000));
    broker.stop();
}

#[test]
fn systemd_is_notified_of_ready_watchdog_reload_and_stop() {
    if skip_on_external_broker("readiness") {
        return;
    }
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let path = path.display().to_string();
    let environment = [
        ("NOTIFY_SOCKET", path.as_str()),
        ("WATCHDOG_USEC", "200000"),
    ];
    // The socket queues only ten datagrams, so it must be read during startup too.
    let (sender, notifications) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok(count) = socket.recv(&mut buffer) {
            drop(sender.send(String::from_utf8_lossy(&buffer[..count]).into_owned()));
        }
    });
    let mut broker = Broker::start_with_env(&environment, &[]);
    let wait_for_notification = |word: &str| {
        assert!(
            notifications.iter().any(|text| text.contains(word)),
            "{word}"
        );
    };
    for word in [
        "EXTEND_TIMEOUT_USEC=",
        "READY=1",
        "WATCHDOG=1",
        "WATCHDOG=1",
    ] {
        wait_for_notification(word);
    }
    broker.signal("HUP");
    wait_for_notification("RELOADING=1");
    wait_for_notification("READY=1");
    broker.terminate();
    wait_for_notification("STOPPING=1");
    assert!(broker.wait_for_exit().success());
}

/// The defaults for new vhosts: three keys each for limits, an operator policy and a user.
const VHOST_DEFAULTS: [(&str, &str); 9] = [
    ("default_limits.vhosts.1.pattern", "^dev"),
    ("default_limits.vhosts.1.max_queues", "7"),
    ("default_limits.vhosts.2.max_connections", "9"),
    ("default_policies.operator.short.vhost_pattern", "^dev|^/$"),
    ("default_policies.operator.short.queue_pattern", "^tmp"),
    ("default_policies.operator.short.message_ttl", "1m"),
    ("default_users.app.vhost_pattern", "^dev"),
    ("default_users.app.password", "first"),
    ("default_users.app.tags", "management"),
];

#[test]
fn vhost_defaults_apply_only_to_new_vhosts() {
    if skip_on_external_broker("vhost defaults") {
        return;
    }
    let mut broker = Broker::start_with(&VHOST_DEFAULTS);
    let api = |broker: &Broker, method: &str, path: &str, body: &str| {
        let path = format!("/api/{path}");
        send(
            connect_tcp(management_port(broker)),
            method,
            &path,
            Some("guest:guest"),
            body,
        )
    };
    let json = |broker: &Broker, path: &str| -> serde_json::Value {
        let (status, body) = api(broker, "GET", path, "");
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    };
    // The defaults also apply to the initial vhost.
    assert_eq!(
        json(&broker, "vhost-limits/%2F")[0]["value"],
        serde_json::json!({"max-connections": 9})
    );
    assert_eq!(json(&broker, "operator-policies/%2F")[0]["name"], "short");
    assert_eq!(api(&broker, "GET", "users/app", "").0, 404);

    assert_eq!(api(&broker, "PUT", "vhosts/dev1", "{}").0, 201);
    assert_eq!(
        json(&broker, "vhost-limits/dev1")[0]["value"],
        serde_json::json!({"max-queues": 7})
    );
    let policy = &json(&broker, "operator-policies/dev1")[0];
    assert_eq!(
        (&policy["pattern"], &policy["definition"]["message-ttl"]),
        (&"^tmp".into(), &60_000.into())
    );
    let permissions = json(&broker, "permissions/dev1/app");
    assert_eq!(
        (&permissions["configure"], &permissions["read"]),
        (&".*".into(), &".*".into())
    );
    let whoami = |login: &str| {
        get(
            connect_tcp(management_port(&broker)),
            "/api/whoami",
            Some(login),
        )
        .0
    };
    assert_eq!((whoami("app:first"), whoami("app:second")), (200, 401));

    // An existing user keeps its password, also during an import. Imported limits override the defaults.
    let changed = r#"{"password": "second", "tags": "management"}"#;
    assert_eq!(api(&broker, "PUT", "users/app", changed).0, 204);
    let document =
        r#"{"vhosts": [{"name": "dev2", "limits": {"max-queues": 3}}, {"name": "other"}]}"#;
    assert_eq!(api(&broker, "POST", "definitions", document).0, 204);
    assert_eq!((whoami("app:first"), whoami("app:second")), (401, 200));
    assert_eq!(
        json(&broker, "vhost-limits/dev2")[0]["value"],
        serde_json::json!({"max-queues": 3})
    );
    assert_eq!(api(&broker, "GET", "permissions/dev2/app", "").0, 200);
    assert_eq!(api(&broker, "GET", "permissions/other/app", "").0, 404);
    assert_eq!(
        json(&broker, "operator-policies/other"),
        serde_json::json!([])
    );

    // Defaults that an operator has removed are not restored by updating the vhost or by a restart.
    assert_eq!(
        api(&broker, "DELETE", "vhost-limits/dev1/max-queues", "").0,
        204
    );
    assert_eq!(
        api(&broker, "DELETE", "vhost-limits/%2F/max-connections", "").0,
        204
    );
    assert_eq!(api(&broker, "PUT", "vhosts/dev1", "{}").0, 204);
    broker.stop();
    broker.restart();
    for vhost in ["dev1", "%2F"] {
        let limits = json(&broker, &format!("vhost-limits/{vhost}"));
        assert_eq!(limits, serde_json::json!([]), "{vhost}");
    }
    broker.stop();
}

#[test]
fn http_body_limit_and_per_object_metrics_are_configurable() {
    if skip_on_external_broker("a broker's own configuration") {
        return;
    }
    let mut broker = Broker::start_with(&[
        ("management.http.max_body_size", "2kB"),
        ("prometheus.return_per_object_metrics", "true"),
    ]);
    let put = |length: usize| {
        let empty = r#"{"durable": true, "more": ""}"#;
        let more = "x".repeat(length - empty.len());
        let body = format!(r#"{{"durable": true, "more": "{more}"}}"#);
        assert_eq!(body.len(), length);
        let to = connect_tcp(management_port(&broker));
        send(
            to,
            "PUT",
            "/api/queues/%2F/long",
            Some("guest:guest"),
            &body,
        )
    };
    let (status, response) = put(2001);
    assert!(
        status == 400 && response.contains("Exceeded HTTP request body size limit"),
        "{response}"
    );
    assert_eq!(put(2000).0, 201);
    let metrics = broker.metrics();
    assert!(
        metrics.contains("rabbitmq_endpoint=\"per-object\""),
        "{metrics}"
    );
    assert_eq!(metrics.matches("rabbitmq_identity_info{").count(), 1);
    assert!(
        metrics.contains("rabbitmq_queue_messages{vhost=\"/\",queue=\"long\"} 0"),
        "{metrics}"
    );
    broker.stop();
}
