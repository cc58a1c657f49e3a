"""Sends each request to both brokers, and compares their responses."""

import random
from collections.abc import Callable

from broker_client import Broker
from kafka_codec import Message
from normal_form import NormalForm

ABSENT = "(absent)"

# Records the identifiers that a broker has assigned in its response.
Learner = Callable[[Broker, Message], None]


class Comparison:
    """The run of one seed. Its topics and groups start with `prefix`."""

    def __init__(self, kafka: Broker, weft: Broker, seed: int, report: Callable[[str], None]) -> None:
        self.kafka = kafka
        self.brokers = [kafka, weft]
        self.random = random.Random(seed)
        self.prefix = f"seed{seed}."
        self.requests = 0
        self._report = report

    def version(self, api: str, lowest: int = 0) -> int:
        """Picks a version that both brokers support."""
        shared = set.intersection(*(broker.versions(api) for broker in self.brokers))
        return self.random.choice(sorted(version for version in shared if version >= lowest))

    def call(
        self, api: str, case: str, request: Message, lowest_version: int = 0, learn: Learner | None = None
    ) -> Message:
        """Compares the responses in a random version, and returns Kafka's."""
        version = self.version(api, lowest_version)
        responses = [broker.call(api, version, request) for broker in self.brokers]
        if learn:
            for broker, response in zip(self.brokers, responses, strict=True):
                learn(broker, response)
        return self.compare(f"{api} v{version} ({case})", responses)

    def compare(self, label: str, responses: list[Message], first_offset: int = 0) -> Message:
        """Reports each field that differs. Returns Kafka's response."""
        self.requests += 1
        kafka, weft = (
            NormalForm(broker, self.prefix, first_offset).of(response)
            for broker, response in zip(self.brokers, responses, strict=True)
        )
        differing = [path for path in kafka | weft if kafka.get(path) != weft.get(path)]
        # An entry with another error code differs in all its other fields too.
        failed = tuple(path.removesuffix("ErrorCode") for path in differing if path.endswith("ErrorCode"))
        for path in differing:
            entries = [entry for entry in failed if path.startswith(entry)]
            if not entries or path == min(entries, key=len) + "ErrorCode":
                self._report(f"{label} {path}: Kafka {kafka.get(path, ABSENT)}, Weft {weft.get(path, ABSENT)}")
        return responses[0]

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability
