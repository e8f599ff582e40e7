"""Runs the scenario of one Python client. The arguments are the broker's URL, an unused name and the scenario's function."""

import contextlib
import sys

import proton
import rabbitmq_amqp_python_client as rabbitmq
from proton.handlers import MessagingHandler, TransactionHandler
from proton.reactor import Container
from proton.utils import BlockingConnection, SyncRequestResponse
from rabbitmq_amqp_python_client.qpid.proton._utils import SendException


def proton_blocking(url, name):
    connection = BlockingConnection(url, timeout=120)
    sender, receiver = connection.create_sender(name), connection.create_receiver(name)
    sent = proton.Message({"text": "x" * 300_000}, subject="s", properties={"size": proton.ushort(7)}, durable=True)
    sender.send(sent)
    assert receiver.receive().first_acquirer
    receiver.release(delivered=False)
    again = receiver.receive()
    assert (again.body, again.subject, again.properties, again.first_acquirer) == (sent.body, "s", sent.properties, False)
    receiver.accept()
    connection.close()


def proton_requests(url, name):
    """`SyncRequestResponse` asks for a dynamic queue without a capability."""
    connection = BlockingConnection(url, timeout=120)
    client = SyncRequestResponse(connection, name)
    connection.create_sender(client.reply_to).send(proton.Message("reply"))
    connection.wait(lambda: client.response)
    assert client.response.body == "reply"
    connection.close()


class Forwarder(MessagingHandler, TransactionHandler):
    """Moves the message of one queue to another in a transaction. It aborts the first attempt."""

    def __init__(self, url, name):
        super().__init__(prefetch=0, auto_accept=False)
        self.url, self.name, self.attempts = url, name, 0

    def on_start(self, event):
        self.container, self.connection = event.container, event.container.connect(self.url)
        self.receiver = self.container.create_receiver(self.connection, self.name)
        self.sender = self.container.create_sender(self.connection, f"{self.name}out")
        self.container.declare_transaction(self.connection, handler=self)

    def on_transaction_declared(self, event):
        self.transaction = event.transaction
        self.receiver.flow(1)

    def on_message(self, event):
        self.attempts += 1
        self.transaction.send(self.sender, proton.Message(self.attempts))
        self.transaction.accept(event.delivery)
        self.transaction.abort() if self.attempts == 1 else self.transaction.commit()

    def on_transaction_aborted(self, event):
        self.container.declare_transaction(self.connection, handler=self)

    def on_transaction_committed(self, event):
        self.connection.close()


def proton_transactions(url, name):
    connection = BlockingConnection(url, timeout=120)
    sender = connection.create_sender(name)
    sender.send(proton.Message("input"))
    Container(Forwarder(url, name)).run()
    sender.send(proton.Message("marker"))
    assert [connection.create_receiver(queue).receive().body for queue in [name, f"{name}out"]] == ["marker", 2]
    connection.close()


class Done(Exception):
    pass


class FirstMessage(rabbitmq.AMQPMessagingHandler):
    def on_amqp_message(self, event):
        self.delivery_context.accept(event)
        raise Done(bytes(event.message.body))


def first_body(connection, address, options=None):
    consumer = connection.consumer(address, FirstMessage(), options)
    try:
        consumer.run()
    except Done as done:
        consumer.close()
        return done.args[0]


def rabbitmq_client(url, name):
    environment = rabbitmq.Environment(url)
    connection = environment.connection()
    connection.dial()
    management, stream = connection.management(), f"{name}stream"
    management.declare_exchange(rabbitmq.ExchangeSpecification(name))
    management.declare_queue(rabbitmq.QuorumQueueSpecification(name))
    management.declare_queue(rabbitmq.StreamSpecification(stream))
    bindings = [management.bind(rabbitmq.ExchangeToQueueBindingSpecification(name, queue, "key")) for queue in [name, stream]]
    publisher = connection.publisher(rabbitmq.AddressHelper.exchange_address(name, "key"))
    for number in range(5):
        sent = rabbitmq.Message(body=b"%d" % number, application_properties={"n": number})
        assert publisher.publish(sent).remote_state == rabbitmq.OutcomeState.ACCEPTED
    assert management.queue_info(name).message_count == 5
    assert first_body(connection, rabbitmq.AddressHelper.queue_address(name)) == b"0"
    options = rabbitmq.StreamConsumerOptions(rabbitmq.OffsetSpecification.first, rabbitmq.StreamFilterOptions(sql="n > 2"))
    assert first_body(connection, rabbitmq.AddressHelper.queue_address(stream), options) == b"3"
    for binding in bindings:
        management.unbind(binding)
    with contextlib.suppress(SendException):
        publisher.publish(sent)
        raise AssertionError("an unroutable message was accepted")
    management.delete_queue(name)
    environment.close()


globals()[sys.argv[3]](*sys.argv[1:3])
print("passed")
