"""Amazon SQS over HTTP: boto3 and the query form, beside pika on the same queues."""
import concurrent.futures
import contextlib
import http.client
import json
import os
import re
import socket
import ssl
import threading
import urllib.parse

import pytest
from botocore.exceptions import BotoCoreError, ClientError

import sqs
from conftest import ours_only, put, take
from management import done, eventually
from stage import control, restartable

pytestmark = [ours_only, pytest.mark.skipif(not sqs.URL, reason="no queues over HTTP to ask")]
ATTRIBUTES = {
    "n": {"DataType": "Number.int", "StringValue": "42"},
    "price": {"DataType": "Number", "StringValue": "1.50"},
    "b": {"DataType": "Binary", "BinaryValue": b"\x00\x01"},
    "a.s": {"DataType": "String", "StringValue": "héllo"},
}


@pytest.fixture(scope="module")
def query(key):
    return sqs.Query(*key)


@pytest.fixture
def url(aws, name):
    url = aws.create_queue(QueueName=name)["QueueUrl"]
    yield url
    aws.delete_queue(QueueUrl=url)


def code(act, *arguments, **more):
    """The code and status of what goes wrong."""
    with pytest.raises(ClientError) as error:
        act(*arguments, **more)
    answer = error.value.response
    return answer["Error"]["Code"], answer["ResponseMetadata"]["HTTPStatusCode"]


def one(aws, url, **more):
    (message,) = aws.receive_message(QueueUrl=url, WaitTimeSeconds=20, **more)["Messages"]
    return message


def attributes(aws, url, *names):
    return aws.get_queue_attributes(QueueUrl=url, AttributeNames=list(names)).get("Attributes", {})


def test_a_message_goes_from_boto3_to_pika_with_its_attributes(aws, url, name, channel):
    sent = aws.send_message(QueueUrl=url, MessageBody="hello wörld", MessageAttributes=ATTRIBUTES)
    assert sent["MD5OfMessageAttributes"] == sqs.digest(ATTRIBUTES)
    method, properties, body = take(channel, name)
    assert body.decode() == "hello wörld"
    assert (properties.message_id, properties.delivery_mode) == (sent["MessageId"], 2)
    headers = properties.headers
    assert (headers["n"], headers["price"], headers["b"], headers["a.s"]) == (42, "1.50", b"\x00\x01", "héllo")
    # Published again as it came, it is the same to boto3.
    channel.basic_publish("", name, body, properties)
    channel.basic_ack(method.delivery_tag)
    message = one(aws, url, MessageAttributeNames=["All"])
    assert message["MessageAttributes"] == ATTRIBUTES
    assert message["MD5OfMessageAttributes"] == sqs.digest(ATTRIBUTES)
    assert message["MessageId"] == sent["MessageId"]


def test_what_pika_publishes_is_read_as_far_as_it_can_be(aws, url, name, channel):
    put(channel, name, b"\xff\x00", headers={"flag": True, "x-own": 1, "table": {}}, content_type="a/b")
    message = one(aws, url, MessageAttributeNames=["All", "amqp.content-type"])
    got = {name: value["StringValue"] for name, value in message["MessageAttributes"].items()}
    assert got == {"flag": "true", "amqp.content-type": "a/b", "amqp.body-encoding": "base64"}
    assert message["Body"] == "/wA="


def test_both_forms_say_the_same(query, aws, url):
    answer = query.good("SendMessage", QueueUrl=url, MessageBody="a<b> & \r\n", MessageAttribute_1_Name="n",
                        MessageAttribute_1_Value_DataType="Number.int", MessageAttribute_1_Value_StringValue="42")
    assert answer["MD5OfMessageAttributes"] == ["3b99c059e6bafef8133881a6b05a084f"]
    answer = query.good("ReceiveMessage", QueueUrl=url, WaitTimeSeconds="20", MessageAttributeName_1="All",
                        AttributeName_1="ApproximateReceiveCount")
    assert answer["Body"] == ["a<b> & \r\n"] and answer["StringValue"] == ["42"]
    assert answer["Name"] == ["ApproximateReceiveCount", "n"]
    query.good("DeleteMessage", QueueUrl=url, ReceiptHandle=answer["ReceiptHandle"][0])
    assert "Message" not in query.good("ReceiveMessage", QueueUrl=url)
    assert query.good("GetQueueAttributes", QueueUrl=url, AttributeName_1="VisibilityTimeout")["Value"] == ["30"]


@pytest.mark.parametrize("method, presigned", [("POST", False), ("GET", False), ("GET", True)])
def test_a_request_may_come_to_the_address_of_its_queue(query, url, method, presigned):
    sent = query.good("SendMessage", url=url, method=method, presigned=presigned, MessageBody="a b+c~")
    assert sent["MD5OfMessageBody"] == [sqs.hashlib.md5(b"a b+c~").hexdigest()]


def test_errors_are_in_the_form_of_the_request_and_of_a_known_type(aws, query, url):
    with pytest.raises(aws.exceptions.QueueDoesNotExist) as error:
        aws.get_queue_url(QueueName="none")
    assert error.value.response["Error"]["Code"] == "AWS.SimpleQueueService.NonExistentQueue"
    assert query.fault("GetQueueUrl", QueueName="none") == (400, "AWS.SimpleQueueService.NonExistentQueue")
    target = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}
    status, headers, body = sqs.http("POST", sqs.URL + "/", target, b"{}")
    assert (status, headers["x-amzn-query-error"]) == (403, "MissingAuthenticationToken;Sender")
    assert json.loads(body)["__type"] == "com.amazonaws.sqs#MissingAuthenticationToken"


def test_addresses_of_queues_begin_as_the_client_came(key, name):
    own = urllib.parse.urlsplit(sqs.URL).hostname
    # A node of a cluster has an address of its own.
    for host in (own, "localhost") if own == "127.0.0.1" else (own,):
        base = re.sub(r"//[^:]+", f"//{host}", sqs.URL)
        aws = sqs.client(*key, url=base)
        url = aws.create_queue(QueueName=name)["QueueUrl"]
        assert re.fullmatch(rf"{base}/\d{{12}}/{name}", url)
    # Whatever stands before the name.
    aws.send_message(QueueUrl=f"https://elsewhere/queue/{name}", MessageBody="x")
    aws.delete_queue(QueueUrl=url)


def test_a_queue_that_is_made_again_is_the_same_or_refused(aws, name):
    dead = aws.create_queue(QueueName=name + "-dead")["QueueUrl"]
    arn = attributes(aws, dead, "QueueArn")["QueueArn"]
    given = {
        "VisibilityTimeout": "5", "DelaySeconds": "1", "MessageRetentionPeriod": "1209600", "MaximumMessageSize": "1024",
        "ReceiveMessageWaitTimeSeconds": "2", "KmsDataKeyReusePeriodSeconds": "300", "Policy": "{}",
        "RedrivePolicy": json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": "3"}),
        "RedriveAllowPolicy": json.dumps({"redrivePermission": "denyAll"}),
    }
    # At the same time, too.
    with concurrent.futures.ThreadPoolExecutor(5) as pool:
        urls = list(pool.map(lambda _: aws.create_queue(QueueName=name, Attributes=given)["QueueUrl"], range(5)))
    assert len(set(urls)) == 1
    is_now = attributes(aws, urls[0], "All")
    assert json.loads(is_now["RedrivePolicy"]) == {"deadLetterTargetArn": arn, "maxReceiveCount": 3}
    assert {key: is_now[key] for key in given if key != "RedrivePolicy"} == {
        key: value for key, value in given.items() if key != "RedrivePolicy"}
    # What was not said is not compared, and what is answered may be said again.
    aws.create_queue(QueueName=name)
    aws.create_queue(QueueName=name, Attributes={"RedrivePolicy": is_now["RedrivePolicy"]})
    for other in ({"VisibilityTimeout": "6"}, {"RedrivePolicy": ""}):
        assert code(aws.create_queue, QueueName=name, Attributes=other) == ("QueueAlreadyExists", 400)
    assert aws.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == urls[:1]
    aws.set_queue_attributes(QueueUrl=urls[0], Attributes={"RedrivePolicy": "", "VisibilityTimeout": "6"})
    assert attributes(aws, urls[0], "RedrivePolicy", "VisibilityTimeout") == {"VisibilityTimeout": "6"}
    for url in (urls[0], dead):
        aws.delete_queue(QueueUrl=url)


def test_a_message_comes_again_when_its_lease_ends_and_an_old_handle_deletes_nothing(aws, url):
    assert "MD5OfMessageAttributes" not in aws.send_message(QueueUrl=url, MessageBody="x")
    first = one(aws, url, VisibilityTimeout=1)["ReceiptHandle"]
    second = one(aws, url, AttributeNames=["ApproximateReceiveCount"])
    assert second["Attributes"] == {"ApproximateReceiveCount": "2"}
    aws.delete_message(QueueUrl=url, ReceiptHandle=first)
    aws.change_message_visibility(QueueUrl=url, ReceiptHandle=first, VisibilityTimeout=0)
    assert "Messages" not in aws.receive_message(QueueUrl=url)
    aws.change_message_visibility(QueueUrl=url, ReceiptHandle=second["ReceiptHandle"], VisibilityTimeout=0)
    third = one(aws, url, VisibilityTimeout=1)["ReceiptHandle"]
    # Its lease is over and nobody has had it since: that deletes it.
    eventually(lambda: attributes(aws, url, "ApproximateNumberOfMessages")["ApproximateNumberOfMessages"] == "1")
    assert code(aws.change_message_visibility, QueueUrl=url, ReceiptHandle=third, VisibilityTimeout=5) == (
        "AWS.SimpleQueueService.MessageNotInflight", 400)
    aws.delete_message(QueueUrl=url, ReceiptHandle=third)
    aws.delete_message(QueueUrl=url, ReceiptHandle=third)
    assert "Messages" not in aws.receive_message(QueueUrl=url)


def test_a_handle_that_is_none_or_another_queues_is_said_to_be(aws, url, name):
    other = aws.create_queue(QueueName=name + "-other")["QueueUrl"]
    aws.send_message(QueueUrl=other, MessageBody="x")
    handle = one(aws, other)["ReceiptHandle"]
    for wrong in (handle, "garbage", "é" * 100):
        for act, more in ((aws.delete_message, {}), (aws.change_message_visibility, {"VisibilityTimeout": 1})):
            assert code(act, QueueUrl=url, ReceiptHandle=wrong, **more) == ("ReceiptHandleIsInvalid", 400)
    aws.delete_queue(QueueUrl=other)


def test_attributes_are_answered_when_they_are_asked_for(aws, url):
    trace = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1-5759e988-bd862e3fe1be46a994272793"}}
    sent = aws.send_message(QueueUrl=url, MessageBody="x", MessageAttributes=ATTRIBUTES, MessageSystemAttributes=trace,
                            MessageGroupId="g")
    assert sent["MD5OfMessageSystemAttributes"] == "62a56dd927315f2b2e12832b84617ea5"
    plain = one(aws, url, VisibilityTimeout=0)
    assert set(plain) == {"MessageId", "ReceiptHandle", "MD5OfBody", "Body"}
    some = one(aws, url, VisibilityTimeout=0, MessageAttributeNames=["a.*"])
    assert set(some["MessageAttributes"]) == {"a.s"} and "Attributes" not in some
    system = one(aws, url, MessageSystemAttributeNames=["All"])["Attributes"]
    assert (system["SenderId"], system["MessageGroupId"], system["ApproximateReceiveCount"]) == ("guest", "g", "3")
    assert system["AWSTraceHeader"] == trace["AWSTraceHeader"]["StringValue"]
    assert int(system["SentTimestamp"]) <= int(system["ApproximateFirstReceiveTimestamp"])
    assert code(aws.receive_message, QueueUrl=url, AttributeNames=["Other"]) == ("InvalidAttributeName", 400)


def test_a_message_that_is_received_too_often_dies_and_is_moved_back(aws, url, name):
    dead = aws.create_queue(QueueName=name + "-dead")["QueueUrl"]
    arn, source = (attributes(aws, one, "QueueArn")["QueueArn"] for one in (dead, url))
    policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 2})
    aws.set_queue_attributes(QueueUrl=url, Attributes={"RedrivePolicy": policy})
    sent = aws.send_message(QueueUrl=url, MessageBody="x", MessageAttributes=ATTRIBUTES)
    for _ in range(2):
        one(aws, url, VisibilityTimeout=0)
    assert "Messages" not in aws.receive_message(QueueUrl=url)
    message = one(aws, dead, VisibilityTimeout=0, AttributeNames=["All"], MessageAttributeNames=["All"])
    # The lease is over at once, and told to be a moment later.
    eventually(lambda: attributes(aws, dead, "ApproximateNumberOfMessages") == {"ApproximateNumberOfMessages": "1"})
    assert message["MessageId"] == sent["MessageId"] and message["MessageAttributes"] == ATTRIBUTES
    assert message["Attributes"]["DeadLetterQueueSourceArn"] == source
    assert code(aws.start_message_move_task, SourceArn=source) == ("InvalidParameterValue", 400)
    assert code(aws.start_message_move_task, SourceArn=arn + "-none") == ("ResourceNotFoundException", 404)
    aws.start_message_move_task(SourceArn=arn)
    assert one(aws, url)["MessageId"] == sent["MessageId"]
    task = eventually(lambda: next((task for task in aws.list_message_move_tasks(SourceArn=arn)["Results"]
                                    if task["Status"] == "COMPLETED"), None), 30)
    assert task["ApproximateNumberOfMessagesMoved"] == 1
    assert code(aws.cancel_message_move_task, TaskHandle="none") == ("ResourceNotFoundException", 404)
    aws.delete_queue(QueueUrl=dead)


def test_a_batch_is_answered_entry_by_entry(aws, url):
    entries = [{"Id": str(number), "MessageBody": f"m{number}", "MessageAttributes": ATTRIBUTES} for number in range(9)]
    sent = aws.send_message_batch(QueueUrl=url, Entries=[*entries, {"Id": "late", "MessageBody": "x", "DelaySeconds": 901}])
    assert [entry["Id"] for entry in sent["Successful"]] == [str(number) for number in range(9)]
    (failed,) = sent["Failed"]
    assert (failed["Id"], failed["Code"], failed["SenderFault"]) == ("late", "InvalidParameterValue", True)
    messages = []
    while len(messages) < 9:
        messages += aws.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=20)["Messages"]
    assert [message["Body"] for message in messages] == [f"m{number}" for number in range(9)]
    handles = [{"Id": str(number), "ReceiptHandle": message["ReceiptHandle"]} for number, message in enumerate(messages)]
    changed = [dict(entry, VisibilityTimeout=60) for entry in handles]
    assert len(aws.change_message_visibility_batch(QueueUrl=url, Entries=changed)["Successful"]) == 9
    handles.append({"Id": "none", "ReceiptHandle": "none"})
    settled = aws.delete_message_batch(QueueUrl=url, Entries=handles)
    assert len(settled["Successful"]) == 9 and settled["Failed"][0]["Code"] == "ReceiptHandleIsInvalid"


def test_who_waits_gets_what_comes(aws, key, url):
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(one, sqs.client(*key), url)
        aws.send_message(QueueUrl=url, MessageBody="x")
        assert waiting.result(30)["Body"] == "x"


def answers(stream, count):
    """Status and body of each answer on a connection."""
    for _ in range(count):
        status = int(stream.readline().split()[1])
        length = int(http.client.parse_headers(stream)["Content-Length"])
        yield status, stream.read(length).decode()


@pytest.mark.parametrize("version", ["1.0", "1.1"])
def test_what_is_sent_while_a_request_waits_is_answered_after_it(aws, query, url, version):
    """Also requests that come in pieces; and a client that leaves takes no message with it."""
    def asked(action, **parameters):
        at = urllib.parse.urlsplit(query.signed(action, url=url, method="GET", presigned=True, **parameters).url)
        return f"GET {at.path}?{at.query} HTTP/{version}\r\nHost: {at.netloc}\r\nConnection: keep-alive\r\n\r\n".encode()

    where = urllib.parse.urlsplit(sqs.URL)
    wait = asked("ReceiveMessage", WaitTimeSeconds="20")
    with socket.create_connection((where.hostname, where.port)) as left:
        left.sendall(wait)
    with socket.create_connection((where.hostname, where.port), timeout=60) as client, client.makefile("rb") as stream:
        ahead = asked("GetQueueAttributes", AttributeName_1="QueueArn") * 9
        for text in ["one", "two"]:
            client.sendall(wait + ahead[:-100])
            aws.send_message(QueueUrl=url, MessageBody=text)
            first, *others = answers(stream, 9)
            assert first[0] == 200 and f"<Body>{text}</Body>" in first[1]
            client.sendall(ahead[-100:])
            others += answers(stream, 1)
            assert len(others) == 9 and all(status == 200 and "QueueArn" in body for status, body in others)


@pytest.mark.skipif(not os.environ.get("BROKER_HTTP_TLS_PORT"), reason="no queues over HTTP under TLS")
def test_large_answers_under_tls_reach_slow_clients_to_their_end(aws, key, url):
    """Clients read when all answers have begun. Of what does not fit into a socket by then, TLS holds up to 64 KiB: one of the sizes,
    which rise by less, ends right there."""
    bodies = ["x" * 50_000 * number for number in range(1, 11)]
    for body in bodies:
        aws.send_message(QueueUrl=url, MessageBody=body)
    tls = f"https://127.0.0.1:{os.environ['BROKER_HTTP_TLS_PORT']}"
    query, at = sqs.Query(*key, url=tls), tls + urllib.parse.urlsplit(url).path
    context = ssl.create_default_context(cafile=os.path.join(os.environ["BROKER_CERTIFICATES"], "ca.pem"))
    with contextlib.ExitStack() as clients:
        streams = []
        for _ in bodies:
            plain = clients.enter_context(socket.socket())
            # With small segments and a small window the system holds little of an answer.
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain.settimeout(60)
            asked = query.signed("ReceiveMessage", url=at, method="GET", presigned=True, WaitTimeSeconds="20")
            where = urllib.parse.urlsplit(asked.url)
            plain.connect((where.hostname, where.port))
            client = clients.enter_context(context.wrap_socket(plain, server_hostname="127.0.0.1"))
            client.sendall(f"GET {where.path}?{where.query} HTTP/1.1\r\nHost: {where.netloc}\r\n\r\n".encode())
            streams.append(clients.enter_context(client.makefile("rb")))
            assert streams[-1].peek(1)
        for body, stream in zip(bodies, streams):
            ((status, answer),) = answers(stream, 1)
            assert status == 200 and f"<Body>{body}</Body>" in answer


@restartable
def test_a_node_that_dies_among_receives_loses_no_message_and_no_handle(aws, key, url):
    wanted = {str(number) for number in range(200)}
    for first in range(0, 200, 10):
        entries = [{"Id": str(number), "MessageBody": str(number)} for number in range(first, first + 10)]
        assert len(aws.send_message_batch(QueueUrl=url, Entries=entries)["Successful"]) == 10
    early = one(aws, url, VisibilityTimeout=600)
    seen, over = {early["Body"]}, threading.Event()

    def work():
        mine = sqs.client(*key)
        while not over.is_set():
            try:
                got = mine.receive_message(QueueUrl=url, MaxNumberOfMessages=10, VisibilityTimeout=5, WaitTimeSeconds=1)
                for message in got.get("Messages", []):
                    seen.add(message["Body"])
                    mine.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
            except (BotoCoreError, ClientError):
                # The node is away, or looks for its leaders.
                continue

    def left():
        return sum(map(int, attributes(aws, url, "ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible").values()))

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        workers = [pool.submit(work) for _ in range(2)]
        try:
            eventually(lambda: len(seen) > 20, 60)
            control("kill")
            eventually(lambda: seen == wanted and left() == 1, 120)
        finally:
            over.set()
        for worker in workers:
            worker.result(60)
    aws.delete_message(QueueUrl=url, ReceiptHandle=early["ReceiptHandle"])
    assert left() == 0


def test_tags_and_permissions_are_kept(aws, url, name):
    assert "Tags" not in aws.list_queue_tags(QueueUrl=url)
    aws.tag_queue(QueueUrl=url, Tags={"a": "1", "b": "é"})
    aws.untag_queue(QueueUrl=url, TagKeys=["a", "none"])
    assert aws.list_queue_tags(QueueUrl=url)["Tags"] == {"b": "é"}
    aws.add_permission(QueueUrl=url, Label="l", AWSAccountIds=["111111111111"], Actions=["SendMessage"])
    (statement,) = json.loads(attributes(aws, url, "Policy")["Policy"])["Statement"]
    assert statement["Action"] == "SQS:SendMessage"
    aws.remove_permission(QueueUrl=url, Label="l")
    assert "Policy" not in attributes(aws, url, "All")


def test_queues_are_listed_page_by_page(aws, name):
    urls = [aws.create_queue(QueueName=f"{name}-{number}")["QueueUrl"] for number in range(5)]
    assert aws.list_queues(QueueNamePrefix=name)["QueueUrls"] == urls
    pages = aws.get_paginator("list_queues").paginate(QueueNamePrefix=name, PaginationConfig={"PageSize": 2})
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:4], urls[4:]]
    for url in urls:
        aws.delete_queue(QueueUrl=url)
    assert "QueueUrls" not in aws.list_queues(QueueNamePrefix=name)
    assert code(aws.delete_queue, QueueUrl=urls[0])[0] == "AWS.SimpleQueueService.NonExistentQueue"


@pytest.mark.parametrize("action, members, want", [
    ("send_message", {"MessageBody": ""}, "MissingParameter"),
    ("send_message", {"MessageBody": "\x01"}, "InvalidMessageContents"),
    ("send_message", {"MessageBody": "x" * 1_048_577}, "InvalidParameterValue"),
    ("send_message", {"MessageBody": "x", "DelaySeconds": -1}, "InvalidParameterValue"),
    ("send_message", {"MessageBody": "x", "MessageAttributes": {"a b": {"DataType": "String", "StringValue": "x"}}}, "InvalidParameterValue"),
    ("send_message", {"MessageBody": "x", "MessageAttributes": {"a": {"DataType": "Text", "StringValue": "x"}}}, "InvalidParameterValue"),
    ("send_message_batch", {"Entries": []}, "AWS.SimpleQueueService.EmptyBatchRequest"),
    ("send_message_batch", {"Entries": [{"Id": "a", "MessageBody": "x"}] * 2}, "AWS.SimpleQueueService.BatchEntryIdsNotDistinct"),
    ("send_message_batch", {"Entries": [{"Id": str(n), "MessageBody": "x"} for n in range(11)]},
     "AWS.SimpleQueueService.TooManyEntriesInBatchRequest"),
    ("send_message_batch", {"Entries": [{"Id": str(n), "MessageBody": "x" * 600_000} for n in range(2)]},
     "AWS.SimpleQueueService.BatchRequestTooLong"),
    ("receive_message", {"MaxNumberOfMessages": 11}, "InvalidParameterValue"),
    ("receive_message", {"WaitTimeSeconds": 21}, "InvalidParameterValue"),
    ("receive_message", {"VisibilityTimeout": 43_201}, "InvalidParameterValue"),
    ("set_queue_attributes", {"Attributes": {"Other": "1"}}, "InvalidAttributeName"),
    ("set_queue_attributes", {"Attributes": {"DelaySeconds": "901"}}, "InvalidAttributeValue"),
    ("set_queue_attributes", {"Attributes": {"RedrivePolicy": "none"}}, "InvalidParameterValue"),
    ("get_queue_attributes", {"AttributeNames": ["FifoQueue"]}, "InvalidAttributeName"),
    ("tag_queue", {"Tags": {}}, "MissingParameter"),
])
def test_wrong_input_is_refused_by_its_name(aws, url, action, members, want):
    assert code(getattr(aws, action), QueueUrl=url, **members) == (want, 400)


@pytest.mark.parametrize("body, target, want", [
    (b"{", "SendMessage", "SerializationException"),
    (b"[]", "SendMessage", "SerializationException"),
    (b"\xff", "SendMessage", "SerializationException"),
    (b'{"QueueUrl": 5}', "SendMessage", "InvalidParameterValue"),
    (b'{"QueueUrl": "http://x"}', "SendMessage", "AWS.SimpleQueueService.NonExistentQueue"),
    (b"{}", "SendMessage", "MissingParameter"),
    (b"{}", "Explode", "InvalidAction"),
])
def test_what_no_sdk_sends_is_refused_too(key, body, target, want):
    headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{target}"}
    request = sqs.AWSRequest("POST", sqs.URL + "/", headers=headers, data=body)
    sqs.SigV4Auth(sqs.Credentials(*key), "sqs", sqs.REGION).add_auth(request)
    status, headers, _ = sqs.http("POST", sqs.URL + "/", dict(request.prepare().headers), body)
    assert (status, headers["x-amzn-query-error"]) == (400, want + ";Sender")


def test_a_key_has_the_rights_of_its_user(aws, key, url, name):
    assert code(sqs.client(key[0], "wrong").list_queues) == ("SignatureDoesNotMatch", 403)
    assert code(sqs.client("AKIDNONE", "wrong").list_queues) == ("InvalidClientTokenId", 403)
    done("PUT", f"users/{name}", body={"password": name, "tags": ""})
    done("PUT", f"permissions/%2F/{name}", body={"configure": "^$", "write": "^$", "read": f"^{name}$"})
    id, secret = sqs.key(name)
    reader = sqs.client(id, secret)
    aws.send_message(QueueUrl=url, MessageBody="x")
    assert one(reader, url)["Body"] == "x"
    for act in (
        lambda: reader.send_message(QueueUrl=url, MessageBody="x"),
        lambda: reader.delete_queue(QueueUrl=url),
        lambda: reader.set_queue_attributes(QueueUrl=url, Attributes={"DelaySeconds": "1"}),
        lambda: reader.create_queue(QueueName=name + "-new"),
    ):
        assert code(act) == ("AccessDenied", 403)
    assert reader.list_queues()["QueueUrls"] == [url]
    done("DELETE", f"leveret/keys/{id}")
    assert code(reader.list_queues) == ("InvalidClientTokenId", 403)
    done("DELETE", f"users/{name}")


def test_a_key_in_use_is_good_only_with_its_secret_of_now_and_while_it_has_a_user(name):
    done("PUT", f"users/{name}", body={"password": name, "tags": ""})
    old, new = sqs.client(name, "old"), sqs.client(name, "new")
    for secret, good, bad in [("old", old, new), ("new", new, old)]:
        done("PUT", f"leveret/keys/{name}", body={"user": name, "secret": secret})
        for _ in range(2):
            assert code(bad.list_queues) == ("SignatureDoesNotMatch", 403)
            assert good.list_queues()["ResponseMetadata"]["HTTPStatusCode"] == 200
    done("DELETE", f"users/{name}")
    assert code(new.list_queues) == ("InvalidClientTokenId", 403)


def test_names_that_only_amqp_allows_are_reached(aws, channel, name):
    queue = f"{name} ü/1"
    channel.queue_declare(queue, durable=True)
    url = aws.get_queue_url(QueueName=queue)["QueueUrl"]
    aws.send_message(QueueUrl=url, MessageBody="x")
    assert take(channel, queue)[2] == b"x"
    channel.queue_delete(queue)
    assert code(aws.create_queue, QueueName=queue) == ("InvalidParameterValue", 400)


def test_a_full_queue_refuses_what_is_sent(aws, channel, name):
    channel.queue_declare(name, durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    url = aws.get_queue_url(QueueName=name)["QueueUrl"]
    sent = aws.send_message_batch(QueueUrl=url, Entries=[{"Id": str(n), "MessageBody": "x"} for n in range(3)])
    assert len(sent["Successful"]) == 1 and {entry["Code"] for entry in sent["Failed"]} == {"OverLimit"}
    channel.queue_delete(name)


def test_each_message_of_a_batch_has_the_digest_of_its_own_body(aws, url):
    bodies = {str(at): "é" * (100 + 7 * at) if at != 3 else "" for at in range(10)}
    sent = aws.send_message_batch(QueueUrl=url, Entries=[{"Id": at, "MessageBody": body} for at, body in bodies.items()])
    want = {at: sqs.hashlib.md5(body.encode()).hexdigest() for at, body in bodies.items() if body}
    assert {one["Id"]: one["MD5OfMessageBody"] for one in sent["Successful"]} == want
    assert [one["Id"] for one in sent["Failed"]] == ["3"]
    got = aws.receive_message(QueueUrl=url, MaxNumberOfMessages=10)["Messages"]
    assert {one["Body"]: one["MD5OfBody"] for one in got} == {bodies[at]: digest for at, digest in want.items()}
