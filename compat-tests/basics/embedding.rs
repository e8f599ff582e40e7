//! The example of `docs/contributing/embedding.md`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use compat_tests::amqp::{channel_with_queue, connect, publish_confirmed};
use leveret::config::{Config, Threshold};
use leveret::http::control::{ControlSocket, ProcessInfo};
use leveret::node::Running;
use leveret::node::identity::DataDirectory;

#[tokio::test(flavor = "multi_thread")]
async fn a_program_starts_a_node_that_confirms_a_message() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("data");
    let address = SocketAddr::from(([127, 0, 0, 1], compat_tests::free_port()));
    let config = Config {
        data_dir: data_dir.clone(),
        listeners: vec![address],
        management: [None, None],
        prometheus: [None, None],
        http: [None, None],
        disk_free_limit: Threshold::Absolute(1),
        ..Config::default()
    };
    let locked = DataDirectory::take(&data_dir, Duration::ZERO).unwrap();
    let process = ProcessInfo {
        data_dir,
        ..ProcessInfo::default()
    };
    let (control, _requests) = ControlSocket::new(process, Arc::default());
    let running = Running::start(config, control, locked).await.unwrap();

    let connection = connect(&format!("amqp://{address}")).await;
    let channel = channel_with_queue(&connection, "orders", Default::default()).await;
    assert!(
        publish_confirmed(&channel, "orders", b"first")
            .await
            .unwrap()
    );

    running.stop().await;
}
