"""Routing a message takes bounded memory and time, however many keys and bindings there are."""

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


def test_dead_letter_above_the_routing_limit_arrives(tmp_path):
    with nodes.Leveret(tmp_path).start() as node, node.connect("guest", "guest") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("dead", durable=True)
        channel.queue_bind("dead", "amq.topic", "#")
        for number in range(60):
            for stars in range(4):
                channel.queue_bind("dead", "amq.topic", f"#.{number}.{'*.' * stars}#")
        arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic"}
        channel.queue_declare("jobs", durable=True, arguments=arguments)
        words = ".".join(map(str, range(60)))
        costly = pika.BasicProperties(headers={"CC": [f"{words}.k{number}" for number in range(260)]})
        channel.basic_publish("", "jobs", b"costly", costly)
        assert next(channel.consume("dead", inactivity_timeout=120))[2] == b"costly"
