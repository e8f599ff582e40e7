"""A bank on three nodes, whose sums must stay exact through faults.

A fixed number of sums move between accounts. In one transaction, a worker takes a sum, writes the transfer to the journal, and passes the
sum on, sometimes through a delayed exchange. It may also reject the sum, which then returns through a retry queue. A body is the sum's
number and the number of its transfers so far.

`test_bank.py` runs it. So does `python bank.py leveret|rabbitmq KILLS`, with the Python path of `protocols/pytest.ini`, and with
LEVERET_BIN or RABBITMQ_SERVER. That prints the books of any release, after kills only.
"""

import collections
import contextlib
import itertools
import os
import random
import signal
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path

import pika

from nodes import Leveret, RabbitMQ, is_replicated
from processes import DEADLINE, free_port, wait_for

ACCOUNTS = ["account-1", "account-2", "account-3"]
JOURNAL, RETRY, LATER = "journal", "retry", "later"
SUMS = 200
PERSISTENT = pika.BasicProperties(delivery_mode=2)
DELAYED = pika.BasicProperties(delivery_mode=2, headers={"x-delay": 20})
# The audit ends when the books have not changed for this long. That only limits how late a repeat may arrive and still be seen.
QUIET_SECONDS = 3


class Network:
    """Carries the traffic between the nodes, and holds back that of the node `isolated`."""

    def __init__(self):
        self.nodes, self.isolated = [], None

    def address_for(self, node_index, port):
        listener = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self.accept, args=(listener, node_index, port), daemon=True).start()
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def owner_of(self, port):
        """Returns the index of the node that has a socket with this local port."""
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
        sockets = {f"socket:[{row[9]}]" for row in rows if int(row[1].split(":")[1], 16) == port}
        for index, node in enumerate(self.nodes):
            for descriptor in Path(f"/proc/{node.process.pid}/fd").glob("*") if node.process else []:
                with contextlib.suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        return index
        return -1

    def accept(self, listener, target, port):
        while True:
            near, (_, source_port) = listener.accept()
            try:
                far, ends = socket.create_connection(("127.0.0.1", port)), (self.owner_of(source_port), target)
            except OSError:
                near.close()
                continue
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for pair in [(near, far), (far, near)]:
                threading.Thread(target=self.copy, args=(*pair, ends), daemon=True).start()

    def copy(self, source, target, ends):
        with contextlib.suppress(OSError), source:
            try:
                while data := source.recv(1 << 16):
                    while self.isolated in ends:
                        time.sleep(0.05)
                    target.sendall(data)
            finally:
                target.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def leveret_nodes(directory, network=None):
    ports = [free_port() for _ in ACCOUNTS]
    with contextlib.ExitStack() as stack:
        nodes = network.nodes if network else []
        for index, port in enumerate(ports):
            cluster = {"secret": "a secret for tests only", "listener": f"127.0.0.1:{port}", "balance": "off"}
            cluster["address"] = network.address_for(index, port) if network else cluster["listener"]
            cluster |= {"join": nodes[0].settings["leveret.cluster.address"]} if index else {}
            settings = {f"leveret.cluster.{key}": value for key, value in cluster.items()} | {"consumer_disconnected_timeout": 5000}
            nodes.append(Leveret(directory / f"node{index}", settings))
            nodes[-1].environment["RABBITMQ_NODENAME"] = f"node{index}@localhost"
            stack.enter_context(nodes[-1].start())
        wait_for(lambda: is_replicated(nodes[0], len(ports)), "every broker set to have its replicas")
        yield nodes


class RabbitMQMember(RabbitMQ):
    PLUGINS = "management"

    def stop(self):
        with contextlib.suppress(OSError):
            os.kill(int((self.directory / "pid").read_text()), signal.SIGKILL)
        self.process.wait()


@contextlib.contextmanager
def rabbitmq_nodes(directory):
    names, epmd_port, nodes = [f"bank{index}@localhost" for index in range(3)], free_port(), []
    with contextlib.ExitStack() as stack:
        for index, name in enumerate(names):
            peers = {f"cluster_formation.classic_config.nodes.{at + 1}": peer for at, peer in enumerate(names[: index + 1])}
            nodes.append(RabbitMQMember(directory / f"node{index}", peers | {"queue_leader_locator": "balanced"}))
            nodes[-1].membership = (name, str(epmd_port), directory)
            stack.enter_context(nodes[-1].start())
            # Only the first epmd gets the port.
            stack.callback(nodes[-1].epmd.kill)
        yield nodes


class Bank:
    def __init__(self, nodes):
        self.nodes, self.has_delays = nodes, isinstance(nodes[0], Leveret)
        self.is_open = True

    def open_accounts(self):
        with self.nodes[0].connect("guest", "guest") as connection:
            channel = connection.channel()
            safe = {"x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
            safe |= {"x-dead-letter-exchange": "", "x-delivery-limit": -1}
            for account in ACCOUNTS:
                channel.queue_declare(account, durable=True, arguments=safe | {"x-dead-letter-routing-key": RETRY})
            channel.queue_declare(RETRY, durable=True, arguments=safe | {"x-dead-letter-routing-key": ACCOUNTS[0], "x-message-ttl": 20})
            channel.queue_declare(JOURNAL, durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": -1})
            if self.has_delays:
                channel.exchange_declare(LATER, "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
                for number, account in enumerate(ACCOUNTS, 1):
                    channel.queue_bind(account, LATER, account)
                    self.move(account, number)
            channel.confirm_delivery()
            for number in range(SUMS):
                channel.basic_publish("", ACCOUNTS[0], f"{number} 0", PERSISTENT)

    def move(self, queue, set_number):
        return random.choice(self.nodes).cli("cluster", "move", queue, str(set_number))[0] == 0

    def transfer(self, channel, delivery, _properties, body):
        number, transfers = map(int, body.split())
        way = random.choice(["retry", "delay", "direct", "direct"])
        if way == "retry":
            channel.basic_reject(delivery.delivery_tag, requeue=False)
        else:
            exchange, properties = (LATER, DELAYED) if way == "delay" and self.has_delays else ("", PERSISTENT)
            channel.basic_publish("", JOURNAL, body, PERSISTENT)
            channel.basic_publish(exchange, random.choice(ACCOUNTS), f"{number} {transfers + 1}", properties)
            channel.basic_ack(delivery.delivery_tag)
        channel.tx_commit()

    def work(self, account, node):
        while self.is_open:
            with contextlib.suppress(pika.exceptions.AMQPError, OSError), node.connect("guest", "guest") as connection:
                channel = connection.channel()
                channel.tx_select()
                channel.basic_qos(prefetch_count=2)
                channel.basic_consume(account, self.transfer)
                while self.is_open and channel.consumer_tags:
                    connection.process_data_events(0.1)
            time.sleep(0.1)

    @contextlib.contextmanager
    def pika_workers(self):
        workers = [threading.Thread(target=self.work, args=pair, daemon=True) for pair in itertools.product(ACCOUNTS, self.nodes)]
        for worker in workers:
            worker.start()
        try:
            yield
        finally:
            self.is_open = False
        for worker in workers:
            worker.join(DEADLINE)

    def await_transfers(self):
        """Waits until the journal has grown."""

        def length():
            with contextlib.suppress(pika.exceptions.AMQPError, OSError), self.nodes[0].connect("guest", "guest") as connection:
                return connection.channel().queue_declare(JOURNAL, passive=True).method.message_count
            return 0

        before = wait_for(length, "the first transfer")
        wait_for(lambda: length() > before + 50, "further transfers")

    def kill(self, node):
        node.stop()
        time.sleep(random.uniform(0, 2))
        node.start()
        self.await_transfers()


def problems_of(sums, journal):
    copies = collections.Counter(number for number, _ in sums)
    expected = {(number, transfer) for number, transfers in sums for transfer in range(transfers)}
    counts = {
        "lost sums": sum(copies[number] == 0 for number in range(SUMS)),
        "duplicated sums": len(sums) - len(copies),
        "transfers missing from the journal": len(expected - set(journal)),
        "surplus entries in the journal": len(journal) - len(expected & set(journal)),
    }
    return {name: count for name, count in counts.items() if count}


def audit(node, patience=DEADLINE):
    """Consumes all messages. Returns the number of transfers, and what is wrong once the books balance or have stopped changing."""
    sums, journal = [], []
    with node.connect("guest", "guest") as connection:
        for queue in [*ACCOUNTS, JOURNAL]:
            books = journal if queue == JOURNAL else sums
            read = lambda *delivery, books=books: books.append(tuple(map(int, delivery[-1].split())))  # noqa: E731
            connection.channel().basic_consume(queue, read, auto_ack=True)
        seen, changed_at = 0, time.monotonic()
        while True:
            connection.sleep(0.5)
            if seen != len(sums) + len(journal):
                seen, changed_at = len(sums) + len(journal), time.monotonic()
            elif time.monotonic() - changed_at > (patience if (problems := problems_of(sums, journal)) else QUIET_SECONDS):
                return len(journal), problems


def main(broker, kills):
    start_nodes = {"leveret": leveret_nodes, "rabbitmq": rabbitmq_nodes}[broker]
    with tempfile.TemporaryDirectory() as directory, start_nodes(Path(directory)) as nodes:
        bank = Bank(nodes)
        bank.open_accounts()
        with bank.pika_workers():
            bank.await_transfers()
            for node in itertools.islice(itertools.cycle(nodes), int(kills)):
                bank.kill(node)
        print("{} transfers; problems: {}".format(*audit(nodes[0], patience=30)))


if __name__ == "__main__":
    main(*sys.argv[1:])
