//! A complete node inside the test process, on free loopback ports and with a temporary data directory.
//!
//! Tests of the core and the HTTP APIs use it to act as clients while they inspect internal state. Tests with signals or kills are in
//! `compat-tests`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Running;
use super::identity::DataDirectory;
use crate::config::{Sources, load};
use leveret_base::ClusterLevel;
use leveret_core::Broker;
use leveret_management::control::{ControlSocket, ProcessInfo};

/// An in-process node for tests.
pub struct TestNode {
    running: Running,
    directory: PathBuf,
    name: Option<&'static str>,
}

impl TestNode {
    /// Starts a node with these configuration lines, and waits until it is at the newest feature level.
    pub async fn start(settings: &[(&str, &str)]) -> Self {
        Self::start_named(None, settings).await
    }

    /// Like [`Self::start`], with a node name. The members of a cluster need different names.
    pub async fn start_named(name: Option<&'static str>, settings: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap().keep();
        let (file, data_dir) = (directory.join("stage.conf"), directory.join("data"));
        let lines: Vec<_> = settings
            .iter()
            .map(|(key, value)| format!("{key} = {value}"))
            .collect();
        std::fs::write(&file, lines.join("\n")).unwrap();
        std::fs::create_dir(&data_dir).unwrap();
        Self::start_in(directory, name).await
    }

    /// Stops the node, and starts it again with its data.
    pub async fn restart(self) -> Self {
        self.running.stop().await;
        Self::start_in(self.directory, self.name).await
    }

    async fn start_in(directory: PathBuf, name: Option<&'static str>) -> Self {
        let (file, data_dir) = (directory.join("stage.conf"), directory.join("data"));
        // Point to an empty directory, so that the host's own configuration files are not read.
        let env = |variable: &str| match variable {
            "RABBITMQ_CONFIG_FILES" => Some(data_dir.display().to_string()),
            "RABBITMQ_NODENAME" => name.map(str::to_owned),
            _ => None,
        };
        let sources = Sources {
            file: Some(file),
            data_dir: Some(data_dir.clone()),
            listen: Vec::new(),
            management: None,
            http: None,
            prometheus: None,
            log_level: None,
            env: &env,
        };
        let mut config = load(&sources).unwrap().config;
        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        config.listeners = vec![free];
        [config.management, config.prometheus, config.http] = [[Some(free), None]; 3];
        let locked_dir = DataDirectory::take(&data_dir, Duration::ZERO).unwrap();
        let about = ProcessInfo {
            data_dir,
            ..ProcessInfo::default()
        };
        let (control, _orders) = ControlSocket::new(about, Arc::default());
        let running = Running::start(config, control, locked_dir).await.unwrap();
        let topology = running.cluster.topology();
        let mut changes = topology.changes();
        while topology.read(|topology| topology.level()) < ClusterLevel::NEWEST {
            changes.changed().await.unwrap();
        }
        Self {
            running,
            directory,
            name,
        }
    }

    /// Returns the state that the node's connections share.
    pub fn node(&self) -> &Arc<Broker> {
        &self.running.node
    }

    /// Returns the listener address for `amqp`, `http`, `http/queues` or `http/prometheus`.
    pub fn address(&self, protocol: &str) -> SocketAddr {
        let mut listeners = self.running.listeners.iter();
        listeners
            .find(|one| one.protocol == protocol)
            .unwrap()
            .address
    }

    /// Opens a `lapin` connection as `guest`.
    pub async fn connect(&self) -> lapin::Result<lapin::Connection> {
        let url = format!("amqp://guest:guest@{}/%2f", self.address("amqp"));
        lapin::Connection::connect(&url, lapin::ConnectionProperties::default()).await
    }

    /// Sends a management API request as `guest`. Returns the status, and the JSON body or null.
    pub async fn api(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let body = body.to_string();
        let head = "Authorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\nContent-Type: application/json";
        let request = format!(
            "{method} /api{path} HTTP/1.0\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut socket = TcpStream::connect(self.address("http")).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(body).unwrap_or_default())
    }

    /// Stops the node and removes its directory. A failed test leaves the directory behind, because a running node that lost it would exit
    /// the process.
    pub async fn stop(self) {
        self.running.stop().await;
        std::fs::remove_dir_all(self.directory).unwrap();
    }
}

/// Waits for a condition. The caller sets the deadline.
pub(crate) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}
