//! X.509 version 1 certificates, and the log lines for refused certificates. The certificates are created with `openssl`.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;

use compat_tests::cluster::{ClusterSpec, Net, TestCluster};
use compat_tests::suite::{python, require_tool, run};
use compat_tests::{Broker, TempDir, eventually, free_port, skip_on_external_broker};
use lapin::types::FieldTable;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::common::site::{LINK_TIMEOUT, Site};
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed, web};
use crate::monitoring::otlp::api;

const EC: &str = "ec -pkeyopt ec_paramgen_curve:prime256v1";
const RSA: &str = "rsa:2048";
const RSA_SIGNATURE_BYTES: usize = 256;
const IS_CA: &str = "basicConstraints=critical,CA:TRUE";
const PAST: [&str; 2] = ["200101000000Z", "210101000000Z"];
const FUTURE: [&str; 2] = ["480101000000Z", "490101000000Z"];
const VERSIONS: [&str; 2] = ["-tls1_2", "-tls1_3"];
/// An AMQP listener responds to an unknown protocol header with its own, and then disconnects.
const UNKNOWN_HEADER: &str = "PROTOCOL";
const HTTP_REQUEST: &str = "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// A directory with the version 1 root certificate `ca`. Each certificate is in `NAME.pem`, with its key in `NAME.key`.
struct Files(TempDir);

impl Files {
    fn new() -> Option<Self> {
        if skip_on_external_broker("configuring the broker")
            || !require_tool("openssl", &["openssl", "version"])
        {
            return None;
        }
        let files = Self(tempfile::tempdir().unwrap());
        std::fs::write(
            files.path("empty.cnf"),
            "[req]\ndistinguished_name = dn\n[dn]\n",
        )
        .unwrap();
        files.version_1("ca", "ca", RSA);
        Some(files)
    }

    fn path(&self, file: &str) -> String {
        self.0.path().join(file).display().to_string()
    }

    fn openssl(&self, arguments: &str) -> String {
        let mut command = Command::new("openssl");
        command.current_dir(&self.0).args(arguments.split(' '));
        let (succeeded, output) = run(self.0.path(), command);
        assert!(succeeded, "openssl {arguments}: {output}");
        output
    }

    fn request(&self, name: &str, key: &str) {
        self.openssl(&format!(
            "req -config empty.cnf -newkey {key} -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr"
        ));
    }

    fn version_1(&self, name: &str, issuer: &str, key: &str) {
        self.request(name, key);
        // From OpenSSL 3.2 on, version 1 needs an option of its own.
        let has_option = self.openssl("req -help").contains("-x509v1");
        let (command, self_signed) = match has_option {
            true => ("req -config empty.cnf -x509v1", "-key"),
            false => ("x509 -req", "-signkey"),
        };
        let signer = match issuer == name {
            true => format!("{self_signed} {name}.key"),
            false => format!("-CA {issuer}.pem -CAkey {issuer}.key -set_serial 2"),
        };
        self.openssl(&format!(
            "{command} -in {name}.csr {signer} -out {name}.pem"
        ));
        let text = self.openssl(&format!("x509 -in {name}.pem -noout -text"));
        assert!(text.contains("Version: 1 "), "{text}");
    }

    fn version_3(&self, name: &str, issuer: &str, extensions: &str) {
        self.request(name, EC);
        std::fs::write(self.path("extensions"), extensions).unwrap();
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA {issuer}.pem -CAkey {issuer}.key -set_serial 2 -extfile extensions -out {name}.pem"
        ));
    }

    fn der(&self, name: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_file(self.path(&format!("{name}.pem"))).unwrap()
    }

    fn edit(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut der = self.der(name).to_vec();
        change(&mut der);
        std::fs::write(self.path("edited"), der).unwrap();
        self.openssl(&format!("x509 -inform DER -in edited -out {name}.pem"));
    }

    /// Changes the validity of a certificate from `ca`, and signs it again. No option for this works in all versions of OpenSSL.
    fn set_validity(&self, name: &str, [start, end]: [&str; 2]) {
        self.edit(name, |der| {
            let validity = der.windows(4).position(|at| at == b"\x30\x1e\x17\x0d");
            let times = format!("{start}\x17\x0d{end}");
            der[validity.unwrap() + 4..][..times.len()].copy_from_slice(times.as_bytes());
            // The signed part is between the outer header, and the 20 bytes that precede the signature.
            let signature = der.len() - RSA_SIGNATURE_BYTES;
            std::fs::write(self.path("signed"), &der[4..signature - 20]).unwrap();
            self.openssl("dgst -sha256 -sign ca.key -out signature signed");
            der[signature..].copy_from_slice(&std::fs::read(self.path("signature")).unwrap());
        });
    }

    /// Appends the certificates of `issuers` to that of `name`.
    fn append_chain(&self, name: &str, issuers: &[&str]) {
        let read = |name: &&str| std::fs::read(self.path(&format!("{name}.pem"))).unwrap();
        let chain: Vec<u8> = [name].iter().chain(issuers).flat_map(read).collect();
        std::fs::write(self.path(&format!("{name}.pem")), chain).unwrap();
    }

    /// Starts a broker with a TLS listener for each key prefix and certificate name. The listeners require client certificates.
    fn start<const N: usize>(&self, listeners: [(&str, &str); N]) -> (Broker, [u16; N]) {
        let mut lines = vec![
            "auth_mechanisms.1=PLAIN".to_owned(),
            "auth_mechanisms.2=EXTERNAL".to_owned(),
            "ssl_cert_login_from=common_name".to_owned(),
        ];
        let ports = listeners.map(|(prefix, name)| {
            let (port, ca, own) = (free_port(), self.path("ca.pem"), self.path(name));
            let settings = format!(
                "cacertfile={ca}\ncertfile={own}.pem\nkeyfile={own}.key\nverify=verify_peer\nfail_if_no_peer_cert=true\ndepth=1"
            );
            lines.extend(settings.lines().map(|line| format!("{prefix}.{line}")));
            match prefix {
                "ssl_options" => lines.push(format!("listeners.ssl.default=127.0.0.1:{port}")),
                _ => lines.extend([format!("{prefix}.port={port}"), format!("{prefix}.ip=127.0.0.1")]),
            }
            port
        });
        let settings: Vec<_> = lines.iter().flat_map(|line| line.split_once('=')).collect();
        (Broker::start_with(&settings), ports)
    }

    /// Sends `request` with `openssl s_client` and the certificate chain of `name`. Returns what the server sent before it disconnected.
    fn exchange(&self, address: &str, version: &str, name: &str, request: &str) -> String {
        let mut arguments = format!(
            "s_client -quiet -connect {address} {version} -cipher DEFAULT@SECLEVEL=0 -CAfile ca.pem -verify_return_error \
             -cert {name}.pem -key {name}.key"
        );
        // `-cert` reads only the first certificate of its file.
        let pem = std::fs::read_to_string(self.path(&format!("{name}.pem"))).unwrap();
        let (_, chain) = pem.split_once("-----END CERTIFICATE-----\n").unwrap();
        if !chain.is_empty() {
            std::fs::write(self.path("chain"), chain).unwrap();
            arguments += " -cert_chain chain";
        }
        std::fs::write(self.path("request"), request).unwrap();
        let mut client = Command::new("openssl")
            .current_dir(&self.0)
            .args(arguments.split(' '))
            .stdin(std::fs::File::open(self.path("request")).unwrap())
            .stdout(std::fs::File::create(self.path("response")).unwrap())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        eventually(RESPONSE_TIMEOUT, || client.try_wait().unwrap());
        String::from_utf8_lossy(&std::fs::read(self.path("response")).unwrap()).into_owned()
    }
}

fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Waits until `count` lines of a log name the certificate, the cause and the peer's address.
fn wait_for_refusals(log: impl Fn() -> String, name: &str, cause: &str, count: usize) {
    let parts = [&format!("certificate 'CN={name}'"), cause, "=127.0."];
    eventually(RESPONSE_TIMEOUT, || {
        let log = log();
        let lines = log.lines().filter(|line| line.contains(parts[0]));
        let lines: Vec<&str> = lines.collect();
        for line in &lines {
            assert!(parts.iter().all(|part| line.contains(part)), "{line}");
        }
        (lines.len() >= count).then_some(())
    });
}

#[test]
fn every_listener_serves_and_accepts_version_1_certificates() {
    let Some(files) = Files::new() else { return };
    files.version_1("localhost", "ca", RSA);
    files.version_1("rsa", "ca", RSA);
    files.version_1("ed25519", "ca", "ed25519");
    files.version_3("intermediate", "ca", IS_CA);
    files.version_1("ec", "intermediate", EC);
    files.append_chain("ec", &["intermediate"]);
    let prefixes = [
        "ssl_options",
        "management.ssl",
        "prometheus.ssl",
        "leveret.http.ssl",
    ];
    let (_broker, [amqp, http @ ..]) = files.start(prefixes.map(|prefix| (prefix, "localhost")));
    for version in VERSIONS {
        for name in ["rsa", "ed25519", "ec"] {
            let response = files.exchange(&local(amqp), version, name, UNKNOWN_HEADER);
            assert!(response.starts_with("AMQP"), "{version} {name}: {response}");
        }
        for port in http {
            let response = files.exchange(&local(port), version, "rsa", HTTP_REQUEST);
            assert!(response.starts_with("HTTP/1.1 "), "{version}: {response}");
        }
    }
}

const PIKA_LOGIN: &str = r#"
import json, pika, ssl, sys, time, urllib.request
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.load_verify_locations("ca.pem")
context.load_cert_chain("guest.pem", "guest.key")
connection = pika.BlockingConnection(pika.ConnectionParameters(
    "127.0.0.1", int(sys.argv[1]), credentials=pika.credentials.ExternalCredentials(), ssl_options=pika.SSLOptions(context, "localhost")))
request = urllib.request.Request(sys.argv[2] + "/api/connections", headers={"authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
while not (listed := json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))):
    time.sleep(0.05)
print(*(listed[0][field] for field in ["user", "auth_mechanism", "peer_cert_subject", "peer_cert_issuer"]))
"#;

#[test]
fn pika_logs_in_with_a_version_1_certificate() {
    let Some(files) = Files::new() else { return };
    let Some(python) = python("python") else {
        return;
    };
    files.version_1("localhost", "ca", EC);
    files.version_1("guest", "ca", EC);
    let (broker, [port]) = files.start([("ssl_options", "localhost")]);
    let mut pika = Command::new(python);
    pika.current_dir(&files.0);
    pika.args([
        "-c",
        PIKA_LOGIN,
        &port.to_string(),
        &broker.management_url(),
    ]);
    let (_, output) = run(files.0.path(), pika);
    assert!(output.contains("guest EXTERNAL CN=guest CN=ca"), "{output}");
}

#[test]
fn invalid_client_certificates_are_refused_with_a_readable_log_line() {
    let Some(files) = Files::new() else { return };
    for name in [
        "localhost",
        "expired",
        "early",
        "altered",
        "renamed",
        "leaf",
    ] {
        files.version_1(name, "ca", EC);
    }
    files.set_validity("expired", PAST);
    files.set_validity("early", FUTURE);
    files.edit("altered", |der| *der.last_mut().unwrap() ^= 1);
    files.edit("renamed", |der| {
        let at = der.windows(7).position(|at| at == b"renamed").unwrap();
        der[at] = b'R';
    });
    files.version_1("weak", "ca", "rsa:1024");
    files.version_1("other-ca", "other-ca", EC);
    files.version_1("stranger", "other-ca", EC);
    files.version_3("not-a-ca", "ca", "basicConstraints=CA:FALSE");
    files.version_3("expired-ca", "ca", IS_CA);
    files.set_validity("expired-ca", PAST);
    files.version_3(
        "server-ca",
        "ca",
        &format!("{IS_CA}\nextendedKeyUsage=serverAuth"),
    );
    files.version_3("upper-ca", "ca", IS_CA);
    files.version_3("lower-ca", "upper-ca", IS_CA);
    files.append_chain("lower-ca", &["upper-ca"]);
    for issuer in ["leaf", "not-a-ca", "expired-ca", "server-ca", "lower-ca"] {
        files.version_1(&format!("from-{issuer}"), issuer, EC);
        files.append_chain(&format!("from-{issuer}"), &[issuer]);
    }
    files.version_3("v3-from-leaf", "leaf", "basicConstraints=CA:FALSE");
    files.append_chain("v3-from-leaf", &["leaf"]);
    let listeners = ["ssl_options", "management.ssl"].map(|prefix| (prefix, "localhost"));
    let (broker, [amqp, http]) = files.start(listeners);
    let control = files.exchange(&local(amqp), "-tls1_3", "leaf", UNKNOWN_HEADER);
    assert!(control.starts_with("AMQP"), "{control}");
    for (name, cause) in [
        ("expired", "expired at 2021-01-01T00:00:00Z"),
        ("early", "not valid before 2048-01-01T00:00:00Z"),
        ("altered", "a signature is invalid"),
        ("renamed", "a signature is invalid"),
        ("weak", "RSA key of fewer than 2048 bits"),
        ("stranger", "not trusted"),
        ("from-leaf", "not X.509 version 3"),
        ("v3-from-leaf", "not X.509 version 3"),
        ("from-not-a-ca", "an issuer in its chain is not a CA"),
        ("from-expired-ca", "expired at 2021-01-01T00:00:00Z"),
        ("from-server-ca", "extended key usage"),
        ("from-lower-ca", "`depth`"),
    ] {
        for version in VERSIONS {
            let response = files.exchange(&local(amqp), version, name, UNKNOWN_HEADER);
            assert_eq!(response, "", "{name} {version}");
        }
        assert_eq!(
            files.exchange(&local(http), "-tls1_3", name, HTTP_REQUEST),
            ""
        );
        let subject = name.replace("renamed", "Renamed");
        wait_for_refusals(|| broker.log(), &subject, cause, 3);
    }
}

/// OpenSSL does not load a key that differs from its certificate's, so this client uses rustls.
#[test]
fn version_1_certificate_is_useless_without_its_private_key() {
    let Some(files) = Files::new() else { return };
    files.version_3("localhost", "ca", "subjectAltName=DNS:localhost");
    files.version_1("owner", "ca", EC);
    files.version_1("other", "ca", EC);
    let (broker, [port]) = files.start([("ssl_options", "localhost")]);
    let provider = web::tls_provider();
    let mut roots = RootCertStore::empty();
    roots.add(files.der("ca")).unwrap();
    for version in rustls::ALL_VERSIONS {
        for (key, accepted) in [("owner.key", true), ("other.key", false)] {
            let der = PrivateKeyDer::from_pem_file(files.path(key)).unwrap();
            let signer = provider.key_provider.load_private_key(der).unwrap();
            let identity = CertifiedKey::new(vec![files.der("owner")], signer);
            let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
            let client = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
            let mut stream = StreamOwned::new(client.unwrap(), web::connect_tcp(port));
            let sent = stream.write_all(UNKNOWN_HEADER.as_bytes());
            let received = sent.and_then(|()| stream.read_exact(&mut [0; 4]));
            assert_eq!(received.is_ok(), accepted, "{version:?} {key}");
        }
    }
    wait_for_refusals(|| broker.log(), "owner", "private key", 2);

    let (certificate, key) = (files.path("owner.pem"), files.path("other.key"));
    let settings = [
        ("listeners.ssl.default", &*local(free_port())),
        ("ssl_options.certfile", &certificate),
        ("ssl_options.keyfile", &key),
    ];
    let started = Broker::try_start_in_dir(tempfile::tempdir().unwrap(), &settings);
    let error = started.err().unwrap().stderr;
    assert!(error.contains("do not belong together"), "{error}");
}

#[test]
fn shovel_verifies_a_version_1_server_by_its_common_name() {
    let Some(files) = Files::new() else { return };
    for name in ["localhost", "guest", "expired"] {
        files.version_1(name, "ca", EC);
    }
    files.set_validity("expired", PAST);
    files.version_1("other-ca", "other-ca", EC);
    let constraint = "nameConstraints=critical,permitted;DNS:inside.test";
    files.version_3("limited-ca", "ca", &format!("{IS_CA}\n{constraint}"));
    files.version_1("outside.test", "limited-ca", EC);
    files.append_chain("outside.test", &["limited-ca"]);
    let (broker, [amqp, expired, constrained]) = files.start([
        ("ssl_options", "localhost"),
        ("management.ssl", "expired"),
        ("prometheus.ssl", "outside.test"),
    ]);
    let cases = [
        (amqp, "localhost", "ca", "running"),
        (
            amqp,
            "elsewhere",
            "ca",
            "not valid for the host name elsewhere",
        ),
        (amqp, "localhost", "other-ca", "not trusted"),
        (expired, "expired", "ca", "expired at 2021"),
        (
            constrained,
            "outside.test",
            "ca",
            "may not issue certificates for its name",
        ),
    ];
    for (number, (port, name, ca, expected)) in cases.into_iter().enumerate() {
        let (ca, own) = (files.path(ca), files.path("guest"));
        let uri = format!(
            "amqps://127.0.0.1:{port}?verify=verify_peer&server_name_indication={name}&cacertfile={ca}.pem\
             &certfile={own}.pem&keyfile={own}.key&auth_mechanism=external"
        );
        let value =
            json!({"src-uri": "amqp://", "src-queue": "from", "dest-uri": uri, "dest-queue": "to"});
        let path = format!("parameters/shovel/%2F/{number}");
        api(&broker, "PUT", &path, &json!({"value": value}));
        let status = eventually(RESPONSE_TIMEOUT, || {
            let all = api(&broker, "GET", "shovels", &Value::Null);
            let mut all = all.as_array()?.iter();
            let own = all.find(|one| one["name"].as_str() == Some(&number.to_string()))?;
            let state = own["state"].as_str().filter(|state| *state == "running");
            Some(state.or(own["reason"].as_str())?.to_owned())
        });
        assert!(status.contains(expected), "{expected}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_version_1_certificates_form_a_cluster() {
    let Some(files) = Files::new() else { return };
    let net = Net::loopback(3);
    let settings = |node| {
        let host = net.host(node);
        files.version_1(&host, "ca", EC);
        vec![
            ("leveret.cluster.tls.cacertfile", files.path("ca.pem")),
            (
                "leveret.cluster.tls.certfile",
                files.path(&format!("{host}.pem")),
            ),
            (
                "leveret.cluster.tls.keyfile",
                files.path(&format!("{host}.key")),
            ),
        ]
    };
    let spec = ClusterSpec {
        node_settings: (0..3).map(settings).collect(),
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::on(net, &spec);
    cluster.start_all();
    let connection = connect(&cluster.url(0)).await;
    let channel = channel_with_queue(&connection, "replicated", FieldTable::default()).await;
    assert!(
        publish_confirmed(&channel, "replicated", b"m")
            .await
            .unwrap()
    );

    files.version_1("expired", "ca", EC);
    files.set_validity("expired", PAST);
    let response = files.exchange(&cluster.peer_address(0), "-tls1_3", "expired", "");
    assert_eq!(response, "");
    wait_for_refusals(|| cluster.log(0), "expired", "expired at 2021", 1);
}

#[test]
fn a_migrated_queue_does_not_expire_while_the_ca_file_is_missing() {
    let Some(files) = Files::new() else { return };
    files.version_3("source", "ca", "subjectAltName=IP:127.0.0.1");
    let port = free_port().to_string();
    let source = Broker::start_with(&[
        ("management.ssl.ip", "127.0.0.1"),
        ("management.ssl.port", &port),
        ("management.ssl.certfile", &files.path("source.pem")),
        ("management.ssl.keyfile", &files.path("source.key")),
    ]);
    let mut broker = Broker::start_with(&[("cluster_name", "new")]);
    let (old, new) = (Site::of(&source), Site::of(&broker));
    old.write("PUT", "queues/%2f/jobs", &json!({"durable": true}));
    let from = format!("https://guest:guest@127.0.0.1:{port}");
    let request = json!({"from": from, "amqp": old.uri(), "cacertfile": files.path("ca.pem"), "quiet_period": 600});
    new.write("POST", "leveret/migration", &request);
    let status = || new.request("GET", "leveret/migration", "").1;
    eventually(LINK_TIMEOUT, || status().contains("bridged").then_some(()));
    broker.kill();
    std::fs::remove_file(files.path("ca.pem")).unwrap();
    broker.restart();
    eventually(LINK_TIMEOUT, || status().contains("ca.pem").then_some(()));
    let policy = json!({"pattern": "^jobs$", "definition": {"expires": 20_000}});
    new.write("PUT", "policies/%2f/expiry", &policy);
    let control = json!({"durable": true, "arguments": {"x-expires": 21_000}});
    new.write("PUT", "queues/%2f/control", &control);
    let exists = |queue: &str| new.request("GET", &format!("queues/%2f/{queue}"), "").0 != 404;
    eventually(LINK_TIMEOUT, || (!exists("control")).then_some(()));
    assert!(exists("jobs"));
}
