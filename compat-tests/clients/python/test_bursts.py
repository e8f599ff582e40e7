"""Publishes that come in one write with the same exchange and key: the broker takes them together, and each fares as it would alone."""
from pika import BasicProperties, frame, spec
from pika.adapters.blocking_connection import BlockingChannel

from conftest import drained, ours_only
from wire import Wire, method, publish


def burst(exchange: str, key: str, each: list[BasicProperties], mandatory: bool = False) -> tuple[list[bool], int]:
    """Publishes b"0", b"1" and so on; whether each was confirmed, and how many were returned."""
    with Wire().open() as wire:
        wire.channel()
        wire.send(method(1, spec.Confirm.Select()))
        wire.expect(spec.Confirm.SelectOk)
        wire.send(*[publish(1, exchange, key, b"%d" % at, one, mandatory=mandatory) for at, one in enumerate(each)])
        verdicts: dict[int, bool] = {}
        returned = 0
        while len(verdicts) < len(each):
            got = wire.frame()
            assert got is not None
            said = got.method if isinstance(got, frame.Method) else None
            returned += isinstance(said, spec.Basic.Return)
            if isinstance(said, (spec.Basic.Ack, spec.Basic.Nack)):
                for tag in range(1 if said.multiple else said.delivery_tag, said.delivery_tag + 1):
                    verdicts.setdefault(tag, isinstance(said, spec.Basic.Ack))
        return [verdicts[at + 1] for at in range(len(each))], returned


def test_each_keeps_its_priority_and_its_verdict(channel: BlockingChannel, name: str) -> None:
    channel.queue_declare(name, exclusive=True, arguments={"x-max-priority": 5, "x-max-length": 3, "x-overflow": "reject-publish"})
    assert burst("", name, [BasicProperties(priority=one) for one in (1, 3, 2, 4)]) == ([True, True, True, False], 0)
    assert drained(channel, name) == [b"1", b"2", b"0"]


def test_each_is_routed_by_its_own_headers(channel: BlockingChannel, queue: str) -> None:
    channel.queue_bind(queue, "amq.headers", arguments={"for": queue})
    each = [BasicProperties(headers={"for": one}) for one in (queue, "nobody", queue)]
    assert burst("amq.headers", "", each, mandatory=True) == ([True] * 3, 1)
    assert drained(channel, queue) == [b"0", b"2"]


def test_each_that_has_no_queue_is_returned(name: str) -> None:
    assert burst("", name, [BasicProperties()] * 3, mandatory=True) == ([True] * 3, 3)


@ours_only
def test_one_among_them_may_be_delayed(channel: BlockingChannel, queue: str) -> None:
    burst("", queue, [BasicProperties(headers={header: 3_600_000}) for header in ("a", "b", "x-delay", "c", "d")])
    assert drained(channel, queue) == [b"0", b"1", b"3", b"4"]


@ours_only
def test_a_repeat_among_them_is_dropped(channel: BlockingChannel, name: str) -> None:
    channel.queue_declare(name, durable=True, arguments={"x-deduplication": 3_600_000})
    assert burst("", name, [BasicProperties(message_id=one) for one in "aab"]) == ([True] * 3, 0)
    assert drained(channel, name) == [b"0", b"2"]
    channel.queue_delete(name)


def test_an_exchange_that_is_not_there_closes_the_channel_once(name: str) -> None:
    with Wire().open() as wire:
        wire.channel()
        wire.send(publish(1, name, "", b"x") * 3)
        assert wire.error()[:2] == ("channel", 404)
        wire.send(method(1, spec.Channel.CloseOk()))
        wire.channel()
