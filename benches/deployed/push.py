#!/usr/bin/env python3
"""Measures the CPU time for passing a message from an SNS topic to a queue, for several builds of Leveret. It needs boto3."""

import argparse
import json
import random
import tempfile
import time
from pathlib import Path

import boto3  # type: ignore[import-not-found]

from cluster import NODES, Cluster, Deployment, parse_brokers
from report import summary

PORT, HTTP_PORT, BATCH, TIMEOUT_S = 21000, 21060, 10, 300
# Each case has the topic's signature version, and whether the subscription asks for raw delivery.
CASES = {"raw": ("1", "true"), "signature version 1": ("1", "false"), "signature version 2": ("2", "false")}


def measure(cluster: Cluster, key: dict[str, str], case: str, count: int) -> float:
    """Returns the microseconds for each message, including its publication."""
    name, (version, is_raw) = f"push-{time.time_ns()}", CASES[case]
    credentials = {"aws_access_key_id": key["id"], "aws_secret_access_key": key["secret"]}
    sqs, sns = (boto3.client(api, "us-east-1", endpoint_url=f"http://127.0.0.1:{HTTP_PORT}", **credentials) for api in ("sqs", "sns"))
    url = sqs.create_queue(QueueName=name)["QueueUrl"]
    topic = sns.create_topic(Name=name, Attributes={"SignatureVersion": version})["TopicArn"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=topic.replace(":sns:", ":sqs:"), Attributes={"RawMessageDelivery": is_raw})

    def push(batches: int, expected: int) -> None:
        for _ in range(batches):
            entries = [{"Id": str(number), "Message": "x" * random.randint(900, 1150)} for number in range(BATCH)]
            sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
        deadline, counted = time.monotonic() + TIMEOUT_S, "ApproximateNumberOfMessages"
        while int(sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[counted])["Attributes"][counted]) < expected:
            if time.monotonic() > deadline:
                raise SystemExit("the messages have not reached the queue")
            time.sleep(0.1)

    # The first notification makes the node generate its key.
    push(1, BATCH)
    before = cluster.cpu_seconds()
    push(count // BATCH, BATCH + count // BATCH * BATCH)
    return (cluster.cpu_seconds() - before) * 1e6 / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--count", type=int, default=2000, help="the messages in each round")
    parser.add_argument("brokers", nargs="+", metavar="NAME=PATH")
    arguments = parser.parse_args()
    for name, broker in parse_brokers(parser, arguments.brokers).items():
        with tempfile.TemporaryDirectory() as directory:
            cluster = Cluster(broker, PORT, Path(directory, "nodes"), Deployment("127.0.0.1", None, 0, None))
            cluster.further_settings = [f"leveret.http.tcp.listener = 127.0.0.1:{HTTP_PORT}"]
            try:
                cluster.start(NODES[:1])
                key = json.loads(cluster.request("POST", "/api/leveret/keys", {}))
                for case in CASES:
                    costs = [measure(cluster, key, case, arguments.count) for _ in range(arguments.rounds)]
                    print(f"{case:20} {name:9} {summary(costs, ' µs')}", flush=True)
            finally:
                cluster.stop()


if __name__ == "__main__":
    main()
