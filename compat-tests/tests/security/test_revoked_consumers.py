"""A consumer without acknowledgements that loses its read permission leaves its unsent messages in the queue."""

import nodes
from processes import wait_for

COUNT = 400


def test_every_message_is_either_sent_or_requeued(tmp_path):
    with nodes.Leveret(tmp_path).start() as node, node.connect("guest", "guest") as connection:
        channel, received, cancelled = connection.channel(), [], []
        channel.add_on_cancel_callback(cancelled.append)
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        for _ in range(COUNT):
            channel.basic_publish("", "jobs", bytes(100_000))
        channel.basic_consume("jobs", lambda *_: received.append(None), auto_ack=True)
        node.api("PUT", "permissions/%2F/guest", {"configure": ".*", "write": ".*", "read": "^$"})
        connection.update_secret("guest", "renewed")
        wait_for(lambda: connection.process_data_events(1) or cancelled, "the cancellation")
        unsent = COUNT - len(received)
        wait_for(lambda: channel.queue_declare("jobs", passive=True).method.message_count == unsent, "the unsent messages to return")
