"""What the Python programs have in common. `applications.py` describes their input and output."""

import os
import sys

USER, PASSWORD = "shop", "shop-password"


def amqp_url(host, user=USER):
    return f"amqp://{user}:{PASSWORD}@{host}:5672/%2F"


def report(*words):
    os.write(1, ("> " + " ".join(map(str, words)).replace("\n", " ") + "\n").encode())


def jobs():
    report("ready")
    return map(int, sys.stdin)


def body_of(number):
    """The sizes vary, as in real queues."""
    return f"{number} ".encode() * (1 + number * 37 % 300)


def number_of(body):
    number = int(bytes(body).split(b" ", 1)[0])
    assert bytes(body) == body_of(number), f"message {number} has changed"
    return number
