//! Two nodes of three lose their disks: the third goes on alone, by command, with all that it had. One of three whose files are
//! damaged has them from the others; a lone node goes on, by command, without what was damaged.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::common::{PATIENCE, connect, declared, persistent};
use compat_tests::cluster::{Shape, TestCluster};
use compat_tests::{Broker, binary, eventually, skipped_on_foreign};
use lapin::options::{BasicGetOptions, BasicPublishOptions};
use lapin::types::FieldTable;

const QUEUES: usize = 6;
const MESSAGES: usize = 20;

fn rescue(data: &Path, sure: &[&str]) -> Output {
    let mut command = Command::new(binary());
    let command = command.arg("--data-dir").arg(data).arg("rescue").args(sure);
    command.output().expect("the binary runs")
}

async fn fill(url: &str) {
    let connection = connect(url).await;
    for queue in 0..QUEUES {
        let queue = format!("rescued {queue}");
        let channel = declared(&connection, &queue, FieldTable::default()).await;
        for number in 0..MESSAGES {
            let (options, body) = (BasicPublishOptions::default(), number.to_string());
            let name = queue.as_str().into();
            let sent =
                channel.basic_publish("".into(), name, options, body.as_bytes(), persistent());
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        }
    }
}

async fn check(url: &str) {
    let connection = connect(url).await;
    for queue in 0..QUEUES {
        let queue = format!("rescued {queue}");
        let channel = declared(&connection, &queue, FieldTable::default()).await;
        for number in 0..MESSAGES {
            let options = BasicGetOptions { no_ack: true };
            let got = channel.basic_get(queue.as_str().into(), options).await;
            let got = got.unwrap().expect("a message");
            assert_eq!(got.data, number.to_string().as_bytes(), "{queue}");
        }
    }
}

#[test]
fn one_survivor_of_three_serves_all_that_it_had() {
    if skipped_on_foreign("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = TestCluster::start();
    runtime.block_on(fill(&cluster.url(0)));
    cluster.caught_up(PATIENCE);
    let data = cluster.data_dir(2).to_owned();
    assert!(
        !rescue(&data, &["--others-are-lost"]).status.success(),
        "it runs"
    );
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..2 {
        std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
    }
    assert!(!rescue(&data, &[]).status.success(), "it must be said");
    let done = rescue(&data, &["--others-are-lost"]);
    assert!(done.status.success(), "{done:?}");
    cluster.spawn(2);
    cluster.ready(2);
    runtime.block_on(check(&cluster.url(2)));
    for node in 0..2 {
        let name = cluster.name(node).to_owned();
        cluster.operate(2, &["forget", &name]).unwrap();
    }
    eventually(PATIENCE, || {
        let status = cluster.operate(2, &["status"]).ok()?;
        let gone = (0..2).all(|node| !status.contains(cluster.name(node)));
        gone.then_some(())
    });
}

/// Flips a bit in the middle of what the newest segment of a set holds.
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
fn one_of_three_has_its_damaged_newest_segments_from_the_others() {
    if skipped_on_foreign("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = TestCluster::start();
    runtime.block_on(fill(&cluster.url(0)));
    cluster.caught_up(PATIENCE);
    let sets = cluster.broker_sets().len() + 1;
    cluster.kill(2);
    for set in std::fs::read_dir(cluster.data_dir(2).join("sets")).unwrap() {
        damage(&set.unwrap().path());
    }
    cluster.spawn(2);
    cluster.ready(2);
    eventually(PATIENCE, || {
        let healed = "the damaged replica was rebuilt from its peers";
        (cluster.log(2).matches(healed).count() == sets).then_some(())
    });
    // With another node gone, the healed one is needed for every majority.
    cluster.kill(0);
    runtime.block_on(check(&cluster.url(2)));
}

#[test]
fn a_lone_node_goes_on_without_what_was_damaged() {
    if skipped_on_foreign("damaging the data folder") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut broker = Broker::start();
    runtime.block_on(fill(broker.url()));
    broker.kill_dash_nine();
    let data = broker.data_dir().join("data");
    damage(&data.join("sets/1"));
    let refused = broker.try_restart().unwrap_err();
    assert!(
        refused.stderr.contains("leveret rescue --damage-is-lost"),
        "{}",
        refused.stderr
    );
    let done = rescue(&data, &["--damage-is-lost"]);
    let said = String::from_utf8_lossy(&done.stdout).into_owned();
    assert!(
        done.status.success() && said.contains("given up"),
        "{done:?}"
    );
    broker.restart();
    runtime.block_on(async {
        let connection = connect(broker.url()).await;
        let queue = "rescued 0";
        let channel = declared(&connection, queue, FieldTable::default()).await;
        let got = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true });
        assert_eq!(got.await.unwrap().expect("the first message").data, b"0");
    });
    let again = rescue(&data, &["--damage-is-lost"]);
    assert!(!again.status.success(), "it runs");
}

/// Publishes numbers until told to stop; how many are confirmed is known all the time.
async fn publish_on(url: String, confirmed: Arc<AtomicUsize>, stop: Arc<AtomicBool>) {
    let connection = connect(&url).await;
    let channel = declared(&connection, "busy", FieldTable::default()).await;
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
fn a_backup_of_a_busy_cluster_becomes_another_cluster() {
    if skipped_on_foreign("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = TestCluster::start();
    runtime.block_on(fill(&cluster.url(0)));
    let (confirmed, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
    let publisher = publish_on(cluster.url(2), Arc::clone(&confirmed), Arc::clone(&stop));
    let publisher = runtime.spawn(publisher);
    eventually(PATIENCE, || {
        (confirmed.load(Ordering::Acquire) > 100).then_some(())
    });
    let before = confirmed.load(Ordering::Acquire);
    let file = cluster.folder().join("all.backup");
    let file = file.to_str().unwrap();
    cluster.tool(1, &format!("leveret backup {file}")).unwrap();
    stop.store(true, Ordering::Release);
    runtime.block_on(publisher).unwrap();

    // The first one goes on meanwhile, with the same secret.
    let mut other = TestCluster::new(&Shape::default());
    let cut = format!("{file}.cut");
    let bytes = std::fs::read(file).unwrap();
    std::fs::write(&cut, &bytes[..bytes.len() - 1]).unwrap();
    let refused = other
        .tool(0, &format!("leveret restore {cut}"))
        .unwrap_err();
    assert!(refused.contains("not whole"), "{refused}");
    let restore = format!("leveret restore {file}");
    other.tool(0, &restore).unwrap();
    let refused = other.tool(0, &restore).unwrap_err();
    assert!(refused.contains("belongs to a node"), "{refused}");
    other.start_all();
    other.settled();
    runtime.block_on(check(&other.url(1)));
    let busy = runtime.block_on(async {
        let connection = connect(&other.url(2)).await;
        let channel = declared(&connection, "busy", FieldTable::default()).await;
        let mut count = 0;
        let options = BasicGetOptions { no_ack: true };
        while let Some(got) = channel.basic_get("busy".into(), options).await.unwrap() {
            assert_eq!(got.data, count.to_string().as_bytes());
            count += 1;
        }
        count
    });
    assert!(busy >= before, "{busy} of {before}");
    let status = other.operate(0, &["status"]).unwrap();
    let strangers = (0..3).any(|node| status.contains(cluster.name(node)));
    assert!(!strangers, "{status}");
    runtime.block_on(check(&cluster.url(0)));
}

fn copy(from: &Path, to: &Path) {
    let done = Command::new("cp").args(["-r"]).args([from, to]).status();
    assert!(done.unwrap().success());
}

#[test]
fn an_older_copy_of_a_node_is_recognised_and_has_what_it_lacks_from_the_others() {
    if skipped_on_foreign("a cluster") {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = TestCluster::start();
    let (data, old) = (
        cluster.data_dir(2).to_owned(),
        cluster.folder().join("last night"),
    );
    cluster.terminate(2);
    cluster.wait_end(2);
    copy(&data, &old);
    cluster.spawn(2);
    cluster.ready(2);
    runtime.block_on(fill(&cluster.url(0)));
    cluster.caught_up(PATIENCE);
    // Of a set that it leads itself nobody else knows how much it has.
    eventually(PATIENCE, || (!cluster.led_by(2).is_empty()).then_some(()));
    cluster.kill(2);
    std::fs::remove_dir_all(&data).unwrap();
    copy(&old, &data);
    cluster.spawn(2);
    cluster.ready(2);
    cluster.caught_up(PATIENCE);
    let log = cluster.log(2);
    assert!(log.contains("is an older copy"), "{log}");
    eventually(PATIENCE, || {
        let log = cluster.log(2);
        let anew = log.matches("was rebuilt from its peers").count();
        (anew == cluster.broker_sets().len() + 1).then_some(())
    });
    // It counts again: with one other it is a majority, and has all that was confirmed.
    cluster.kill(0);
    runtime.block_on(check(&cluster.url(2)));
}
