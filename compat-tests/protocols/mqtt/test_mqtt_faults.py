"""MQTT sessions, QoS 2 state, retained messages and wills on a cluster whose nodes are killed."""

import concurrent.futures
import contextlib
import json
import time

import pytest

from mqtt_exactly_once import Publisher, Subscriber
from mqtt_wire import MARKER, NO_RETAINED, PUBCOMP, PUBLISH, PUBREC, PUBREL, V5, V311, Clients, payloads, will
from nodes import REPEATED_KILLS, cluster, is_replicated
from processes import wait_for


@contextlib.contextmanager
def clients_of_cluster(directory, size):
    with cluster(directory, size) as nodes, contextlib.ExitStack() as stack:
        yield [stack.enter_context(Clients(node)) for node in nodes]


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory):
    with clients_of_cluster(tmp_path_factory.mktemp("cluster"), 3) as sites:
        yield sites


@pytest.fixture
def sites(three_nodes):
    """The clients of each node. Nodes that a test leaves stopped are started again."""
    yield three_nodes
    start_all([site.broker for site in three_nodes if site.broker.process.poll() is not None])
    wait_for(lambda: is_replicated(three_nodes[0].broker, 3), "every node to be back")


def start_all(nodes):
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda node: node.start(), nodes))


def topology_leader(nodes):
    def find():
        status = json.loads(nodes[0].cli("cluster", "status", "--json")[1])
        leaders = [replica["node"] for replica in status["replicas"] if (replica["set"], replica["role"]) == (0, "leader")]
        return [one["name"] for one in status["nodes"] if one["id"] in leaders]

    name = wait_for(find, "a leader of the topology")[0]
    return next(node for node in nodes if node.environment["RABBITMQ_NODENAME"] == name)


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("expiry", [0, 3600], ids=["clean", "persistent"])
def test_a_subscription_applies_on_every_node_as_soon_as_it_is_acknowledged(sites, topic, qos, expiry):
    publishers = [site.connect() for site in sites]
    for number in range(9):
        subscriber = sites[number % 3].subscriber(f"{topic}/{number}", options=qos, session_expiry=expiry)
        assert publishers[number // 3].publish(f"{topic}/{number}", number, max(qos, 1)) == 0
        assert subscriber.receive().payload == b"%d" % number


def test_an_acknowledged_retained_message_is_on_every_node(sites, topic):
    publishers = [site.connect() for site in sites]
    for number in range(9):
        subscriber = sites[number % 3].connect()
        publishers[number // 3].publish(f"{topic}/{number}", number, retain=True)
        subscriber.subscribe(f"{topic}/{number}")
        assert subscriber.receive().payload == b"%d" % number


@pytest.mark.parametrize("qos", [1, 2])
def test_a_takeover_on_another_node_gets_the_unacknowledged_messages(sites, topic, qos):
    client = sites[0].subscriber(topic, options=qos, client_id=topic, session_expiry=3600)
    for number in range(3):
        sites[1].publish(topic, number, qos)
    sent = [client.expect(PUBLISH) for _ in range(3)]
    for site in [sites[1], sites[2], sites[0]]:
        displaced, client = client, site.resume(topic)
        displaced.until_closed()
        resent = [client.expect(PUBLISH) for _ in sent]
        assert [(one.id, one.payload, one.dup) for one in resent] == [(one.id, one.payload, True) for one in sent]


def test_a_clean_takeover_on_another_node_publishes_the_will_and_can_subscribe(sites, topic):
    watcher = sites[0].subscriber(f"{topic}/will")
    client = sites[0].subscriber(topic, client_id=topic, will=will(f"{topic}/will"))
    for site in [sites[1], sites[2], sites[0]]:
        displaced, client = client, site.subscriber(topic, client_id=topic, will=will(f"{topic}/will"))
        displaced.until_closed()
        assert watcher.receive().payload == b"gone"
        assert sites[1].received(client, topic) == []


@pytest.mark.long
@pytest.mark.idle_host
def test_the_will_of_a_displaced_connection_precedes_the_messages_of_the_new_one(sites, topic):
    """A CONNECT waits only a few seconds for the earlier will, so this test needs a host that is not overloaded."""
    watcher = sites[0].subscriber(topic, options=1 | NO_RETAINED)
    options = {"client_id": topic, "will": will(topic, "offline", retain=True)}
    sites[0].connect(**options)
    for number in range(15):
        sites[number % 3].connect(**options).publish(topic, "online", retain=True)
        assert payloads([watcher.receive(), watcher.receive()]) == ["offline", "online"]
        assert sites[0].subscriber(topic).receive().payload == b"online"


def test_a_takeover_does_not_need_the_node_of_the_old_connection(sites, topic):
    displaced = sites[2].subscriber(topic, options=2, client_id=topic, session_expiry=3600)
    sites[0].publish(topic, "once", 2)
    sent = displaced.expect(PUBLISH)
    with sites[2].broker.frozen():
        client = sites[1].resume(topic)
        assert client.receive().id == sent.id
    displaced.until_closed()
    assert sites[0].received(client, topic) == []


@pytest.mark.long
def test_the_client_of_a_silent_node_is_not_told_of_a_takeover(sites, topic):
    watcher, client = sites[0].subscriber(topic), sites[2].connect(will=will(topic))
    with sites[2].broker.frozen():
        assert watcher.receive().payload == b"gone"
    assert client.close_reason() == 0x98


def test_a_shared_subscription_spans_nodes(sites, topic):
    members, publisher = [site.subscriber(f"$share/g/{topic}") for site in sites], sites[0].connect()
    for payload in [*range(9), *[MARKER] * 30]:
        publisher.publish(topic, payload)
    assert sorted(payload for member in members for payload in payloads(member.until_marker())) == list("012345678")


@pytest.mark.parametrize("is_full_restart", [False, True], ids=["one node", "all nodes"])
def test_sessions_qos_2_state_and_retained_messages_survive_a_kill(sites, topic, is_full_restart):
    leader = topology_leader([site.broker for site in sites])
    lost, survivor, _ = sorted(sites, key=lambda site: site.broker is not leader)
    subscriber, publisher = lost.subscriber(topic, options=2, client_id=topic, session_expiry=3600), lost.resume(f"{topic} publisher")
    lost.subscriber(f"$share/g/{topic}", client_id=f"{topic} member", session_expiry=3600)
    for payload in ["released", "sent"]:
        publisher.publish(topic, payload, 2)
    publisher.start_publish(topic, "unreleased", 2, packet_id=7)
    publisher.expect(PUBREC)
    publisher.publish(f"{topic}/retained", "kept", retain=True)
    released, *sent = [subscriber.expect(PUBLISH) for _ in range(3)]
    subscriber.answer(PUBREC, released.id)
    subscriber.expect(PUBREL)

    for site in sites if is_full_restart else [lost]:
        site.broker.stop()
    start_all([site.broker for site in sites if is_full_restart])

    subscriber, publisher = survivor.resume(topic), survivor.resume(f"{topic} publisher")
    assert subscriber.connack.session_present and publisher.connack.session_present
    assert subscriber.expect(PUBREL).id == released.id
    subscriber.answer(PUBCOMP, released.id)
    publisher.publish(topic, "unreleased", 2, packet_id=7, dup=True)
    assert [(one.id, one.payload, one.dup) for one in survivor.received(subscriber, topic)] == [(one.id, one.payload, True) for one in sent]
    assert payloads(survivor.resume(f"{topic} member").until_marker()) == ["released", "sent", "unreleased"]
    assert survivor.subscriber(f"{topic}/+").receive().payload == b"kept"


def test_a_repeat_at_qos_2_is_recognised_after_the_subscribers_queue_has_moved(sites, topic):
    sites[0].subscriber(topic, options=2, client_id=topic, session_expiry=3600).disconnect()
    publisher = sites[1].resume(f"{topic} publisher")
    publisher.start_publish(topic, "once", 2, packet_id=7)
    publisher.expect(PUBREC)
    # After a kill, the stored session does not say that the message has reached its queue.
    sites[1].broker.stop()
    sites[1].broker.start()
    node, queue = sites[0].broker, f"mqtt-subscription-{topic}qos1"
    for target in "12":
        wait_for(lambda target=target: node.cli("cluster", "move", queue, target)[0] == 0, "the queue to move")
        if any(f"'{queue}'" in line and "queue moved" in line for site in sites for line in site.broker.log().splitlines()):
            break
    sites[2].resume(f"{topic} publisher").publish(topic, "once", 2, packet_id=7, dup=True)
    assert payloads(sites[0].received(sites[0].resume(topic), topic)) == ["once"]


def test_a_clean_session_of_a_killed_node_can_start_again_on_another_node(sites, topic):
    sites[2].subscriber(topic, client_id=topic)
    sites[2].broker.stop()
    client = sites[0].subscriber(topic, client_id=topic)
    assert sites[1].received(client, topic) == []


@pytest.mark.parametrize("restarted", ["one", "all", pytest.param("none", marks=pytest.mark.long)])
def test_the_will_of_a_client_of_a_killed_node_is_published(sites, topic, restarted):
    sites[0].subscriber(topic, client_id=topic, session_expiry=3600).disconnect()
    sites[1].connect(will=will(topic, retain=True))
    nodes = [site.broker for site in (sites if restarted == "all" else [sites[1]])]
    for node in nodes:
        node.stop()
    start_all([] if restarted == "none" else nodes)
    assert sites[0].resume(topic).receive().payload == b"gone"
    assert sites[0].subscriber(topic).receive().payload == b"gone"


def run_qos_2_through_kills(sites, topic, kills, versions):
    nodes = [site.broker for site in sites]
    sites[0].subscriber(topic, options=2, client_id=f"{topic}s", version=versions[0], clean=False, session_expiry=3600).disconnect()
    sites[0].resume(f"{topic}p", versions[1]).disconnect()
    subscriber = Subscriber(nodes, f"{topic}s", versions[0])
    publisher = Publisher(nodes, f"{topic}p", versions[1], topic, subscriber)

    def wait_until(condition, description):
        wait_for(lambda: publisher.failure or subscriber.failure or condition(), description)
        if failure := publisher.failure or subscriber.failure:
            raise failure

    def wait_for_new_messages():
        goal = publisher.count + 20
        wait_until(lambda: len(subscriber.numbers) >= goal, f"message {goal}")

    start, longest_pause = time.monotonic(), 0
    try:
        subscriber.start()
        publisher.start()
        for kill in range(kills):
            leader = topology_leader(nodes)
            wait_for_new_messages()
            victim = [publisher.node, subscriber.node, leader, nodes[kill // 4 % len(nodes)]][kill % 4]
            victim.stop()
            killed = time.monotonic()
            wait_for_new_messages()
            longest_pause = max(longest_pause, time.monotonic() - killed)
            victim.start()
            wait_until(lambda: is_replicated(nodes[0], len(nodes)), "the node to be back")
        publisher.is_finishing = True
        wait_until(lambda: not publisher.is_alive(), "the last PUBCOMP")
        sites[0].publish(topic, -1, 2)
        wait_until(lambda: subscriber.is_stopped, "the last message")
    finally:
        publisher.is_stopped = subscriber.is_stopped = True
    print(f"{kills} kills in {time.monotonic() - start:.0f} s: {publisher.count} published, {len(subscriber.numbers)} received;", end=" ")
    print(
        f"{publisher.connections} and {subscriber.connections} connections, {publisher.resent} and {subscriber.repeats} repeats;", end=" "
    )
    print(f"new messages arrived at most {longest_pause:.1f} s after a kill")
    assert subscriber.numbers == list(range(publisher.count))


def test_qos_2_is_exactly_once_and_in_order_through_3_kills(sites, topic):
    run_qos_2_through_kills(sites, topic, 3, (V311, V5))


@pytest.mark.long
def test_qos_2_is_exactly_once_and_in_order_through_repeated_kills(tmp_path, topic):
    with clients_of_cluster(tmp_path, 5) as sites:
        run_qos_2_through_kills(sites, topic, REPEATED_KILLS, (V5, V311))
