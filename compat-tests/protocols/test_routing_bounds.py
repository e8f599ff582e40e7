"""The memory for routing a message does not grow with the product of its keys and its queues."""

import pika

import nodes
from test_input_bounds import peak_mib


def test_many_cc_keys_that_select_the_same_queues_take_little_memory(tmp_path):
    with nodes.Leveret(tmp_path).start() as node, node.connect("guest", "guest") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for number in range(200):
            channel.queue_declare(f"q{number}", exclusive=True)
            channel.queue_bind(f"q{number}", "amq.topic", "#")
        before, properties = peak_mib(node), pika.BasicProperties(headers={"CC": [""] * 26_000})
        channel.basic_publish("amq.topic", "", b"body", properties)
        assert peak_mib(node) - before < 40
        assert channel.basic_get("q0", auto_ack=True)[2] == b"body"
