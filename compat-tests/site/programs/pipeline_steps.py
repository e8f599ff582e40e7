"""The programs of the pipeline: a producer of events, a worker that publishes each event's result, and a reader of the results.

The arguments are a function's name and a host. A program that loses its connection exits.
"""

import queue
import random
import signal
import sys
import threading
import time

import pika
from pika.adapters.blocking_connection import BlockingChannel

from events import USER, amqp_url, jobs, report

EVENTS, RESULTS = "events", "ledger"
PERSISTENT = pika.BasicProperties(delivery_mode=2)
PRODUCER_BATCH, WORKER_BATCH, PREFETCH = 500, 20, 100
POLL_SECONDS = 0.05
# A worker is stopped after this time as the active one. Its predecessor has started again by then.
ACTIVE_SECONDS = 8


def open_channel(host: str, user: str = USER) -> BlockingChannel:
    """The results have a single active consumer too, so that a restarted reader gets its predecessor's deliveries first."""
    channel = pika.BlockingConnection(pika.URLParameters(amqp_url(host, user))).channel()
    for name in (EVENTS, RESULTS):
        channel.queue_declare(name, durable=True, arguments={"x-single-active-consumer": True})
    channel.basic_qos(prefetch_count=PREFETCH)
    return channel


def producer(host: str) -> None:
    """Never repeats an event, so every duplicate is the broker's."""
    channel, waiting = open_channel(host), queue.SimpleQueue[int]()
    channel.tx_select()

    def read() -> None:
        for job in jobs():
            waiting.put(job)

    threading.Thread(target=read, daemon=True).start()
    while True:
        if waiting.empty():
            channel.connection.sleep(POLL_SECONDS)
            continue
        batch = [waiting.get() for _ in range(min(waiting.qsize(), PRODUCER_BATCH))]
        for job in batch:
            channel.basic_publish("", EVENTS, str(job), PERSISTENT)
        channel.tx_commit()
        for job in batch:
            report("confirmed", job)


def worker(host: str) -> None:
    """Commits as many events as have arrived. SIGALRM ends the process at a random moment of a commit."""
    channel, active_since, uncommitted, commit_seconds = open_channel(host, "worker"), None, 0, 0.0
    channel.tx_select()
    report("ready")
    for delivery, _, body in channel.consume(EVENTS):
        active_since = active_since or time.monotonic()
        channel.basic_publish("", RESULTS, body, PERSISTENT)
        channel.basic_ack(delivery.delivery_tag)
        uncommitted += 1
        if uncommitted < WORKER_BATCH and channel.get_waiting_message_count():
            continue
        began = time.monotonic()
        if began > active_since + ACTIVE_SECONDS:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0, commit_seconds))
        channel.tx_commit()
        uncommitted, commit_seconds = 0, time.monotonic() - began


def reader(host: str) -> None:
    channel = open_channel(host)
    report("ready")
    for delivery, _, body in channel.consume(RESULTS):
        report("done", int(body), "redelivered" if delivery.redelivered else "new")
        channel.basic_ack(delivery.delivery_tag)


if __name__ == "__main__":
    {"producer": producer, "worker": worker, "reader": reader}[sys.argv[1]](sys.argv[2])
