"""FIFO queues of Amazon SQS and message groups over AMQP: who waits for whom, and which repeats are dropped."""
import concurrent.futures
import json
import re

import pika
import pytest
from botocore.exceptions import ClientError

import sqs
from conftest import ours_only, put, take
from management import eventually

pytestmark = [ours_only, pytest.mark.skipif(not sqs.URL, reason="no queues over HTTP to ask")]
FIFO = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}


@pytest.fixture
def fifo(aws, name):
    """Makes FIFO queues, which go with the test."""
    made = []

    def make(more="", **attributes):
        queue = f"{name}{more}.fifo"
        made.append(eventually(lambda: create(aws, queue, {**FIFO, **attributes}), 60))
        return made[-1]

    yield make
    for url in made:
        aws.delete_queue(QueueUrl=url)


def create(aws, queue, attributes):
    """The URL, once the cluster knows message groups: one that has just begun does in a moment."""
    try:
        return aws.create_queue(QueueName=queue, Attributes=attributes)["QueueUrl"]
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
            raise


def send(aws, url, body, group, **more):
    return aws.send_message(QueueUrl=url, MessageBody=body, MessageGroupId=group, **more)


def receive(aws, url, count=10, **more):
    return aws.receive_message(QueueUrl=url, MaxNumberOfMessages=count, **more).get("Messages", [])


def bodies(messages):
    return [message["Body"] for message in messages]


def delete(aws, url, message):
    aws.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


def give_back(aws, url, message):
    aws.change_message_visibility(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)


def fault(act, **members):
    with pytest.raises(ClientError) as error:
        act(**members)
    return error.value.response["Error"]


def test_a_group_is_received_in_order_and_by_one_at_a_time(aws, fifo):
    url = fifo()
    for group, body in ["a1", "b1", "a2", "a3", "b2", "c1"]:
        send(aws, url, group + body, group)
    first = receive(aws, url, 2)
    assert bodies(first) == ["a1", "a2"]
    others = receive(aws, url)
    assert bodies(others) == ["b1", "b2", "c1"]
    assert receive(aws, url) == []
    # One is done, the other comes back: the group goes on where it was.
    delete(aws, url, first[0])
    assert receive(aws, url) == []
    give_back(aws, url, first[1])
    assert bodies(receive(aws, url)) == ["a2", "a3"]


def test_who_waits_gets_the_next_of_a_group_once_the_last_is_done(aws, key, fifo):
    url = fifo()
    send(aws, url, "1", "g")
    send(aws, url, "2", "g")
    (first,) = receive(aws, url, 1)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        waits = pool.submit(receive, sqs.client(*key), url, WaitTimeSeconds=20)
        delete(aws, url, first)
        assert bodies(waits.result()) == ["2"]


def test_a_repeat_is_answered_as_the_first_and_dropped_also_after_that_is_gone(aws, fifo):
    url = fifo()
    first = send(aws, url, "x", "g")
    again = send(aws, url, "x", "other")
    same = ("MessageId", "SequenceNumber", "MD5OfMessageBody")
    assert [again[key] for key in same] == [first[key] for key in same]
    (message,) = receive(aws, url, AttributeNames=["All"])
    assert message["MessageId"] == first["MessageId"]
    assert message["Attributes"]["SequenceNumber"] == first["SequenceNumber"]
    assert message["Attributes"]["MessageGroupId"] == "g"
    delete(aws, url, message)
    assert send(aws, url, "x", "g")["MessageId"] == first["MessageId"]
    assert receive(aws, url) == []
    # The id counts, not the body.
    named = send(aws, url, "y", "g", MessageDeduplicationId="1")
    batch = aws.send_message_batch(QueueUrl=url, Entries=[
        {"Id": "new", "MessageBody": "y", "MessageGroupId": "g", "MessageDeduplicationId": "2"},
        {"Id": "old", "MessageBody": "z", "MessageGroupId": "g", "MessageDeduplicationId": "1"}])
    ids = {entry["Id"]: entry["MessageId"] for entry in batch["Successful"]}
    assert ids["old"] == named["MessageId"] != ids["new"]
    assert bodies(receive(aws, url)) == ["y", "y"]


def test_a_group_may_know_its_repeats_by_itself(aws, fifo):
    url = fifo(DeduplicationScope="messageGroup", FifoThroughputLimit="perMessageGroupId")
    ids = {send(aws, url, "x", group)["MessageId"] for group in "aba"}
    assert len(ids) == 2 and len(receive(aws, url)) == 2


def test_sequence_numbers_rise(aws, fifo):
    url = fifo()
    numbers = [send(aws, url, str(at), "g")["SequenceNumber"] for at in range(5)]
    assert numbers == sorted(set(numbers), key=int) and all(re.fullmatch(r"\d{20}", number) for number in numbers)


def test_a_receive_that_is_asked_for_again_brings_the_same(aws, fifo):
    url = fifo()
    for body in "123":
        send(aws, url, body, "g")
    first = receive(aws, url, 2, ReceiveRequestAttemptId="a")
    assert bodies(first) == ["1", "2"]
    assert receive(aws, url, 2, ReceiveRequestAttemptId="a") == first
    assert receive(aws, url, 2, ReceiveRequestAttemptId="b") == []
    for message in first:
        delete(aws, url, message)
    assert bodies(receive(aws, url, 2, ReceiveRequestAttemptId="a")) == ["3"], "what was deleted does not come again"


def test_dead_letters_go_to_a_fifo_queue_in_their_order_and_come_back(aws, fifo, name, channel):
    dead = fifo("-dead")
    arn = aws.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    url = fifo(RedrivePolicy=json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1}))
    sent = [send(aws, url, body, "g")["MessageId"] for body in "12"]
    for message in receive(aws, url):
        give_back(aws, url, message)
    assert receive(aws, url) == []
    count = "ApproximateNumberOfMessages"
    eventually(lambda: aws.get_queue_attributes(QueueUrl=dead, AttributeNames=[count])["Attributes"][count] == "2", 60)
    (first, second) = receive(aws, dead, AttributeNames=["All"])
    assert [first["MessageId"], second["MessageId"]] == sent
    assert first["Attributes"]["MessageGroupId"] == "g"
    # Published again as they came, they are known and no repeats all the same.
    for message in (first, second):
        give_back(aws, dead, message)
    for message in (first, second):
        method, properties, body = take(channel, name + "-dead.fifo")
        channel.basic_publish("", name + ".fifo", body, properties)
        channel.basic_ack(method.delivery_tag)
        (back,) = receive(aws, url, WaitTimeSeconds=20)
        assert (back["MessageId"], back["Body"]) == (message["MessageId"], message["Body"])
        delete(aws, url, back)
    plain = aws.create_queue(QueueName=name)["QueueUrl"]
    arn = aws.get_queue_attributes(QueueUrl=plain, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
    assert fault(aws.set_queue_attributes, QueueUrl=url, Attributes={"RedrivePolicy": policy})
    aws.delete_queue(QueueUrl=plain)


def test_a_purge_frees_the_groups_of_what_was_received(aws, fifo):
    url = fifo()
    send(aws, url, "1", "g")
    (old,) = receive(aws, url)
    aws.purge_queue(QueueUrl=url)
    send(aws, url, "2", "g")
    assert bodies(receive(aws, url)) == ["2"]
    delete(aws, url, old)


def test_a_purge_clears_the_deduplication_ids(aws, fifo):
    url = fifo()
    send(aws, url, "1", "g", MessageDeduplicationId="same")
    aws.purge_queue(QueueUrl=url)
    send(aws, url, "2", "g", MessageDeduplicationId="same")
    assert bodies(receive(aws, url)) == ["2"]


def test_an_expired_handle_is_refused(aws, fifo):
    url = fifo()
    send(aws, url, "1", "g")
    (message,) = receive(aws, url)
    give_back(aws, url, message)
    error = fault(aws.delete_message, QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    assert error["Code"] == "InvalidParameterValue" and "The receipt handle has expired." in error["Message"]
    (message,) = receive(aws, url)
    for _ in range(2):
        delete(aws, url, message)


@pytest.mark.parametrize("ordered", [True, False])
def test_a_lease_that_was_extended_outlives_its_first_end_and_another_does_not(aws, fifo, name, ordered):
    url = fifo() if ordered else aws.create_queue(QueueName=name)["QueueUrl"]

    def extended():
        (message,) = receive(aws, url, VisibilityTimeout=2, WaitTimeSeconds=20)
        try:
            aws.change_message_visibility(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=600)
            return message
        except ClientError:
            # A slow machine came too late.
            return None

    send(aws, url, "a", "a")
    kept = eventually(extended, 60)
    send(aws, url, "b", "b")
    (left,) = receive(aws, url, VisibilityTimeout=2, WaitTimeSeconds=20)
    count = "ApproximateNumberOfMessages"
    eventually(lambda: aws.get_queue_attributes(QueueUrl=url, AttributeNames=[count])["Attributes"][count] == "1", 60)
    delete(aws, url, kept)
    if ordered:
        error = fault(aws.delete_message, QueueUrl=url, ReceiptHandle=left["ReceiptHandle"])
        assert error["Code"] == "InvalidParameterValue" and "The receipt handle has expired." in error["Message"]
        (left,) = receive(aws, url)
    delete(aws, url, left)
    both = [count, count + "NotVisible"]
    eventually(lambda: set(aws.get_queue_attributes(QueueUrl=url, AttributeNames=both)["Attributes"].values()) == {"0"}, 60)
    if not ordered:
        aws.delete_queue(QueueUrl=url)


def test_attributes_of_fifo_queues(aws, fifo, name):
    url = fifo()
    is_now = aws.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    wanted = {**FIFO, "DeduplicationScope": "queue", "FifoThroughputLimit": "perQueue", "VisibilityTimeout": "30"}
    assert {key: is_now[key] for key in wanted} == wanted
    aws.set_queue_attributes(QueueUrl=url, Attributes={"ContentBasedDeduplication": "false"})
    assert fault(send, aws=aws, url=url, body="x", group="g")["Code"] == "InvalidParameterValue"
    for queue, attributes in [(name, FIFO), (name + ".fifo.fifo", FIFO), (name + "-x.fifo", {})]:
        assert fault(aws.create_queue, QueueName=queue, Attributes=attributes)["Code"] == "InvalidParameterValue"


@pytest.mark.parametrize("members, want", [
    ({}, "MissingParameter"),
    ({"MessageGroupId": "g", "DelaySeconds": 1}, "InvalidParameterValue"),
    ({"MessageGroupId": "g" * 129}, "InvalidParameterValue"),
    ({"MessageGroupId": "a b"}, "InvalidParameterValue"),
    ({"MessageGroupId": "g", "MessageDeduplicationId": "ä"}, "InvalidParameterValue"),
])
def test_what_a_fifo_queue_does_not_take(aws, fifo, members, want):
    url = fifo()
    assert fault(aws.send_message, QueueUrl=url, MessageBody="x", **members)["Code"] == want
    assert send(aws, url, "x", "g", DelaySeconds=0)["SequenceNumber"]


def test_consumers_get_one_message_of_a_group_at_a_time(aws, fifo, channel, connection, name):
    url = fifo()
    for body in ["a1", "a2", "b1", "a3"]:
        put(channel, name + ".fifo", body.encode(), headers={"x-group-id": body[0]})
    got = []
    channel.basic_qos(prefetch_count=10)
    channel.basic_consume(name + ".fifo", lambda _, method, properties, body: got.append((method.delivery_tag, body.decode())))
    eventually(lambda: connection.process_data_events(0) or len(got) >= 2, 60)
    assert [body for _, body in got] == ["a1", "b1"]
    # Nor does a receive over HTTP get what stands behind them.
    assert receive(aws, url) == []
    channel.basic_nack(got[0][0])
    eventually(lambda: connection.process_data_events(0) or len(got) >= 3, 60)
    assert got[2][1] == "a1", "the order survives a return"
    channel.basic_ack(got[2][0])
    eventually(lambda: connection.process_data_events(0) or len(got) >= 4, 60)
    assert got[3][1] == "a2"


def test_a_queue_with_groups_has_neither_priorities_nor_a_past(other, name):
    for more in ({"x-max-priority": 5}, {"x-rewind": 60000}):
        with pytest.raises(pika.exceptions.ChannelClosedByBroker) as error:
            other.channel().queue_declare(name, durable=True, arguments={"x-message-groups": True, **more})
        assert error.value.reply_code == 406 and "not together with" in error.value.reply_text
