//! A program that starts a node from Rust. It uses the names of 0.2.0, and must keep compiling unchanged.
#![expect(deprecated, reason = "the old names are under test")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use leveret::cluster::{Patience, Standing};
use leveret::config::{Config, Door, Loaded, LogLevel, Problems, Sources, Threshold, load};
use leveret::http::Tail;
use leveret::http::control::{About, Control};
use leveret::node::identity::Folder;
use leveret::node::{NodeError, Running};

#[tokio::test(flavor = "multi_thread")]
async fn a_program_written_for_0_2_0_starts_and_stops_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("data");
    std::fs::create_dir(&data_dir).unwrap();
    // An empty directory, so that the host's configuration files are not read.
    let env =
        |name: &str| (name == "RABBITMQ_CONFIG_FILES").then(|| data_dir.display().to_string());
    let management: Option<Door> = None;
    let loaded: Result<Loaded, Problems> = load(&Sources {
        file: None,
        data_dir: Some(data_dir.clone()),
        listen: Vec::new(),
        management,
        http: None,
        prometheus: None,
        log_level: Some(LogLevel::Error),
        env: &env,
    });
    let mut config: Config = loaded.unwrap().config;
    config.listeners = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
    [config.management, config.prometheus, config.http] = [[None, None]; 3];
    config.disk_free_limit = Threshold::Absolute(1);
    config.patience = Patience::default();
    config.session.heartbeat_s = 30;
    config.cluster = leveret::config::cluster::Cluster::default();

    let folder = Folder::take(&data_dir, Duration::ZERO).unwrap();
    let about = About {
        data_dir: data_dir.clone(),
        ..About::default()
    };
    let (control, _orders) = Control::new(about, Arc::new(Tail::default()));
    let started: Result<Running, NodeError> = Running::start(config.clone(), control, folder).await;
    let running = started.unwrap();
    tokio::time::timeout(Duration::from_secs(60), running.answers())
        .await
        .unwrap();
    let _standing: Standing = running.standing();
    running.reload(&config);
    running.limit(config.watermarks());
    running.stop().await;

    assert!(data_dir.join("node.meta").is_file());
}
