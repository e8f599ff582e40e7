"""SQS behaviour that programs written for AWS, ElasticMQ or LocalStack rely on."""
import json

import boto3
import pika
import pytest

import sqs
from conftest import URL, ours_only, take
from management import call, done, eventually, get

pytestmark = ours_only
TRACE = "Root=1-67000000-0123456789abcdef01234567;Parent=0123456789abcdef;Sampled=1"


@pytest.fixture
def create(aws, name):
    """Creates queues with the test's name as a prefix, and deletes them afterwards."""
    urls = set()

    def create_queue(suffix="", client=aws, **attributes):
        url = client.create_queue(QueueName=name + suffix, Attributes=attributes)["QueueUrl"]
        urls.add(url)
        return url

    yield create_queue
    for url in urls & set(aws.list_queues(QueueNamePrefix=name).get("QueueUrls", [])):
        aws.delete_queue(QueueUrl=url)


def attribute(aws, url, name):
    return aws.get_queue_attributes(QueueUrl=url, AttributeNames=[name])["Attributes"][name]


def redrive(aws, url, count=1):
    return json.dumps({"deadLetterTargetArn": attribute(aws, url, "QueueArn"), "maxReceiveCount": count})


def receive(aws, url, **options):
    """Waits for one message."""
    options = {"AttributeNames": ["All"], "MessageAttributeNames": ["All"], "WaitTimeSeconds": 1, **options}
    return eventually(lambda: aws.receive_message(QueueUrl=url, **options).get("Messages"), deadline=60)[0]


def exceed_receive_limit(aws, url):
    """Receives until the queue has given up on all of its messages."""
    def is_empty():
        aws.receive_message(QueueUrl=url, VisibilityTimeout=0, MaxNumberOfMessages=10)
        counts = aws.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
        return counts["ApproximateNumberOfMessages"] == counts["ApproximateNumberOfMessagesNotVisible"] == "0"
    eventually(is_empty, deadline=60)


def finished_task(aws, arn):
    def finished():
        task = aws.list_message_move_tasks(SourceArn=arn)["Results"][0]
        return task if task["Status"] != "RUNNING" else None
    return eventually(finished, deadline=60)


def strings(**values):
    return {name: {"DataType": "String", "StringValue": value} for name, value in values.items()}


def test_health_check_needs_no_key_and_leaves_a_queue_called_health_alone(aws, key):
    for path in ["/health", "/_localstack/health"]:
        status, _, body = sqs.http("GET", sqs.URL + path, {})
        assert status == 200 and '"sqs": "running"' in body
    assert sqs.http("HEAD", sqs.URL + "/health", {})[0] == 200
    url = aws.create_queue(QueueName="health")["QueueUrl"]
    assert "MessageId" in sqs.Query(*key).good("SendMessage", url=sqs.URL + "/health", method="GET", MessageBody="m")
    aws.delete_queue(QueueUrl=url)


def test_arns_keep_the_region_of_their_creation(aws, key, create, name):
    europe = boto3.client("sqs", endpoint_url=sqs.URL, region_name="eu-central-1", aws_access_key_id=key[0], aws_secret_access_key=key[1])
    allowed = json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": [f"arn:aws:sqs:eu-central-1:000000000000:{name}"]})
    dead = create("-dead", europe, RedriveAllowPolicy=allowed)
    for client in [europe, aws]:
        assert attribute(client, dead, "QueueArn") == f"arn:aws:sqs:eu-central-1:000000000000:{name}-dead"
    policy = {"deadLetterTargetArn": f"arn:aws:sqs:ap-south-1:000000000000:{name}-dead", "maxReceiveCount": 3}
    url = create("", europe, RedrivePolicy=json.dumps(policy))
    assert json.loads(attribute(europe, url, "RedrivePolicy")) == policy
    assert create("", europe, RedrivePolicy=json.dumps(policy)) == url


def test_booleans_are_read_in_any_case(aws, create):
    attributes = {"FifoQueue": "True", "ContentBasedDeduplication": "TRUE", "SqsManagedSseEnabled": "False"}
    url = create(".fifo", **attributes)
    assert create(".fifo", **attributes) == url
    assert [attribute(aws, url, name) for name in attributes] == ["true", "true", "false"]


def test_receive_accepts_every_spelling_of_all_and_the_names_of_queue_attributes(aws, create):
    url = create(VisibilityTimeout="0")
    aws.send_message(QueueUrl=url, MessageBody="m", MessageAttributes=strings(kind="order"))
    for spelling in ["All", "*", ".*"]:
        assert list(receive(aws, url, MessageAttributeNames=[spelling])["MessageAttributes"]) == ["kind"]
    message = receive(aws, url, AttributeNames=["SentTimestamp", "SqsManagedSseEnabled", "VisibilityTimeout"])
    assert list(message["Attributes"]) == ["SentTimestamp"]


def test_trace_header_of_the_request_applies_to_messages_without_their_own(key, create):
    client, url = sqs.client(*key), create()
    client.meta.events.register("before-sign.sqs.*", lambda request, **_: request.headers.add_header("X-Amzn-Trace-Id", TRACE))
    own = "Root=1-67000000-ffffffffffffffffffffffff"
    entries = [{"Id": "a", "MessageBody": "a"}, {"Id": "b", "MessageBody": "b", "MessageSystemAttributes": strings(AWSTraceHeader=own)}]
    client.send_message_batch(QueueUrl=url, Entries=entries)
    assert "MD5OfMessageSystemAttributes" not in client.send_message(QueueUrl=url, MessageBody="c")
    messages = [receive(client, url) for _ in range(3)]
    assert [message["Attributes"]["AWSTraceHeader"] for message in messages] == [TRACE, own, TRACE]
    assert not any("MessageAttributes" in message for message in messages)


def test_dead_letter_keeps_its_receive_count_and_send_time_until_it_is_redriven(aws, create):
    dead = create("-dead")
    url = create(RedrivePolicy=redrive(aws, dead, 2))
    aws.send_message(QueueUrl=url, MessageBody="m")
    sent = receive(aws, url, VisibilityTimeout=0)["Attributes"]["SentTimestamp"]
    exceed_receive_limit(aws, url)
    attributes = receive(aws, dead, VisibilityTimeout=0)["Attributes"]
    assert (attributes["ApproximateReceiveCount"], attributes["SentTimestamp"]) == ("3", sent)

    eventually(lambda: attribute(aws, dead, "ApproximateNumberOfMessages") == "1")
    aws.start_message_move_task(SourceArn=attribute(aws, dead, "QueueArn"))
    assert receive(aws, url, VisibilityTimeout=0)["Attributes"]["ApproximateReceiveCount"] == "1"
    finished_task(aws, attribute(aws, dead, "QueueArn"))
    exceed_receive_limit(aws, url)
    assert receive(aws, dead)["Attributes"]["ApproximateReceiveCount"] == "3"


def test_dead_letters_wait_for_a_deleted_dead_letter_queue_or_return_when_the_policy_is_removed(aws, create):
    sources = {}
    for case in ["-recreated", "-removed"]:
        dead = create(case + "-dead")
        sources[case] = create(case, RedrivePolicy=redrive(aws, dead))
        aws.delete_queue(QueueUrl=dead)
        aws.send_message(QueueUrl=sources[case], MessageBody=case)
        exceed_receive_limit(aws, sources[case])
    dead = create("-recreated-dead")
    aws.set_queue_attributes(QueueUrl=sources["-removed"], Attributes={"RedrivePolicy": ""})
    assert receive(aws, dead)["Body"] == "-recreated"
    assert receive(aws, sources["-removed"])["Body"] == "-removed"


def test_queues_that_are_each_others_dead_letter_queue_lose_nothing(aws, create):
    first = create("-first")
    second = create("-second", RedrivePolicy=redrive(aws, first))
    aws.set_queue_attributes(QueueUrl=first, Attributes={"RedrivePolicy": redrive(aws, second)})
    aws.send_message(QueueUrl=first, MessageBody="m")
    for url in [first, second]:
        receive(aws, url, VisibilityTimeout=0)
        exceed_receive_limit(aws, url)
    assert receive(aws, first)["Attributes"]["ApproximateReceiveCount"] == "3"


def test_move_task_counts_what_it_moved_and_fails_for_messages_without_a_source(aws, create):
    dead = create("-dead")
    url, arn = create(RedrivePolicy=redrive(aws, dead)), attribute(aws, dead, "QueueArn")
    aws.send_message(QueueUrl=url, MessageBody="dead letter")
    exceed_receive_limit(aws, url)
    aws.send_message(QueueUrl=dead, MessageBody="sent directly")
    eventually(lambda: attribute(aws, dead, "ApproximateNumberOfMessages") == "2")
    aws.start_message_move_task(SourceArn=arn)
    task = finished_task(aws, arn)
    assert (task["Status"], task["FailureReason"], task["ApproximateNumberOfMessagesMoved"]) == ("FAILED", "CouldNotDetermineMessageSource", 1)

    eventually(lambda: attribute(aws, dead, "ApproximateNumberOfMessages") == "1")
    aws.start_message_move_task(SourceArn=arn, DestinationArn=attribute(aws, url, "QueueArn"))
    finished_task(aws, arn)
    tasks = aws.list_message_move_tasks(SourceArn=arn, MaxResults=10)["Results"]
    assert [(task["Status"], task["ApproximateNumberOfMessagesMoved"]) for task in tasks] == [("COMPLETED", 1), ("FAILED", 1)]


def test_attributes_larger_than_a_frame_survive_a_redrive_and_are_omitted_for_amqp(aws, create, channel, name):
    dead, attributes = create("-dead"), strings(large="v" * 200_000, small="s")
    url = create(RedrivePolicy=redrive(aws, dead))
    aws.send_message(QueueUrl=url, MessageBody="m", MessageAttributes=attributes)
    exceed_receive_limit(aws, url)
    eventually(lambda: attribute(aws, dead, "ApproximateNumberOfMessages") == "1")
    aws.start_message_move_task(SourceArn=attribute(aws, dead, "QueueArn"))
    assert finished_task(aws, attribute(aws, dead, "QueueArn"))["Status"] == "COMPLETED"

    method, properties, _ = take(channel, name)
    assert (properties.headers["x-omitted-headers"], properties.headers["small"]) == (["large"], "s")
    channel.basic_nack(method.delivery_tag)
    assert receive(aws, url)["MessageAttributes"] == attributes


@pytest.mark.parametrize("remote_end", ["src-uri", "dest-uri"])
def test_remote_shovel_leaves_a_message_whose_headers_exceed_a_frame_and_moves_the_rest(aws, create, name, remote_end):
    source, destination = create("-from"), create("-to")
    for body, size in [("too large", 200_000), ("fits", 100_000)]:
        aws.send_message(QueueUrl=source, MessageBody=body, MessageAttributes=strings(value="v" * size))
    shovel = {"src-uri": "amqp://", "dest-uri": "amqp://", remote_end: URL, "src-queue": name + "-from", "dest-queue": name + "-to",
              "src-predeclared": True, "dest-predeclared": True, "ack-mode": "on-publish"}
    done("PUT", f"parameters/shovel/%2F/{name}", body={"value": shovel})
    try:
        assert receive(aws, destination)["Body"] == "fits"
        eventually(lambda: attribute(aws, source, "ApproximateNumberOfMessagesNotVisible") == "1")
        assert [row["state"] for row in get("shovels") if row["name"] == name] == ["running"]
    finally:
        call("DELETE", f"parameters/shovel/%2F/{name}")
    assert len(receive(aws, source)["MessageAttributes"]["value"]["StringValue"]) == 200_000


def test_publisher_gets_no_confirm_if_a_bound_queue_finds_the_message_too_large(aws, create, connection, channel, name):
    small, large = create("-small", MaximumMessageSize="1024"), create("-large")
    for suffix in ["-small", "-large"]:
        channel.queue_bind(name + suffix, "amq.direct", name)
    channel.confirm_delivery()
    with pytest.raises(pika.exceptions.NackError):
        channel.basic_publish("amq.direct", name, b"x" * 1025)
    channel.basic_publish("amq.direct", name, b"fits")
    assert (receive(aws, small)["Body"], len(receive(aws, large)["Body"])) == ("fits", 1025)

    transactional = connection.channel()
    transactional.tx_select()
    transactional.basic_publish("amq.direct", name, b"x" * 1025)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="partial tx completion"):
        transactional.tx_commit()
