//! Closing connections that are idle or blocked.

use std::time::{Duration, Instant};

use crate::common::RESPONSE_TIMEOUT;
use crate::common::raw::{BLOCKED, CLOSE, RawClient};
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
