"""Amazon SNS over HTTP: boto3 on topics, their messages in queues and at an HTTP server of ours on loopback."""
import base64
import email
import email.policy
import hashlib
import http.server
import json
import os
import queue
import re
import ssl
import threading
import urllib.parse
import uuid

import boto3
import pytest
from aiosmtpd.controller import Controller
from botocore.exceptions import ClientError

import sqs
from conftest import ours_only, take
from management import eventually

pytestmark = [ours_only, pytest.mark.skipif(not sqs.URL, reason="no queues over HTTP to ask")]
ATTRIBUTES = {"n": {"DataType": "Number", "StringValue": "42"}, "kind": {"DataType": "String", "StringValue": "fruit"}}
# The first message that is signed waits for a key to be made.
PATIENCE_S = 240
CERTIFICATES = os.environ.get("BROKER_CERTIFICATES", "")
certified = pytest.mark.skipif(not CERTIFICATES, reason="no certificates that the broker was told of")
FAST = json.dumps({"healthyRetryPolicy": {"numRetries": 3, "numNoDelayRetries": 3}})


class Endpoint(http.server.ThreadingHTTPServer):
    """Notes what is posted to it, and answers as `statuses` say, then with 200. With a certificate, under TLS."""

    daemon_threads = True

    def __init__(self, address="127.0.0.1", certificate=None):
        super().__init__((address, 0), Requests)
        self.got, self.statuses = queue.Queue(), []
        self.scheme = "https" if certificate else "http"
        self.url = f"{self.scheme}://{address}:{self.server_address[1]}/hook"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(os.path.join(CERTIFICATES, certificate + ".pem"), os.path.join(CERTIFICATES, certificate + ".key"))
            # Each handshake is its connection's thread's.
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def next(self):
        """Headers and body of the next request, whatever it was answered."""
        return self.got.get(timeout=PATIENCE_S)


class Requests(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.got.put((self.headers, body.decode()))
        self.send_response(self.server.statuses.pop(0) if self.server.statuses else 200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def sns(key):
    return boto3.client("sns", endpoint_url=sqs.URL, region_name=sqs.REGION, aws_access_key_id=key[0],
                        aws_secret_access_key=key[1], config=sqs.PATIENT)


@pytest.fixture
def topic(sns):
    arn = sns.create_topic(Name=f"topic-{uuid.uuid4()}")["TopicArn"]
    yield arn
    sns.delete_topic(TopicArn=arn)


@pytest.fixture
def target(aws, name):
    """A queue: its URL and ARN."""
    url = aws.create_queue(QueueName=name)["QueueUrl"]
    yield url, aws.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    aws.delete_queue(QueueUrl=url)


@pytest.fixture
def endpoint():
    endpoint = Endpoint()
    yield endpoint
    endpoint.shutdown()
    endpoint.server_close()


def one(aws, url):
    def received():
        return aws.receive_message(QueueUrl=url, WaitTimeSeconds=20, MessageAttributeNames=["All"]).get("Messages")

    (message,) = eventually(received, deadline=PATIENCE_S)
    aws.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    return message


def code(act, *arguments, **more):
    with pytest.raises(ClientError) as error:
        act(*arguments, **more)
    return error.value.response["Error"]["Code"]


def agree(sns, endpoint, topic, **attributes):
    """Subscribes an endpoint, which answers by its link; the subscription's ARN."""
    arn = sns.subscribe(TopicArn=topic, Protocol=endpoint.scheme, Endpoint=endpoint.url, Attributes=attributes,
                        ReturnSubscriptionArn=True)["SubscriptionArn"]
    headers, body = endpoint.next()
    question = json.loads(body)
    assert headers["x-amz-sns-message-type"] == question["Type"] == "SubscriptionConfirmation"
    assert question["SubscribeURL"].startswith(sqs.URL)
    verify(question)
    status, _, answer = sqs.http("GET", question["SubscribeURL"], {})
    assert status == 200 and arn in answer
    return arn


def public_key(certificate):
    """The modulus of an RSA key of 2048 bits."""
    der = ssl.PEM_cert_to_DER_cert(certificate)
    key = der[der.index(bytes.fromhex("06092a864886f70d010101")):]
    begin = key.index(bytes.fromhex("0282010100")) + 5
    return int.from_bytes(key[begin:begin + 256], "big")


def verify(message):
    """Checks a message's signature with the certificate that it names, as subscribers do."""
    status, _, certificate = sqs.http("GET", message["SigningCertURL"], {})
    assert status == 200
    names = ["Message", "MessageId", "Subject", "SubscribeURL", "Timestamp", "Token", "TopicArn", "Type"]
    text = "".join(f"{name}\n{message[name]}\n" for name in names if name in message).encode()
    # What PKCS#1 writes before a digest.
    digest = {"1": bytes.fromhex("3021300906052b0e03021a05000414") + hashlib.sha1(text).digest(),
              "2": bytes.fromhex("3031300d060960864801650304020105000420") + hashlib.sha256(text).digest()}
    signature = int.from_bytes(base64.b64decode(message["Signature"]), "big")
    signed = pow(signature, 65537, public_key(certificate)).to_bytes(256, "big")
    assert signed == b"\0\1" + signed[2:].split(b"\0")[0] + b"\0" + digest[message["SignatureVersion"]]


def test_a_queue_gets_a_signed_notification_or_the_bare_message(sns, aws, topic, target):
    url, arn = target
    subscription = sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn)["SubscriptionArn"]
    assert sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn)["SubscriptionArn"] == subscription
    sent = sns.publish(TopicArn=topic, Message="hello wörld", Subject="greeting", MessageAttributes=ATTRIBUTES)
    notification = json.loads(one(aws, url)["Body"])
    assert (notification["Type"], notification["Message"], notification["Subject"]) == ("Notification", "hello wörld", "greeting")
    assert (notification["MessageId"], notification["TopicArn"]) == (sent["MessageId"], topic)
    assert notification["MessageAttributes"] == {"n": {"Type": "Number", "Value": "42"}, "kind": {"Type": "String", "Value": "fruit"}}
    verify(notification)
    sns.set_topic_attributes(TopicArn=topic, AttributeName="SignatureVersion", AttributeValue="2")

    def second():
        sns.publish(TopicArn=topic, Message="again")
        notification = json.loads(one(aws, url)["Body"])
        verify(notification)
        return notification["SignatureVersion"] == "2"

    eventually(second, deadline=PATIENCE_S)
    sns.set_subscription_attributes(SubscriptionArn=subscription, AttributeName="RawMessageDelivery", AttributeValue="true")

    def bare():
        sns.publish(TopicArn=topic, Message="bare", MessageAttributes=ATTRIBUTES)
        message = one(aws, url)
        return message["Body"] == "bare" and message["MessageAttributes"] == ATTRIBUTES

    eventually(bare, deadline=PATIENCE_S)


def test_a_raw_subscription_is_a_binding_that_pika_publishes_through(sns, aws, topic, target, channel):
    url, arn = target
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": "true"})
    channel.basic_publish(topic.rsplit(":", 1)[1], "", b"from pika")
    assert one(aws, url)["Body"] == "from pika"
    sns.publish(TopicArn=topic, Message="to pika")
    _, _, body = take(channel, url.rsplit("/", 1)[1])
    assert body == b"to pika"


def test_a_filter_policy_lets_through_what_it_names(sns, aws, topic, target):
    url, arn = target
    policy = json.dumps({"kind": ["fruit"], "n": [{"numeric": [">", 40]}]})
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"FilterPolicy": policy, "RawMessageDelivery": "true"})
    few = {"n": {"DataType": "Number", "StringValue": "4"}, "kind": ATTRIBUTES["kind"]}
    entries = [{"Id": "a", "Message": "few", "MessageAttributes": few}, {"Id": "b", "Message": "none"},
               {"Id": "c", "Message": "wanted", "MessageAttributes": ATTRIBUTES}]
    answer = sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
    assert [entry["Id"] for entry in answer["Successful"]] == ["a", "b", "c"]
    assert one(aws, url)["Body"] == "wanted"
    assert "Messages" not in aws.receive_message(QueueUrl=url)


def test_an_endpoint_agrees_and_gets_messages_until_it_leaves(sns, topic, endpoint):
    arn = agree(sns, endpoint, topic)
    (row,) = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert (row["SubscriptionArn"], row["Endpoint"], row["Protocol"]) == (arn, endpoint.url, "http")
    # The first try fails, and the second is the same message.
    sns.set_subscription_attributes(SubscriptionArn=arn, AttributeName="DeliveryPolicy", AttributeValue=FAST)
    endpoint.statuses = [500, 429]
    sent = sns.publish(TopicArn=topic, Message='{"default": "d", "http": "h"}', MessageStructure="json")
    for _ in range(3):
        headers, body = endpoint.next()
        assert headers["User-Agent"] == "Amazon Simple Notification Service Agent"
        assert (headers["x-amz-sns-message-id"], headers["x-amz-sns-subscription-arn"]) == (sent["MessageId"], arn)
    notification = json.loads(body)
    assert notification["Message"] == "h"
    verify(notification)
    status, _, _ = sqs.http("GET", notification["UnsubscribeURL"], {})
    assert status == 200 and not sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]


def test_an_endpoint_that_left_is_told_and_may_come_back(sns, topic, endpoint):
    arn = agree(sns, endpoint, topic, RawMessageDelivery="true")
    for _ in range(2):
        sns.unsubscribe(SubscriptionArn=arn)
    headers, body = endpoint.next()
    goodbye = json.loads(body)
    assert headers["x-amz-sns-message-type"] == goodbye["Type"] == "UnsubscribeConfirmation"
    assert arn in goodbye["Message"]
    verify(goodbye)
    assert not sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert code(sns.get_subscription_attributes, SubscriptionArn=arn) == "NotFound"
    sns.publish(TopicArn=topic, Message="missed")
    for _ in range(2):
        status, _, answer = sqs.http("GET", goodbye["SubscribeURL"], {})
        assert status == 200 and arn in answer
    sns.publish(TopicArn=topic, Message="back")
    assert endpoint.next()[1] == "back"
    # The answer to a question is none to a later one.
    sns.unsubscribe(SubscriptionArn=arn)
    assert endpoint.next()[0]["x-amz-sns-message-type"] == "UnsubscribeConfirmation"
    assert sqs.http("GET", goodbye["SubscribeURL"], {})[0] == 400
    # Who subscribes anew is another, and the old one cannot come back beside it.
    other = agree(sns, endpoint, topic)
    assert other != arn
    (row,) = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert row["SubscriptionArn"] == other


@pytest.fixture
def ordered(sns):
    """Makes FIFO topics, which go with the test."""
    made = []

    def make(**attributes):
        def create():
            try:
                return sns.create_topic(Name=f"{name}.fifo", Attributes={"FifoTopic": "true", **attributes})["TopicArn"]
            except ClientError as error:
                # A cluster that has just begun knows them in a moment.
                if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
                    raise

        name = f"topic-{uuid.uuid4()}"
        made.append(eventually(create, 60))
        return made[-1]

    yield make
    for arn in made:
        sns.delete_topic(TopicArn=arn)


@pytest.fixture
def line(aws, name):
    """A FIFO queue: its URL and ARN."""
    def create():
        try:
            return aws.create_queue(QueueName=f"{name}.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]
        except ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
                raise

    url = eventually(create, 60)
    yield url, aws.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    aws.delete_queue(QueueUrl=url)


def received(aws, url, count):
    """So many messages, received and deleted as they come."""
    messages = []

    def more():
        got = aws.receive_message(QueueUrl=url, WaitTimeSeconds=5, MaxNumberOfMessages=10, AttributeNames=["All"])
        for message in got.get("Messages", []):
            messages.append(message)
            aws.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
        return len(messages) >= count

    eventually(more, deadline=PATIENCE_S)
    return messages


@pytest.mark.parametrize("raw", ["true", "false"])
def test_a_fifo_topic_keeps_the_order_of_groups_and_drops_repeats(sns, aws, ordered, line, target, raw):
    topic = ordered(ContentBasedDeduplication="true")
    for _, arn in (line, target):
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": raw})
    groups = [f"{group}{number:02}" for number in range(15) for group in "ab"]
    sent = []
    for begin in range(0, 30, 10):
        entries = [{"Id": body, "Message": body, "MessageGroupId": body[0]} for body in groups[begin:begin + 10]]
        sent += sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)["Successful"]
    numbers = [int(entry["SequenceNumber"]) for entry in sent]
    assert numbers == sorted(set(numbers))
    again = sns.publish(TopicArn=topic, Message="a00", MessageGroupId="a")
    assert (again["MessageId"], again["SequenceNumber"]) == (sent[0]["MessageId"], sent[0]["SequenceNumber"])
    sns.publish(TopicArn=topic, Message="z", MessageGroupId="z")

    def said(message):
        return message["Body"] if raw == "true" else json.loads(message["Body"])["Message"]

    got = received(aws, line[0], 31)
    assert len(got) == 31
    for group in "ab":
        mine = [message for message in got if message["Attributes"]["MessageGroupId"] == group]
        assert [said(message) for message in mine] == [body for body in groups if body[0] == group]
    first = next(message for message in got if said(message) == "a00")
    assert first["Attributes"]["MessageDeduplicationId"] == hashlib.sha256(b"a00").hexdigest()
    if raw == "false":
        notification = json.loads(first["Body"])
        assert notification["SequenceNumber"] == sent[0]["SequenceNumber"] and "Signature" not in notification
    # A standard queue has no order, and gets no repeats either.
    assert sorted(map(said, received(aws, target[0], 31))) == sorted([*groups, "z"])


def test_what_fifo_topics_are_and_take(sns, aws, ordered, line, target, topic, endpoint):
    fifo = ordered()
    attributes = sns.get_topic_attributes(TopicArn=fifo)["Attributes"]
    assert (attributes["FifoTopic"], attributes["ContentBasedDeduplication"]) == ("true", "false")
    assert "FifoTopic" not in sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    entry = {"Id": "1", "Message": "a"}
    dead = json.dumps({"deadLetterTargetArn": target[1]})
    for wanted, act, arguments in [
        ("group", sns.publish, {"TopicArn": fifo, "Message": "a"}),
        ("ContentBased", sns.publish, {"TopicArn": fifo, "Message": "a", "MessageGroupId": "g"}),
        ("group", sns.publish_batch, {"TopicArn": fifo, "PublishBatchRequestEntries": [entry]}),
        ("not valid", sns.publish, {"TopicArn": topic, "Message": "a", "MessageDeduplicationId": "d"}),
        ("queues only", sns.subscribe, {"TopicArn": fifo, "Protocol": "http", "Endpoint": endpoint.url}),
        ("standard", sns.subscribe, {"TopicArn": topic, "Protocol": "sqs", "Endpoint": line[1]}),
        ("DLQ", sns.subscribe, {"TopicArn": fifo, "Protocol": "sqs", "Endpoint": line[1], "Attributes": {"RedrivePolicy": dead}}),
        ("FifoTopic", sns.create_topic, {"Name": "a.fifo"}),
        ("FifoTopic", sns.create_topic, {"Name": "a", "Attributes": {"FifoTopic": "true"}}),
        ("ContentBased", sns.create_topic, {"Name": "a", "Attributes": {"ContentBasedDeduplication": "true"}}),
    ]:
        with pytest.raises(ClientError, match=f"InvalidParameter.*(?i:{wanted})"):
            act(**arguments)
    sns.set_topic_attributes(TopicArn=fifo, AttributeName="ContentBasedDeduplication", AttributeValue="true")
    assert sns.publish(TopicArn=fifo, Message="a", MessageGroupId="g")["SequenceNumber"]


class Post:
    """A mail server's hand: keeps what comes, and refuses whom it does not know any more."""

    def __init__(self):
        self.got, self.unknown = queue.Queue(), set()

    async def handle_RCPT(self, server, session, envelope, address, options):
        if address in self.unknown:
            return "550 nobody of this name"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        self.got.put(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"

    def next(self):
        """Subject and text of the next e-mail."""
        letter = self.got.get(timeout=PATIENCE_S)
        return letter["Subject"], letter.get_content()


@pytest.fixture
def post():
    post = Post()
    server = Controller(post, hostname="127.0.0.1", port=int(os.environ["BROKER_MAIL_PORT"]))
    server.start()
    yield post
    server.stop()


@pytest.mark.skipif(not os.environ.get("BROKER_MAIL_PORT"), reason="no place for a mail server")
def test_an_address_agrees_and_gets_e_mail_until_it_leaves(sns, aws, topic, target, post):
    url, arn = target
    who = {"TopicArn": topic, "Endpoint": "anna@example.com"}
    redrive = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": arn})}
    assert sns.subscribe(Protocol="email", Attributes=redrive, **who)["SubscriptionArn"] == "pending confirmation"
    subject, text = post.next()
    assert "onfirm" in subject and sqs.http("POST", re.search(r"http\S+ConfirmSubscription\S+", text)[0], {})[0] == 200
    (row,) = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert (row["Protocol"], row["Endpoint"]) == ("email", who["Endpoint"])
    sns.publish(TopicArn=topic, Subject="Räum auf", Message="<b>heute</b>")
    subject, text = post.next()
    assert subject == "Räum auf" and text.splitlines()[0] == "<b>heute</b>"
    # The same address may get the JSON too.
    sns.subscribe(Protocol="email-json", **who)
    question = json.loads(post.next()[1])
    assert question["Type"] == "SubscriptionConfirmation"
    # Whom the server does not know gets nothing more.
    post.unknown.add(who["Endpoint"])
    sns.publish(TopicArn=topic, Message="late")
    assert one(aws, url)["Body"] == "late"
    post.unknown.clear()
    assert sqs.http("POST", re.search(r"http\S+Unsubscribe\S+", text)[0], {})[0] == 200
    assert "unsubscribed" in post.next()[0]
    assert code(sns.subscribe, TopicArn=topic, Protocol="email", Endpoint="anna") == "InvalidParameter"


def test_what_an_endpoint_refuses_is_a_dead_letter(sns, aws, topic, endpoint, target):
    url, arn = target
    redrive = json.dumps({"deadLetterTargetArn": arn})
    agree(sns, endpoint, topic, RedrivePolicy=redrive, RawMessageDelivery="true", DeliveryPolicy=FAST)
    endpoint.statuses = [500] * 4
    sns.publish(TopicArn=topic, Message="lost", MessageAttributes=ATTRIBUTES)
    message = one(aws, url)
    assert (message["Body"], message["MessageAttributes"]) == ("lost", ATTRIBUTES)
    assert endpoint.got.qsize() == 4
    headers, body = endpoint.next()
    assert (headers["x-amz-sns-rawdelivery"], body) == ("true", "lost")


@certified
def test_an_endpoint_under_tls_gets_messages_if_its_authority_is_trusted(sns, topic):
    with Endpoint(certificate="server") as endpoint:
        agree(sns, endpoint, topic, RawMessageDelivery="true")
        sns.publish(TopicArn=topic, Message="secret")
        assert endpoint.next()[1] == "secret"
        endpoint.shutdown()


@certified
def test_nothing_is_sent_to_an_endpoint_with_a_certificate_by_nobody_who_is_trusted(sns, topic, target, channel):
    url, arn = target
    attributes = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": arn}), "DeliveryPolicy": FAST}
    with Endpoint(certificate="stranger") as endpoint:
        sns.subscribe(TopicArn=topic, Protocol="https", Endpoint=endpoint.url, Attributes=attributes)
        _, properties, _ = take(channel, url.rsplit("/", 1)[1], deadline=PATIENCE_S)
        why = properties.headers["x-push-failure"]
        assert "certificate of 127.0.0.1" in why and "leveret.http.push.cacertfile" in why
        assert endpoint.got.empty()
        endpoint.shutdown()


def test_nothing_is_pushed_where_the_configuration_does_not_allow_it(sns, topic):
    # The suites' brokers may push to 127.0.0.1 and nowhere else.
    with Endpoint("127.0.0.2") as other:
        with pytest.raises(ClientError, match="leveret.http.push.listed"):
            sns.subscribe(TopicArn=topic, Protocol="http", Endpoint=other.url)
        assert other.got.empty()
        other.shutdown()


def test_topics_are_made_once_listed_and_tagged(sns, topic):
    name = topic.rsplit(":", 1)[1]
    assert sns.create_topic(Name=name)["TopicArn"] == topic
    assert code(sns.create_topic, Name=name, Attributes={"DisplayName": "other"}) == "InvalidParameter"
    arns = [row["TopicArn"] for page in sns.get_paginator("list_topics").paginate() for row in page["Topics"]]
    assert topic in arns
    sns.tag_resource(ResourceArn=topic, Tags=[{"Key": "a", "Value": "1"}, {"Key": "b", "Value": ""}])
    sns.untag_resource(ResourceArn=topic, TagKeys=["b"])
    assert sns.list_tags_for_resource(ResourceArn=topic)["Tags"] == [{"Key": "a", "Value": "1"}]
    sns.add_permission(TopicArn=topic, Label="l", AWSAccountId=["1"], ActionName=["Publish"])
    attributes = sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    assert json.loads(attributes["Policy"])["Statement"][1]["Sid"] == "l"


def test_wrong_requests_are_refused_with_their_codes(sns, topic, key):
    gone = topic + "-gone"
    for wanted, act, arguments in [
        ("NotFound", sns.publish, {"TopicArn": gone, "Message": "a"}),
        ("NotFound", sns.get_topic_attributes, {"TopicArn": gone}),
        ("InvalidParameter", sns.publish, {"TopicArn": topic, "Message": ""}),
        ("InvalidParameter", sns.publish, {"TopicArn": topic, "Message": "a", "Subject": "a\nb"}),
        ("InvalidParameter", sns.publish, {"TopicArn": topic, "Message": "a" * (256 * 1024 + 1)}),
        ("InvalidParameter", sns.publish, {"TopicArn": topic, "Message": "a", "MessageStructure": "json"}),
        ("InvalidParameter", sns.publish, {"PhoneNumber": "+15551234567", "Message": "a"}),
        ("InvalidParameter", sns.create_topic, {"Name": "a b"}),
        ("InvalidParameter", sns.subscribe, {"TopicArn": topic, "Protocol": "lambda", "Endpoint": "a"}),
        ("InvalidParameter", sns.subscribe, {"TopicArn": topic, "Protocol": "http", "Endpoint": "127.0.0.1"}),
        ("InvalidParameter", sns.subscribe, {"TopicArn": topic, "Protocol": "sqs", "Endpoint": "a"}),
        ("InvalidParameter", sns.confirm_subscription, {"TopicArn": topic, "Token": "a" * 64}),
        ("NotFound", sns.get_subscription_attributes, {"SubscriptionArn": topic + ":a"}),
        ("EmptyBatchRequest", sns.publish_batch, {"TopicArn": topic, "PublishBatchRequestEntries": []}),
    ]:
        assert code(act, **arguments) == wanted, arguments
    link = urllib.parse.urlencode({"Action": "ConfirmSubscription", "TopicArn": topic, "Token": "a" * 64})
    assert sqs.http("GET", f"{sqs.URL}/?{link}", {})[0] == 400
    other = boto3.client("sns", endpoint_url=sqs.URL, region_name=sqs.REGION, aws_access_key_id=key[0],
                         aws_secret_access_key="wrong", config=sqs.PATIENT)
    assert code(other.list_topics) == "SignatureDoesNotMatch"


@pytest.mark.parametrize("raw", ["true", "false"])
def test_a_messages_key_reaches_the_queue_of_a_subscription(sns, aws, channel, topic, name, raw):
    channel.queue_declare(name, durable=True, arguments={"x-message-keys": "keep-all"})
    url = aws.get_queue_url(QueueName=name)["QueueUrl"]
    arn = aws.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": raw})
    sns.publish(TopicArn=topic, Message="m", MessageAttributes={"x-message-key": {"DataType": "String", "StringValue": "order-1"}})
    assert take(channel, name, 60)[1].headers["x-message-key"] == "order-1"
    channel.queue_delete(name)
