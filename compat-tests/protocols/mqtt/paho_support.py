"""Helpers for the Paho MQTT client."""

import contextlib


def disconnect(client):
    """Disconnects a client, and waits for the end of its network thread."""
    client.disconnect()
    # Paho raises this if the thread ends by itself just before it is joined.
    with contextlib.suppress(AttributeError):
        client.loop_stop()
