"""The programs that use a client library without a framework. Those that lose their connection exit.

The arguments are a function's name and its arguments. Each function imports its own client, so that a process loads only one.
"""

import asyncio
import collections
import os
import sys
import threading

from events import PASSWORD, USER, amqp_url, body_of, jobs, number_of, report

SUBSCRIBERS, DEVICES = 3, 10
STREAM, STREAM_BYTES_MAX = "clicks", 8 << 20


def open_channel(host):
    import pika

    return pika.BlockingConnection(pika.URLParameters(amqp_url(host))).channel()


def publish(channel, exchange, queue, number):
    import pika

    channel.basic_publish(exchange, queue, body_of(number), pika.BasicProperties(delivery_mode=2))


def subscribers_producer(host):
    """Keeps one connection, whose own thread answers the heartbeats."""
    channel = open_channel(host)

    def read():
        for job in jobs():
            channel.connection.add_callback_threadsafe(lambda job=job: publish(channel, "prices", "", job))

    threading.Thread(target=read, daemon=True).start()
    while True:
        channel.connection.process_data_events(None)


def subscribers_consumer(host):
    """A job is done when each subscriber has received it in an exclusive queue."""
    counts, lock = collections.Counter(), threading.Lock()

    def on_message(_channel, _delivery, _properties, body):
        number = number_of(body)
        with lock:
            counts[number] += 1
            if counts[number] >= SUBSCRIBERS:
                report("done", number)

    def consume(channel):
        try:
            channel.start_consuming()
        except Exception as error:
            print(repr(error), flush=True)
        os._exit(1)

    for _ in range(SUBSCRIBERS):
        channel = open_channel(host)
        channel.exchange_declare("prices", "fanout", durable=True)
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "prices")
        channel.basic_consume(queue, on_message, auto_ack=True)
        threading.Thread(target=consume, args=[channel]).start()
    report("ready")


def connection_per_message_producer(host):
    for job in jobs():
        channel = open_channel(host)
        channel.confirm_delivery()
        channel.queue_declare("sign-ups", durable=True)
        publish(channel, "", "sign-ups", job)
        report("confirmed", job)
        channel.connection.close()


def connection_per_message_consumer(host):
    channel = open_channel(host)
    channel.queue_declare("sign-ups", durable=True)
    report("ready")
    for delivery, _, body in channel.consume("sign-ups"):
        report("done", number_of(body))
        channel.basic_ack(delivery.delivery_tag)


def mqtt_client(name):
    import paho.mqtt.client as paho

    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
    client.username_pw_set(USER, PASSWORD)
    return client


def mqtt_producer(host):
    # The halves of each confirm, by device and packet ID. The acknowledgement can arrive before `publish` returns.
    halves, lock = {}, threading.Lock()

    def combine(key, job):
        with lock:
            if key not in halves:
                halves[key] = job
                return
            other = halves.pop(key)
        report("confirmed", other if job is None else job)

    devices = [mqtt_client(f"sensor-{number}") for number in range(DEVICES)]
    for device in devices:
        device.on_publish = lambda device, _data, packet, _code, _properties: combine((device, packet), None)
        device.connect(host)
        device.loop_start()
    for job in jobs():
        device = devices[job % DEVICES]
        combine((device, device.publish(f"sensors/{job % DEVICES}", body_of(job), qos=1).mid), job)


def mqtt_consumer(host):
    client = mqtt_client("dashboard")
    client.on_connect = lambda *_: client.subscribe("sensors/+", qos=1)
    client.on_subscribe = lambda *_: report("ready")
    client.on_message = lambda _client, _data, message: report("done", number_of(message.payload))
    client.connect(host)
    client.loop_forever()


def stream_options(host):
    import rstream

    def on_close(closed):
        print(closed.reason, flush=True)
        os._exit(1)

    no_recovery = rstream.recovery.BackOffRecoveryStrategy(enable=False)
    return {"host": host, "username": USER, "password": PASSWORD, "on_close_handler": on_close, "recovery_strategy": no_recovery}


async def stream_producer(host):
    import rstream

    producer, numbers = rstream.Producer(**stream_options(host)), jobs()
    await producer.start()
    while True:
        job = await asyncio.to_thread(next, numbers)

        def on_confirm(status, job=job):
            report(*(["confirmed", job] if status.is_confirmed else ["failed", job, status.response_code]))

        await producer.send(STREAM, rstream.AMQPMessage(body=body_of(job)), on_publish_confirm=on_confirm)


async def stream_consumer(host):
    """Continues after its stored offset."""
    import rstream

    async def on_message(message, context):
        report("done", number_of(message.body))
        try:
            await consumer.store_offset(STREAM, "reader", context.offset)
        except Exception as error:
            # rstream would skip the rest of the chunk, and the next stored offset would then lie beyond those messages.
            print(repr(error), flush=True)
            os._exit(1)

    consumer = rstream.Consumer(**stream_options(host))
    await consumer.start()
    await consumer.create_stream(STREAM, {"max-length-bytes": STREAM_BYTES_MAX}, exists_ok=True)
    try:
        start = rstream.ConsumerOffsetSpecification(rstream.OffsetType.OFFSET, await consumer.query_offset(STREAM, "reader") + 1)
    except rstream.OffsetNotFound:
        start = rstream.ConsumerOffsetSpecification(rstream.OffsetType.FIRST)
    await consumer.subscribe(STREAM, on_message, decoder=rstream.amqp_decoder, offset_specification=start)
    report("ready")
    await consumer.run()


def sqs_queue(host):
    import boto3

    key = {"aws_access_key_id": "shop-key", "aws_secret_access_key": "shop-secret"}
    return boto3.resource("sqs", endpoint_url=f"http://{host}:9324", region_name="us-east-1", **key).create_queue(QueueName="invoices")


def sqs_producer(host):
    queue = sqs_queue(host)
    for job in jobs():
        queue.send_message(MessageBody=body_of(job).decode())
        report("confirmed", job)


def sqs_consumer(host):
    queue = sqs_queue(host)
    report("ready")
    while True:
        for message in queue.receive_messages(MaxNumberOfMessages=10, WaitTimeSeconds=20):
            report("done", number_of(message.body.encode()))
            message.delete()


def fill_backlog(first, end, host):
    channel = open_channel(host)
    channel.queue_declare("archive", durable=True)
    channel.tx_select()
    for number in range(int(first), int(end)):
        publish(channel, "", "archive", number)
        if number % 5000 == 0:
            channel.tx_commit()
    channel.tx_commit()
    channel.connection.close()


def use_temporary_queues(count, host):
    channel = open_channel(host)
    channel.confirm_delivery()
    for number in range(int(count)):
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.direct", queue)
        publish(channel, "amq.direct", queue, number)
        assert number_of(channel.basic_get(queue, auto_ack=True)[2]) == number
        channel.queue_delete(queue)
    channel.connection.close()


def consume_backlog(count, host):
    channel = open_channel(host)
    channel.basic_qos(prefetch_count=1000)
    deliveries = channel.consume("archive", inactivity_timeout=30)
    for number in range(int(count)):
        delivery, _, body = next(deliveries)
        assert delivery and number_of(body) == number, f"message {number} is missing or out of order"
        if number % 100 == 99:
            channel.basic_ack(delivery.delivery_tag, multiple=True)
    channel.connection.close()


if asyncio.iscoroutine(result := globals()[sys.argv[1]](*sys.argv[2:])):
    asyncio.run(result)
