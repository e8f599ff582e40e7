"""Old messages move to a real S3 server, and come back whole and in order."""

import concurrent.futures
import contextlib
import http.client
import itertools
import random
import re
import signal
import time
import uuid

import pika
import pytest

from nodes import Leveret, cluster, copy_files
from processes import DEADLINE, wait_for
from s3_server import BUCKET, SECRET, S3Server

pytestmark = pytest.mark.long

SMALL_FILES = {"leveret.segment_size": "1MiB", "leveret.snapshot_every": "1MiB", "leveret.cluster.balance": "off"}
SMALL_FILES |= {"leveret.cluster.failover_after": 0}
COUNT, STREAM = 300, {"x-queue-type": "stream"}
# A deletion takes 24 rounds of several requests each.
DELETION_DEADLINE = 5 * DEADLINE
NEW_DIRECTORY = "uploads to a new directory"


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with S3Server(tmp_path_factory.mktemp("s3")).start() as server:
        server.create_bucket()
        yield server


@pytest.fixture
def prefix():
    return uuid.uuid4().hex


@pytest.fixture
def node(tmp_path, s3, prefix):
    with Leveret(tmp_path / "node", SMALL_FILES | s3.settings(prefix)).start() as started:
        yield started


def body_of(number):
    return b"%d " % number + random.Random(number).randbytes(2000 + number % 3 * 2000)


@contextlib.contextmanager
def channel_of(node):
    with node.connect("guest", "guest") as connection:
        yield connection.channel()


def succeeds(node, *arguments):
    status, output = node.cli(*arguments)
    assert status == 0, output
    return output


def total(node, field):
    report = wait_for(lambda: not (one := node.request("GET", "leveret/tier")[1]).get("unknown_sets", True) and one, "all leaders")
    return sum(one[field] for each in report["nodes"] for one in each["sets"])


def unused_directories(node):
    return re.findall(f"no longer uses s3://{BUCKET}/(.*)/$", node.cli("tier", "status")[1], re.MULTILINE)


def await_empty_bucket(s3, prefix):
    wait_for(lambda: not s3.keys(prefix, ""), "an empty bucket", DELETION_DEADLINE, interval=1)


def objects_with_first_message(s3, prefix):
    return {key for key in s3.keys(prefix) if body_of(0)[9:99] in s3.request("GET", key)[1]}


def await_rounds(s3, prefix, count):
    [owner], tokens = [key for key in s3.keys(prefix, "/owner") if "/1-" in key], set()
    wait_for(lambda: tokens.add(s3.request("GET", owner)) or len(tokens) > count, "several rounds", DELETION_DEADLINE)


def restart_all(nodes):
    for node in nodes:
        node.stop()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        list(pool.map(Leveret.start, nodes))


def sets_of(node, queue):
    return [partition["set"] for partition in node.request("GET", f"queues/%2F/{queue}")[1].get("partitions", [])]


def move(node, queue, target):
    wait_for(lambda: sets_of(node, queue) == [target] or node.cli("cluster", "move", queue, str(target))[0] == 0, "the move to begin")
    wait_for(lambda: sets_of(node, queue) == [target], "the move to end")


def fill(nodes, queues, messages=None):
    """Publishes to these queues of set 1 in turn, and then adds traffic until no node's disk has any of their messages."""
    messages = messages or ((body_of(number), pika.BasicProperties(headers={"x-group-id": "one"})) for number in range(COUNT))
    with channel_of(nodes[0]) as channel:
        for name, arguments in (queues | {"filler": {"x-max-length": 0}}).items():
            channel.queue_declare(name, durable=True, arguments=arguments)
            move(nodes[0], name, 1)
        channel.confirm_delivery()
        for (body, properties), name in itertools.product(messages, queues):
            channel.basic_publish("", name, body, properties)
        files = [node.directory / "data/sets/1" for node in nodes]
        channel.basic_publish("", "filler", bytes(1 << 20))
        segments = [path for directory in files for path in directory.glob("*.seg")]
        assert segments

        def is_tiered():
            channel.basic_publish("", "filler", bytes(1 << 20))
            time.sleep(0.2)
            return not any(path.exists() for path in segments) and not any(any(directory.glob("*.blk")) for directory in files)

        wait_for(is_tiered, "the local copies to be deleted", DELETION_DEADLINE)


def drain(node, queue, arguments=None):
    """Returns the numbers of the messages up to the last one, and checks their bodies."""
    numbers = []
    with channel_of(node) as channel:
        channel.basic_qos(prefetch_count=50)
        for method, _, body in channel.consume(queue, arguments=arguments, inactivity_timeout=DEADLINE):
            assert method, f"{queue} stalled after {len(numbers)} messages"
            numbers.append(int(body.split()[0]))
            assert body == body_of(numbers[-1])
            channel.basic_ack(method.delivery_tag)
            if numbers[-1] == COUNT - 1:
                break
    return numbers


def assert_whole(node, queue):
    assert drain(node, queue, {"x-stream-offset": "first"} if queue == "stream" else None) == list(range(COUNT))


def assert_whole_without_acknowledgements(node, queue):
    with channel_of(node) as channel:
        deliveries = itertools.islice(channel.consume(queue, auto_ack=True, inactivity_timeout=DEADLINE), COUNT)
        assert [(method.redelivered, body) for method, _, body in deliveries] == [(False, body_of(number)) for number in range(COUNT)]


def test_every_member_delivers_tiered_messages_without_acknowledgements(tmp_path, s3, prefix):
    with cluster(tmp_path, 3, SMALL_FILES | s3.settings(prefix)) as nodes:
        fill(nodes, dict.fromkeys("abc"))
        for node, queue in zip(nodes, "abc", strict=True):
            assert_whole_without_acknowledgements(node, queue)


def test_tiered_queues_survive_moves_and_restarts_and_leave_an_empty_bucket(tmp_path, s3, prefix):
    queues = {"plain": None, "stream": STREAM, "rewind": {"x-rewind": 3_600_000}, "groups": {"x-message-groups": True}}
    with cluster(tmp_path, 3, SMALL_FILES | s3.settings(prefix)) as nodes:
        fill(nodes, queues)
        for queue, target in [("plain", 2), ("stream", 2), ("stream", 3)]:
            move(nodes[0], queue, target)
        sample = body_of(COUNT // 2)[:100]
        assert not any(sample in path.read_bytes() for path in tmp_path.glob("*/data/sets/[23]/*.seg"))
        restart_all(nodes)
        for node, queue in [*zip(nodes, ["plain", "rewind", "groups"], strict=True), *((node, "stream") for node in nodes)]:
            assert_whole(node, queue)
        succeeds(nodes[0], "rewind", "rewind", "1h")
        assert_whole(nodes[0], "rewind")
        for queue in queues:
            nodes[0].api("DELETE", f"queues/%2F/{queue}")
        restart_all(nodes)
        await_empty_bucket(s3, prefix)
        fill(nodes, {"later": None})
        move(nodes[0], "later", 2)
        assert_whole(nodes[0], "later")


@pytest.mark.parametrize("fault", ["down", "wrong key"])
def test_one_node_without_the_bucket_stops_nothing(tmp_path, s3, prefix, fault):
    def leader():
        report = nodes[1].request("GET", "leveret/tier")[1].get("nodes", [])
        return [
            node
            for node in nodes
            for one in report
            if node.environment["RABBITMQ_NODENAME"] == one["name"]
            if any(each["set"] == 1 for each in one["sets"])
        ]

    with cluster(tmp_path, 3, SMALL_FILES | s3.settings(prefix)) as nodes:
        if fault == "wrong key":
            fill(nodes, {"old": None})
        sick = wait_for(leader, "a leader")[0]
        others = [node for node in nodes if node is not sick]
        if fault == "down":
            sick.stop()
        else:
            sick.config.write_text(sick.config.read_text().replace(SECRET, "wrong"))
            sick.process.send_signal(signal.SIGHUP)
            wait_for(lambda: "leveret.tier.secret_access_key" in others[0].cli("doctor")[1], "a finding")
            assert_whole(others[0], "old")
        fill(others, {"new": None})
        assert_whole(others[0], "new")


@pytest.mark.parametrize("kind", ["groups", "priorities", "fair"])
def test_a_drain_fetches_at_most_twice_its_bytes(tmp_path, s3, prefix, kind):
    count, size, cursors = 4000, 10_000, 20
    arguments = {"groups": {"x-message-groups": True}, "priorities": {"x-max-priority": 9}, "fair": {"x-fair-queuing": True}}[kind]

    def message(number):
        headers = {"x-group-id": str(number * cursors // count)}
        return random.randbytes(size), pika.BasicProperties(priority=number % 10 if kind == "priorities" else None, headers=headers)

    def fetched_bytes():
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.metrics_port, timeout=DEADLINE)) as client:
            client.request("GET", "/metrics")
            return float(re.findall(r"^leveret_tier_fetched_bytes_total\S* (\S+)", client.getresponse().read().decode(), re.MULTILINE)[0])

    with Leveret(tmp_path, SMALL_FILES | s3.settings(prefix) | {"leveret.tier.cache_size": "16MiB"}).start() as node:
        fill([node], {"backlog": arguments}, map(message, range(count)))
        before, busy = fetched_bytes(), []
        with channel_of(node) as channel:
            channel.basic_qos(prefetch_count=cursors)
            deliveries = channel.consume("backlog", inactivity_timeout=DEADLINE)
            for number, (method, *_) in enumerate(itertools.islice(deliveries, count - cursors)):
                assert method, f"the queue stalled after {number} messages"
                # The oldest message is done first, so all groups advance in turn.
                busy.append(method.delivery_tag)
                if len(busy) == cursors:
                    channel.basic_ack(busy.pop(0))
        assert fetched_bytes() - before <= 2 * count * size


def test_an_outage_costs_time_and_nothing_else(node, s3):
    fragile = {"x-queue-type": "quorum", "x-delivery-limit": 0, "x-visibility-timeout": 1000}
    fill([node], {"cold": fragile, "stream": STREAM, "dying": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}})
    # The restart empties the caches, from which the node could deliver without the bucket.
    node.stop()
    with s3.proxy.failing("refuse"), channel_of(node.start()) as channel:
        received = []
        for queue in ("hot", "dead"):
            channel.queue_declare(queue, durable=True)
        node.api("PUT", "policies/%2F/drop", {"pattern": "dying", "definition": {"max-length": 0}})
        assert channel.basic_get("cold", auto_ack=True)[0] is None
        channel.basic_qos(prefetch_count=10)
        tags = [
            channel.basic_consume(queue, lambda *delivery: received.append(delivery[3]), arguments=arguments)
            for queue, arguments in [("cold", None), ("stream", {"x-stream-offset": "first"}), ("hot", None)]
        ]
        wait_for(lambda: node.api("GET", "queues/%2F/cold")["limited_by"] == "tiered-storage", "the queue to report the wait")
        wait_for(lambda: "leveret.tier.endpoint" in node.cli("doctor")[1], "a finding")
        status, page = node.request("GET", "leveret/queues/%2F/cold/messages")
        # The cache may still have the block.
        assert "bucket" in page["reason"] if status != 200 else page["items"]
        for s3.proxy.fault in ["truncate", "hang"]:
            channel.basic_publish("", "hot", b"hot")
            channel.connection.sleep(3)
        wait_for(lambda: channel.connection.process_data_events() or len(received) >= 2, "the hot queue")
        assert received == [b"hot"] * 2
        for tag in tags:
            channel.basic_cancel(tag)
    assert_whole_without_acknowledgements(node, "cold")
    assert_whole(node, "stream")
    assert_whole(node, "dead")


def test_sparse_objects_are_rewritten(node):
    others = {f"other{number}": None for number in range(5)}
    fill([node], {"plain": None} | others)
    before = total(node, "tiered_bytes")
    for queue in others:
        node.api("DELETE", f"queues/%2F/{queue}/contents")
    wait_for(lambda: total(node, "tiered_bytes") < before / 3, "the rewrite")
    assert_whole(node, "plain")


def test_only_a_missing_or_corrupt_object_can_be_discarded(node, s3, prefix):
    fill([node], {"plain": None})
    assert "objects exist" in succeeds(node, "tier", "check")
    objects = {key: s3.request("GET", key)[1] for key in s3.keys(prefix)}
    corrupt, missing = ([key for key, data in objects.items() if body_of(number)[9:99] in data] for number in (0, COUNT // 2))
    assert node.cli("tier", "discard", missing[0])[0] != 0
    # An upload that took too long may have left a second copy.
    for key in corrupt:
        s3.request("PUT", key, objects[key].replace(body_of(0)[9:99], bytes(90)))
    for key in missing:
        s3.request("DELETE", key)
    assert "missing or corrupt" in node.cli("tier", "check")[1]

    def reported():
        with channel_of(node) as channel:
            assert channel.basic_get("plain")[0] is None
        keys = node.api("GET", "leveret/tier")["nodes"][0]["sets"][0]["corrupt_objects"]
        return len(keys) == 2 and keys

    keys = wait_for(reported, "both objects to be reported")
    assert keys[0] in node.cli("doctor")[1]
    [restored] = [key for key in missing if any(url.endswith(key) for url in keys)]
    s3.request("PUT", restored, objects[restored])
    assert "is intact" in node.cli("tier", "discard", restored)[1]
    s3.request("DELETE", restored)
    lost = sum(int(succeeds(node, "tier", "discard", key).split()[2]) for key in keys)
    numbers = drain(node, "plain")
    assert numbers == sorted(set(numbers)) and len(numbers) == COUNT - lost < COUNT


def test_a_backup_and_a_recall_need_no_bucket_afterwards(node, s3, tmp_path):
    fill([node], {"plain": None, "stream": STREAM})
    succeeds(node, "backup", tmp_path / "backup")
    restored = Leveret(tmp_path / "restored", SMALL_FILES)
    succeeds(restored, "restore", tmp_path / "backup")
    with restored.start():
        assert_whole(restored, "stream")
    with Leveret(restored.directory, SMALL_FILES | s3.settings("another")).start() as restored:
        wait_for(lambda: total(restored, "tiered_bytes") == total(node, "tiered_bytes"), "the upload of the restored objects")
        assert_whole(restored, "plain")
    wait_for((node.directory / "data/sets/0/bucket").exists, "the node to record its bucket")
    node.stop()
    configuration, without = node.config.read_text(), Leveret(node.directory, SMALL_FILES)
    status, output = without.run(without.serve_command())
    assert status != 0 and f"s3://{BUCKET}/" in output
    node.config.write_text(configuration)
    succeeds(node.start(), "tier", "recall")
    wait_for(lambda: "the recall is complete" in succeeds(node, "tier", "status"), "the recall")
    node.stop()
    with Leveret(node.directory, SMALL_FILES).start() as without:
        assert_whole(without, "plain")
        assert_whole(without, "stream")


def test_a_backup_outlasts_an_outage_and_is_restored_into_the_bucket(node, s3, prefix, tmp_path):
    fill([node], {"plain": None, "stream": STREAM})
    with concurrent.futures.ThreadPoolExecutor() as pool:
        with s3.proxy.failing(re.compile(rb"GET \S+\.blk")):
            refused, backup = s3.proxy.refused, pool.submit(succeeds, node, "backup", tmp_path / "backup")
            wait_for(lambda: s3.proxy.refused > refused + 15 or backup.done(), "more attempts than four restarts make")
        assert "saved" in backup.result() and "restarting the backup" not in node.log()
    original, own_prefix = set(s3.keys(prefix)), uuid.uuid4().hex
    restored = Leveret(tmp_path / "restored", SMALL_FILES | s3.settings(own_prefix))
    (tmp_path / "truncated").write_bytes((tmp_path / "backup").read_bytes()[:-100_000])
    status, output = restored.cli("restore", tmp_path / "truncated")
    assert status != 0 and "uploading to" in output and not s3.keys(own_prefix, "")
    succeeds(restored, "restore", tmp_path / "backup")
    files = [path for path in restored.directory.rglob("*") if path.is_file()]
    assert not any(body_of(COUNT // 2)[9:99] in path.read_bytes() for path in files)
    with restored.start():
        assert_whole(restored, "plain")
        assert_whole(restored, "stream")
        restored.api("DELETE", "queues/%2F/stream")
        await_empty_bucket(s3, own_prefix)
    assert original <= set(s3.keys(prefix))
    with s3.proxy.failing("refuse"):
        without_bucket = Leveret(tmp_path / "without", SMALL_FILES | s3.settings(own_prefix))
        assert "all messages go to the disk" in succeeds(without_bucket, "restore", tmp_path / "backup")


def test_a_backlog_that_was_never_tiered_is_restored_into_the_bucket(s3, prefix, tmp_path):
    queues, padding = {"plain": None, "delayed": None, "stream": STREAM}, 100_000
    with Leveret(tmp_path / "original").start() as node, channel_of(node) as channel:
        channel.confirm_delivery()
        for name, arguments in (queues | {"padding": None}).items():
            channel.queue_declare(name, durable=True, arguments=arguments)
            move(node, name, 1)
        for number, name in itertools.product(range(COUNT), queues):
            channel.basic_publish("", "padding", random.randbytes(padding))
            channel.basic_publish("", name, body_of(number), pika.BasicProperties(headers={"x-delay": 1} if name == "delayed" else None))
        succeeds(node, "backup", tmp_path / "backup")
    restored = Leveret(tmp_path / "restored", s3.settings(prefix))
    succeeds(restored, "restore", tmp_path / "backup")
    stored = sum(path.stat().st_size for path in (restored.directory / "data/sets/1").rglob("*") if path.is_file())
    assert stored < (tmp_path / "backup").stat().st_size / 3
    with restored.start():
        for queue in queues:
            assert_whole(restored, queue)


def test_a_running_original_and_its_copy_stop_until_one_is_claimed(node, s3, prefix, tmp_path):
    fill([node], {"plain": None})
    node.stop()
    copy = Leveret(tmp_path / "copy", SMALL_FILES | s3.settings(prefix))
    copy_files(node.directory / "data", copy.directory / "data")
    with copy.start():
        await_rounds(s3, prefix, 2)
        node.start()
        for one in (node, copy):
            wait_for(lambda one=one: "another cluster uses" in one.cli("doctor")[1], "the conflict")
    wait_for(lambda: node.cli("tier", "claim") and "another cluster" not in succeeds(node, "tier", "status"), "the end of the conflict")
    assert_whole(node, "plain")
    await_empty_bucket(s3, prefix)


def test_a_set_deletes_its_own_objects_and_its_failed_uploads(node, s3, prefix):
    with s3.proxy.failing(re.compile(rb"GET \S+\.blk")), channel_of(node) as channel:
        channel.queue_declare("early", durable=True)
        move(node, "early", 1)
        channel.confirm_delivery()

        def has_retried():
            channel.basic_publish("", "early", bytes(1 << 20))
            time.sleep(0.5)
            return len(s3.keys(prefix)) > 1

        wait_for(has_retried, "an upload to fail its verification", DELETION_DEADLINE)
        assert total(node, "objects") == 0
    fill([node], {"plain": None})
    for queue in ("early", "plain"):
        node.api("DELETE", f"queues/%2F/{queue}")
    await_empty_bucket(s3, prefix)


@pytest.mark.parametrize("limit", [0, 1000])
def test_a_set_that_cannot_delete_uploads_up_to_the_limit(s3, prefix, tmp_path, limit):
    with Leveret(tmp_path, SMALL_FILES | s3.settings(prefix) | {"leveret.tier.unused_limit": limit}).start() as node:
        fill([node], {"plain": None})
        needed = objects_with_first_message(s3, prefix)
        with s3.proxy.failing(re.compile(rb"POST \S+delete")):
            node.api("DELETE", "queues/%2F/plain")
            wait_for(lambda: total(node, "objects") == 0, "the objects to be released")
            await_rounds(s3, prefix, 28)
            if limit:
                fill([node], {"later": None})
            else:
                wait_for(lambda: "its uploads have stopped" in node.cli("tier", "status")[1], "the limit")
            assert needed & set(s3.keys(prefix))
        wait_for(lambda: time.sleep(1) or not needed & set(s3.keys(prefix)), "the objects to be deleted", DELETION_DEADLINE)


@pytest.mark.parametrize("cause", ["rescue", "another name"])
def test_a_set_that_may_be_a_copy_deletes_its_earlier_objects_only_after_a_claim(node, s3, prefix, cause):
    fill([node], {"plain": None})
    needed = objects_with_first_message(s3, prefix)
    node.stop()
    if cause == "rescue":
        succeeds(node, "rescue", "--force-new-cluster")
    else:
        node.environment["RABBITMQ_NODENAME"] = "copy@localhost"
    node.start().api("DELETE", "queues/%2F/plain")
    wait_for(lambda: time.sleep(1) or unused_directories(node), "the deletion to be due", DELETION_DEADLINE)
    assert NEW_DIRECTORY in node.log() and "leveret tier claim" in node.cli("doctor")[1]
    await_rounds(s3, prefix, 2)
    assert needed <= set(s3.keys(prefix))
    succeeds(node, "tier", "claim")
    await_empty_bucket(s3, prefix)


def test_a_copy_from_before_a_restart_is_noticed_within_the_round(s3, prefix, tmp_path):
    settings = SMALL_FILES | s3.settings(prefix) | {"leveret.tier.delete_after": 86400}
    node, copy = (Leveret(tmp_path / name, settings) for name in ("node", "copy"))
    with node.start():
        fill([node], {"plain": None})
    copy_files(node.directory / "data", copy.directory / "data")
    with node.start():
        fill([node], {"later": None})
    with copy.start():
        wait_for(lambda: "another cluster uses" in copy.cli("doctor")[1], "the conflict")


def test_a_leader_does_not_adopt_a_server_that_lacks_its_objects(node, s3, prefix):
    fill([node], {"plain": None})
    node.stop()
    wait_for(lambda: not [s3.request("DELETE", key) for key in s3.keys(prefix, "")], "an empty bucket")
    node.start()
    wait_for(lambda: "lacks the objects" in node.cli("tier", "status")[1], "the leader to notice")
    assert not s3.keys(prefix, "")


@pytest.mark.parametrize(("key", "value"), [("endpoint", None), ("bucket", "none"), ("access_key_id", "x"), ("secret_access_key", "x")])
def test_a_wrong_setting_is_named(tmp_path, s3, key, value):
    key = f"leveret.tier.{key}"
    node = Leveret(tmp_path, s3.settings("wrong") | ({key: value} if value else {}))
    with s3.proxy.failing(None if value else "refuse"), node.start():
        wait_for(lambda: key in node.cli("config", "check", node.config)[1], "the check to name the key")
        wait_for(lambda: key in node.cli("doctor")[1], "a finding")
        assert "tiered storage: a request" in node.log()
        assert SECRET not in node.log() + succeeds(node, "config", "show") + str(node.api("GET", "leveret/configuration"))
