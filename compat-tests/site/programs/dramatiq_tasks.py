"""Dramatiq. One of ten tasks is delayed."""

import sys
import threading

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker

from events import amqp_url, body_of, jobs, number_of, report

ROLE, HOST = sys.argv[1:]
broker = RabbitmqBroker(url=amqp_url(HOST))
dramatiq.set_broker(broker)


@dramatiq.actor
def ship(body):
    report("done", number_of(body.encode()))


if ROLE == "worker":
    dramatiq.Worker(broker).start()
    report("ready")
    threading.Event().wait()
for job in jobs():
    ship.send_with_options(args=[body_of(job).decode()], delay=2000 if job % 10 == 7 else None)
