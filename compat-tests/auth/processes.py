"""Ports, child processes and waiting."""

import contextlib
import os
import signal
import socket
import subprocess
import time

DEADLINE = 120
_reservations = []


def wait_for(condition, description, deadline=DEADLINE, interval=0.02):
    end = time.monotonic() + deadline
    while not (result := condition()):
        assert time.monotonic() < end, f"timed out waiting for {description}"
        time.sleep(interval)
    return result


def free_port():
    """Reserves a port. The socket stays bound without listening, so only a server that names the port can take it."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    _reservations.append(reservation)
    return reservation.getsockname()[1]


def clean_environment():
    return {name: value for name, value in os.environ.items() if not name.startswith(("RABBITMQ_", "LEVERET_"))}


class Server:
    """A child process whose output goes to a file. It is killed at the end of a `with` block."""

    def __init__(self, directory):
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.process = None

    def launch(self, command, ready, environment=None):
        with open(self.directory / "output.log", "w") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
        try:
            wait_for(lambda: ready in self.log() or self.process.poll() is not None, f"{command[0]} to start")
            assert self.process.poll() is None, self.log()
        except BaseException:
            self.stop()
            raise
        return self

    def log(self):
        return (self.directory / "output.log").read_text(errors="replace")

    def stop(self):
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def frozen(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
