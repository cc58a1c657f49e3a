"""Runs one job with confluent-kafka. ../README.md describes the jobs."""

import json
import signal
import sys
import threading
import time
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition


def connection_settings(job):
    settings = {"bootstrap.servers": job["bootstrap"]}
    security = job.get("security")
    if not security:
        return settings
    mechanism = security["mechanism"]
    settings["ssl.ca.location"] = security["ca"]
    if mechanism == "CERTIFICATE":
        settings["security.protocol"] = "SSL"
        settings["ssl.certificate.location"] = security["certificate"]
        settings["ssl.key.location"] = security["key"]
        return settings
    settings["security.protocol"] = "SASL_SSL"
    settings["sasl.mechanism"] = mechanism
    if mechanism == "PLAIN":
        settings["sasl.username"] = "token"
        settings["sasl.password"] = security["token"]
    else:
        settings["oauth_cb"] = lambda _: (security["token"], time.time() + 3600)
    return settings


def produce(job):
    errors = []
    for codec, records in job["batches"].items():
        compression = {} if codec == "default" else {"compression.type": codec}
        producer = Producer(connection_settings(job) | compression)
        for key, value in records:
            producer.produce(job["topic"], value, key, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
    for error in filter(None, errors):
        raise KafkaException(error)


def consume(job):
    consumer = Consumer(connection_settings(job) | {"group.id": job["group"], "auto.offset.reset": "earliest"})
    consumer.subscribe([job["topic"]])
    remaining = job["count"]
    while remaining > 0:
        message = consumer.poll(1)
        if message is None:
            continue
        if message.error():
            raise KafkaException(message.error())
        print(message.key().decode(), message.value().decode())
        remaining -= 1
    # Closing commits the offsets.
    consumer.close()


def member(job: dict[str, Any]) -> None:
    """Consumes the topics that match a pattern as a static member with the consumer protocol, until SIGTERM."""

    def report(event: str, partitions: list[TopicPartition]) -> None:
        print(json.dumps({event: [f"{it.topic}-{it.partition}" for it in partitions]}), flush=True)

    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    settings = {"group.id": job["group"], "group.instance.id": job["instance"], "group.protocol": "consumer"}
    consumer = Consumer(connection_settings(job) | settings | {"auto.offset.reset": "earliest"})
    consumer.subscribe(
        [job["topic"]],
        on_assign=lambda _, partitions: report("assigned", partitions),
        on_revoke=lambda _, partitions: report("revoked", partitions),
    )
    while not stopped.is_set():
        message = consumer.poll(0.2)
        if message is None:
            continue
        if message.error():
            # The deletion of a subscribed topic is reported here.
            print(message.error(), file=sys.stderr)
        else:
            print(json.dumps({"consumed": message.value().decode()}), flush=True)
    consumer.close()


def transact(job):
    Producer(connection_settings(job) | {"transactional.id": job["topic"]}).init_transactions()


if __name__ == "__main__":
    request = json.loads(sys.argv[1])
    {"produce": produce, "consume": consume, "member": member, "transact": transact}[request["action"]](request)
