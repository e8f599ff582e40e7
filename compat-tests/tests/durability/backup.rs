//! Backups taken while messages move between broker sets, and the file that `leveret backup` writes.

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{Broker, binary, eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicGetOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection};
use tokio::runtime::Runtime;

use crate::common::load::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};

const MESSAGES: usize = 60;
/// More than all buffers between a broker set and the reader of a backup can hold.
const LARGE_MIB: usize = 12;

fn leveret(data: &Path) -> Command {
    let mut command = Command::new(binary());
    command.arg("--data-dir").arg(data);
    command
}

/// Restores a backup, and starts the node.
pub(crate) fn restore_and_start(backup: &[u8]) -> Broker {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    std::fs::write(&file, backup).unwrap();
    let mut restore = leveret(&dir.path().join("data"));
    let result = restore.arg("restore").arg(file).output().unwrap();
    assert!(result.status.success(), "{result:?}");
    let settings = [("consumer_disconnected_timeout", "1000")];
    Broker::try_start_in_dir(dir, &settings).unwrap_or_else(|refused| panic!("{}", refused.stderr))
}

/// Downloads a backup, and stops reading after its first `bytes` until `meanwhile` returns.
pub(crate) fn download(data: &Path, bytes: usize, meanwhile: impl FnOnce()) -> Vec<u8> {
    let mut command = leveret(data);
    let command = command.args(["backup", "-"]).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (mut output, mut backup) = (child.stdout.take().unwrap(), vec![0; bytes]);
    output.read_exact(&mut backup).unwrap();
    meanwhile();
    output.read_to_end(&mut backup).unwrap();
    assert!(child.wait().unwrap().success());
    backup
}

fn dead_letters_to(queue: &str) -> FieldTable {
    let mut arguments = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    arguments.insert("x-dead-letter-exchange".into(), text(""));
    arguments.insert("x-dead-letter-routing-key".into(), text(queue));
    arguments
}

async fn fill(channel: &Channel, queue: &str) {
    for number in 0..MESSAGES {
        assert!(
            publish_confirmed(channel, queue, &number.to_le_bytes())
                .await
                .unwrap()
        );
    }
}

/// Asserts that every message of [`fill`] is in one of these queues of the restored backup.
fn assert_complete(runtime: &Runtime, backup: &[u8], queues: &[&str]) {
    let broker = restore_and_start(backup);
    runtime.block_on(async {
        let connection = connect(broker.url()).await;
        let channel = connection.create_channel().await.unwrap();
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let mut consumers = Vec::new();
        for queue in queues {
            let consumer =
                channel.basic_consume((*queue).into(), "".into(), options, FieldTable::default());
            consumers.push(consumer.await.unwrap());
        }
        let mut deliveries = futures_util::stream::select_all(consumers);
        let mut found = BTreeSet::new();
        while found.len() < MESSAGES {
            let next = tokio::time::timeout(RESPONSE_TIMEOUT, deliveries.next()).await;
            let next =
                next.unwrap_or_else(|_| panic!("only {} of {MESSAGES} messages", found.len()));
            found.insert(next.unwrap().unwrap().data);
        }
    });
}

#[test]
fn slow_backup_keeps_dead_letters_blocks_no_client_and_survives_leader_loss() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let (runtime, mut cluster) = (Runtime::new().unwrap(), TestCluster::start());
    let connection = runtime.block_on(connect(&cluster.url(0)));
    let declare =
        |queue, arguments| runtime.block_on(channel_with_queue(&connection, queue, arguments));
    declare("dead", FieldTable::default());
    declare("large", FieldTable::default());
    let channel = declare("work", dead_letters_to("dead"));
    // Broker sets are sent in the order of their IDs, so the download pauses between the target and the source.
    for (queue, set) in [("dead", "1"), ("large", "2"), ("work", "3")] {
        eventually(RESPONSE_TIMEOUT, || {
            cluster.run_cluster_command(0, &["move", queue, set]).ok()
        });
    }
    runtime.block_on(async {
        fill(&channel, "work").await;
        for _ in 0..LARGE_MIB {
            assert!(
                publish_confirmed(&channel, "large", &vec![7; 1 << 20])
                    .await
                    .unwrap()
            );
        }
    });
    let backup = download(cluster.data_dir(0), 1 << 20, || {
        for _ in 0..MESSAGES {
            let get =
                || runtime.block_on(channel.basic_get("work".into(), BasicGetOptions::default()));
            let got = eventually(RESPONSE_TIMEOUT, || get().unwrap());
            runtime.block_on(got.reject(Default::default())).unwrap();
        }
        let dead = || runtime.block_on(depth(&cluster.url(0), "dead")) as usize;
        eventually(RESPONSE_TIMEOUT, || (dead() >= MESSAGES).then_some(()));
        assert!(
            runtime
                .block_on(publish_confirmed(&channel, "large", b""))
                .unwrap()
        );
    });
    assert_complete(&runtime, &backup, &["work", "dead"]);

    let leader = eventually(RESPONSE_TIMEOUT, || cluster.leader(3));
    let data = cluster.data_dir((leader + 1) % 3).to_owned();
    let backup = download(&data, 1 << 20, || cluster.kill(leader));
    assert_complete(&runtime, &backup, &["dead"]);
}

/// Forwards every message of `from` and counts the moves. It republishes to `to` like a shovel, or rejects the message if `to` is `None`.
async fn relay(
    connection: Arc<Connection>,
    from: &str,
    to: Option<&str>,
    moves: Arc<AtomicUsize>,
) -> lapin::Result<()> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(Default::default()).await?;
    let consumer = channel.basic_consume(
        from.into(),
        "".into(),
        Default::default(),
        FieldTable::default(),
    );
    let mut deliveries = consumer.await?;
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;
        match to {
            Some(to) => {
                while !publish_confirmed(&channel, to, &delivery.data).await? {}
                delivery.ack(Default::default()).await?
            }
            None => delivery.reject(Default::default()).await?,
        };
        moves.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn backup_contains_messages_circulating_between_broker_sets() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    const RING: [&str; 5] = ["a", "b", "c", "d", "e"];
    let runtime = Runtime::new().unwrap();
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 5,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    let connection = Arc::new(runtime.block_on(connect(&cluster.url(0))));
    let moves = Arc::<AtomicUsize>::default();
    for (at, queue) in RING.into_iter().enumerate() {
        let next = RING[(at + 1) % RING.len()];
        let channel = runtime.block_on(channel_with_queue(
            &connection,
            queue,
            dead_letters_to(next),
        ));
        let to = (at % 2 == 0).then_some(next);
        if next == RING[0] {
            runtime.block_on(fill(&channel, queue));
        }
        runtime.spawn(relay(
            Arc::clone(&connection),
            queue,
            to,
            Arc::clone(&moves),
        ));
    }
    let backups = [1, 4].map(|node| {
        let enough = moves.load(Ordering::Relaxed) + 2 * MESSAGES;
        eventually(RESPONSE_TIMEOUT, || {
            (moves.load(Ordering::Relaxed) > enough).then_some(())
        });
        download(cluster.data_dir(node), 0, || ())
    });
    drop(cluster);
    for backup in backups {
        assert_complete(&runtime, &backup, &RING);
    }
}

#[test]
fn a_backup_is_private_and_replaces_a_file_only_when_forced_and_complete() {
    if skip_on_external_broker("a backup") {
        return;
    }
    let (mut broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    let (data, file) = (broker.data_dir().join("data"), dir.path().join("backup"));
    let backup = |extra_args: &[&str]| {
        let result = leveret(&data)
            .arg("backup")
            .arg(&file)
            .args(extra_args)
            .output();
        result.unwrap()
    };
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert!(backup(&[]).status.success());
    assert_eq!((mode(&file), mode(&data)), (0o600, 0o700));

    std::fs::write(&file, "older").unwrap();
    let refused = backup(&[]);
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--force"));
    assert_eq!(std::fs::read(&file).unwrap(), b"older");

    assert!(backup(&["--force"]).status.success());
    let good = std::fs::read(&file).unwrap();
    assert!(good.starts_with(b"LVRTSAVE"));
    broker.kill();
    assert!(!backup(&["--force"]).status.success());
    assert_eq!(std::fs::read(&file).unwrap(), good);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}
