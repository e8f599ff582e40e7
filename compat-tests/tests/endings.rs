//! Connections that end while nothing of theirs is read.

use std::time::{Duration, Instant};

use crate::common::PATIENCE;
use crate::common::raw::{BLOCKED, CLOSE, Raw};
use compat_tests::{Broker, eventually, skipped_on_foreign};

#[test]
fn an_idle_client_has_all_its_time_to_answer_the_close_of_a_node_that_stops() {
    if skipped_on_foreign("stopping the broker") {
        return;
    }
    let allowed = Duration::from_secs(3);
    let mut broker = Broker::start();
    let mut client = Raw::connect(broker.amqp_port(), false);
    assert!(client.poll(allowed).is_none());
    let asked = Instant::now();
    broker.terminate();
    client.expect(CLOSE);
    assert!(broker.wait_end().success());
    // A busy machine only makes it longer.
    assert!(asked.elapsed() > allowed / 2, "{:?}", asked.elapsed());
}

#[test]
fn a_blocked_publisher_that_leaves_is_noticed_though_it_is_not_read() {
    if skipped_on_foreign("a memory alarm") {
        return;
    }
    // Less than any process has.
    let broker = Broker::start_with(&[("vm_memory_high_watermark.absolute", "1MiB")]);
    let logged = |text: &str| broker.log().contains(text).then_some(());
    eventually(PATIENCE, || logged("memory resource limit alarm set"));
    let mut publisher = Raw::connect(broker.amqp_port(), true);
    publisher.publish("any", b"met by the alarm");
    publisher.expect(BLOCKED);
    publisher.publish("any", b"never read");
    drop(publisher);
    eventually(PATIENCE, || {
        logged("client unexpectedly closed TCP connection")
    });
}
