//! Programs without AMQP while the node that serves them dies: what was confirmed is received, and pushed, all the same.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use compat_tests::cluster::{Net, Shape, TestCluster};
use compat_tests::{eventually, skipped_on_foreign};

use crate::common::cmq::{Key, with, with_list};
use crate::common::{sqs, web};

/// As many as there are sets, so that each node serves one.
const QUEUES: usize = 3;
/// Queues of subscriptions are spread as they come.
const SUBSCRIPTIONS: usize = 6;
/// Messages before a node is killed, and after it.
const SOME: usize = 200;
const BATCH: usize = 10;
/// Nobody sends further ahead than this.
const AHEAD: usize = 1000;
const LIMIT: Duration = Duration::from_secs(180);
/// What a dead node was pushing is another's after 30 s.
const PUSHED_WITHIN: Duration = Duration::from_secs(300);
/// Never killed, so that an answer is the truth.
const SENDER: usize = 1;

/// Ends what runs beside a test, also when that fails.
struct Ends<'a>(&'a AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[derive(Clone, Default)]
struct Texts(Arc<Mutex<BTreeSet<String>>>);

impl Texts {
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

/// Three nodes, and where each has its queues over HTTP.
fn start() -> (TestCluster, Vec<String>, Key) {
    let net = Net::loopback(3);
    let hosts: Vec<String> = (0..3).map(|node| net.host(node)).collect();
    let address = |host: &String| format!("{host}:9324");
    let pushes = [("listed", "127.0.0.1"), ("only_listed", "true")];
    let shape = Shape {
        settings: vec![
            ("leveret.http.push.listed", pushes[0].1.to_owned()),
            ("leveret.http.push.only_listed", pushes[1].1.to_owned()),
        ],
        ..Shape::default()
    };
    let mut cluster = TestCluster::on(net, &shape);
    cluster.start_all();
    cluster.settled();
    let key = Key::make(&format!("{}:15672", hosts[SENDER]));
    (cluster, hosts.iter().map(address).collect(), key)
}

/// Begins with its queue or topic, `NAME-NUMBER`.
fn batch(name: &str, number: usize) -> Vec<String> {
    let numbers = number * BATCH..(number + 1) * BATCH;
    numbers.map(|number| format!("{name}-{number}")).collect()
}

/// Sends batches in turn until `stop`; each is confirmed as a whole, or its fate is unknown.
fn send(
    stop: &AtomicBool,
    confirmed: &Texts,
    done: &Texts,
    mut ask: impl FnMut(usize) -> Option<Vec<String>>,
) {
    for number in 0.. {
        eventually(LIMIT, || {
            let stopped = stop.load(Ordering::Relaxed);
            (stopped || confirmed.count() < done.count() + AHEAD).then_some(())
        });
        if stop.load(Ordering::Relaxed) {
            return;
        }
        confirmed.add(ask(number).into_iter().flatten());
    }
}

/// Receives and deletes what is in all queues until `stop`; goes on at the next node when one is gone.
fn receive(stop: &AtomicBool, key: &Key, hosts: &[String], received: &Texts) {
    let mut at = 0;
    while !stop.load(Ordering::Relaxed) {
        for queue in 0..QUEUES {
            let queue = format!("orders-{queue}");
            let wish = with([
                ("queueName", &queue),
                ("numOfMsg", "10"),
                ("pollingWaitSeconds", "0"),
            ]);
            let Some(answer) = key.ask(&hosts[at], "BatchReceiveMessage", &wish) else {
                at = (at + 1) % hosts.len();
                continue;
            };
            let messages = answer["msgInfoList"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            let texts = |name: &str| -> Vec<String> {
                let texts = messages.iter().filter_map(|message| message[name].as_str());
                texts.map(str::to_owned).collect()
            };
            received.add(texts("msgBody"));
            if !messages.is_empty() {
                // By a node that did not give them out. If it fails, they come again.
                let done = with_list(
                    [("queueName", &queue)],
                    "receiptHandle",
                    &texts("receiptHandle"),
                );
                key.ask(&hosts[(at + 1) % hosts.len()], "BatchDeleteMessage", &done);
            }
        }
    }
}

/// Makes the queues through one node, and receives a message of some through another; those queues, and the handles.
fn keep(key: &Key, sender: &str, victim: &str) -> Vec<(String, String)> {
    let mut kept = Vec::new();
    for queue in 0..QUEUES {
        let (orders, keeps) = (format!("orders-{queue}"), format!("kept-{queue}"));
        // What a dead node gave out to nobody comes again soon; what somebody has stays theirs.
        for (name, visibility) in [(&orders, "5"), (&keeps, "43200")] {
            let wanted = with([("queueName", name), ("visibilityTimeout", visibility)]);
            key.good(sender, "CreateQueue", &wanted);
        }
        key.good(
            sender,
            "SendMessage",
            &with([("queueName", &keeps), ("msgBody", "kept")]),
        );
        let wish = with([("queueName", &keeps), ("pollingWaitSeconds", "30")]);
        // The other node may not have heard of the key or the queue yet.
        let message = eventually(LIMIT, || {
            let answer = key.ask(victim, "ReceiveMessage", &wish)?;
            (answer["code"] == 0).then_some(answer)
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

/// Messages in a queue, whoever has them.
fn depth(key: &Key, host: &str, queue: &str) -> Option<u64> {
    let answer = key.ask(host, "GetQueueAttributes", &with([("queueName", queue)]))?;
    let [active, inactive] = ["activeMsgNum", "inactiveMsgNum"].map(|name| answer[name].as_u64());
    Some(active? + inactive?)
}

#[test]
fn what_is_sent_over_http_is_received_although_the_node_dies_that_gives_it_out() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let (mut cluster, hosts, key) = start();
    let (victim, sender) = (0, hosts[SENDER].clone());
    let kept = keep(&key, &sender, &hosts[victim]);
    let begins = [[0, 2, 1], [0, 1, 2]].map(|order| order.map(|node| hosts[node].clone()));
    let (sent, stop) = (AtomicBool::new(false), AtomicBool::new(false));
    let (confirmed, received) = (Texts::default(), Texts::default());
    thread::scope(|scope| {
        let _ends = [&sent, &stop].map(Ends);
        let sending = scope.spawn(|| {
            send(&sent, &confirmed, &received, |number| {
                let queue = format!("orders-{}", number % QUEUES);
                let bodies = batch(&queue, number);
                let message = with_list([("queueName", &queue)], "msgBody", &bodies);
                let answer = key.ask(&sender, "BatchSendMessage", &message)?;
                (answer["code"] == 0).then_some(bodies)
            });
        });
        for hosts in &begins {
            scope.spawn(|| receive(&stop, &key, hosts, &received));
        }
        eventually(LIMIT, || (received.count() >= SOME).then_some(()));
        cluster.kill(victim);
        let before = confirmed.count();
        for (queue, handle) in &kept {
            eventually(LIMIT, || {
                let done = with([("queueName", queue), ("receiptHandle", handle)]);
                key.ask(&hosts[2], "DeleteMessage", &done)?;
                (depth(&key, &hosts[2], queue)? == 0).then_some(())
            });
        }
        eventually(LIMIT, || (confirmed.count() >= before + SOME).then_some(()));
        sent.store(true, Ordering::Relaxed);
        sending.join().expect("a sender that does not panic");
        eventually(LIMIT, || {
            confirmed.all().is_subset(&received.all()).then_some(())
        });
        for queue in 0..QUEUES {
            let queue = format!("orders-{queue}");
            eventually(LIMIT, || (depth(&key, &sender, &queue)? == 0).then_some(()));
        }
        stop.store(true, Ordering::Relaxed);
    });
    println!(
        "{} confirmed, {} received",
        confirmed.count(),
        received.count()
    );
}

/// Takes whatever is posted, for as long as the process lives; `PATH BODY` of each.
fn endpoint(got: &Texts) -> u16 {
    fn serve(stream: TcpStream, got: &Texts) -> std::io::Result<()> {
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
            stream
                .get_mut()
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")?;
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let got = got.clone();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let got = got.clone();
            // Who leaves in the middle sends it again.
            thread::spawn(move || serve(stream, &got).ok());
        }
    });
    port
}

/// What a node has pushed.
fn pushed(cluster: &mut TestCluster, node: usize) -> Option<f64> {
    let host = cluster.net().host(node);
    let stream = TcpStream::connect((host.as_str(), 15692)).ok()?;
    let (_, text) = web::get(stream, "/metrics", None);
    let lines = text
        .lines()
        .filter(|line| line.starts_with("leveret_pushes_total{"));
    let delivered = lines.filter(|line| line.contains("\"delivered\""));
    let counts = delivered.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    Some(counts.sum())
}

#[test]
fn what_a_topic_pushes_reaches_each_endpoint_although_a_node_dies_that_pushes() {
    if skipped_on_foreign("starting a cluster") {
        return;
    }
    let (mut cluster, hosts, key) = start();
    let (sender, got) = (hosts[SENDER].clone(), Texts::default());
    let port = endpoint(&got);
    key.good(&sender, "CreateTopic", &with([("topicName", "news")]));
    for number in 0..SUBSCRIPTIONS {
        let (name, url) = (
            format!("web-{number}"),
            format!("http://127.0.0.1:{port}/{number}"),
        );
        let wanted = [
            ("topicName", "news"),
            ("subscriptionName", &name),
            ("protocol", "http"),
            ("endpoint", &url),
            ("notifyContentFormat", "SIMPLIFIED"),
        ];
        key.good(&sender, "Subscribe", &with(wanted));
    }
    let (stop, confirmed) = (AtomicBool::new(false), Texts::default());
    thread::scope(|scope| {
        let _ends = Ends(&stop);
        let sending = scope.spawn(|| {
            send(&stop, &confirmed, &got, |number| {
                let bodies = batch("news", number);
                let message = with_list([("topicName", "news")], "msgBody", &bodies);
                let answer = key.ask(&sender, "BatchPublishMessage", &message)?;
                (answer["code"] == 0).then_some(bodies)
            });
        });
        let victim = eventually(LIMIT, || {
            let others = (0..3).filter(|node| *node != SENDER);
            let mut others = others.map(|node| (node, pushed(&mut cluster, node)));
            let busy = others.find(|(_, count)| count.is_some_and(|count| count >= SOME as f64));
            busy.map(|(node, _)| node)
        });
        cluster.kill(victim);
        let before = confirmed.count();
        eventually(LIMIT, || (confirmed.count() >= before + SOME).then_some(()));
        stop.store(true, Ordering::Relaxed);
        sending.join().expect("a sender that does not panic");
    });
    let wanted = confirmed.all();
    let wanted = wanted
        .iter()
        .flat_map(|text| (0..SUBSCRIPTIONS).map(move |to| format!("/{to} {text}")));
    let wanted: BTreeSet<String> = wanted.collect();
    eventually(PUSHED_WITHIN, || wanted.is_subset(&got.all()).then_some(()));
    println!("{} confirmed, {} pushed", confirmed.count(), got.count());
}

#[test]
fn a_receive_that_is_repeated_at_another_node_brings_the_same() {
    if skipped_on_foreign("a cluster") {
        return;
    }
    let (mut cluster, hosts, key) = start();
    let made = [
        ("QueueName", "orders.fifo"),
        ("Attribute.1.Name", "FifoQueue"),
        ("Attribute.1.Value", "true"),
    ];
    // Until the node has heard of the key, which another made.
    let made = eventually(LIMIT, || sqs::ask(&key, &hosts[0], "CreateQueue", &made));
    let url = sqs::text_of(&made, "QueueUrl").expect("a URL");
    let message = [
        ("QueueUrl", url),
        ("MessageBody", "x"),
        ("MessageGroupId", "g"),
        ("MessageDeduplicationId", "1"),
    ];
    eventually(LIMIT, || sqs::ask(&key, &hosts[0], "SendMessage", &message));
    let receive = |host: &String| {
        let wish = [
            ("QueueUrl", url),
            ("ReceiveRequestAttemptId", "a"),
            ("VisibilityTimeout", "3600"),
        ];
        let answer = sqs::ask(&key, host, "ReceiveMessage", &wish)?;
        sqs::text_of(&answer, "ReceiptHandle").map(str::to_owned)
    };
    let first = receive(&hosts[0]).expect("a message");
    // The others hear of it in a moment; before that the group is out, and there is nothing.
    for host in &hosts[1..] {
        let again = eventually(LIMIT, || receive(host));
        assert_eq!(again, first);
    }
    cluster.kill(0);
    assert_eq!(eventually(LIMIT, || receive(&hosts[1])), first);
}
