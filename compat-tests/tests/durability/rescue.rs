//! Disaster recovery. If two of three nodes lose their disks, `leveret rescue` lets the third continue alone with all its data. A cluster
//! node with corrupt files is rebuilt from its peers, while a single node is rescued by discarding the corrupt data.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::common::load::depth;
use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{Broker, binary, eventually, skip_on_external_broker};
use lapin::options::{BasicGetOptions, BasicPublishOptions};
use lapin::types::FieldTable;

const QUEUES: usize = 6;
const MESSAGES: usize = 20;

fn rescue(data: &Path, flags: &[&str]) -> Output {
    let mut command = Command::new(binary());
    let command = command
        .arg("--data-dir")
        .arg(data)
        .arg("rescue")
        .args(flags);
    command.output().expect("the binary runs")
}

fn rescue_with_secret(cluster: &TestCluster, data: &Path) -> Output {
    let config = cluster.dir().join("rescue.conf");
    std::fs::write(
        &config,
        format!(
            "leveret.cluster.secret = {}\n",
            ClusterSpec::default().secret
        ),
    )
    .unwrap();
    rescue(
        data,
        &["--force-new-cluster", "--config", config.to_str().unwrap()],
    )
}

async fn fill(url: &str) {
    let connection = connect(url).await;
    for queue in 0..QUEUES {
        let queue = format!("rescued {queue}");
        let channel = channel_with_queue(&connection, &queue, FieldTable::default()).await;
        for number in 0..MESSAGES {
            let (options, body) = (BasicPublishOptions::default(), number.to_string());
            let name = queue.as_str().into();
            let sent =
                channel.basic_publish("".into(), name, options, body.as_bytes(), persistent());
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        }
    }
}

async fn assert_messages(url: &str) {
    let connection = connect(url).await;
    for queue in 0..QUEUES {
        let queue = format!("rescued {queue}");
        let channel = channel_with_queue(&connection, &queue, FieldTable::default()).await;
        for number in 0..MESSAGES {
            let options = BasicGetOptions { no_ack: true };
            let got = channel.basic_get(queue.as_str().into(), options).await;
            let got = got.unwrap().expect("a message");
            assert_eq!(got.data, number.to_string().as_bytes(), "{queue}");
        }
    }
}

#[test]
fn rescued_survivor_of_three_nodes_keeps_all_messages() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = TestCluster::start();
    runtime.block_on(fill(&cluster.url(0)));
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    let data = cluster.data_dir(2).to_owned();
    assert!(
        !rescue(&data, &["--force-new-cluster"]).status.success(),
        "rescue must refuse a running node"
    );
    cluster.kill(2);
    cluster.reap(2);
    let refused = rescue_with_secret(&cluster, &data);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("is running"),
        "{refused:?}"
    );
    for node in 0..2 {
        cluster.kill(node);
        cluster.reap(node);
        std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
    }
    assert!(
        !rescue(&data, &[]).status.success(),
        "rescue requires a confirmation flag"
    );
    let done = rescue(&data, &["--force-new-cluster"]);
    assert!(done.status.success(), "{done:?}");
    cluster.spawn(2);
    cluster.wait_ready(2);
    runtime.block_on(assert_messages(&cluster.url(2)));
    for node in 0..2 {
        let name = cluster.name(node).to_owned();
        cluster.run_cluster_command(2, &["forget", &name]).unwrap();
    }
    eventually(RESPONSE_TIMEOUT, || {
        let status = cluster.run_cluster_command(2, &["status"]).ok()?;
        // The controller's decisions still name the nodes that it has removed.
        let status = status.split("Recent decisions").next()?;
        let gone = (0..2).all(|node| !status.contains(cluster.name(node)));
        gone.then_some(())
    });
}

/// Flips a bit in the middle of the data in a broker set's newest segment.
fn damage(set: &Path) {
    let files = std::fs::read_dir(set).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let segments = files.filter(|path| path.extension().is_some_and(|kind| kind == "seg"));
    let newest = segments.max().expect("a segment");
    let mut bytes = std::fs::read(&newest).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[4096 + (used - 4096) / 2] ^= 4;
    std::fs::write(newest, bytes).unwrap();
}

#[test]
fn node_with_corrupt_newest_segments_is_rebuilt_from_its_peers() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = TestCluster::start();
    runtime.block_on(fill(&cluster.url(0)));
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    let sets = cluster.broker_sets().len() + 1;
    cluster.kill(2);
    for set in std::fs::read_dir(cluster.data_dir(2).join("sets")).unwrap() {
        damage(&set.unwrap().path());
    }
    cluster.spawn(2);
    cluster.wait_ready(2);
    eventually(RESPONSE_TIMEOUT, || {
        let healed = "the damaged replica was rebuilt from its peers";
        (cluster.log(2).matches(healed).count() == sets).then_some(())
    });
    // With another node down, the rebuilt one is needed for every quorum.
    cluster.kill(0);
    runtime.block_on(assert_messages(&cluster.url(2)));
}

#[test]
fn single_node_is_rescued_by_discarding_corrupt_data() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut broker = Broker::start();
    runtime.block_on(fill(broker.url()));
    broker.kill();
    let data = broker.data_dir().join("data");
    damage(&data.join("sets/1"));
    let refused = broker.try_restart().unwrap_err();
    assert!(
        refused
            .stderr
            .contains("leveret rescue --discard-corrupt-data"),
        "{}",
        refused.stderr
    );
    let done = rescue(&data, &["--discard-corrupt-data"]);
    let output = String::from_utf8_lossy(&done.stdout).into_owned();
    assert!(
        done.status.success() && output.contains("and all later records"),
        "{done:?}"
    );
    broker.restart();
    runtime.block_on(async {
        let connection = connect(broker.url()).await;
        let queue = "rescued 0";
        let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
        let got = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true });
        assert_eq!(got.await.unwrap().expect("the first message").data, b"0");
    });
    let again = rescue(&data, &["--discard-corrupt-data"]);
    assert!(!again.status.success(), "rescue must refuse a running node");
}

#[test]
fn single_node_loses_only_the_messages_of_a_corrupt_index_page() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    const BACKLOG: u32 = 10_000;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut broker = Broker::start();
    runtime.block_on(async {
        fill(broker.url()).await;
        let connection = connect(broker.url()).await;
        let channel = channel_with_queue(&connection, "paged", FieldTable::default()).await;
        let mut confirms = Vec::new();
        for number in 0..BACKLOG as usize {
            // Messages of different sizes do not share a run.
            let (options, body) = (BasicPublishOptions::default(), &b"ab"[number % 2..]);
            confirms.push(
                channel
                    .basic_publish("".into(), "paged".into(), options, body, persistent())
                    .await
                    .unwrap(),
            );
        }
        for confirm in confirms {
            assert!(confirm.await.unwrap().is_ack());
        }
    });
    broker.stop();
    let data = broker.data_dir().join("data");
    for set in std::fs::read_dir(data.join("sets")).unwrap() {
        for page in std::fs::read_dir(set.unwrap().path().join("pages"))
            .into_iter()
            .flatten()
        {
            std::fs::write(page.unwrap().path(), "corrupt").unwrap();
        }
    }
    let output = || String::from_utf8(rescue(&data, &["--discard-corrupt-data"]).stdout).unwrap();
    let first = output();
    assert!(
        first.contains("given up: 4096 messages of queue 'paged'"),
        "{first}"
    );
    assert_eq!(output(), "Nothing is damaged.\n");
    broker.restart();
    runtime.block_on(async {
        assert_messages(broker.url()).await;
        assert_eq!(depth(broker.url(), "paged").await, BACKLOG - 4096);
    });
}

/// Publishes increasing numbers until `stop` is set, and counts the confirms in `confirmed`.
async fn publish_until_stopped(url: String, confirmed: Arc<AtomicUsize>, stop: Arc<AtomicBool>) {
    let connection = connect(&url).await;
    let channel = channel_with_queue(&connection, "busy", FieldTable::default()).await;
    while !stop.load(Ordering::Acquire) {
        let body = confirmed.load(Ordering::Acquire).to_string();
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish(
            "".into(),
            "busy".into(),
            options,
            body.as_bytes(),
            persistent(),
        );
        assert!(sent.await.unwrap().await.unwrap().is_ack());
        confirmed.fetch_add(1, Ordering::AcqRel);
    }
}

#[test]
fn backup_of_a_busy_cluster_is_restored_as_a_new_cluster() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = TestCluster::start();
    runtime.block_on(fill(&cluster.url(0)));
    let (confirmed, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
    let publisher =
        publish_until_stopped(cluster.url(2), Arc::clone(&confirmed), Arc::clone(&stop));
    let publisher = runtime.spawn(publisher);
    eventually(RESPONSE_TIMEOUT, || {
        (confirmed.load(Ordering::Acquire) > 100).then_some(())
    });
    let before = confirmed.load(Ordering::Acquire);
    let file = cluster.dir().join("all.backup");
    let file = file.to_str().unwrap();
    cluster
        .run_tool(1, &format!("leveret backup {file}"))
        .unwrap();
    stop.store(true, Ordering::Release);
    runtime.block_on(publisher).unwrap();

    // The original cluster keeps running, with the same secret.
    let mut other = TestCluster::new(&ClusterSpec::default());
    let cut = format!("{file}.cut");
    let bytes = std::fs::read(file).unwrap();
    std::fs::write(&cut, &bytes[..bytes.len() - 1]).unwrap();
    let refused = other
        .run_tool(0, &format!("leveret restore {cut}"))
        .unwrap_err();
    assert!(refused.contains("truncated or damaged"), "{refused}");
    let restore = format!("leveret restore {file}");
    other.run_tool(0, &restore).unwrap();
    let refused = other.run_tool(0, &restore).unwrap_err();
    assert!(refused.contains("belongs to a node"), "{refused}");
    other.start_all();
    other.wait_balanced();
    runtime.block_on(assert_messages(&other.url(1)));
    let busy = runtime.block_on(async {
        let connection = connect(&other.url(2)).await;
        let channel = channel_with_queue(&connection, "busy", FieldTable::default()).await;
        let mut count = 0;
        let options = BasicGetOptions { no_ack: true };
        while let Some(got) = channel.basic_get("busy".into(), options).await.unwrap() {
            assert_eq!(got.data, count.to_string().as_bytes());
            count += 1;
        }
        count
    });
    assert!(busy >= before, "{busy} of {before}");
    let status = other.run_cluster_command(0, &["status"]).unwrap();
    let has_old_members = (0..3).any(|node| status.contains(cluster.name(node)));
    assert!(!has_old_members, "{status}");
    runtime.block_on(assert_messages(&cluster.url(0)));
}

fn copy(from: &Path, to: &Path) {
    let done = Command::new("cp").args(["-r"]).args([from, to]).status();
    assert!(done.unwrap().success());
}

#[test]
fn outdated_data_directory_is_detected_and_rebuilt_from_peers() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = TestCluster::start();
    let (data, old) = (
        cluster.data_dir(2).to_owned(),
        cluster.dir().join("last night"),
    );
    cluster.terminate(2);
    cluster.wait_for_clean_exit(2);
    copy(&data, &old);
    cluster.spawn(2);
    cluster.wait_ready(2);
    runtime.block_on(fill(&cluster.url(0)));
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    // The hard case: for a broker set that it leads, no other node tracks how much of the log it has.
    eventually(RESPONSE_TIMEOUT, || {
        (!cluster.led_by(2).is_empty()).then_some(())
    });
    cluster.kill(2);
    std::fs::remove_dir_all(&data).unwrap();
    copy(&old, &data);
    cluster.spawn(2);
    cluster.wait_ready(2);
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    let log = cluster.log(2);
    assert!(log.contains("is an older copy"), "{log}");
    eventually(RESPONSE_TIMEOUT, || {
        let log = cluster.log(2);
        let rebuilt = log.matches("was rebuilt from its peers").count();
        (rebuilt == cluster.broker_sets().len() + 1).then_some(())
    });
    // It votes again: with one other node it forms a quorum, and it has every confirmed message.
    cluster.kill(0);
    runtime.block_on(assert_messages(&cluster.url(2)));
}
