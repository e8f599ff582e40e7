"""The brokers that the portable tests are compared with, and the tests that each is known to fail."""

import os
import re

from processes import Server, free_port

# A peer that differs often sends nothing, so its tests do not wait for the usual deadline.
PEER_TIMEOUT = 6


class Mosquitto(Server):
    def start(self):
        self.ports = {"mqtt": free_port()}
        config = self.directory / "mosquitto.conf"
        config.write_text(f"listener {self.ports['mqtt']} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\nset_tcp_nodelay true\n")
        return self.launch([os.environ["MOSQUITTO"], "-c", config], " running")


# Each reason has a pattern for the names of the tests that fail for it.
DIFFERENCES = {
    "mosquitto": {
        "closes without DISCONNECT": r"reason_code\[(second CONNECT|five length bytes)",
        "accepts a Subscription Identifier in a client's PUBLISH": r"reason_code\[published subscription",
        "answers Topic Alias 0 with Protocol Error": r"reason_code\[topic alias 0",
        "closes the connection at the second repeat of a QoS 2 PUBLISH": r"delivered_once_until_it_is_released",
        "answers an unknown PUBREL with Success": r"pubrel_for_an_unknown",
        "keeps a refused or oversized message in the window": r"client_refuses_is_not_resent\[2|above_the_maximum_packet_size",
        "sends no DISCONNECT at a keep-alive timeout": r"silent_client",
        "discards a delayed will at a Clean Start": r"clean_start_publishes_the_delayed_will",
        "accepts an empty share name": r"invalid_filter_is_refused\[\$share//",
    },
    "rabbitmq": {
        "has no QoS 2": (
            r"no_missing_feature|at_the_lower_qos\[2|is_acknowledged\[2|in_order\[\w+-2|qos_2_publish|pubrel|and_dup\[2|not_resent\[2"
            r"|unacknowledged_messages\[\w+-2|socket_closes\[2|replaces_the_subscription\[1-2|overlapping_filters"
        ),
        "has no shared subscriptions": r"shared_subscription",
        "sends no retained messages for wildcards": r"matches_retained|many_retained",
        "sends a retained message outside the session": r"retained_message_has_the_subscription_id|unacknowledged_retained",
        "accepts an invalid CONNECT": r"not_accepted\[(reserved|will (QoS|retain) without|will topic|client ID|Receive|repeated)",
        "accepts bad packets, or gives no reason": r"reason_code\[(?!topic alias)|without_an_answer|cannot_raise|unknown_protocol",
        "accepts invalid filters": r"invalid_filter",
        "matches `$` topics with a leading wildcard": r"dollar_topic",
        "rebuilds the topic from the routing key": r"dot_or_an_asterisk",
        "acknowledges unroutable messages out of order": r"in_order\[\w+-1|for_each_pipelined",
        "resends with new packet identifiers": r"and_dup\[1",
        "derives Session Present from its queues, also in 3.1": r"no_session_present_flag|session_without_subscriptions",
        "never retains a delayed will, and crashes on a retained one with Will Delay 0": r"will_can_be_retained",
        "discards a delayed will at a Clean Start": r"clean_start_publishes_the_delayed_will",
    },
}
# The outcome of these tests varies between runs.
RACES = {
    "mosquitto": {},
    "rabbitmq": {
        "deletes the queues of an ended session later": r"ends_after_its_expiry|can_end_a_persistent|ends_with_that_connection",
        "does not wait for the displaced connection": r"takes_the_client_id_over",
    },
}


def known_difference(table, peer, test):
    """Returns the reason for which a peer fails a test, or `None`."""
    name = test.name.replace(f"[{peer}-", "[")
    return next((reason for reason, pattern in table[peer].items() if re.search(pattern, name)), None)
