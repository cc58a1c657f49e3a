"""Runs one job with confluent-kafka. ../README.md describes the jobs."""

import json
import signal
import sys
import threading
import time
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaException,
    Producer,
    TopicPartition,
)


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
    if mechanism != "OAUTHBEARER":
        settings["sasl.username"] = security["user"]
        settings["sasl.password"] = security["token"]
    else:
        settings["oauth_cb"] = lambda _: (security["token"], time.time() + 3600)
    return settings


def new_consumer(job: dict[str, Any], settings: dict[str, str]) -> Consumer:
    return Consumer(connection_settings(job) | {"group.protocol": job["protocol"]} | settings)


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
    consumer = new_consumer(job, {"group.id": job["group"], "auto.offset.reset": "earliest"})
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
    """Consumes a topic, or the topics that match a pattern, until SIGTERM."""

    def report(event: str, partitions: list[TopicPartition]) -> None:
        print(json.dumps({event: [f"{it.topic}-{it.partition}" for it in partitions]}), flush=True)

    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    settings = {"group.id": job["group"], **job["settings"]}
    consumer = new_consumer(job, settings | {"auto.offset.reset": "earliest"})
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


def transactional_producer(job: dict[str, Any], transactional_id: str, timeout_ms: int = 60_000) -> Producer:
    settings = {"transactional.id": transactional_id, "transaction.timeout.ms": timeout_ms}
    producer = Producer(connection_settings(job) | settings)
    producer.init_transactions()
    return producer


def begin(producer: Producer, topic: str, value: str) -> None:
    """Begins a transaction, and waits until its record is stored."""
    producer.begin_transaction()
    producer.produce(topic, value, "key")
    producer.flush()


def transact(job: dict[str, Any]) -> None:
    topic = job["topic"]
    producer = transactional_producer(job, topic)
    consumer = new_consumer(job, {"group.id": topic})
    for offset, value in enumerate(["first", "aborted", "second", "aborted"]):
        begin(producer, topic, value)
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, offset + 1)], consumer.consumer_group_metadata())
        if value == "aborted":
            producer.abort_transaction()
        else:
            producer.commit_transaction()


def fence(job: dict[str, Any]) -> None:
    topic = job["topic"]
    zombie = transactional_producer(job, topic)
    begin(zombie, topic, "zombie")
    expired = transactional_producer(job, f"{topic}.expired", timeout_ms=3000)
    begin(expired, topic, "expired")
    successor = transactional_producer(job, topic)
    begin(successor, topic, "successor")
    successor.commit_transaction()

    # The committed record appears when the transaction before it has timed out.
    consumer = new_consumer(job, {"group.id": topic})
    consumer.assign([TopicPartition(topic, 0, 0)])
    consumer.poll(60)
    for producer in (zombie, expired):
        try:
            producer.commit_transaction()
        except KafkaException as expected:
            print(expected)
        else:
            sys.exit("a fenced producer has committed")


def copy(job: dict[str, Any]) -> None:
    """Copies a topic in transactions, until it is killed or an error is fatal."""
    producer = transactional_producer(job, job["destination"])
    settings = {"group.id": job["destination"], "auto.offset.reset": "earliest", "enable.auto.commit": "false"}
    consumer = new_consumer(job, settings)
    consumer.subscribe([job["topic"]])
    while True:
        messages = [message for message in consumer.consume(100, 0.2) if not message.error()]
        if not messages:
            continue
        producer.begin_transaction()
        try:
            for message in messages:
                producer.produce(job["destination"], message.value(), message.key())
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
            producer.commit_transaction()
        except KafkaException as failure:
            if not failure.args[0].txn_requires_abort():
                raise
            producer.abort_transaction()
            for position in consumer.committed(consumer.assignment()):
                consumer.seek(TopicPartition(position.topic, position.partition, max(position.offset, OFFSET_BEGINNING)))


if __name__ == "__main__":
    request = json.loads(sys.argv[1])
    actions = {action.__name__: action for action in (produce, consume, member, transact, fence, copy)}
    actions[request["action"]](request)
