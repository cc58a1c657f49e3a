"""Runs one job with aiokafka. ../README.md describes the jobs."""

import asyncio
import json
import ssl
import sys
from typing import Any

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.abc import AbstractTokenProvider


class FixedToken(AbstractTokenProvider):
    def __init__(self, text):
        self.text = text

    async def token(self):
        return self.text


def connection_settings(job):
    settings = {"bootstrap_servers": job["bootstrap"]}
    security = job.get("security")
    if not security:
        return settings
    mechanism = security["mechanism"]
    settings["ssl_context"] = ssl.create_default_context(cafile=security["ca"])
    if mechanism == "CERTIFICATE":
        settings["security_protocol"] = "SSL"
        settings["ssl_context"].load_cert_chain(security["certificate"], security["key"])
        return settings
    settings["security_protocol"] = "SASL_SSL"
    settings["sasl_mechanism"] = mechanism
    if mechanism != "OAUTHBEARER":
        settings["sasl_plain_username"] = security["user"]
        settings["sasl_plain_password"] = security["token"]
    else:
        settings["sasl_oauth_token_provider"] = FixedToken(security["token"])
    return settings


async def produce(job):
    for codec, records in job["batches"].items():
        compression = {} if codec == "default" else {"compression_type": codec}
        async with AIOKafkaProducer(**connection_settings(job), **compression) as producer:
            pending = [await producer.send(job["topic"], value.encode(), key.encode()) for key, value in records]
            await asyncio.gather(*pending)


async def consume(job):
    consumer = AIOKafkaConsumer(
        job["topic"], group_id=job["group"], auto_offset_reset="earliest", **connection_settings(job)
    )
    # Stopping commits the offsets.
    async with consumer:
        for _ in range(job["count"]):
            message = await consumer.getone()
            print(message.key.decode(), message.value.decode())


async def transact(job: dict[str, Any]) -> None:
    topic = job["topic"]
    async with AIOKafkaProducer(transactional_id=topic, **connection_settings(job)) as producer:
        for value in ["first", "aborted", "second", "aborted"]:
            await producer.begin_transaction()
            stored = await producer.send_and_wait(topic, value.encode(), b"key")
            await producer.send_offsets_to_transaction({stored.topic_partition: stored.offset + 1}, topic)
            await (producer.abort_transaction() if value == "aborted" else producer.commit_transaction())


if __name__ == "__main__":
    request = json.loads(sys.argv[1])
    asyncio.run({"produce": produce, "consume": consume, "transact": transact}[request["action"]](request))
