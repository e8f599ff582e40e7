//! A node inside a test's own process: whole, on free ports of the loopback interface, with its data in a temporary folder.
//!
//! For tests of `broker` and `http`, which may speak to it as clients and look inside at the same time. Not here: signals, kills,
//! several nodes (`compat-tests`).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Running;
use super::identity::Folder;
use crate::config::{Sources, load};
use leveret_base::ClusterLevel;
use leveret_core::Node;
use leveret_management::control::{About, Control};

/// See the module's head.
pub struct Stage {
    running: Running,
    folder: PathBuf,
}

impl Stage {
    /// With these lines in its configuration file; returns when it knows all that this release does.
    pub async fn start(settings: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let (file, data_dir) = (folder.join("stage.conf"), folder.join("data"));
        let lines: Vec<_> = settings
            .iter()
            .map(|(key, value)| format!("{key} = {value}"))
            .collect();
        std::fs::write(&file, lines.join("\n")).unwrap();
        std::fs::create_dir(&data_dir).unwrap();
        // An empty folder, so that the machine's own files are not read.
        let env =
            |name: &str| (name == "RABBITMQ_CONFIG_FILES").then(|| data_dir.display().to_string());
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
        let taken = Folder::take(&data_dir, Duration::ZERO).unwrap();
        let about = About {
            data_dir,
            ..About::default()
        };
        let (control, _orders) = Control::new(about, Arc::default());
        let running = Running::start(config, control, taken).await.unwrap();
        let topology = &running.cluster.topology;
        let mut changes = topology.changes();
        while topology.read(|topology| topology.level()) < ClusterLevel::NEWEST {
            changes.changed().await.unwrap();
        }
        Self { running, folder }
    }

    /// What its connections share.
    pub fn node(&self) -> &Arc<Node> {
        &self.running.node
    }

    /// Where it listens for `amqp`, `http`, `http/queues` or `http/prometheus`.
    pub fn address(&self, protocol: &str) -> SocketAddr {
        let mut listeners = self.running.listeners.iter();
        listeners
            .find(|one| one.protocol == protocol)
            .unwrap()
            .address
    }

    /// A stock client's connection, as `guest`.
    pub async fn connect(&self) -> lapin::Result<lapin::Connection> {
        let url = format!("amqp://guest:guest@{}/%2f", self.address("amqp"));
        lapin::Connection::connect(&url, lapin::ConnectionProperties::default()).await
    }

    /// Asks the management API, as `guest`: the status, and the body or null.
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

    /// Stops it and removes its folder. That of a test that fails stays: a node that loses it would end the process.
    pub async fn stop(self) {
        self.running.stop().await;
        std::fs::remove_dir_all(self.folder).unwrap();
    }
}
