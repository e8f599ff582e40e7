"""Tencent's CMQ over HTTP: its Python SDK and bare requests, beside pika and boto3 on the same queues."""
import json
import threading
import time

import pytest

import sqs
import tencent
from cmq.queue import Message, QueueMeta
from cmq.subscription import SubscriptionMeta
from cmq.topic import Message as TopicMessage, TopicMeta
from conftest import ours_only, put, take
from management import done, eventually
from tencent import code, faults
from test_topics import endpoint  # noqa: F401

pytestmark = [ours_only, pytest.mark.skipif(not sqs.URL, reason="no queues over HTTP to ask")]
PATIENT = 60


@pytest.fixture(scope="module")
def form(key):
    return tencent.Form(*key)


@pytest.fixture
def account(key):
    return tencent.account(*key)


@pytest.fixture
def cmq(account, name):
    """A queue in the SDK's hands."""
    queue = account.get_queue(name)
    queue.create(QueueMeta())
    yield queue
    queue.delete()


def received(queue, count):
    """So many messages, in as many batches as it takes."""
    messages = []
    while len(messages) < count:
        messages += queue.batch_receive_message(16, 30)
    return messages


@pytest.mark.parametrize("sign, method", [("sha1", "POST"), ("sha256", "POST"), ("sha256", "GET")])
def test_the_sdk_works_with_a_queue_from_its_begin_to_its_end(key, name, sign, method):
    account = tencent.account(*key, sign=sign, method=method)
    queue = account.get_queue(name)
    queue.create(QueueMeta())
    assert code(queue.create, QueueMeta()) == 4460
    assert queue.send_message(Message("héllo & + %")).msgId
    sent = queue.batch_send_message([Message(f"m{number}") for number in range(12)])
    assert len({message.msgId for message in sent}) == 12
    first = queue.receive_message(10)
    assert (first.msgBody, first.dequeueCount) == ("héllo & + %", 1)
    assert first.nextVisibleTime - first.firstDequeueTime == 30 and first.enqueueTime <= first.firstDequeueTime
    queue.delete_message(first.receiptHandle)
    rest = received(queue, 12)
    assert [message.msgBody for message in rest] == [f"m{number}" for number in range(12)]
    assert [message.msgId for message in rest] == [message.msgId for message in sent]
    queue.batch_delete_message([message.receiptHandle for message in rest])
    assert code(queue.receive_message, 0) == 7000
    assert code(queue.batch_receive_message, 16, 0) == 7000
    total, queues, after = account.list_queue(name[2:])
    assert (total, [row["queueName"] for row in queues], after) == (1, [name], "")
    queue.delete()
    assert code(queue.delete) == 4440


def test_what_the_sdk_signs_in_its_own_way_is_good(cmq):
    cmq.send_message(Message("@all"))
    assert cmq.receive_message(10).msgBody == "@all"
    cmq.set_encoding(True)
    cmq.send_message(Message(b"\x00\xff"))
    assert cmq.receive_message(10).msgBody == b"\x00\xff"


def test_attributes_are_numbers_and_what_was_set(cmq, account, form, name):
    meta = cmq.get_attributes()
    assert (meta.visibilityTimeout, meta.maxMsgSize, meta.msgRetentionSeconds, meta.maxMsgHeapNum) == (30, 65536, 345600, 100_000_000)
    assert (meta.activeMsgNum, meta.inactiveMsgNum, meta.delayMsgNum, meta.minMsgTime) == (0, 0, 0, 0)
    assert abs(meta.createTime - time.time()) < PATIENT and meta.lastModifyTime >= meta.createTime
    meta.visibilityTimeout, meta.pollingWaitSeconds, meta.rewindSeconds = 43200, 30, 60
    meta.maxMsgSize, meta.msgRetentionSeconds, meta.maxMsgHeapNum = 1048576, 1296000, 1_000_000
    cmq.set_attributes(meta)
    # What is not named stays.
    form.good("SetQueueAttributes", queueName=name, pollingWaitSeconds=0)
    now = cmq.get_attributes()
    assert (now.visibilityTimeout, now.pollingWaitSeconds, now.rewindSeconds) == (43200, 0, 60)
    assert (now.maxMsgSize, now.msgRetentionSeconds, now.maxMsgHeapNum) == (1048576, 1296000, 1_000_000)
    cmq.batch_send_message([Message("a"), Message("b"), Message("c")])
    cmq.send_message(Message("later"), 3600)
    cmq.delete_message(cmq.receive_message(10).receiptHandle)
    cmq.receive_message(10)
    names = ("activeMsgNum", "inactiveMsgNum", "delayMsgNum", "rewindMsgNum", "rewindmsgNum")

    def counts():
        now = form.good("GetQueueAttributes", queueName=name)
        return [now[one] for one in names]

    eventually(lambda: counts() == [1, 1, 1, 1, 1], PATIENT)
    assert abs(cmq.get_attributes().minMsgTime - time.time()) < PATIENT
    form.good("ClearQueue", queueName=name)
    eventually(lambda: counts()[0] == 0, PATIENT)


def test_a_message_goes_from_cmq_to_pika_and_back(cmq, name, channel):
    sent = cmq.send_message(Message("wörld"))
    method, properties, body = take(channel, name)
    assert (body.decode(), properties.message_id, properties.delivery_mode) == ("wörld", sent.msgId, 2)
    channel.basic_publish("", name, body, properties)
    channel.basic_ack(method.delivery_tag)
    got = cmq.receive_message(20)
    assert (got.msgBody, got.msgId) == ("wörld", sent.msgId)
    # What is no text comes as base64; what has no id has the same each time.
    put(channel, name, b"\xff\x00")
    assert cmq.receive_message(20).msgBody == "/wA="


def test_a_message_goes_from_cmq_to_boto3_and_back(cmq, name, aws):
    url = aws.get_queue_url(QueueName=name)["QueueUrl"]
    sent = cmq.send_message(Message("from CMQ"))
    (message,) = aws.receive_message(QueueUrl=url, WaitTimeSeconds=20, AttributeNames=["SenderId"])["Messages"]
    assert (message["Body"], message["MessageId"], message["Attributes"]) == ("from CMQ", sent.msgId, {"SenderId": "guest"})
    aws.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    sent = aws.send_message(QueueUrl=url, MessageBody="from SQS")
    got = cmq.receive_message(20)
    assert (got.msgBody, got.msgId) == ("from SQS", sent["MessageId"])
    # Either may settle what the other received.
    aws.delete_message(QueueUrl=url, ReceiptHandle=got.receiptHandle)
    assert code(cmq.delete_message, got.receiptHandle) == 4430


def test_only_the_newest_handle_deletes_and_also_late(cmq, form, name):
    form.good("SetQueueAttributes", queueName=name, visibilityTimeout=1)
    cmq.send_message(Message("x"))
    old = cmq.receive_message(30)
    new = cmq.receive_message(30)
    assert (new.dequeueCount, new.firstDequeueTime, new.msgId) == (2, old.firstDequeueTime, old.msgId)
    assert new.receiptHandle != old.receiptHandle
    assert code(cmq.delete_message, old.receiptHandle) == 4430
    eventually(lambda: cmq.get_attributes().activeMsgNum == 1, PATIENT)
    # Nobody has had it since.
    cmq.delete_message(new.receiptHandle)
    assert code(cmq.receive_message, 0) == 7000
    assert code(cmq.delete_message, new.receiptHandle) == 4430


def test_a_batch_says_what_it_did_not_delete(cmq, form, name):
    cmq.batch_send_message([Message("a"), Message("b")])
    good = [message.receiptHandle for message in received(cmq, 2)]
    answer = form.send("BatchDeleteMessage", queueName=name, receiptHandle_0=good[0], receiptHandle_1="none")
    assert faults(answer) == (6010, 10150)
    (failed,) = answer["errorList"]
    assert (failed["receiptHandle"], faults(failed)) == ("none", (4000, 10470))
    answer = form.send("BatchDeleteMessage", queueName=name, receiptHandle_1=good[0], receiptHandle_2="none")
    assert faults(answer) == (6020, 10290)
    assert [faults(one) for one in answer["errorList"]] == [(4430, 10260), (4000, 10470)]
    cmq.batch_delete_message(good[1:])


def test_a_long_poll_ends_when_a_message_comes(key, cmq, name):
    got = []
    other = tencent.account(*key).get_queue(name)
    waiting = threading.Thread(target=lambda: got.append(other.receive_message(30)))
    waiting.start()
    cmq.send_message(Message("x"))
    waiting.join(PATIENT)
    assert [message.msgBody for message in got] == ["x"]


def test_a_delay_is_for_all_of_a_batch(cmq, form, name):
    cmq.batch_send_message([Message("a"), Message("b")], 1)
    assert sorted(message.msgBody for message in received(cmq, 2)) == ["a", "b"]
    assert form.fault("SendMessage", queueName=name, msgBody="x", delaySeconds=1296001) == (4000, 10692)


def test_a_queue_goes_back_in_time(cmq, form, name):
    begin = int(time.time()) - 1
    assert form.fault("RewindQueue", queueName=name, startConsumeTime=begin) == (6050, 10670)
    form.good("SetQueueAttributes", queueName=name, rewindSeconds=600)
    cmq.batch_send_message([Message("a"), Message("b")])
    cmq.batch_delete_message([message.receiptHandle for message in received(cmq, 2)])
    eventually(lambda: cmq.get_attributes().rewindmsgNum == 2, PATIENT)
    assert form.fault("RewindQueue", queueName=name, startConsumeTime=begin + 100_000) == (4000, 10680)
    cmq.rewindQueue(begin)
    assert [message.msgBody for message in received(cmq, 2)] == ["a", "b"]


def test_dead_letters_go_where_the_policy_says(cmq, account, form, name):
    dead = account.get_queue(name + "-dead")
    dead.create(QueueMeta())
    policy = {"deadLetterQueue": name + "-dead", "policy": 0, "maxReceiveCount": 1}
    form.good("SetQueueAttributes", queueName=name, visibilityTimeout=1, deadLetterPolicy=json.dumps(policy))
    assert form.good("GetQueueAttributes", queueName=name)["deadLetterPolicy"] == policy
    sent = cmq.send_message(Message("x"))
    cmq.receive_message(20)
    # It is moved when it would be received again.
    assert eventually(lambda: code(cmq.receive_message, 0) == 7000 and dead.get_attributes().activeMsgNum, PATIENT) == 1
    got = dead.receive_message(20)
    assert (got.msgBody, got.msgId) == ("x", sent.msgId)
    policy = {"deadLetterQueue": name + "-dead", "policy": 1, "maxTimeToLive": 300}
    form.good("SetQueueAttributes", queueName=name, deadLetterPolicy=json.dumps(policy))
    assert form.good("GetQueueAttributes", queueName=name)["deadLetterPolicy"] == policy
    form.good("SetQueueAttributes", queueName=name, deadLetterPolicy="{}")
    assert "deadLetterPolicy" not in form.good("GetQueueAttributes", queueName=name)
    dead.delete()


QUEUE, GONE = "the queue of the test", "none"


@pytest.mark.parametrize("want, action, parameters", [
    ((4000, 10430), "SendMassage", {}),
    ((4000, 10390), "SendMessage", {}),
    ((4000, 10390), "SendMessage", {"queueName": QUEUE}),
    ((4000, 10390), "SendMessage", {"queueName": ""}),
    ((4000, 10120), "SendMessage", {"queueName": QUEUE, "msgBody": ""}),
    ((4000, 10360), "SendMessage", {"queueName": QUEUE, "msgBody": "x", "delaySeconds": "soon"}),
    ((4000, 10692), "SendMessage", {"queueName": QUEUE, "msgBody": "x", "delaySeconds": "-1"}),
    ((4400, 10230), "SendMessage", {"queueName": QUEUE, "msgBody": "x" * 65537}),
    ((4440, 10100), "SendMessage", {"queueName": GONE, "msgBody": "x"}),
    ((4000, 10390), "BatchSendMessage", {"queueName": QUEUE}),
    ((4000, 10380), "BatchSendMessage", {"queueName": QUEUE, "msgBody_1": "x", "msgBody_3": "x"}),
    ((4000, 10380), "BatchSendMessage", {"queueName": QUEUE, "msgBody_2": "x"}),
    ((4000, 10370), "BatchSendMessage", {"queueName": QUEUE, **{f"msgBody_{number}": "x" for number in range(17)}}),
    ((4000, 10120), "BatchSendMessage", {"queueName": QUEUE, "msgBody_1": "x", "msgBody_2": ""}),
    ((4470, 10300), "BatchSendMessage", {"queueName": QUEUE, **{f"msgBody_{number}": "x" * 65537 for number in range(16)}}),
    ((4000, 10350), "ReceiveMessage", {"queueName": QUEUE, "pollingWaitSeconds": 31}),
    ((4440, 10100), "ReceiveMessage", {"queueName": GONE}),
    ((4000, 10390), "BatchReceiveMessage", {"queueName": QUEUE}),
    ((4000, 10350), "BatchReceiveMessage", {"queueName": QUEUE, "numOfMsg": 17}),
    ((4000, 10390), "DeleteMessage", {"queueName": QUEUE}),
    ((4000, 10470), "DeleteMessage", {"queueName": QUEUE, "receiptHandle": "9"}),
    ((6020, 10290), "BatchDeleteMessage", {"queueName": QUEUE, "receiptHandle_1": "9"}),
    ((4460, 0), "CreateQueue", {"queueName": QUEUE}),
    ((4000, 10020), "CreateQueue", {"queueName": "9-lives"}),
    ((4000, 10020), "CreateQueue", {"queueName": "a" * 65}),
    ((4000, 10350), "CreateQueue", {"queueName": GONE, "visibilityTimeout": 0}),
    ((4000, 10350), "CreateQueue", {"queueName": GONE, "maxMsgHeapNum": 999}),
    ((4000, 10360), "CreateQueue", {"queueName": GONE, "maxMsgSize": "1k"}),
    ((4000, 10700), "CreateQueue", {"queueName": GONE, "rewindSeconds": 61, "msgRetentionSeconds": 60}),
    ((4000, 10700), "SetQueueAttributes", {"queueName": QUEUE, "rewindSeconds": 345601}),
    ((4440, 10100), "SetQueueAttributes", {"queueName": GONE}),
    ((4000, 10360), "SetQueueAttributes", {"queueName": QUEUE, "deadLetterPolicy": "dead"}),
    ((4000, 10390), "SetQueueAttributes", {"queueName": QUEUE, "deadLetterPolicy": '{"policy":0}'}),
    ((4440, 10100), "SetQueueAttributes", {"queueName": QUEUE, "deadLetterPolicy": '{"deadLetterQueue":"none","maxReceiveCount":1}'}),
    ((4440, 10100), "GetQueueAttributes", {"queueName": GONE}),
    ((4440, 10100), "DeleteQueue", {"queueName": GONE}),
    ((4440, 10100), "ClearQueue", {"queueName": GONE}),
    ((4000, 10390), "RewindQueue", {"queueName": QUEUE}),
    ((4000, 10360), "RewindQueue", {"queueName": QUEUE, "startConsumeTime": "yesterday"}),
    ((4000, 10350), "ListQueue", {"limit": 51}),
    ((4000, 10360), "ListQueue", {"offset": "a"}),
])
def test_bad_input_has_an_error_of_its_own(cmq, form, name, want, action, parameters):
    parameters = {key: name if value == QUEUE else value for key, value in parameters.items()}
    assert form.fault(action, **parameters) == want
    # Nothing was done.
    assert cmq.get_attributes().activeMsgNum == 0
    if parameters.get("queueName") == GONE:
        assert form.fault("GetQueueAttributes", queueName=GONE) == (4440, 10100)


def test_who_is_not_known_is_told_so(key, form):
    common = form.common("ListQueue")
    for without in ("SecretId", "Timestamp", "Nonce", "Action"):
        rest = {name: value for name, value in common.items() if name != without}
        assert faults(form.post(form.sign(rest))) == (4000, 10390), without
    assert faults(form.post(common)) == (4000, 10390)
    signed = form.sign(common)
    assert form.post(signed)["code"] == 0
    assert faults(form.post({**signed, "limit": 1})) == (4100, 10030)
    assert faults(form.post({**signed, "Signature": "?"})) == (4100, 10030)
    assert faults(form.post(form.sign({**common, "Timestamp": common["Timestamp"] - 1000}))) == (4100, 10030)
    assert tencent.Form(key[0], "other").fault("ListQueue") == (4100, 10030)
    assert tencent.Form("AKID0000000000000000", key[1]).fault("ListQueue") == (4100, 10270)
    assert tencent.Form("guest", "guest").fault("ListQueue") == (4000, 10450)


def test_what_is_no_request_is_answered_all_the_same(form):
    for raw in ("Action=%zz", "Action=%ff", "Action=ListQueue&Action=DeleteQueue", "\x00"):
        assert faults(form.post(None, raw=raw))[0] == 4000, raw
    assert faults(form.post(None, raw="")) == (4000, 10390)
    assert faults(form.post({}, method="PUT")) == (4000, 10000)
    for size in (2 << 20, 4 << 20):
        assert faults(form.post(None, raw="msgBody=" + "x" * size)) == (4000, 10420)


def test_a_full_queue_says_so(form, name, channel):
    channel.queue_declare(name, durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    form.good("SendMessage", queueName=name, msgBody="a")
    assert form.fault("SendMessage", queueName=name, msgBody="b") == (4410, 10240)
    channel.queue_delete(name)


def test_a_key_has_the_rights_of_its_user(form, cmq, name):
    user = name + "-user"
    done("PUT", f"users/{user}", body={"password": user, "tags": ""})
    done("PUT", f"permissions/%2F/{user}", body={"configure": "^$", "write": "^$", "read": "^$"})
    stranger = tencent.Form(*sqs.key(user))
    for action in ("GetQueueAttributes", "DeleteQueue", "ReceiveMessage", "ClearQueue", "CreateQueue"):
        assert stranger.fault(action, queueName=name) == (4000, 10461), action
    assert stranger.fault("SendMessage", queueName=name, msgBody="x") == (4000, 10461)
    assert stranger.good("ListQueue")["totalCount"] == 0
    done("PUT", f"permissions/%2F/{user}", body={"configure": "^$", "write": "^$", "read": f"^{name}$"})
    assert stranger.fault("ReceiveMessage", queueName=name) == (7000, 10200)
    assert stranger.good("ListQueue")["totalCount"] == 1
    done("DELETE", f"users/{user}")


def test_lists_have_pages(form, name):
    names = [f"{name}-{number}" for number in range(5)]
    for one in names:
        form.good("CreateQueue", queueName=one)
    page = form.good("ListQueue", searchWord=name[2:], offset=1, limit=2)
    assert (page["totalCount"], [row["queueName"] for row in page["queueList"]]) == (5, names[1:3])
    assert form.good("ListQueue", searchWord=name, offset=9)["queueList"] == []
    for one in names:
        form.good("DeleteQueue", queueName=one)


@pytest.fixture
def topic(account, name):
    """A topic that chooses by tags, in the SDK's hands."""
    topic = account.get_topic(name + "-topic")
    topic.create(TopicMeta())
    yield topic
    for row in topic.list_subscription()[1]:
        account.get_subscription(topic.topicName, row["subscriptionName"]).delete()
    topic.delete()


def subscribe(account, topic, name, endpoint, protocol="queue", **more):
    subscription = account.get_subscription(topic.topicName, name)
    meta = SubscriptionMeta()
    meta.Endpoint, meta.Protocal = endpoint, protocol
    for attribute, value in more.items():
        setattr(meta, attribute, value)
    subscription.create(meta)
    return subscription


def test_a_topic_sends_to_the_queues_that_subscribe(account, topic, cmq, name, channel):
    assert code(topic.create, TopicMeta()) == 4460
    assert code(topic.publish_message, TopicMessage("x")) == 6030
    subscription = subscribe(account, topic, "plain", name)
    assert code(subscribe, account, topic, "plain", name) == 4490
    sent = topic.publish_message(TopicMessage("wörld", ["a", "b"]), "ignored")
    got = cmq.receive_message(20)
    assert (got.msgBody, got.msgId) == ("wörld", sent.msgId)
    cmq.delete_message(got.receiptHandle)
    sent = topic.batch_publish_message([TopicMessage("1"), TopicMessage("2")], ["a"])
    both = received(cmq, 2)
    assert [message.msgId for message in both] == [message.msgId for message in sent]
    cmq.batch_delete_message([message.receiptHandle for message in both])
    # To AMQP the topic is an exchange.
    put(channel, "", b"from pika", exchange=topic.topicName)
    assert cmq.receive_message(20).msgBody == "from pika"
    assert code(topic.delete) == 4000
    subscription.delete()
    assert code(subscription.delete) == 4440


def test_topics_and_subscriptions_tell_what_was_set(account, topic, cmq, name, form):
    meta = topic.get_attributes()
    assert (meta.maxMsgSize, meta.msgRetentionSeconds, meta.filterType, meta.msgCount) == (65536, 86400, 1, 0)
    assert abs(meta.createTime - time.time()) < PATIENT and meta.lastModifyTime >= meta.createTime
    meta.maxMsgSize = 1024
    topic.set_attributes(meta)
    assert topic.get_attributes().maxMsgSize == 1024
    assert code(topic.publish_message, TopicMessage("x" * 1025)) == 4400
    total, topics, after = account.list_topic(name[2:])
    assert (total, [row["topicName"] for row in topics], after) == (1, [topic.topicName], "")
    web = subscribe(account, topic, "web", "http://127.0.0.1:1/p", "http", FilterTag=["a", "b"], NotifyStrategy="BACKOFF_RETRY")
    subscribe(account, topic, "queue", name)
    got = web.get_attributes()
    assert (got.Protocal, got.NotifyStrategy, got.NotifyContentFormat, got.FilterTag) == ("http", "BACKOFF_RETRY", "JSON", ["a", "b"])
    change = SubscriptionMeta()
    change.NotifyContentFormat, change.FilterTag = "SIMPLIFIED", ["c"]
    web.set_attributes(change)
    got = web.get_attributes()
    assert (got.NotifyStrategy, got.NotifyContentFormat, got.FilterTag) == ("EXPONENTIAL_DECAY_RETRY", "SIMPLIFIED", ["c"])
    web.clearFilterTags()
    assert web.get_attributes().FilterTag == []
    got = form.good("GetSubscriptionAttributes", topicName=topic.topicName, subscriptionName="queue")
    # The SDK said JSON, and a queue gets messages as they are.
    assert (got["protocol"], got["endpoint"], got["notifyContentFormat"], got["msgCount"]) == ("queue", name, "SIMPLIFIED", 0)
    total, rows, _ = topic.list_subscription("we")
    assert (total, rows[0]["subscriptionName"], rows[0]["endpoint"]) == (1, "web", "http://127.0.0.1:1/p")
    assert [row["subscriptionName"] for row in topic.list_subscription()[1]] == ["queue", "web"]


def test_binding_keys_choose_messages(account, cmq, name, form):
    topic = account.get_topic(name + "-keys")
    meta = TopicMeta()
    meta.filterType = 2
    topic.create(meta)
    subscription = subscribe(account, topic, "s", name, bindingKey=["a.*", "#.z"])
    assert subscription.get_attributes().bindingKey == ["a.*", "#.z"]
    for key in ("a.b", "b.c.z"):
        topic.publish_message(TopicMessage(key), key)
        got = cmq.receive_message(20)
        assert got.msgBody == key
        cmq.delete_message(got.receiptHandle)
    assert form.fault("PublishMessage", topicName=topic.topicName, msgBody="x", routingKey="b.c") == (6030, 10730)
    assert form.fault("PublishMessage", topicName=topic.topicName, msgBody="x", routingKey="") == (4000, 10700)
    assert form.fault("Subscribe", topicName=topic.topicName, subscriptionName="t", protocol="queue", endpoint=name) == (4000, 10710)
    subscription.delete()
    assert form.fault("PublishMessage", topicName=topic.topicName, msgBody="x", routingKey="a.b") == (6030, 10650)
    topic.delete()
    assert code(topic.delete) == 4440


TOPIC = "the topic of the test"


@pytest.mark.parametrize("want, action, parameters", [
    ((4000, 10390), "CreateTopic", {}),
    ((4000, 10350), "CreateTopic", {"topicName": "9"}),
    ((4000, 10350), "CreateTopic", {"topicName": GONE, "filterType": 3}),
    ((4000, 10350), "CreateTopic", {"topicName": GONE, "maxMsgSize": 1}),
    ((4460, 10550), "CreateTopic", {"topicName": TOPIC}),
    ((4440, 10600), "GetTopicAttributes", {"topicName": GONE}),
    ((4440, 10600), "SetTopicAttributes", {"topicName": GONE}),
    ((4440, 10600), "DeleteTopic", {"topicName": GONE}),
    ((4440, 10600), "PublishMessage", {"topicName": GONE, "msgBody": "x"}),
    ((4440, 10600), "ListSubscriptionByTopic", {"topicName": GONE}),
    ((4000, 10350), "ListSubscriptionByTopic", {"topicName": TOPIC, "limit": 101}),
    ((4000, 10390), "PublishMessage", {"topicName": TOPIC}),
    ((4000, 10120), "PublishMessage", {"topicName": TOPIC, "msgBody": ""}),
    ((4000, 10350), "PublishMessage", {"topicName": TOPIC, "msgBody": "x", "msgTag_1": "t" * 17}),
    ((4000, 10370), "PublishMessage", {"topicName": TOPIC, "msgBody": "x", **{f"msgTag_{number}": "t" for number in range(6)}}),
    ((4000, 10350), "PublishMessage", {"topicName": TOPIC, "msgBody": "x", "routingKey": "k" * 65}),
    ((4000, 10350), "PublishMessage", {"topicName": TOPIC, "msgBody": "x", "routingKey": "." * 16}),
    ((6030, 10650), "PublishMessage", {"topicName": TOPIC, "msgBody": "x"}),
    ((4000, 10390), "BatchPublishMessage", {"topicName": TOPIC}),
    ((4000, 10390), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s", "protocol": "queue"}),
    ((4000, 10350), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s/t", "protocol": "queue", "endpoint": QUEUE}),
    ((4000, 10510), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s", "protocol": "pigeon", "endpoint": QUEUE}),
    ((4000, 10500), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s", "protocol": "http", "endpoint": "h/p"}),
    ((4440, 10100), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s", "protocol": "queue", "endpoint": GONE}),
    ((4000, 10520), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s", "protocol": "queue", "endpoint": QUEUE, "notifyStrategy": "X"}),
    ((4000, 10530), "Subscribe", {"topicName": TOPIC, "subscriptionName": "s", "protocol": "queue", "endpoint": QUEUE,
                                  "notifyContentFormat": "XML"}),
    ((4440, 10600), "Subscribe", {"topicName": GONE, "subscriptionName": "s", "protocol": "queue", "endpoint": QUEUE}),
    ((4440, 0), "Unsubscribe", {"topicName": TOPIC, "subscriptionName": GONE}),
    ((4440, 0), "GetSubscriptionAttributes", {"topicName": TOPIC, "subscriptionName": GONE}),
    ((4440, 0), "SetSubscriptionAttributes", {"topicName": TOPIC, "subscriptionName": GONE}),
    ((4440, 0), "ClearSubscriptionFilterTags", {"topicName": TOPIC, "subscriptionName": GONE}),
])
def test_what_is_wrong_about_topics_has_an_error_of_its_own(topic, cmq, form, name, want, action, parameters):
    names = {QUEUE: name, TOPIC: topic.topicName}
    assert form.fault(action, **{key: names.get(value, value) for key, value in parameters.items()}) == want
    assert topic.list_subscription()[0] == 0


def test_a_topic_with_subscriptions_stays(account, topic, cmq, name, form):
    subscribe(account, topic, "s", name)
    assert form.fault("DeleteTopic", topicName=topic.topicName) == (4000, 10540)
    assert topic.get_attributes().filterType == 1


def test_an_endpoint_is_sent_what_cmq_sends(account, topic, endpoint):
    subscribe(account, topic, "json", endpoint.url, "http", FilterTag=["b", "c"])
    sent = topic.publish_message(TopicMessage("wörld", ["a", "b"]))
    headers, body = endpoint.next()
    assert (headers["Content-Type"], headers["User-Agent"]) == ("text/plain", "Qcloud Notification Service Agent")
    assert (headers["x-cmq-message-id"], headers["x-cmq-message-tag"]) == (sent.msgId, "a, b")
    assert headers["x-cmq-request-id"]
    message = json.loads(body)
    assert abs(message.pop("publishTime") - time.time()) < PATIENT
    assert message == {"TopicOwner": 0, "topicName": topic.topicName, "subscriptionName": "json", "msgId": sent.msgId,
                       "msgBody": "wörld"}
    # Nobody wants the first.
    topic.publish_message(TopicMessage("x", ["z"]))
    subscribe(account, topic, "bare", endpoint.url, "http", FilterTag=["d"], NotifyContentFormat="SIMPLIFIED")
    topic.publish_message(TopicMessage("bare", ["d"]))
    assert endpoint.next()[1] == "bare"


def test_an_endpoint_that_fails_is_asked_again(account, topic, endpoint):
    endpoint.statuses = [500, 404]
    subscribe(account, topic, "s", endpoint.url, "http", NotifyContentFormat="SIMPLIFIED")
    sent = topic.publish_message(TopicMessage("x"))
    tries = [endpoint.next() for _ in range(3)]
    assert [(headers["x-cmq-message-id"], body) for headers, body in tries] == [(sent.msgId, "x")] * 3
    assert len({headers["x-cmq-request-id"] for headers, _ in tries}) == 3
    eventually(lambda: topic.get_attributes().msgCount == 0, PATIENT)


def test_tags_choose_what_a_queue_gets(account, topic, cmq, name):
    subscribe(account, topic, "s", name, FilterTag=["a"])
    for tags in (["b"], [], ["b", "a"]):
        sent = topic.publish_message(TopicMessage("-".join(tags) or "none", tags))
    got = cmq.receive_message(30)
    assert (got.msgBody, got.msgId) == ("b-a", sent.msgId)


def test_a_message_can_name_its_group_and_its_key(form, channel, name):
    channel.queue_declare(name, durable=True, arguments={"x-max-in-flight-per-group": 1, "x-message-keys": "keep-first"})
    for body, group, key in [("first", "a", "1"), ("waits", "a", "2"), ("duplicate", "b", "1"), ("last", "b", "3")]:
        form.good("SendMessage", queueName=name, msgBody=body, msgGroupId=group, msgKey=key)
    assert list(iter(lambda: channel.basic_get(name)[2], None)) == [b"first", b"last"]
    assert channel.queue_delete(name).method.message_count == 1
