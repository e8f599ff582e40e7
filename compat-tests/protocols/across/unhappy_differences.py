"""The accepted differences between what applications see on RabbitMQ 4.2 and on Leveret in `test_unhappy_paths.py`."""

import re
from typing import NamedTuple


class Difference(NamedTuple):
    """In the tests whose IDs match `cases`, `text` is replaced in both brokers' events. An event that becomes empty is not compared."""

    reason: str
    cases: str
    text: str
    replacement: str = ""


CLOSED = "(operator_close|node_stop)"

ACCEPTED = [
    Difference(
        "RabbitMQ resets a refused connection. Clients word the error differently if the socket is closed without a reset.",
        "wrong_vhost-amqp10",
        r"(JMSException |recvAddress|read tcp).* reset by peer|JmsConnectionFailedException .*|Remote closed.*|EOF",
        "socket closed",
    ),
    Difference(
        "After a refused login, Qpid JMS may also report that the socket was closed. That is a race in the client.",
        "wrong_vhost-amqp10-qpid-jms",
        r"^login: error: socket closed$",
    ),
    Difference(
        "After a refused login, RabbitMQ's Java client may also tell its listener about it. That is a race in the client.",
        "wrong_(vhost|password)-amqp10-rabbitmq-java",
        r"^login: connection (RECOVERING|CLOSING) .*",
    ),
    Difference(
        "RabbitMQ gives `amqp:resource-deleted` no description. Leveret names the cause.",
        "deleted_.*-amqp10",
        r"""(, ")?the link's queue has been deleted(, or [a-z ]*consumer)?"?|Received error from remote peer without description""",
    ),
    Difference(
        "Both brokers may list a stream in Metadata just after its MetadataUpdate. The client then unsubscribes, and crashes on code 4.",
        "deleted_.*-stream-javascript",
        r"^idle: (crashed: Error: Unsubscribe .* code 4 .*|exited with status 1|publisher closed)",
    ),
    Difference("RabbitMQ puts the reason of `close` in quotation marks. Leveret does not.", f"{CLOSED}-amqp10", r"""["'\\]"""),
    Difference(
        "After `close`, Qpid JMS may report a second error about its socket. That is a race in the client, with both brokers.",
        f"{CLOSED}-amqp10-qpid-jms",
        r"^idle: error: (JMSException|JmsConnectionFailedException) .*",
    ),
    Difference(
        "RabbitMQ closes the socket of an MQTT 5.0 client without a reason. Leveret first sends DISCONNECT, as the standard allows.",
        f"(deleted_.*|{CLOSED})-mqtt-5",
        r"^idle: reason code \d+|(?<=^idle: disconnected):.*",
    ),
    Difference(
        "RabbitMQ sends a STOMP client no ERROR, or one with an Erlang term. Leveret always sends ERROR with the reason.",
        f"{CLOSED}-(web_)?stomp",
        r"^idle: error: (AMQP channel died|connection_forced) .*",
    ),
    Difference(
        "RabbitMQ drops a WebSocket when the node stops. Leveret first sends a close frame. The client reconnects in both cases.",
        "node_stop-web_stomp",
        r"disconnected: 1000",
        "disconnected: 1006",
    ),
    Difference(
        "RabbitMQ blocks stream publishers only for a disk alarm. Leveret blocks the publishers of every protocol for both alarms.",
        "memory_alarm-stream",
        r"^(raised|cleared): (?=confirmed|received)",
    ),
    Difference(
        "RabbitMQ accepts one more message during an alarm. Leveret holds the first one until the alarm clears.",
        ".*_alarm-(stomp|stream)",
        r"^(raised|cleared): (?=(confirmed|received) second)",
    ),
    Difference(
        "RabbitMQ still accepts both SEND frames over WebSocket during an alarm. Leveret holds them, as it does over TCP.",
        ".*_alarm-web_stomp",
        r"^(raised|cleared): (?=confirmed|received)",
    ),
]


def without_accepted_differences(case, events):
    for difference in ACCEPTED:
        if re.match(difference.cases, case):
            events = [re.sub(difference.text, difference.replacement, event).strip() for event in events]
    return set(events) - {""}
