//! The node that a stock client's suite runs against: a single node, a follower in a cluster of three, or an access node beside three
//! storage nodes.
//!
//! Each suite must pass in every setup, and a suite in another language must be able to restart its node. [`TestNode`] starts the nodes and
//! describes them in the suite's environment:
//!
//! | Variable | Meaning |
//! | --- | --- |
//! | `BROKER_URL` | AMQP URL, user `guest`, vhost `/` |
//! | `BROKER_HOST`, `BROKER_PORT` | its host and port |
//! | `BROKER_TLS_PORT` | AMQP over TLS, at 127.0.0.1; empty with an external broker, like the next |
//! | `BROKER_CERTIFICATES` | a directory with `ca.pem`, and `.pem` and `.key` files for clients `client`, `nobody` and `stranger` |
//! | `BROKER_MANAGEMENT_URL`, `BROKER_METRICS_URL` | without user and path |
//! | `BROKER_HTTP_URL` | the HTTP queue APIs |
//! | `BROKER_HTTP_TLS_PORT` | the same over TLS, at 127.0.0.1 |
//! | `BROKER_MAIL_PORT` | the port at 127.0.0.1 to which topics send e-mail; a suite may listen on it |
//! | `BROKER_CONTROL` | `host:port` of the control server; empty with an external broker |
//! | `BROKER_NODES` | 1, 3 or 4 |
//! | `BROKER_IS_OURS` | empty with an external broker |
//!
//! The control server takes one line per connection, one command at a time. `restart` stops the client's node gracefully and starts it
//! again, and `kill` does so with SIGKILL. It responds `ok` when the node accepts clients.
//!
//! In a cluster of three, the client's node leads one of the three broker sets, but not the topology. All declarations, and two queues in three,
//! therefore go through a leader on another node. In a cluster of four, it has no replica of any broker set.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::cluster::{ACCESS_NODE, ClusterSpec, TestCluster};
use crate::{
    Broker, Certificates, Settings, env_number, eventually, external_broker_url, free_port,
};

enum Nodes {
    One(Box<Broker>),
    Cluster { cluster: TestCluster, client: usize },
}

/// The node that a client suite connects to, with its cluster, certificates and control server.
pub struct TestNode {
    nodes: Arc<Mutex<Nodes>>,
    control: Option<ControlServer>,
    environment: Vec<(&'static str, String)>,
    node_count: u64,
    _certificates: Certificates,
}

impl TestNode {
    /// Starts `COMPAT_NODES` nodes; one by default.
    #[must_use]
    pub fn start(settings: Settings<'_>) -> Self {
        Self::with_nodes(env_number("COMPAT_NODES", 1), settings)
    }

    /// Starts one node, three, or three and an access node.
    ///
    /// # Panics
    /// With any other count, or if a node does not become ready.
    #[must_use]
    pub fn with_nodes(node_count: u64, settings: Settings<'_>) -> Self {
        assert!(
            matches!(node_count, 1 | 3 | 4),
            "one node, three or four, not {node_count}"
        );
        let certificates = Certificates::new();
        certificates.client("client");
        certificates.client("nobody");
        certificates.untrusted_client("stranger");
        let mut all = certificates.settings("ssl_options");
        all.extend(certificates.settings("leveret.http.ssl"));
        let authority = certificates.path("ca.pem").display().to_string();
        all.push(("leveret.http.push.cacertfile".to_owned(), authority));
        // On a busy host, the first TLS handshake of a JVM takes longer than the default of 5 seconds.
        all.push(("ssl_handshake_timeout".to_owned(), "60000".to_owned()));
        // Topics may push only to the suites' listeners on 127.0.0.1.
        all.extend(
            [("listed", "127.0.0.1"), ("only_listed", "true")]
                .map(|(key, value)| (format!("leveret.http.push.{key}"), value.to_owned())),
        );
        let mail = free_port().to_string();
        all.push((
            "leveret.smtp.url".to_owned(),
            format!("smtp://127.0.0.1:{mail}"),
        ));
        all.extend(
            settings
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
        let all = all
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        let tls_ports: Vec<[String; 2]> = (0..node_count)
            .map(|_| [free_port(), free_port()].map(|port| port.to_string()))
            .collect();
        let address = |[amqp, http]: &[String; 2]| {
            vec![
                ("listeners.ssl.1", format!("127.0.0.1:{amqp}")),
                ("leveret.http.ssl.ip", "127.0.0.1".to_owned()),
                ("leveret.http.ssl.port", http.clone()),
            ]
        };
        if node_count == 1 || external_broker_url().is_some() {
            let listeners = address(&tls_ports[0]);
            let listeners = listeners.iter().map(|(key, value)| (*key, value.as_str()));
            let broker = Broker::start_with(&all.chain(listeners).collect::<Vec<_>>());
            let (management, metrics) = (broker.management_url(), broker.metrics_url());
            let http = broker.http_url();
            let url = broker.url().to_owned();
            let nodes = Nodes::One(Box::new(broker));
            return Self::new(
                nodes,
                1,
                &url,
                [management, metrics, http, mail],
                &tls_ports[0],
                certificates,
            );
        }
        let spec = ClusterSpec {
            settings: all.map(|(key, value)| (key, value.to_owned())).collect(),
            node_settings: tls_ports.iter().map(address).collect(),
            ..ClusterSpec::default()
        };
        let (cluster, client) = if node_count == 4 {
            (TestCluster::start_with_access_node(spec), ACCESS_NODE)
        } else {
            let mut cluster = TestCluster::new(&spec);
            cluster.start_all();
            cluster.wait_balanced();
            let leader = eventually(Duration::from_secs(60), || cluster.leader(0));
            (cluster, (leader + 1) % 3)
        };
        let url = cluster.url(client);
        let management = format!("http://{}", cluster.management_address(client));
        let metrics = format!("http://{}/metrics", cluster.metrics_address(client));
        let http = format!("http://{}", cluster.http_address(client));
        let endpoints = [management, metrics, http, mail];
        let nodes = Nodes::Cluster { cluster, client };
        Self::new(
            nodes,
            node_count,
            &url,
            endpoints,
            &tls_ports[client],
            certificates,
        )
    }

    fn new(
        nodes: Nodes,
        node_count: u64,
        url: &str,
        [management, metrics, http, mail]: [String; 4],
        [tls_port, http_tls_port]: &[String; 2],
        certificates: Certificates,
    ) -> Self {
        let nodes = Arc::new(Mutex::new(nodes));
        let ours = external_broker_url().is_none();
        let if_ours = |text: String| if ours { text } else { String::new() };
        let port_of = |port: &String| if_ours(port.clone());
        let control = ours.then(|| ControlServer::new(Arc::clone(&nodes)));
        let address = control.as_ref().map(|control| control.address.to_string());
        let authority = url.rsplit('@').next().unwrap_or(url);
        let authority = authority.split('/').next().unwrap_or(authority);
        let (host, port) = authority.split_once(':').unwrap_or((authority, "5672"));
        let environment = vec![
            ("BROKER_URL", url.to_owned()),
            ("BROKER_HOST", host.to_owned()),
            ("BROKER_PORT", port.to_owned()),
            ("BROKER_TLS_PORT", port_of(tls_port)),
            ("BROKER_HTTP_TLS_PORT", port_of(http_tls_port)),
            (
                "BROKER_CERTIFICATES",
                if_ours(certificates.dir().display().to_string()),
            ),
            ("BROKER_MANAGEMENT_URL", management),
            ("BROKER_METRICS_URL", metrics),
            ("BROKER_HTTP_URL", if_ours(http)),
            ("BROKER_MAIL_PORT", if_ours(mail)),
            ("BROKER_CONTROL", address.unwrap_or_default()),
            ("BROKER_NODES", node_count.to_string()),
            ("BROKER_IS_OURS", if ours { "1" } else { "" }.to_owned()),
        ];
        Self {
            nodes,
            control,
            environment,
            node_count,
            _certificates: certificates,
        }
    }

    /// The number of nodes.
    #[must_use]
    pub const fn node_count(&self) -> u64 {
        self.node_count
    }

    /// The AMQP URL of the client's node.
    #[must_use]
    pub fn url(&self) -> &str {
        let url = self
            .environment
            .iter()
            .find(|(key, _)| *key == "BROKER_URL");
        url.map_or("", |(_, url)| url)
    }

    /// Adds the `BROKER_*` variables to a suite's command.
    pub fn set_environment(&self, command: &mut Command) {
        for (key, value) in &self.environment {
            command.env(key, value);
        }
    }

    /// Prints the log of a single node now, rather than when the test ends.
    pub fn print_log(&self) {
        if let Ok(Nodes::One(broker)) = self.nodes.lock().as_deref() {
            broker.print_log();
        }
    }

    /// Stops the client's node gracefully and starts it again.
    pub fn restart(&self) {
        run_command(&self.nodes, "restart");
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // The control thread must release the nodes before they are dropped here, so that a failing test prints their logs.
        drop(self.control.take());
    }
}

/// The thread that takes commands from suites in other languages.
struct ControlServer {
    address: SocketAddr,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ControlServer {
    fn new(nodes: Arc<Mutex<Nodes>>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
        let address = listener.local_addr().expect("an address");
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = Arc::clone(&stop);
        let serve = move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if stopping.load(Ordering::Acquire) {
                    return;
                }
                // A suite that disconnects during a command fails on its own.
                drop(handle_command(&stream, &nodes));
            }
        };
        Self {
            address,
            stop,
            thread: Some(std::thread::spawn(serve)),
        }
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // Only to wake the thread up.
        drop(TcpStream::connect(self.address));
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, its suite got no response and has failed already.
            drop(thread.join());
        }
    }
}

fn handle_command(mut stream: &TcpStream, nodes: &Mutex<Nodes>) -> std::io::Result<()> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let known = run_command(nodes, line.trim());
    stream.write_all(if known { b"ok\n" } else { b"unknown\n" })
}

fn run_command(nodes: &Mutex<Nodes>, command: &str) -> bool {
    let mut nodes = nodes.lock().unwrap_or_else(PoisonError::into_inner);
    match (command, &mut *nodes) {
        ("restart", Nodes::One(broker)) => {
            broker.stop();
            broker.restart();
        }
        ("kill", Nodes::One(broker)) => broker.restart(),
        ("restart", Nodes::Cluster { cluster, client }) => {
            cluster.terminate(*client);
            cluster.wait_for_clean_exit(*client);
            cluster.start_all();
        }
        ("kill", Nodes::Cluster { cluster, client }) => {
            cluster.kill(*client);
            cluster.start_all();
        }
        _ => return false,
    }
    true
}
