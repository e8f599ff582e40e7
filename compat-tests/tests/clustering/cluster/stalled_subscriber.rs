//! A subscriber that falls far behind, on another node than its queue.

use std::net::TcpStream;

use compat_tests::cluster::TestCluster;
use compat_tests::{eventually, skip_on_external_broker};

use crate::common::raw::RawClient;
use crate::common::{RESPONSE_TIMEOUT, web};

#[test]
fn its_node_holds_few_of_its_messages_and_fetches_the_others_later() {
    const COUNT: u64 = 5000;
    const SIZE: u64 = 100_000;
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let [mut publisher, mut subscriber] = [0, 1].map(|node| {
        let mut client = RawClient::from_socket(
            TcpStream::connect(cluster.amqp_address(node)).unwrap(),
            false,
        );
        client.declare_non_durable("news");
        client
    });
    let body = |number: u64| number.to_le_bytes().repeat(SIZE as usize / 8);
    let mut received = 0;
    for number in 1..=COUNT {
        publisher.publish("news", &body(number));
        publisher.wait_confirmed(number);
        if number == COUNT / 5 {
            subscriber.consume_without_ack("news");
        } else if number > COUNT / 5 && number % 5 == 0 {
            // The broker disconnects a client that reads nothing for 30 seconds.
            received += 1;
            assert!(
                subscriber.next_body() == body(received),
                "message {received}"
            );
        }
    }
    eventually(RESPONSE_TIMEOUT, || {
        (publisher.counts("news") == (0, 1)).then_some(())
    });
    let (_, metrics) = web::get(
        TcpStream::connect(cluster.metrics_address(1)).unwrap(),
        "/metrics",
        None,
    );
    let resident = metrics
        .lines()
        .find_map(|line| line.strip_prefix("rabbitmq_process_resident_memory_bytes "));
    let resident: u64 = resident.unwrap().parse().unwrap();
    assert!(resident < COUNT * SIZE * 3 / 4, "{resident}");
    for number in received + 1..=COUNT {
        assert!(subscriber.next_body() == body(number), "message {number}");
    }
}
