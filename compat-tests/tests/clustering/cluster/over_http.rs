//! HTTP clients while the node that serves them dies: every confirmed message is still received or pushed.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use compat_tests::cluster::{
    ClusterSpec, HTTP_PORT, MANAGEMENT_PORT, METRICS_PORT, Net, TestCluster,
};
use compat_tests::{eventually, skip_on_external_broker};

use crate::common::cmq::{AccessKey, cmq_params, cmq_params_with_list};
use crate::common::{sqs, web};

/// One per broker set, so that each node leads one queue.
const QUEUES: usize = 3;
/// Subscription queues are placed in the broker sets as they are created.
const SUBSCRIPTIONS: usize = 6;
/// Messages before a node is killed, and after it.
const MIN_MESSAGES: usize = 200;
const BATCH: usize = 10;
/// The sender pauses when it is this many messages ahead of the receivers.
const MAX_BACKLOG: usize = 1000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Another node takes over a dead node's pushes after 30 s.
const PUSH_TIMEOUT: Duration = Duration::from_secs(300);
/// The node that the sender uses. It is never killed, so its responses are reliable.
pub(super) const SENDER: usize = 1;

/// Stops a test's background threads, even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[derive(Clone, Default)]
pub(super) struct SharedTexts(Arc<Mutex<BTreeSet<String>>>);

impl SharedTexts {
    fn add(&self, texts: impl IntoIterator<Item = String>) {
        self.0.lock().expect("texts").extend(texts);
    }

    fn count(&self) -> usize {
        self.0.lock().expect("texts").len()
    }

    fn all(&self) -> BTreeSet<String> {
        self.0.lock().expect("texts").clone()
    }
}

/// Starts three nodes. Returns the cluster, each node's HTTP queue address, and an access key.
pub(super) fn start() -> (TestCluster, Vec<String>, AccessKey) {
    let net = Net::loopback(3);
    let hosts: Vec<String> = (0..3).map(|node| net.host(node)).collect();
    let address = |host: &String| format!("{host}:{HTTP_PORT}");
    let pushes = [("listed", "127.0.0.1"), ("only_listed", "true")];
    let shape = ClusterSpec {
        settings: vec![
            ("leveret.http.push.listed", pushes[0].1.to_owned()),
            ("leveret.http.push.only_listed", pushes[1].1.to_owned()),
        ],
        ..ClusterSpec::default()
    };
    let mut cluster = TestCluster::on(net, &shape);
    cluster.start_all();
    cluster.wait_balanced();
    let key = AccessKey::create(&format!("{}:{MANAGEMENT_PORT}", hosts[SENDER]));
    (cluster, hosts.iter().map(address).collect(), key)
}

/// The bodies of batch `number`, each `NAME-NUMBER`, where `NAME` is the queue or topic.
fn batch(name: &str, number: usize) -> Vec<String> {
    let numbers = number * BATCH..(number + 1) * BATCH;
    numbers.map(|number| format!("{name}-{number}")).collect()
}

/// Sends batches until `stop` is set. Each batch is either confirmed entirely or has an unknown outcome.
fn send(
    stop: &AtomicBool,
    confirmed: &SharedTexts,
    done: &SharedTexts,
    mut send_batch: impl FnMut(usize) -> Option<Vec<String>>,
) {
    for number in 0.. {
        eventually(WAIT_TIMEOUT, || {
            let stopped = stop.load(Ordering::Relaxed);
            (stopped || confirmed.count() < done.count() + MAX_BACKLOG).then_some(())
        });
        if stop.load(Ordering::Relaxed) {
            return;
        }
        confirmed.add(send_batch(number).into_iter().flatten());
    }
}

/// Receives and deletes messages from all queues until `stop` is set. Switches to the next node if one is unreachable.
fn receive(stop: &AtomicBool, key: &AccessKey, hosts: &[String], received: &SharedTexts) {
    let mut at = 0;
    while !stop.load(Ordering::Relaxed) {
        for queue in 0..QUEUES {
            let queue = format!("orders-{queue}");
            let params = cmq_params([
                ("queueName", &queue),
                ("numOfMsg", "10"),
                ("pollingWaitSeconds", "0"),
            ]);
            let Some(response) = key.request(&hosts[at], "BatchReceiveMessage", &params) else {
                at = (at + 1) % hosts.len();
                continue;
            };
            let messages = response["msgInfoList"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            let texts = |name: &str| -> Vec<String> {
                let texts = messages.iter().filter_map(|message| message[name].as_str());
                texts.map(str::to_owned).collect()
            };
            received.add(texts("msgBody"));
            if !messages.is_empty() {
                // Delete through a different node than the one that delivered. If that fails, the messages are delivered again.
                let done = cmq_params_with_list(
                    [("queueName", &queue)],
                    "receiptHandle",
                    &texts("receiptHandle"),
                );
                key.request(&hosts[(at + 1) % hosts.len()], "BatchDeleteMessage", &done);
            }
        }
    }
}

/// Creates the queues through `sender`, and receives one message from each `kept-` queue through `victim`. Returns those queues and the
/// receipt handles.
fn create_queues_and_lease(key: &AccessKey, sender: &str, victim: &str) -> Vec<(String, String)> {
    let mut kept = Vec::new();
    for queue in 0..QUEUES {
        let (orders, keeps) = (format!("orders-{queue}"), format!("kept-{queue}"));
        // In `orders`, messages lost with the dead node reappear soon. In `kept`, leases outlast the test.
        for (name, visibility) in [(&orders, "5"), (&keeps, "43200")] {
            let create_params =
                cmq_params([("queueName", name), ("visibilityTimeout", visibility)]);
            key.request_ok(sender, "CreateQueue", &create_params);
        }
        key.request_ok(
            sender,
            "SendMessage",
            &cmq_params([("queueName", &keeps), ("msgBody", "kept")]),
        );
        let params = cmq_params([("queueName", &keeps), ("pollingWaitSeconds", "30")]);
        // The other node may not know the key or the queue yet.
        let message = eventually(WAIT_TIMEOUT, || {
            let response = key.request(victim, "ReceiveMessage", &params)?;
            (response["code"] == 0).then_some(response)
        });
        kept.push((
            keeps,
            message["receiptHandle"]
                .as_str()
                .expect("a handle")
                .to_owned(),
        ));
    }
    kept
}

/// The number of messages in a queue, both visible and leased.
fn depth(key: &AccessKey, host: &str, queue: &str) -> Option<u64> {
    let response = key.request(
        host,
        "GetQueueAttributes",
        &cmq_params([("queueName", queue)]),
    )?;
    let [active, inactive] = ["activeMsgNum", "inactiveMsgNum"].map(|name| response[name].as_u64());
    Some(active? + inactive?)
}

#[test]
fn messages_sent_over_http_survive_the_death_of_the_serving_node() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (mut cluster, hosts, key) = start();
    let (victim, sender) = (0, hosts[SENDER].clone());
    let kept = create_queues_and_lease(&key, &sender, &hosts[victim]);
    let host_orders = [[0, 2, 1], [0, 1, 2]].map(|order| order.map(|node| hosts[node].clone()));
    let (sent, stop) = (AtomicBool::new(false), AtomicBool::new(false));
    let (confirmed, received) = (SharedTexts::default(), SharedTexts::default());
    thread::scope(|scope| {
        let _stop_on_drop = [&sent, &stop].map(StopOnDrop);
        let sending = scope.spawn(|| {
            send(&sent, &confirmed, &received, |number| {
                let queue = format!("orders-{}", number % QUEUES);
                let bodies = batch(&queue, number);
                let message = cmq_params_with_list([("queueName", &queue)], "msgBody", &bodies);
                let response = key.request(&sender, "BatchSendMessage", &message)?;
                (response["code"] == 0).then_some(bodies)
            });
        });
        for hosts in &host_orders {
            scope.spawn(|| receive(&stop, &key, hosts, &received));
        }
        eventually(WAIT_TIMEOUT, || {
            (received.count() >= MIN_MESSAGES).then_some(())
        });
        cluster.kill(victim);
        let before = confirmed.count();
        for (queue, handle) in &kept {
            eventually(WAIT_TIMEOUT, || {
                let done = cmq_params([("queueName", queue), ("receiptHandle", handle)]);
                key.request(&hosts[2], "DeleteMessage", &done)?;
                (depth(&key, &hosts[2], queue)? == 0).then_some(())
            });
        }
        eventually(WAIT_TIMEOUT, || {
            (confirmed.count() >= before + MIN_MESSAGES).then_some(())
        });
        sent.store(true, Ordering::Relaxed);
        sending.join().expect("a sender that does not panic");
        eventually(WAIT_TIMEOUT, || {
            confirmed.all().is_subset(&received.all()).then_some(())
        });
        for queue in 0..QUEUES {
            let queue = format!("orders-{queue}");
            eventually(WAIT_TIMEOUT, || {
                (depth(&key, &sender, &queue)? == 0).then_some(())
            });
        }
        stop.store(true, Ordering::Relaxed);
    });
    println!(
        "{} confirmed, {} received",
        confirmed.count(),
        received.count()
    );
}

/// Starts an HTTP server that responds to every POST with `status` and records it as `PATH BODY`. Returns its port.
pub(super) fn start_endpoint(got: &SharedTexts, status: &'static str) -> u16 {
    fn serve(stream: TcpStream, got: &SharedTexts, status: &str) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let (mut path, mut length) = (String::new(), 0);
            loop {
                let mut line = String::new();
                if stream.read_line(&mut line)? == 0 {
                    return Ok(());
                }
                let line = line.trim_end().to_lowercase();
                if let Some(value) = line.strip_prefix("content-length:") {
                    length = value.trim().parse().map_err(std::io::Error::other)?;
                } else if let Some(rest) = line.strip_prefix("post ") {
                    path = rest.split(' ').next().unwrap_or_default().to_owned();
                } else if line.is_empty() {
                    break;
                }
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body)?;
            got.add([format!("{path} {}", String::from_utf8_lossy(&body))]);
            let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
            stream.get_mut().write_all(response.as_bytes())?;
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let got = got.clone();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let got = got.clone();
            // A request that is interrupted will be sent again.
            thread::spawn(move || serve(stream, &got, status).ok());
        }
    });
    port
}

/// The number of messages that a node has pushed successfully.
fn pushed_count(cluster: &mut TestCluster, node: usize) -> Option<f64> {
    let host = cluster.net().host(node);
    let stream = TcpStream::connect((host.as_str(), METRICS_PORT)).ok()?;
    let (_, text) = web::get(stream, "/metrics", None);
    let lines = text
        .lines()
        .filter(|line| line.starts_with("leveret_pushes_total{"));
    let delivered = lines.filter(|line| line.contains("\"delivered\""));
    let counts = delivered.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    Some(counts.sum())
}

#[test]
fn pushes_reach_every_endpoint_when_a_pushing_node_dies() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let (mut cluster, hosts, key) = start();
    let (sender, got) = (hosts[SENDER].clone(), SharedTexts::default());
    let port = start_endpoint(&got, "200 OK");
    key.request_ok(&sender, "CreateTopic", &cmq_params([("topicName", "news")]));
    for number in 0..SUBSCRIPTIONS {
        let (name, url) = (
            format!("web-{number}"),
            format!("http://127.0.0.1:{port}/{number}"),
        );
        let expected = [
            ("topicName", "news"),
            ("subscriptionName", &name),
            ("protocol", "http"),
            ("endpoint", &url),
            ("notifyContentFormat", "SIMPLIFIED"),
        ];
        key.request_ok(&sender, "Subscribe", &cmq_params(expected));
    }
    let (stop, confirmed) = (AtomicBool::new(false), SharedTexts::default());
    thread::scope(|scope| {
        let _stop_on_drop = StopOnDrop(&stop);
        let sending = scope.spawn(|| {
            send(&stop, &confirmed, &got, |number| {
                let bodies = batch("news", number);
                let message = cmq_params_with_list([("topicName", "news")], "msgBody", &bodies);
                let response = key.request(&sender, "BatchPublishMessage", &message)?;
                (response["code"] == 0).then_some(bodies)
            });
        });
        let victim = eventually(WAIT_TIMEOUT, || {
            let others = (0..3).filter(|node| *node != SENDER);
            let mut others = others.map(|node| (node, pushed_count(&mut cluster, node)));
            let busy =
                others.find(|(_, count)| count.is_some_and(|count| count >= MIN_MESSAGES as f64));
            busy.map(|(node, _)| node)
        });
        cluster.kill(victim);
        let before = confirmed.count();
        eventually(WAIT_TIMEOUT, || {
            (confirmed.count() >= before + MIN_MESSAGES).then_some(())
        });
        stop.store(true, Ordering::Relaxed);
        sending.join().expect("a sender that does not panic");
    });
    let expected = confirmed.all();
    let expected = expected
        .iter()
        .flat_map(|text| (0..SUBSCRIPTIONS).map(move |to| format!("/{to} {text}")));
    let expected: BTreeSet<String> = expected.collect();
    eventually(PUSH_TIMEOUT, || {
        expected.is_subset(&got.all()).then_some(())
    });
    println!("{} confirmed, {} pushed", confirmed.count(), got.count());
}

#[test]
fn receive_retried_on_another_node_returns_the_same_receipt() {
    if skip_on_external_broker("a cluster") {
        return;
    }
    let (mut cluster, hosts, key) = start();
    let created = [
        ("QueueName", "orders.fifo"),
        ("Attribute.1.Name", "FifoQueue"),
        ("Attribute.1.Value", "true"),
    ];
    // Retry until this node knows the key, which was created on another.
    let created = eventually(WAIT_TIMEOUT, || {
        sqs::try_call(&key, &hosts[0], "CreateQueue", &created)
    });
    let url = sqs::text_of(&created, "QueueUrl").expect("a URL");
    let message = [
        ("QueueUrl", url),
        ("MessageBody", "x"),
        ("MessageGroupId", "g"),
        ("MessageDeduplicationId", "1"),
    ];
    eventually(WAIT_TIMEOUT, || {
        sqs::try_call(&key, &hosts[0], "SendMessage", &message)
    });
    let receive = |host: &String| {
        let params = [
            ("QueueUrl", url),
            ("ReceiveRequestAttemptId", "a"),
            ("VisibilityTimeout", "3600"),
        ];
        let response = sqs::try_call(&key, host, "ReceiveMessage", &params)?;
        sqs::text_of(&response, "ReceiptHandle").map(str::to_owned)
    };
    let first = receive(&hosts[0]).expect("a message");
    // The other nodes learn of the receive shortly. Until then the group is in flight, and they return nothing.
    for host in &hosts[1..] {
        let again = eventually(WAIT_TIMEOUT, || receive(host));
        assert_eq!(again, first);
    }
    cluster.kill(0);
    assert_eq!(eventually(WAIT_TIMEOUT, || receive(&hosts[1])), first);
}
