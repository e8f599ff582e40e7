//! Cluster operations: repair of corrupt files from peers, joining by command, DNS discovery, inter-node TLS, and clusters with more nodes
//! than a broker set has replicas.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, Net, TestCluster};
use compat_tests::suite::skip;
use compat_tests::{eventually, skip_on_external_broker};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicGetOptions, BasicPublishOptions};
use lapin::types::FieldTable;

const READY_LINE: &str = "Server startup complete";
const MESSAGES: usize = 6000;

fn body(number: usize) -> Vec<u8> {
    let mut body = format!("{number:08} of the members' test ").into_bytes();
    body.resize(1000, b'.');
    body
}

async fn fill(url: &str, queue: &str, numbers: std::ops::Range<usize>) {
    let connection = connect(url).await;
    let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
    let mut waiting = Vec::new();
    for number in numbers {
        let (options, body) = (BasicPublishOptions::default(), body(number));
        let sent = channel.basic_publish("".into(), queue.into(), options, &body, persistent());
        waiting.push(sent.await.expect("sent"));
    }
    for confirm in waiting {
        assert!(confirm.await.expect("answered").is_ack());
    }
}

async fn consume_all(url: &str, queue: &str) {
    let connection = connect(url).await;
    let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default());
    let mut deliveries = consuming.await.expect("consuming");
    for number in 0..MESSAGES {
        let delivery = tokio::time::timeout(RESPONSE_TIMEOUT, deliveries.next()).await;
        let delivery = delivery.unwrap_or_else(|_| panic!("message {number} does not come"));
        assert_eq!(delivery.unwrap().unwrap().data, body(number), "{number}");
    }
}

/// Returns the segments below `dir` that hold an undamaged copy of one of these messages, each with the message's offset.
fn find_in_segments(dir: &Path, numbers: std::ops::Range<usize>) -> Vec<(PathBuf, usize)> {
    let mut found = Vec::new();
    let sets = std::fs::read_dir(dir.join("sets")).expect("sets");
    for set in sets {
        for file in std::fs::read_dir(set.unwrap().path()).unwrap() {
            let path = file.unwrap().path();
            if path.extension().is_none_or(|one| one != "seg") {
                continue;
            }
            let bytes = std::fs::read(&path).unwrap();
            for number in numbers.clone() {
                let text = &body(number)[..64];
                let at = bytes.windows(64).position(|part| part == text);
                found.extend(at.map(|at| (path.clone(), at)));
            }
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_segments_are_repaired_from_peers() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        settings: vec![
            ("leveret.segment_size", "1MiB".to_owned()),
            // The only snapshot is taken at shutdown, and it keeps the log.
            ("leveret.snapshot_every", "1GiB".to_owned()),
        ],
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_balanced();
    // Damage on both sides of a segment boundary cannot be repaired, and the replica would be rebuilt instead. So each
    // message that will be damaged gets a log entry of its own between two sound ones, however the others are batched.
    // More than a segment of messages follows the last one, so none is in the newest segment.
    const DAMAGED: [usize; 4] = [100, 2500, 2502, 4000];
    let mut bounds = vec![0, 5700, MESSAGES];
    bounds.extend(DAMAGED.iter().flat_map(|number| [*number, number + 1]));
    bounds.sort_unstable();
    for part in bounds.windows(2) {
        fill(&cluster.url(0), "damaged", part[0]..part[1]).await;
    }
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    cluster.terminate(2);
    cluster.wait_for_clean_exit(2);
    let copies = |cluster: &TestCluster| {
        DAMAGED.map(|number| find_in_segments(cluster.data_dir(2), number..number + 1))
    };
    for copies in copies(&cluster) {
        let (path, at) = copies.first().expect("the message is in the log");
        let mut bytes = std::fs::read(path).unwrap();
        bytes[at + 40] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }
    cluster.start_all();
    let log = cluster.log(2);
    assert!(log.contains("a damaged segment was repaired"), "{log}");
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    // Check that the node's own files were repaired, and that it reads no bodies from other replicas.
    cluster.terminate(2);
    cluster.wait_for_clean_exit(2);
    assert!(copies(&cluster).iter().all(|copies| !copies.is_empty()));
    cluster.start_all();
    consume_all(&cluster.url(2), "damaged").await;
    assert!(!cluster.log(2).contains("was read from another replica"));
}

fn line_containing<'a>(row: &'a str, rows: &'a str) -> Option<&'a str> {
    rows.lines().find(|line| line.contains(row))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_node_joins_a_running_cluster_by_command() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let mut lone = TestCluster::new(&ClusterSpec {
        nodes: 1,
        ..ClusterSpec::default()
    });
    lone.start_all();
    let member = cluster.peer_address(0);
    let connection = connect(&lone.url(0)).await;
    let channel = channel_with_queue(&connection, "precious", FieldTable::default()).await;
    assert!(
        publish_confirmed(&channel, "precious", b"kept")
            .await
            .unwrap()
    );
    let refused = lone.run_cluster_command(0, &["join", &member]).unwrap_err();
    assert!(
        refused.contains("1 messages, which would be lost"),
        "{refused}"
    );
    channel
        .queue_delete(
            "precious".into(),
            lapin::options::QueueDeleteOptions::default(),
        )
        .await
        .expect("deleted");
    let own = lone.peer_address(0);
    let refused = lone.run_cluster_command(0, &["join", &own]).unwrap_err();
    assert!(refused.contains("own cluster"), "{refused}");
    let output = lone.run_cluster_command(0, &["join", &member]).unwrap();
    assert!(output.contains("is restarting to join"), "{output}");
    eventually(RESPONSE_TIMEOUT, || {
        (lone.log(0).matches(READY_LINE).count() == 2).then_some(())
    });
    let name = own.split(':').next().unwrap();
    // A node that is slow to respond is shown as away, so retry.
    eventually(RESPONSE_TIMEOUT, || {
        let status = cluster.run_cluster_command(0, &["status"]).ok()?;
        let row = line_containing(name, &status)?;
        (row.starts_with("  4 ") && row.contains("up")).then_some(())
    });
    let status = cluster
        .run_cluster_command(1, &["status", "--json"])
        .unwrap();
    assert!(
        status.starts_with('{')
            && status.contains("\"nodes\":[")
            && status.contains("\"here\":\"up\""),
        "{status}"
    );
    let channel =
        channel_with_queue(&connect(&lone.url(0)).await, "ours", FieldTable::default()).await;
    assert!(
        publish_confirmed(&channel, "ours", b"by the new one")
            .await
            .unwrap()
    );
    let channel = channel_with_queue(
        &connect(&cluster.url(1)).await,
        "ours",
        FieldTable::default(),
    )
    .await;
    let got = channel
        .basic_get("ours".into(), BasicGetOptions { no_ack: true })
        .await
        .unwrap();
    assert_eq!(got.expect("a message").delivery.data, b"by the new one");
    let refused = cluster.run_cluster_command(2, &["join", &own]).unwrap_err();
    assert!(refused.contains("own cluster"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_of_five_nodes_serves_broker_sets_without_a_local_replica() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::new(&ClusterSpec {
        nodes: 5,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let sets = cluster.wait_balanced();
    assert_eq!(sets.len(), 5);
    for node in 0..5 {
        let held = cluster.sets(node).expect("metrics").len() - 1;
        assert_eq!(held, 3, "node {node} holds replicas of three sets");
    }
    let queues: Vec<String> = (0..10).map(|number| format!("five-{number}")).collect();
    for node in 0..5 {
        let connection = connect(&cluster.url(node)).await;
        for queue in &queues {
            let channel = channel_with_queue(&connection, queue, FieldTable::default()).await;
            assert!(
                publish_confirmed(&channel, queue, &[node as u8])
                    .await
                    .unwrap()
            );
        }
    }
    // Read the messages through all nodes in rotation.
    for (at, queue) in queues.iter().enumerate() {
        for sent in 0..5_u8 {
            let node = (at + usize::from(sent)) % 5;
            let channel = connect(&cluster.url(node))
                .await
                .create_channel()
                .await
                .unwrap();
            let got = channel.basic_get(queue.as_str().into(), BasicGetOptions { no_ack: true });
            let got = got.await.unwrap().expect("a message");
            assert_eq!(got.delivery.data, [sent], "{queue} at {node}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_discover_each_other_by_dns() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let Some(net) = Net::namespaces(3) else {
        return;
    };
    if let Err(reason) = net.add_dns_name("cluster.leveret.test") {
        skip(
            "namespaces",
            &format!("cannot set up DNS names for the nodes: {reason}"),
        );
        return;
    }
    let mut cluster = TestCluster::on(
        net,
        &ClusterSpec {
            settings: vec![
                ("cluster_formation.peer_discovery_backend", "dns".to_owned()),
                (
                    "cluster_formation.dns.hostname",
                    "cluster.leveret.test".to_owned(),
                ),
            ],
            ..ClusterSpec::default()
        },
    );
    cluster.start_all();
    assert_eq!(cluster.wait_balanced().len(), 3);
    let channel = channel_with_queue(
        &connect(&cluster.url(0)).await,
        "dns",
        FieldTable::default(),
    )
    .await;
    assert!(publish_confirmed(&channel, "dns", b"found").await.unwrap());
}

/// Creates a CA, a certificate and a key for nodes at `hosts`, in `dir`. Returns the reason if that fails.
fn certificates(dir: &Path, hosts: &[String]) -> Result<[PathBuf; 3], String> {
    let openssl = |args: &[&str]| {
        let out = Command::new("openssl").args(args).current_dir(dir).output();
        let out = out.map_err(|error| format!("openssl: {error}"))?;
        match out.status.success() {
            true => Ok(()),
            false => Err(String::from_utf8_lossy(&out.stderr).into_owned()),
        }
    };
    let names: Vec<String> = hosts.iter().map(|host| format!("IP:{host}")).collect();
    let text = format!(
        "subjectAltName={}\nextendedKeyUsage=serverAuth,clientAuth\n",
        names.join(",")
    );
    std::fs::write(dir.join("ext"), text).map_err(|error| error.to_string())?;
    let key = [
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
        "-nodes",
    ];
    let own = [
        "req", "-x509", "-keyout", "ca.key", "-out", "ca.pem", "-subj", "/CN=ca",
    ];
    openssl(&[&own[..], &key[..]].concat())?;
    let node = [
        "req", "-keyout", "key.pem", "-out", "csr", "-subj", "/CN=node",
    ];
    openssl(&[&node[..], &key[..]].concat())?;
    let signed = [
        "x509", "-req", "-in", "csr", "-CA", "ca.pem", "-CAkey", "ca.key",
    ];
    let into = ["-CAcreateserial", "-out", "cert.pem", "-extfile", "ext"];
    openssl(&[&signed[..], &into[..]].concat())?;
    Ok(["ca.pem", "cert.pem", "key.pem"].map(|name| dir.join(name)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inter_node_tls_refuses_nodes_without_a_certificate() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (net, dir) = (Net::loopback(3), tempfile::tempdir().unwrap());
    let hosts: Vec<String> = (0..3).map(|node| net.host(node)).collect();
    let files = match certificates(dir.path(), &hosts) {
        Ok(files) => files,
        Err(reason) => return skip("openssl", &format!("cannot create certificates: {reason}")),
    };
    let [ca, certificate, key] = files.map(|path| path.display().to_string());
    let mut cluster = TestCluster::on(
        net,
        &ClusterSpec {
            settings: vec![
                ("leveret.cluster.tls.cacertfile", ca),
                ("leveret.cluster.tls.certfile", certificate),
                ("leveret.cluster.tls.keyfile", key),
            ],
            ..ClusterSpec::default()
        },
    );
    cluster.start_all();
    cluster.wait_balanced();
    let channel = channel_with_queue(
        &connect(&cluster.url(0)).await,
        "tls",
        FieldTable::default(),
    )
    .await;
    assert!(publish_confirmed(&channel, "tls", b"sealed").await.unwrap());
    eventually(RESPONSE_TIMEOUT, || {
        let status = cluster.run_cluster_command(1, &["status"]).ok()?;
        (status.matches(" up").count() == 3).then_some(())
    });
    // The right secret and no certificate.
    let mut plain = TestCluster::new(&ClusterSpec {
        nodes: 1,
        settings: vec![("leveret.cluster.join", cluster.peer_address(0))],
        ..ClusterSpec::default()
    });
    plain.spawn(0);
    eventually(RESPONSE_TIMEOUT, || {
        plain.log(0).contains("cannot reach a peer").then_some(())
    });
    assert!(!plain.is_ready(0));
}

/// Starts a cluster of one node that listens for peers.
fn lone() -> TestCluster {
    let mut lone = TestCluster::new(&ClusterSpec {
        nodes: 1,
        ..ClusterSpec::default()
    });
    lone.start_all();
    lone
}

/// The running nodes according to `rabbitmqctl cluster_status` on the first node of `cluster`.
fn running_nodes(cluster: &TestCluster) -> Vec<String> {
    let status = cluster.run_tool(0, "rabbitmqctl cluster_status --formatter json");
    let status: serde_json::Value = serde_json::from_str(&status.expect("a status")).unwrap();
    let names = status["running_nodes"].as_array().expect("running nodes");
    let mut names: Vec<String> = names
        .iter()
        .map(|name| name.as_str().unwrap().to_owned())
        .collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_and_leave_with_rabbitmqctl() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let [first, second, third] = [lone(), lone(), lone()];
    let all = || {
        let mut names = [&first, &second, &third].map(|one| one.name(0).to_owned());
        names.sort();
        names
    };
    let ok = |node: &TestCluster, line: &str| {
        let output = node.run_tool(0, line);
        output.unwrap_or_else(|error| panic!("{line}: {error}"))
    };
    let refused = |node: &TestCluster, line: &str, expected: &str| {
        let output = node.run_tool(0, line).unwrap_err();
        assert!(output.contains(expected), "{line}: {output}");
    };
    let member = first.name(0).to_owned();
    let join = format!("rabbitmqctl join_cluster {member}");

    refused(&second, "rabbitmqctl reset", "stop_app");
    ok(&second, "rabbitmqctl add_user own p");
    ok(&second, "rabbitmqctl stop_app");
    // The data directory stays locked after `stop_app`.
    let own = format!("{:?}", second.data_dir(0));
    let other = Command::new(compat_tests::binary())
        .args([
            "--data-dir",
            own.trim_matches('"'),
            "--listen",
            "127.0.0.1:0",
        ])
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&other.stderr).into_owned();
    assert!(
        !other.status.success() && output.contains("in use by another process"),
        "{output}"
    );
    refused(
        &second,
        "rabbitmqctl join_cluster rabbit@127.0.0.0",
        "127.0.0.0",
    );
    ok(&second, &join);
    ok(&second, "rabbitmqctl start_app");
    ok(&third, "rabbitmqctl stop_app");
    ok(&third, "rabbitmqctl reset");
    ok(&third, &join);
    ok(&third, "rabbitmqctl start_app");
    for node in [&first, &second, &third] {
        eventually(RESPONSE_TIMEOUT, || {
            (running_nodes(node) == all()).then_some(())
        });
        assert!(!ok(node, "rabbitmqctl -s list_users").contains("own"));
    }
    ok(&first, "rabbitmqctl add_user ours p");
    eventually(RESPONSE_TIMEOUT, || {
        let users = third.run_tool(0, "rabbitmqctl -s list_users").ok()?;
        users.contains("ours").then_some(())
    });
    // Wait until the replicas have spread, so that the cluster survives the loss of any one node.
    eventually(RESPONSE_TIMEOUT, || {
        let status = first.run_cluster_command(0, &["status"]).ok()?;
        let spread = |set: &str| {
            let members = set.split_whitespace().nth(1).unwrap_or_default();
            all()
                .iter()
                .all(|name| members.split(',').any(|one| one == name))
        };
        let sets = status
            .split("Broker sets")
            .nth(1)?
            .split("Replicas")
            .next()?;
        let sets: Vec<&str> = sets
            .lines()
            .skip(2)
            .filter(|line| !line.trim().is_empty())
            .collect();
        (sets.len() >= 3 && sets.iter().all(|set| spread(set))).then_some(())
    });
    let channel =
        channel_with_queue(&connect(&first.url(0)).await, "kept", FieldTable::default()).await;
    for number in 0..100_u8 {
        assert!(
            publish_confirmed(&channel, "kept", &[number])
                .await
                .unwrap()
        );
    }

    // A drained node accepts no clients, but remains a member.
    ok(
        &second,
        "rabbitmq-upgrade await_online_quorum_plus_one -t 60",
    );
    ok(&second, "rabbitmq-upgrade drain");
    let gone = eventually(RESPONSE_TIMEOUT, || {
        std::net::TcpStream::connect(second.amqp_address(0)).err()
    });
    assert_eq!(gone.kind(), std::io::ErrorKind::ConnectionRefused);
    assert_eq!(running_nodes(&first), all());
    ok(&second, "rabbitmq-upgrade revive");
    eventually(RESPONSE_TIMEOUT, || {
        std::net::TcpStream::connect(second.amqp_address(0)).ok()
    });

    // A stopped node is reported as not running, and returns with its data.
    ok(&third, "rabbitmqctl stop_app");
    eventually(RESPONSE_TIMEOUT, || {
        (running_nodes(&first).len() == 2).then_some(())
    });
    ok(&third, &join);
    refused(
        &third,
        "rabbitmqctl join_cluster rabbit@127.0.0.0",
        "a cluster with other nodes",
    );
    ok(&third, "rabbitmqctl start_app");
    eventually(RESPONSE_TIMEOUT, || {
        (running_nodes(&first) == all()).then_some(())
    });

    // After a reset, the node has left and forms its own cluster.
    ok(&third, "rabbitmqctl stop_app");
    ok(&third, "rabbitmqctl reset");
    eventually(RESPONSE_TIMEOUT, || {
        let status = ok(&first, "rabbitmqctl cluster_status");
        (!status.contains(third.name(0))).then_some(())
    });
    ok(&third, "rabbitmqctl start_app");
    assert_eq!(running_nodes(&third), [third.name(0)]);
    ok(&third, "rabbitmqctl stop_app");
    ok(&third, &join);
    ok(&third, "rabbitmqctl start_app");
    eventually(RESPONSE_TIMEOUT, || {
        (running_nodes(&first) == all()).then_some(())
    });

    // Another node removes the stopped node, which can then rejoin.
    eventually(RESPONSE_TIMEOUT, || {
        let output = second.run_tool(0, "rabbitmq-upgrade await_online_quorum_plus_one -t 5");
        output.ok()
    });
    ok(&third, "rabbitmqctl stop_app");
    refused(
        &first,
        "rabbitmqctl forget_cluster_node rabbit@unknown",
        "rabbit@unknown",
    );
    let forget = format!("rabbitmqctl forget_cluster_node {}", third.name(0));
    ok(&first, &forget);
    eventually(RESPONSE_TIMEOUT, || {
        let status = ok(&second, "rabbitmqctl cluster_status");
        (!status.contains(third.name(0))).then_some(())
    });
    ok(&third, "rabbitmqctl reset");
    ok(&third, &join);
    ok(&third, "rabbitmqctl start_app");
    eventually(RESPONSE_TIMEOUT, || {
        (running_nodes(&second) == all()).then_some(())
    });
    let channel = connect(&third.url(0)).await.create_channel().await.unwrap();
    for number in 0..100_u8 {
        let got = channel.basic_get("kept".into(), BasicGetOptions { no_ack: true });
        let got = got.await.unwrap().expect("a message");
        assert_eq!(got.delivery.data, [number]);
    }
}
