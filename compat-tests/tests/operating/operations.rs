//! Configuration of the management API, metrics and logging, and certificate expiry checks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use crate::common::RESPONSE_TIMEOUT;
use crate::common::web::{connect_tcp, get, request, send};
use compat_tests::cluster::{ClusterSpec, MANAGEMENT_PORT, TestCluster};
use compat_tests::{Broker, Certificates, eventually, free_port, skip_on_external_broker};
use lapin::options::{BasicAckOptions, BasicGetOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ConnectionProperties};
use serde_json::{Value, json};

const GUEST: Option<&str> = Some("guest:guest");

fn port(url: &str) -> u16 {
    let address = url.split('/').nth(2).unwrap();
    address.rsplit(':').next().unwrap().parse().unwrap()
}

/// A connection to the management API.
fn api_socket(broker: &Broker) -> TcpStream {
    connect_tcp(port(&broker.management_url()))
}

fn metrics_socket(broker: &Broker) -> TcpStream {
    connect_tcp(port(&broker.metrics_url()))
}

fn api_get(broker: &Broker, path: &str) -> Value {
    let (status, body) = get(api_socket(broker), &format!("/api/{path}"), GUEST);
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// Sends a raw request. Returns the complete response in lower case.
fn raw_request(mut stream: TcpStream, request: &str) -> String {
    let request = request.replace('\n', "\r\n") + "\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.to_lowercase()
}

#[test]
fn metrics_use_the_configured_path_and_authentication() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let broker = Broker::start_with(&[
        ("prometheus.authentication.enabled", "true"),
        ("prometheus.path", "/watch/me/"),
    ]);
    let user = json!({"password": "p", "tags": "management"}).to_string();
    assert_eq!(
        send(api_socket(&broker), "PUT", "/api/users/plain", GUEST, &user).0,
        201
    );
    for path in ["", "/per-object", "/detailed", "/memory-breakdown"] {
        let path = format!("/watch/me{path}");
        assert_eq!(get(metrics_socket(&broker), &path, None).0, 401, "{path}");
        assert_eq!(
            get(metrics_socket(&broker), &path, Some("guest:no")).0,
            401,
            "{path}"
        );
        // The `management` tag does not grant access to metrics.
        let (status, response_body) = get(metrics_socket(&broker), &path, Some("plain:p"));
        assert!(
            status == 401 && response_body.contains("Not monitor user"),
            "{path}: {response_body}"
        );
        let (status, response_body) = get(metrics_socket(&broker), &path, GUEST);
        assert!(
            status == 200 && response_body.contains("rabbitmq_identity_info{"),
            "{path}: {response_body}"
        );
    }
    let challenge = raw_request(metrics_socket(&broker), "GET /watch/me HTTP/1.1\nHost: x");
    assert!(
        challenge.contains("www-authenticate: basic realm=\"rabbitmq prometheus\""),
        "{challenge}"
    );
    assert_eq!(get(metrics_socket(&broker), "/metrics", GUEST).0, 404);
}

#[test]
fn the_api_has_the_prefix_headers_and_restrictions_that_are_configured() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let broker = Broker::start_with(&[
        ("management.path_prefix", "/broker/one"),
        ("management.login_session_timeout", "30"),
        ("management.cors.allow_origins.1", "https://ops.example"),
        ("management.cors.max_age", "120"),
        ("management.csp.policy", "default-src 'self'"),
        ("management.hsts.policy", "max-age=31536000"),
        ("management.headers.frame_options", "DENY"),
        ("management.headers.content_type_options", "nosniff"),
        ("management.disable_stats", "true"),
        (
            "management.restrictions.operator_policy_changes.disabled",
            "true",
        ),
    ]);
    assert_eq!(get(api_socket(&broker), "/api/overview", GUEST).0, 404);
    assert_eq!(
        get(api_socket(&broker), "/broker/oneapi/overview", GUEST).0,
        404
    );
    let fetch = |path: &str| {
        let (status, body) = get(
            api_socket(&broker),
            &format!("/broker/one/api/{path}"),
            GUEST,
        );
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str::<Value>(&body).unwrap()
    };
    assert_eq!(fetch("whoami")["login_session_timeout"], 30);
    let overview = fetch("overview");
    assert!(
        overview.get("message_stats").is_none() && overview["disable_stats"] == true,
        "{overview}"
    );
    assert_eq!(overview["is_op_policy_updating_enabled"], false);
    assert_eq!(overview["contexts"][0]["path"], "/broker/one");
    let (status, response_body) = get(api_socket(&broker), "/broker/one/api/consumers", GUEST);
    assert!(
        status == 400 && response_body.contains("Stats in management UI are disabled"),
        "{response_body}"
    );
    let policy = json!({"pattern": "x", "definition": {"max-length": 1}}).to_string();
    for (kind, expected) in [("operator-policies", 405), ("policies", 201)] {
        let path = format!("/broker/one/api/{kind}/%2F/p");
        assert_eq!(
            send(api_socket(&broker), "PUT", &path, GUEST, &policy).0,
            expected,
            "{kind}"
        );
    }

    let request_from_origin = |origin: &str, method: &str| {
        let request = format!(
            "{method} /broker/one/api/whoami HTTP/1.1\nHost: x\nOrigin: {origin}\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\n\
             Access-Control-Request-Headers: authorization"
        );
        raw_request(api_socket(&broker), &request)
    };
    let allowed = request_from_origin("https://ops.example", "GET");
    for line in [
        "access-control-allow-origin: https://ops.example",
        "access-control-allow-credentials: true",
        "strict-transport-security: max-age=31536000",
        "x-frame-options: deny",
        "x-content-type-options: nosniff",
        "content-security-policy: default-src 'self'",
    ] {
        assert!(allowed.contains(line), "{line} in {allowed}");
    }
    assert!(!allowed.contains("script-src"), "{allowed}");
    let preflight = request_from_origin("https://ops.example", "OPTIONS");
    for line in [
        "access-control-allow-methods: head, get, options",
        "access-control-allow-headers: authorization",
        "access-control-max-age: 120",
    ] {
        assert!(preflight.contains(line), "{line} in {preflight}");
    }
    assert!(!request_from_origin("https://evil.example", "GET").contains("access-control"));
}

#[test]
fn password_login_is_refused_when_basic_auth_is_disabled() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let broker = Broker::start_with(&[("management.disable_basic_auth", "true")]);
    assert_eq!(get(api_socket(&broker), "/api/whoami", GUEST).0, 401);
    let form = "username=guest&password=guest";
    assert_eq!(
        send(api_socket(&broker), "POST", "/api/login", None, form).0,
        401
    );
    assert_eq!(
        get(
            api_socket(&broker),
            "/api/health/checks/is-in-service",
            None
        )
        .0,
        200
    );
}

#[test]
fn api_reports_tags_config_files_and_target_cluster_size() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let broker = Broker::start_with(&[
        ("cluster_tags.region", "north"),
        ("node_tags.rack", "7"),
        ("cluster_formation.target_cluster_size_hint", "3"),
    ]);
    let overview = api_get(&broker, "overview");
    assert_eq!(overview["cluster_tags"], json!({"region": "north"}));
    assert_eq!(overview["node_tags"], json!({"rack": "7"}));
    let node = api_get(&broker, "nodes")[0].clone();
    let files = node["config_files"].to_string();
    assert!(files.contains("test.conf"), "{files}");
    // The requests of a load balancer that is configured with only the port.
    let (status, page) = get(api_socket(&broker), "/", None);
    assert_eq!(status, 200);
    assert!(page.contains("main.js"), "{page}");
    assert_eq!(request(api_socket(&broker), "OPTIONS", "/", None).0, 200);
    // Startup probes call this without credentials.
    let (status, response_body) = get(
        api_socket(&broker),
        "/api/health/checks/reached-target-cluster-size",
        None,
    );
    let response_body: Value = serde_json::from_str(&response_body).unwrap();
    assert_eq!(
        (status, &response_body["status"]),
        (503, &json!("failed")),
        "{response_body}"
    );
    assert_eq!(
        (&response_body["online"], &response_body["target"]),
        (&json!(1), &json!(3)),
        "{response_body}"
    );
}

#[test]
fn expiring_certificates_fail_the_check_with_their_listener_and_file() {
    if skip_on_external_broker("configuring TLS") {
        return;
    }
    let certificates = Certificates::new();
    let amqp = free_port();
    let mut settings = certificates.settings("ssl_options");
    settings.push(("listeners.ssl.default".to_owned(), amqp.to_string()));
    let settings: Vec<(&str, &str)> = settings.iter().map(|(a, b)| (&**a, &**b)).collect();
    let broker = Broker::start_with(&settings);
    let path = "/api/health/checks/certificate-expiration";
    assert_eq!(
        get(api_socket(&broker), &format!("{path}/1/days"), GUEST).0,
        200
    );
    // Longer than the validity of any test certificate.
    let (status, response_body) = get(api_socket(&broker), &format!("{path}/5000/years"), GUEST);
    let response_body: Value = serde_json::from_str(&response_body).unwrap();
    assert_eq!(
        (status, &response_body["status"]),
        (503, &json!("failed")),
        "{response_body}"
    );
    let expired = response_body["expired"].as_array().unwrap();
    let [one] = &expired[..] else {
        panic!("{response_body}")
    };
    assert_eq!(
        (&one["protocol"], &one["port"]),
        (&json!("amqp/ssl"), &json!(amqp)),
        "{response_body}"
    );
    let file = certificates.path("server.pem").display().to_string();
    assert_eq!(one["certfile"], json!(file), "{response_body}");
    for key in ["certfile_expires_on", "cacertfile_expires_on"] {
        let ends = one[key].as_array().unwrap();
        assert!(
            ends.len() == 1 && ends[0].as_str().unwrap().len() == 19,
            "{key}: {response_body}"
        );
    }
}

#[test]
fn terminal_signals_do_not_stop_the_broker() {
    if skip_on_external_broker("signals") {
        return;
    }
    let mut broker = Broker::start();
    for name in ["TSTP", "WINCH"] {
        broker.signal(name);
        assert_eq!(api_get(&broker, "whoami")["name"], "guest", "after {name}");
    }
    broker.stop();
}

/// Operators and log collectors search for these texts, so they must match RabbitMQ's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_events_are_logged_in_rabbitmqs_wording() {
    if skip_on_external_broker("the log") {
        return;
    }
    let broker = Broker::start();
    let named = ConnectionProperties::default().with_connection_name("hare-1".into());
    let connection = Connection::connect(broker.url(), named).await.unwrap();
    connection.close(200, "bye".into()).await.unwrap();
    let wrong = broker.url().replace("guest:guest", "guest:secret-word");
    assert!(
        Connection::connect(&wrong, ConnectionProperties::default())
            .await
            .is_err()
    );
    let expected_texts = [
        "has a client-provided name: hare-1",
        "user 'guest' authenticated and granted access to vhost '/'",
        "closing AMQP connection (",
        "PLAIN login refused: user 'guest' - invalid credentials",
    ];
    let log = eventually(RESPONSE_TIMEOUT, || {
        let log = broker.log();
        expected_texts
            .iter()
            .all(|expected_texts| log.contains(expected_texts))
            .then_some(log)
    });
    assert!(!log.contains("secret-word"), "{log}");
    for line in log
        .lines()
        .filter(|line| line.contains("AMQP") || line.contains("login"))
    {
        let (stamp, rest) = line.split_at(32);
        assert!(
            stamp.starts_with("20") && stamp.ends_with("+00:00"),
            "{line}"
        );
        assert!(rest.starts_with(" [") && rest.contains("] <0."), "{line}");
    }
}

#[test]
fn vhost_max_limits_the_number_of_vhosts() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let broker = Broker::start_with(&[("vhost_max", "2")]);
    let put = |name: &str| {
        send(
            api_socket(&broker),
            "PUT",
            &format!("/api/vhosts/{name}"),
            GUEST,
            "",
        )
        .0
    };
    assert_eq!((put("a"), put("a"), put("%2F")), (201, 204, 204));
    let (status, response_body) = send(api_socket(&broker), "PUT", "/api/vhosts/b", GUEST, "");
    assert!(
        status == 400 && response_body.contains("vhost limit of 2 is reached"),
        "{response_body}"
    );
    let more = json!({"vhosts": [{"name": "a"}, {"name": "c"}]}).to_string();
    let (status, response_body) = send(
        api_socket(&broker),
        "POST",
        "/api/definitions",
        GUEST,
        &more,
    );
    assert!(
        status == 400 && response_body.contains("vhost limit of 2 is reached"),
        "{response_body}"
    );
    assert_eq!(api_get(&broker, "vhosts").as_array().unwrap().len(), 2);
}

/// On three nodes, a request about another node returns that node's data, and the size check passes only while all of them run.
#[test]
fn any_node_reports_on_other_nodes_and_the_cluster_size() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![("cluster_formation.target_cluster_size_hint", "3".to_owned())],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let hosts: Vec<String> = (0..3)
        .map(|node| {
            let url = cluster.url(node);
            let authority = url.rsplit_once('@').unwrap().1;
            authority.split(':').next().unwrap().to_owned()
        })
        .collect();
    let web = |node: usize| {
        let stream = TcpStream::connect((&*hosts[node], MANAGEMENT_PORT)).unwrap();
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        stream
    };
    let fetch = |node: usize, path: &str| get(web(node), &format!("/api/{path}"), GUEST);
    for _ in 0..3 {
        assert_eq!(fetch(2, "whoami").0, 200);
    }
    let names: Vec<String> = (0..3).map(|node| cluster.name(node).to_owned()).collect();
    let attempts = |of: usize| {
        let (status, response_body) = fetch(0, &format!("auth/attempts/{}", names[of]));
        assert_eq!(status, 200, "{response_body}");
        let rows: Vec<Value> = serde_json::from_str(&response_body).unwrap();
        let http = rows.iter().find(|row| row["protocol"] == "http").unwrap();
        http["auth_attempts_succeeded"].as_u64().unwrap()
    };
    assert_eq!((attempts(1), attempts(2)), (0, 3));
    let reset = format!("/api/auth/attempts/{}", names[2]);
    assert_eq!(send(web(0), "DELETE", &reset, GUEST, "").0, 204);
    assert_eq!(attempts(2), 0);
    let cluster_names: Vec<String> = (0..3).map(|node| fetch(node, "cluster-name").1).collect();
    assert!(
        cluster_names
            .iter()
            .all(|name| *name == cluster_names[0] && name.contains("rabbit@")),
        "{cluster_names:?}"
    );
    let size = || fetch(0, "health/checks/reached-target-cluster-size");
    eventually(RESPONSE_TIMEOUT, || (size().0 == 200).then_some(()));
    cluster.kill(1);
    let response_body = eventually(RESPONSE_TIMEOUT, || {
        let (status, response_body) = size();
        (status == 503).then_some(response_body)
    });
    let response_body: Value = serde_json::from_str(&response_body).unwrap();
    assert_eq!(
        (&response_body["online"], &response_body["target"]),
        (&json!(2), &json!(3)),
        "{response_body}"
    );
}

#[test]
fn predeclared_setting_stops_shovels_declaring_queues_unless_overridden() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let broker = Broker::start_with(&[("shovel.topology.predeclared", "true")]);
    let define_shovel = |name: &str, more: Value| {
        let mut value = json!({
            "src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": name, "dest-queue": name,
        });
        value
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let path = format!("/api/parameters/shovel/%2F/{name}");
        let body = json!({"value": value}).to_string();
        assert_eq!(send(api_socket(&broker), "PUT", &path, GUEST, &body).0, 201);
        eventually(RESPONSE_TIMEOUT, || {
            let all = api_get(&broker, "shovels");
            let row = all.as_array()?.iter().find(|row| row["name"] == name)?;
            (row["state"] != "starting").then(|| row.clone())
        })
    };
    let row = define_shovel("silent", json!({}));
    assert_eq!(row["reason"], "NOT_FOUND - no queue 'silent' in vhost '/'");
    let overrides = json!({"src-predeclared": false, "dest-predeclared": false});
    assert_eq!(define_shovel("says", overrides)["state"], "running");
}

#[test]
fn new_passwords_use_the_configured_hash_and_validator() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let put = |broker: &Broker, password: &str| {
        let body = json!({"password": password, "tags": "management"}).to_string();
        send(api_socket(broker), "PUT", "/api/users/hare", GUEST, &body)
    };
    let length_checked = Broker::start_with(&[
        ("password_hashing_module", "rabbit_password_hashing_sha512"),
        (
            "credential_validator.validation_backend",
            "rabbit_credential_validator_min_password_length",
        ),
        ("credential_validator.min_length", "8"),
    ]);
    let (status, response_body) = put(&length_checked, "1234567");
    assert!(
        status == 400 && response_body.contains("minimum required password length: 8"),
        "{response_body}"
    );
    assert_eq!(put(&length_checked, "12345678").0, 201);
    assert_eq!(
        api_get(&length_checked, "users/hare")["hashing_algorithm"],
        "rabbit_password_hashing_sha512"
    );
    assert_eq!(
        get(
            api_socket(&length_checked),
            "/api/whoami",
            Some("hare:12345678")
        )
        .0,
        200
    );
    let regexp_checked = Broker::start_with(&[
        (
            "credential_validator.validation_backend",
            "rabbit_credential_validator_password_regexp",
        ),
        ("credential_validator.regexp", "^(?=.*[0-9])(?=.*[a-z]).{4}"),
    ]);
    for (password, status) in [("abcde", 400), ("12345", 400), ("a1b2", 201)] {
        assert_eq!(put(&regexp_checked, password).0, status, "{password}");
    }
}

/// Starts an OTLP collector on localhost. Returns its port and a receiver of the posted spans.
fn start_collector() -> (u16, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let (mut line, mut length) = (String::new(), 0);
            while stream.read_line(&mut line).unwrap() > 2 {
                if let Some(bytes) = line.to_lowercase().strip_prefix("content-length: ") {
                    length = bytes.trim().parse().unwrap();
                }
                line.clear();
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).unwrap();
            let response = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}";
            stream.get_mut().write_all(response).unwrap();
            let body: Value = serde_json::from_slice(&body).unwrap();
            let resource = &body["resourceSpans"][0];
            let service = &resource["resource"]["attributes"][0]["value"]["stringValue"];
            assert_eq!(service, "leveret");
            let spans = resource["scopeSpans"][0]["spans"].as_array().unwrap();
            if spans.iter().any(|span| sender.send(span.clone()).is_err()) {
                return;
            }
        }
    });
    (port, receiver)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traced_messages_are_exported_to_an_otlp_collector() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let (port, spans) = start_collector();
    let endpoint = format!("http://127.0.0.1:{port}");
    let broker = Broker::start_with(&[("leveret.otlp.endpoint", &endpoint)]);
    let mut arguments = FieldTable::default();
    arguments.insert("x-trace".into(), AMQPValue::Boolean(true));
    let connection = crate::common::connect(broker.url()).await;
    let channel = crate::common::channel_with_queue(&connection, "exported", arguments).await;
    let mut headers = FieldTable::default();
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    headers.insert("traceparent".into(), AMQPValue::LongString(parent.into()));
    let properties = crate::common::persistent().with_headers(headers);
    let publish = BasicPublishOptions::default();
    let sent = channel.basic_publish("".into(), "exported".into(), publish, b"x", properties);
    sent.await.unwrap().await.unwrap();
    let got = channel.basic_get("exported".into(), BasicGetOptions::default());
    let got = got.await.unwrap().unwrap();
    got.delivery.ack(BasicAckOptions::default()).await.unwrap();
    for (name, kind) in [("publish exported", 4), ("process exported", 5)] {
        let span = spans.recv_timeout(RESPONSE_TIMEOUT).unwrap();
        assert_eq!((&span["name"], &span["kind"]), (&json!(name), &json!(kind)));
        assert_eq!(span["traceId"], "0af7651916cd43dd8448eb211c80319c");
        assert_eq!(span["parentSpanId"], "b7ad6b7169203331");
        assert!(span["status"].is_null(), "{span}");
    }
}
