"""The Python applications. `stock_applications.py` describes their arguments, input and output.

Each client's function subscribes, and returns a function that publishes. It imports its own client, so that a process loads only one.
"""

import asyncio
import contextlib
import functools
import os
import sys
import threading
from urllib.parse import quote

CLIENT, _, VHOST, PASSWORD, QUEUE = sys.argv[1:]
HOST, PORT = "127.0.0.1", int(sys.argv[2])
URL, ADDRESS = f"amqp://guest:{PASSWORD}@{HOST}:{PORT}", f"/queues/{QUEUE}"


def report(*words):
    os.write(1, ("> " + " ".join(map(str, words)).replace("\n", " ") + "\n").encode())


@contextlib.contextmanager
def reporting_failure(action):
    try:
        yield
    except Exception as error:
        report(action, "failed:", type(error).__name__, error)


def start_consumer(function):
    threading.Thread(target=reporting_failure("consumer")(function), daemon=True).start()


def proton():
    from proton import Message
    from proton.utils import BlockingConnection

    connect = functools.partial(BlockingConnection, URL, virtual_host=f"vhost:{VHOST}", allowed_mechs="PLAIN")
    sender, receiver = connect().create_sender(ADDRESS, name="sender"), connect().create_receiver(ADDRESS, name="receiver")

    def consume():
        while True:
            report("received", receiver.receive(timeout=None).body)
            receiver.accept()

    def publish(body):
        sender.send(Message(body), timeout=None)
        report("confirmed", body)

    start_consumer(consume)
    return publish


def rabbitmq():
    import rabbitmq_amqp_python_client as client

    class Handler(client.AMQPMessagingHandler):
        def on_amqp_message(self, event):
            report("received", bytes(event.message.body).decode())
            self.delivery_context.accept(event)

    def connect():
        connection = client.Environment(f"{URL}/{quote(VHOST.strip('/'))}").connection()
        connection.dial()
        return connection

    def publish(body):
        state = publisher.publish(client.Message(body=body.encode())).remote_state
        report(f"confirmed {body}" if state == client.OutcomeState.ACCEPTED else f"publish failed: {state}")

    publisher = connect().publisher(ADDRESS)
    start_consumer(connect().consumer(ADDRESS, Handler()).run)
    return publish


def stream():
    import rstream

    async def connect():
        login = {"host": HOST, "port": PORT, "vhost": VHOST, "username": "guest", "password": PASSWORD}
        consumer = rstream.Consumer(**login, on_close_handler=lambda closed: report("consumer closed:", closed.reason))
        await consumer.start()
        await consumer.subscribe(QUEUE, lambda message, _: report("received", bytes(message.body).decode()), decoder=rstream.amqp_decoder)
        producer = rstream.Producer(**login)
        await producer.start()
        return producer

    def publish(body):
        sending = producer.send_wait(QUEUE, rstream.AMQPMessage(body=body.encode()), timeout=None)
        asyncio.run_coroutine_threadsafe(sending, loop).result()
        report("confirmed", body)

    loop = asyncio.new_event_loop()
    producer = loop.run_until_complete(connect())
    start_consumer(loop.run_forever)
    return publish


def mqtt5(version=5):
    import paho.mqtt.client as paho

    def on_connect(_client, _data, _flags, code, _properties):
        report("connect:", code)
        client.subscribe(QUEUE, 1)

    def publish(body):
        client.on_publish = lambda _client, _data, _id, code, _: report("confirmed", body, code if code.value else "")
        client.publish(QUEUE, body, 1)

    properties = paho.Properties(paho.PacketTypes.CONNECT)
    properties.SessionExpiryInterval = 3600
    session, options = ({}, {"clean_start": False, "properties": properties}) if version == 5 else ({"clean_session": False}, {})
    client, subscribed = paho.Client(paho.CallbackAPIVersion.VERSION2, QUEUE, protocol=version, **session), threading.Event()
    client.on_connect, client.on_subscribe = on_connect, lambda *_: subscribed.set()
    client.on_disconnect = lambda _client, _data, _flags, code, _: report("disconnected:", code)
    client.on_message = lambda _client, _data, message: report("received", message.payload.decode())
    client.username_pw_set(f"{VHOST}:guest", PASSWORD)
    client.connect(HOST, PORT, **options)
    client.loop_start()
    subscribed.wait()
    return publish


def mqtt3():
    return mqtt5(version=4)


def stomp():
    from stomp import Connection12, ConnectionListener

    connection, listener = Connection12([(HOST, PORT)], vhost=VHOST), ConnectionListener()
    listener.on_message = lambda frame: report("received", frame.body)
    listener.on_receipt = lambda frame: report("confirmed", frame.headers["receipt-id"])
    listener.on_error = lambda frame: report("error:", frame.headers["message"], "|", frame.body)
    listener.on_disconnected = lambda: report("disconnected")
    connection.set_listener("", listener)
    connection.connect("guest", PASSWORD, wait=True)
    connection.subscribe(f"/amq/queue/{QUEUE}", "1")
    return lambda body: connection.send(f"/amq/queue/{QUEUE}", body, receipt=body)


with reporting_failure("start"):
    publish = globals()[CLIENT]()
    report("ready")
    for line in sys.stdin:
        with reporting_failure("publish"):
            publish(line.strip())
