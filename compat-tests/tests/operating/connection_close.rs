//! Closing connections that are idle or blocked.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::common::RESPONSE_TIMEOUT;
use crate::common::raw::{BLOCKED, CLOSE, RawClient};
use compat_tests::cluster::TestCluster;
use compat_tests::{Broker, eventually, skip_on_external_broker};

#[test]
fn idle_client_gets_the_full_timeout_to_respond_to_a_shutdown_close() {
    if skip_on_external_broker("stopping the broker") {
        return;
    }
    let allowed = Duration::from_secs(3);
    let mut broker = Broker::start();
    let mut client = RawClient::connect(broker.amqp_port(), false);
    assert!(client.poll(allowed).is_none());
    let terminated_at = Instant::now();
    broker.terminate();
    client.expect(CLOSE);
    assert!(broker.wait_for_exit().success());
    // A busy host only makes it longer.
    assert!(
        terminated_at.elapsed() > allowed / 2,
        "{:?}",
        terminated_at.elapsed()
    );
}

#[test]
fn disconnect_of_a_blocked_publisher_is_noticed() {
    if skip_on_external_broker("a memory alarm") {
        return;
    }
    // A limit that every process exceeds.
    let broker = Broker::start_with(&[("vm_memory_high_watermark.absolute", "1MiB")]);
    let logged = |text: &str| broker.log().contains(text).then_some(());
    eventually(RESPONSE_TIMEOUT, || {
        logged("memory resource limit alarm set")
    });
    let mut publisher = RawClient::connect(broker.amqp_port(), true);
    publisher.publish("any", b"met by the alarm");
    publisher.expect(BLOCKED);
    publisher.publish("any", b"never read");
    drop(publisher);
    eventually(RESPONSE_TIMEOUT, || {
        logged("client unexpectedly closed TCP connection")
    });
}

#[test]
fn client_that_leaves_after_the_brokers_close_is_not_blamed() {
    if skip_on_external_broker("the broker's log") {
        return;
    }
    let mut broker = Broker::start();
    let mut client = RawClient::connect(broker.amqp_port(), false);
    broker.terminate();
    client.expect(CLOSE);
    drop(client);
    assert!(broker.wait_for_exit().success());
    let log = eventually(RESPONSE_TIMEOUT, || {
        Some(broker.log()).filter(|log| log.contains("closing AMQP connection"))
    });
    assert!(!log.contains("unexpectedly closed"), "{log}");
}

#[test]
fn blocked_no_ack_consumer_that_dies_does_not_empty_its_queue() {
    if skip_on_external_broker("a memory alarm") {
        return;
    }
    const MESSAGES: u64 = 2000;
    let cluster = TestCluster::start();
    let connect = || {
        RawClient::from_socket(
            TcpStream::connect(cluster.amqp_address(0)).expect("connected"),
            true,
        )
    };
    let run = |line: &str| cluster.run_tool(0, line).expect("the command succeeds");
    let mut worker = connect();
    worker.declare("work");
    // Far more than a socket's buffers hold.
    for _ in 0..MESSAGES {
        worker.publish("work", &[0; 32 * 1024]);
    }
    worker.wait_confirmed(MESSAGES);
    run("rabbitmqctl set_vm_memory_high_watermark absolute 1MiB");
    eventually(RESPONSE_TIMEOUT, || {
        cluster
            .log(0)
            .contains("memory resource limit alarm set")
            .then_some(())
    });
    let mut blocked = connect();
    blocked.consume_without_ack("work");
    blocked.publish("any", b"met by the alarm");
    eventually(RESPONSE_TIMEOUT, || {
        run("rabbitmqctl list_connections state")
            .contains("blocked")
            .then_some(())
    });
    drop(blocked);
    eventually(RESPONSE_TIMEOUT, || {
        let listed = run("rabbitmqctl list_queues consumers messages_ready");
        let counts: Vec<u64> = listed
            .split_whitespace()
            .filter_map(|word| word.parse().ok())
            .collect();
        matches!(counts[..], [0, ready] if ready > MESSAGES / 2).then_some(())
    });
}

#[test]
fn no_ack_consumer_that_dies_does_not_empty_a_non_durable_queue() {
    if skip_on_external_broker("declaring a non-durable queue") {
        return;
    }
    const MESSAGES: u64 = 2000;
    let broker = Broker::start();
    let mut publisher = RawClient::connect(broker.amqp_port(), false);
    publisher.declare_non_durable("work");
    // Far more than a socket's buffers hold.
    for _ in 0..MESSAGES {
        publisher.publish("work", &[0; 32 * 1024]);
    }
    publisher.wait_confirmed(MESSAGES);
    let mut consumer = RawClient::connect(broker.amqp_port(), false);
    consumer.consume_without_ack("work");
    eventually(RESPONSE_TIMEOUT, || {
        (publisher.counts("work").1 == 1).then_some(())
    });
    drop(consumer);
    eventually(RESPONSE_TIMEOUT, || {
        matches!(publisher.counts("work"), (ready, 0) if ready > MESSAGES / 2).then_some(())
    });
}

#[test]
fn heartbeats_that_arrive_while_the_node_is_paused_keep_their_connections() {
    if skip_on_external_broker("pausing the broker") {
        return;
    }
    let broker = Broker::start();
    let connect = |_| {
        let socket = TcpStream::connect(("127.0.0.1", broker.amqp_port())).expect("connected");
        RawClient::with_heartbeat(socket, false, 4)
    };
    let mut clients: Vec<_> = (0..5).map(connect).collect();
    broker.signal("STOP");
    // Longer than the 10 seconds of silence that the broker allows.
    std::thread::sleep(Duration::from_secs(11));
    clients.iter_mut().for_each(RawClient::send_heartbeat);
    broker.signal("CONT");
    for client in &mut clients {
        client.publish("any", b"still connected");
    }
    for client in &mut clients {
        client.wait_confirmed(1);
    }
}
