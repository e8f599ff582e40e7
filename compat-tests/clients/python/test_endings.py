"""How connections and channels end: what a client is told, when, and what it may still send."""
import pytest
from pika import spec

import management
from conftest import ours_only, put
from wire import Wire, method, publish


def test_behind_close_ok_what_still_comes_is_dropped_until_the_client_closes():
    with Wire().open() as wire:
        wire.channel()
        wire.send(method(0, spec.Connection.Close(200, "bye", 0, 0)))
        wire.expect(spec.Connection.CloseOk)
        # A socket that was closed would be reset by the first of them.
        for _ in range(1000):
            wire.send(publish(1, "", "nowhere", b"x" * 1000))
        wire.socket.shutdown(1)
        assert wire.frame() is None


@ours_only
def test_after_a_heartbeat_timeout_a_clients_next_write_fails():
    with Wire(heartbeat=1).open() as wire:
        with pytest.raises(ConnectionResetError):
            wire.frame()


@pytest.mark.parametrize("later", [
    spec.Basic.Qos(), spec.Confirm.Select(), spec.Tx.Select(), spec.Channel.Flow(True), spec.Basic.Cancel("none"),
    spec.Basic.Recover(True), spec.Channel.Close(200, "", 0, 0),
], ids=lambda m: m.NAME)
def test_the_refusal_of_a_publish_comes_before_the_answers_to_later_methods(name, later):
    with Wire().open() as wire:
        wire.channel()
        wire.send(publish(1, name, "", b"x"), method(1, later))
        got = wire.frame().method
        assert isinstance(got, spec.Channel.Close), got
        assert (got.reply_code, got.class_id, got.method_id) == (404, 60, 40)
        if isinstance(later, spec.Channel.Close):
            wire.expect(spec.Channel.CloseOk)


@ours_only
def test_a_consumer_that_does_not_read_ends_by_an_operators_wish(channel, queue):
    # One is more than sockets hold.
    put(channel, queue, *[b"x" * (15 << 20)] * 2, delivery_mode=2)

    def counts():
        now = management.get(f"queues/%2F/{queue}")
        return now.get("messages_ready"), now.get("messages_unacknowledged")

    with Wire(receive_buffer=4096).open() as wire:
        wire.channel()
        wire.send(method(1, spec.Basic.Consume(queue=queue)))
        # Output waits from here on. A client for whom none waits has 30 s for its close-ok.
        wire.expect(spec.Basic.Deliver)
        management.eventually(lambda: counts() == (0, 2))
        own = "%s:%d -> " % wire.socket.getsockname()
        names = [one["name"] for one in management.get("connections")]
        [name] = [one for one in names if one.startswith(own)]
        management.done("DELETE", "connections/" + management.quote(name))
        management.eventually(lambda: counts() == (2, 0))
        management.eventually(lambda: name not in [one["name"] for one in management.get("connections")])
