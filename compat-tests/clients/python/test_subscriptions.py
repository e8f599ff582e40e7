"""SNS subscriptions: changes that apply at once, the subscribed queue's settings, regions, attributes, paging and e-mail."""
import json
import os
import re

import boto3
import pytest
from aiosmtpd.controller import Controller

import sqs
import tencent
from conftest import channel_error, ours_only, put
from management import done, eventually, get
from test_topics import PATIENCE_S, Post, agree, code, endpoint, one, post, sns, target, topic

pytestmark = [ours_only, pytest.mark.skipif(not sqs.URL, reason="the broker has no SQS endpoint")]
needs_mail = pytest.mark.skipif(not os.environ.get("BROKER_MAIL_PORT"), reason="the broker has no mail server")
raw_and_wrapped = pytest.mark.parametrize("raw", ["true", "false"])
TRACE = "Root=1-67000000-0123456789abcdef01234567;Sampled=1"


def sns_client(key, region=sqs.REGION):
    return boto3.client("sns", endpoint_url=sqs.URL, region_name=region, aws_access_key_id=key[0], aws_secret_access_key=key[1],
                        config=sqs.PATIENT)


def subscribe(sns, topic, arn, **attributes):
    return sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=attributes)["SubscriptionArn"]


def text_of(message, raw):
    return message["Body"] if raw == "true" else json.loads(message["Body"])["Message"]


def ready_and_delayed(aws, url):
    attributes = aws.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    return int(attributes["ApproximateNumberOfMessages"]), int(attributes["ApproximateNumberOfMessagesDelayed"])


@pytest.fixture
def new_queue(aws, name):
    """Creates queues with attributes, and returns the URL and ARN of each."""
    urls = []

    def create(**attributes):
        urls.append(aws.create_queue(QueueName=f"{name}-{len(urls)}", Attributes=attributes)["QueueUrl"])
        return urls[-1], aws.get_queue_attributes(QueueUrl=urls[-1], AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]

    yield create
    for url in urls:
        aws.delete_queue(QueueUrl=url)


def test_a_queue_that_is_created_again_is_still_subscribed(sns, aws, topic, target, name, channel):
    url, arn = target
    subscribe(sns, topic, arn, RawMessageDelivery="true")
    aws.delete_queue(QueueUrl=url)
    aws.create_queue(QueueName=name)
    put(channel, "", b"from AMQP", exchange=topic.rsplit(":", 1)[1])
    assert one(aws, url)["Body"] == "from AMQP"
    aws.delete_queue(QueueUrl=url)
    channel.queue_declare(name, durable=True)
    sns.publish(TopicArn=topic, Message="from SNS")
    assert one(aws, url)["Body"] == "from SNS"


def test_a_changed_filter_applies_to_the_next_message(sns, aws, topic, target):
    url, arn = target
    subscription = subscribe(sns, topic, arn, RawMessageDelivery="true", FilterPolicy='{"n": [0]}', FilterPolicyScope="MessageBody")
    for n in range(1, 4):
        sns.set_subscription_attributes(SubscriptionArn=subscription, AttributeName="FilterPolicy", AttributeValue=json.dumps({"n": [n]}))
        sns.publish(TopicArn=topic, Message=json.dumps({"n": n - 1}))
        sns.publish(TopicArn=topic, Message=json.dumps({"n": n}))
        assert json.loads(one(aws, url)["Body"]) == {"n": n}


@raw_and_wrapped
def test_each_subscribed_queue_applies_its_own_delay(sns, aws, topic, new_queue, raw):
    delays = ["900", "0", "900", "0", "800", "0"]
    queues = [new_queue(DelaySeconds=delay) for delay in delays]
    for _, arn in queues:
        subscribe(sns, topic, arn, RawMessageDelivery=raw)
    sns.publish(TopicArn=topic, Message="m")
    for (url, _), delay in zip(queues, delays):
        eventually(lambda: ready_and_delayed(aws, url) != (0, 0), deadline=PATIENCE_S)
        assert ready_and_delayed(aws, url) == ((1, 0) if delay == "0" else (0, 1))


def test_a_queues_delay_applies_to_every_publisher_unless_the_message_has_its_own(aws, key, new_queue, channel):
    url, _ = new_queue(DelaySeconds="900")
    queue, cmq = url.rsplit("/", 1)[1], tencent.Form(*key)
    put(channel, queue, b"later", b"later")
    put(channel, queue, b"now", headers={"x-delay": 0})
    aws.send_message(QueueUrl=url, MessageBody="now", DelaySeconds=0)
    cmq.good("SendMessage", queueName=queue, msgBody="now", delaySeconds=0)
    cmq.good("CreateTopic", topicName=queue)
    cmq.good("Subscribe", topicName=queue, subscriptionName="s", protocol="queue", endpoint=queue)
    cmq.good("PublishMessage", topicName=queue, msgBody="later")
    eventually(lambda: ready_and_delayed(aws, url) == (3, 3), deadline=PATIENCE_S)
    cmq.good("Unsubscribe", topicName=queue, subscriptionName="s")
    cmq.good("DeleteTopic", topicName=queue)


@raw_and_wrapped
def test_a_message_that_is_too_large_for_one_queue_reaches_the_others(sns, aws, topic, new_queue, raw):
    (small, small_arn), (large, large_arn) = new_queue(MaximumMessageSize="2048"), new_queue()
    subscribe(sns, topic, small_arn, RawMessageDelivery=raw)
    subscribe(sns, topic, large_arn, RawMessageDelivery=raw)
    sns.publish(TopicArn=topic, Message="x" * 3000)
    assert text_of(one(aws, large), raw) == "x" * 3000
    sns.publish(TopicArn=topic, Message="short")
    assert text_of(one(aws, small), raw) == "short"


def test_a_message_that_is_too_large_for_its_queue_is_dead_lettered_or_refused(sns, aws, topic, new_queue, channel):
    (small, small_arn), (dead, dead_arn) = new_queue(MaximumMessageSize="1024"), new_queue()
    subscribe(sns, topic, small_arn, RawMessageDelivery="true", RedrivePolicy=json.dumps({"deadLetterTargetArn": dead_arn}))
    sns.publish(TopicArn=topic, Message="x" * 1025)
    assert one(aws, dead)["Body"] == "x" * 1025
    queue = small.rsplit("/", 1)[1]
    put(channel, queue, b"x" * 1024)
    status, text = channel_error(lambda: put(channel, queue, b"x" * 1025))
    assert status == 406 and f"max size 1024 of queue '{queue}'" in text


@raw_and_wrapped
def test_the_group_the_trace_and_the_body_for_sqs_reach_the_queue(key, aws, topic, target, raw):
    url, arn = target
    traced = sns_client(key)
    traced.meta.events.register("before-sign.sns", lambda request, **_: request.headers.add_header("X-Amzn-Trace-Id", TRACE))
    subscribe(traced, topic, arn, RawMessageDelivery=raw, FilterPolicy='{"to": ["sqs"]}', FilterPolicyScope="MessageBody")
    bodies = json.dumps({"default": "other", "sqs": '{"to": "sqs"}'})
    message = {"Message": bodies, "MessageStructure": "json", "MessageGroupId": "tenant"}
    traced.publish(TopicArn=topic, **message)
    traced.publish_batch(TopicArn=topic, PublishBatchRequestEntries=[{"Id": "a", **message}])
    for _ in range(2):
        (got,) = eventually(lambda: aws.receive_message(QueueUrl=url, WaitTimeSeconds=20, AttributeNames=["All"]).get("Messages"),
                            deadline=PATIENCE_S)
        assert (got["Attributes"]["MessageGroupId"], got["Attributes"]["AWSTraceHeader"]) == ("tenant", TRACE)
        assert text_of(got, raw) == '{"to": "sqs"}'


def test_arns_keep_their_region(key, sns, aws, target, name):
    url, arn = target
    frankfurt, arn = sns_client(key, "eu-central-1"), arn.replace(sqs.REGION, "ap-south-1")
    topic = frankfurt.create_topic(Name=name)["TopicArn"]
    assert topic.split(":")[3] == "eu-central-1"
    subscription = subscribe(sns, topic, arn)
    (row,) = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    for shown in (row, sns.get_subscription_attributes(SubscriptionArn=subscription)["Attributes"]):
        assert (shown["TopicArn"], shown["Endpoint"], shown["SubscriptionArn"]) == (topic, arn, subscription)
    attributes = sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    assert attributes["TopicArn"] == json.loads(attributes["Policy"])["Statement"][0]["Resource"] == topic
    sns.publish(TopicArn=topic, Message="m")
    assert subscription.startswith(topic) and json.loads(one(aws, url)["Body"])["TopicArn"] == topic
    sns.delete_topic(TopicArn=topic)


def test_subscribing_again_compares_only_the_given_attributes(sns, topic, target):
    _, arn = target
    first = subscribe(sns, topic, arn, RawMessageDelivery="true", FilterPolicy='{"a": ["b"]}')
    assert subscribe(sns, topic, arn, RawMessageDelivery="True") == subscribe(sns, topic, arn, FilterPolicy='{"a":["b"]}') == first
    assert code(subscribe, sns, topic, arn, RawMessageDelivery="false") == "InvalidParameter"


def test_a_subscription_shows_its_effective_policy_but_not_its_password(sns, key, topic, endpoint, name):
    endpoint.url = endpoint.url.replace("//", "//shop:secret@")
    throttle = {"http": {"defaultThrottlePolicy": {"maxReceivesPerSecond": 9}}}
    sns.set_topic_attributes(TopicArn=topic, AttributeName="DeliveryPolicy", AttributeValue=json.dumps(throttle))
    arn = agree(sns, endpoint, topic, DeliveryPolicy=json.dumps({"healthyRetryPolicy": {"numRetries": 7}}))
    attributes = sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]
    effective = json.loads(attributes["EffectiveDeliveryPolicy"])
    assert (effective["healthyRetryPolicy"]["numRetries"], effective["throttlePolicy"]) == (7, {"maxReceivesPerSecond": 9})
    topic_name, subscription_name = arn.split(":")[5:]
    shown = [attributes["Endpoint"], sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"][0]["Endpoint"],
             tencent.Form(*key).good("GetSubscriptionAttributes", topicName=topic_name, subscriptionName=subscription_name)["endpoint"]]
    assert shown == [endpoint.url.replace("secret", "****")] * 3
    done("PUT", f"users/{name}", body={"password": name, "tags": "policymaker"})
    done("PUT", f"permissions/%2F/{name}", body={"configure": ".*", "write": ".*", "read": ".*"})
    parameters = json.dumps(get("parameters/topic-subscription", user=name))
    done("DELETE", f"users/{name}")
    assert subscription_name in parameters and "secret" not in parameters


def test_deleting_listed_subscriptions_does_not_shift_the_next_page(sns, topic, target):
    _, arn = target
    created = {subscribe(sns, topic, f"{arn}-{number}") for number in range(102)}
    first = sns.list_subscriptions_by_topic(TopicArn=topic)
    sns.unsubscribe(SubscriptionArn=first["Subscriptions"][-1]["SubscriptionArn"])
    second = sns.list_subscriptions_by_topic(TopicArn=topic, NextToken=first["NextToken"])
    listed = [row["SubscriptionArn"] for row in first["Subscriptions"] + second["Subscriptions"]]
    assert sorted(listed) == sorted(created) and "NextToken" not in second


def link_in(text):
    return re.search(r"http\S+Action=\S+", text)[0]


@needs_mail
def test_an_e_mail_link_acts_only_through_its_button(sns, topic, post):
    def listed():
        return [row["SubscriptionArn"] for row in sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]]

    def press(link):
        before = listed()
        status, headers, page = sqs.http("GET", link, {})
        assert status == 200 and headers.get_content_type() == "text/html" and '<form method="post">' in page
        assert sqs.http("HEAD", link, {})[0] == 200 and listed() == before
        assert sqs.http("POST", link, {}, b"")[0] == 200

    sns.set_topic_attributes(TopicArn=topic, AttributeName="DisplayName", AttributeValue="The Shop")
    arn = sns.subscribe(TopicArn=topic, Protocol="email", Endpoint="anna@example.com", ReturnSubscriptionArn=True)["SubscriptionArn"]
    press(link_in(post.next()[1]))
    assert listed() == [arn]
    sns.publish(TopicArn=topic, MessageStructure="json", Message=json.dumps({"default": "for programs", "email": "for people"}))
    letter = post.got.get(timeout=PATIENCE_S)
    assert (letter.get_content().splitlines()[0], letter["From"].addresses[0].display_name) == ("for people", "The Shop")
    press(link_in(letter.get_content()))
    assert listed() == [] and "unsubscribed" in post.next()[0]


@needs_mail
def test_e_mail_is_retried_when_the_server_refuses_the_broker(sns, topic):
    class RefusesOnce(Post):
        replies = ["530 5.7.0 authentication required"]

        async def handle_RCPT(self, *arguments):
            return self.replies.pop() if self.replies else await super().handle_RCPT(*arguments)

    handler = RefusesOnce()
    server = Controller(handler, hostname="127.0.0.1", port=int(os.environ["BROKER_MAIL_PORT"]))
    server.start()
    try:
        sns.subscribe(TopicArn=topic, Protocol="email", Endpoint="anna@example.com")
        assert "Confirm" in handler.next()[0] and not handler.replies
    finally:
        server.stop()
