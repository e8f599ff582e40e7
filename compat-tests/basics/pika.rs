//! pika against the broker: the part of its suite that covers everyday AMQP 0-9-1. The integration suite `python_clients` runs all of it.

use compat_tests::TestNode;
use compat_tests::suite::pytest;

const FILES: &str = "test_declaring.py test_topology.py test_publishing.py test_messages.py";

#[test]
fn pika_declares_routes_publishes_and_consumes() {
    pytest(
        &TestNode::start(&[]),
        "python",
        &[("PYTEST_ADDOPTS", FILES)],
    );
}
