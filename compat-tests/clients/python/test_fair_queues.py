"""Fair queues over SQS, SNS and AMQP, and the purges of SQS and CMQ, which remove messages in every state."""
import json

import boto3
import pytest
from botocore.exceptions import ClientError

import sqs
import tencent
from conftest import channel_error, collect, drained, ours_only, put, take, until
from management import done, eventually, get

pytestmark = [ours_only, pytest.mark.skipif(not sqs.URL, reason="the broker has no SQS listener")]
DEADLINE_S = 60
FAIR = {"x-fair-queuing": True}
COUNTS = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible", "ApproximateNumberOfMessagesDelayed"]


@pytest.fixture
def declare(aws, channel, name):
    """Declares queues over AMQP, and deletes them after the test. Returns a queue's name and URL."""
    urls = []

    def declare_queue(arguments=None, suffix=""):
        channel.queue_declare(name + suffix, durable=True, arguments=arguments)
        urls.append(aws.get_queue_url(QueueName=name + suffix)["QueueUrl"])
        # PurgeQueue raises the broker set's feature level, which lags for a moment in a new cluster.
        aws.purge_queue(QueueUrl=urls[-1])
        return name + suffix, urls[-1]

    yield declare_queue
    for url in urls:
        aws.delete_queue(QueueUrl=url)


def attributes(aws, url):
    return aws.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]


def wait_for_counts(aws, url, expected):
    """Waits until the queue has these numbers of visible, in-flight and delayed messages."""
    eventually(lambda: [int(attributes(aws, url)[count]) for count in COUNTS] == expected, DEADLINE_S)


def receive(aws, url, count=10, **options):
    return aws.receive_message(QueueUrl=url, MaxNumberOfMessages=count, **options).get("Messages", [])


def bodies(messages):
    return [message["Body"] for message in messages]


def send(aws, url, messages):
    """Sends each message in the group that its first letter names."""
    for body in messages.split():
        aws.send_message(QueueUrl=url, MessageBody=body, MessageGroupId=body[0])


def publish(channel, queue, messages, **options):
    for body in messages.split():
        put(channel, queue, body.encode(), headers={"x-group-id": body[0]}, **options)


def drain(channel, queue):
    return b" ".join(drained(channel, queue)).decode()


def test_groups_of_an_existing_standard_queue_take_turns_without_locking(aws, declare):
    _, url = declare()
    send(aws, url, "a1 a2 a3 a4 b1 b2")
    first = receive(aws, url, 3, AttributeNames=["All"], MessageAttributeNames=["All"])
    assert bodies(first) == ["a1", "b1", "a2"]
    assert first[1]["Attributes"]["MessageGroupId"] == "b" and "MessageAttributes" not in first[1]
    assert bodies(receive(aws, url)) == ["b2", "a3", "a4"]


@pytest.mark.parametrize("raw", ["true", "false"])
def test_groups_from_sns_take_turns(aws, key, declare, name, raw):
    _, url = declare()
    sns = boto3.client("sns", endpoint_url=sqs.URL, region_name=sqs.REGION, aws_access_key_id=key[0], aws_secret_access_key=key[1],
                       config=sqs.PATIENT)
    topic = sns.create_topic(Name=name)["TopicArn"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=attributes(aws, url)["QueueArn"], Attributes={"RawMessageDelivery": raw})
    for body in ["a"] * 5 + ["b"]:
        sns.publish(TopicArn=topic, Message=body, MessageGroupId=body)
    # An SNS envelope is signed, and the first signature waits for a key to be generated.
    eventually(lambda: attributes(aws, url)[COUNTS[0]] == "6", 240)
    sns.delete_topic(TopicArn=topic)
    received = [body if raw == "true" else json.loads(body)["Message"] for body in bodies(receive(aws, url, 2))]
    assert sorted(received) == ["a", "b"]


def test_dead_letters_from_sqs_take_turns_in_their_new_queue(aws, channel, declare):
    dead, dead_url = declare(suffix="-dead")
    queue, url = declare({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})
    for count, body in enumerate(["a1", "a2", "a3", "b1"], 1):
        send(aws, url, body)
        channel.basic_reject(take(channel, queue)[0].delivery_tag, requeue=False)
        eventually(lambda: channel.queue_declare(dead, passive=True).method.message_count == count, DEADLINE_S)
    assert bodies(receive(aws, dead_url)) == ["a1", "b1", "a2", "a3"]


def test_only_the_fair_queue_of_a_fanout_reorders_amqp_messages(channel, declare, name):
    (fair, _), (plain, _) = declare(FAIR, "-fair"), declare(suffix="-plain")
    channel.exchange_declare(name, "fanout", auto_delete=True)
    for queue in (fair, plain):
        channel.queue_bind(queue, name)
    publish(channel, "", "a1 a2 a3 b1", exchange=name)
    assert (drain(channel, fair), drain(channel, plain)) == ("a1 b1 a2 a3", "a1 a2 a3 b1")


def test_a_quorum_queue_is_fair_below_higher_priorities_and_counts_deliveries(connection, channel, declare):
    queue, _ = declare({**FAIR, "x-queue-type": "quorum", "x-delivery-limit": 1})
    publish(channel, queue, "a1 a2 a3 b1")
    publish(channel, queue, "a9", priority=9)
    got = []
    channel.basic_qos(prefetch_count=1)
    collect(channel, queue, got)
    for count in range(1, 7):
        until(connection, lambda: len(got) == count, DEADLINE_S)
        tag, _, body, _ = got[-1]
        channel.basic_reject(tag) if body == b"a9" else channel.basic_ack(tag)
    assert [body for _, _, body, _ in got] == [b"a9", b"a9", b"a1", b"b1", b"a2", b"a3"]


def test_a_policy_enables_and_disables_fair_queuing(channel, declare):
    queue, _ = declare()

    def is_fair():
        publish(channel, queue, "a1 a2 a3 b1")
        return drain(channel, queue) != "a1 a2 a3 b1"

    assert not is_fair()
    path = f"policies/%2F/{queue}"
    done("PUT", path, 400, body={"pattern": f"^{queue}$", "definition": {"fair-queuing": "yes"}})
    done("PUT", path, body={"pattern": f"^{queue}$", "definition": {"fair-queuing": True}})
    eventually(is_fair, DEADLINE_S)
    done("DELETE", path)
    eventually(lambda: not is_fair(), DEADLINE_S)


@pytest.mark.parametrize("arguments, reason", [
    ({**FAIR, "x-message-groups": True}, "not together with x-message-groups"),
    ({**FAIR, "x-max-priority": 32}, "not together with x-max-priority above 31"),
    ({**FAIR, "x-queue-type": "stream"}, "of queue type rabbit_stream_queue"),
    ({"x-fair-queuing": "yes"}, "unacceptable_type"),
])
def test_an_unsupported_combination_is_refused(key, channel, name, arguments, reason):
    code, text = channel_error(lambda: channel.queue_declare(name, durable=True, arguments=arguments))
    assert code == 406 and "x-fair-queuing" in text and reason in text, text


@pytest.mark.parametrize("arguments", [{}, {"x-message-groups": True}, {"x-parts": 2}, {"x-rewind": 600_000}])
def test_purge_queue_removes_delayed_and_in_flight_messages(aws, channel, declare, arguments):
    queue, url = declare(arguments)
    send(aws, url, "a1 b1 c1")
    put(channel, queue, b"delayed", headers={"x-delay": 600_000})
    (received,) = eventually(lambda: receive(aws, url, 1, VisibilityTimeout=600), DEADLINE_S)
    held, _, _ = take(channel, queue)
    wait_for_counts(aws, url, [1, 2, 1])
    aws.purge_queue(QueueUrl=url)
    wait_for_counts(aws, url, [0, 0, 0])
    with pytest.raises(ClientError, match="not available for visibility timeout change"):
        aws.change_message_visibility(QueueUrl=url, ReceiptHandle=received["ReceiptHandle"], VisibilityTimeout=0)
    aws.delete_message(QueueUrl=url, ReceiptHandle=received["ReceiptHandle"])
    channel.basic_reject(held.delivery_tag, requeue=True)
    publish(channel, queue, "a2")
    assert drain(channel, queue) == "a2"
    if "x-rewind" in arguments:
        eventually(lambda: get(f"queues/%2F/{queue}")["messages_retained"] == 1, DEADLINE_S)


def test_amqp_purge_keeps_what_clear_queue_removes(aws, key, channel, declare):
    queue, url = declare()
    send(aws, url, "a1 a2")
    aws.send_message(QueueUrl=url, MessageBody="delayed", DelaySeconds=900)
    assert len(receive(aws, url, 1, VisibilityTimeout=600)) == 1
    assert channel.queue_purge(queue).method.message_count == 1
    wait_for_counts(aws, url, [0, 1, 1])
    tencent.Form(*key).good("ClearQueue", queueName=queue)
    wait_for_counts(aws, url, [0, 0, 0])
