"""Operations on topics and their settings."""

import itertools
from collections.abc import Callable

from broker_client import Broker, symbol
from comparison import Comparison
from kafka_codec import ZERO_UUID, Message

TOPIC_RESOURCE = 2
SET, DELETE = 0, 1
TIMEOUT_MS = 30_000
UNKNOWN_ID = bytes(range(1, 17))
BARRIER_TOPIC = "__barrier"
BARRIER_VALUES = itertools.count(1 << 30)
# No value makes a broker delete or compact records during a run.
SETTINGS = {
    "cleanup.policy": ["delete", "compact", "compact,delete"],
    "compression.type": ["producer", "gzip"],
    "delete.retention.ms": ["3600000"],
    "max.compaction.lag.ms": ["864000000"],
    "max.message.bytes": ["200000", "2000000"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime"],
    "min.compaction.lag.ms": ["3600000"],
    "min.insync.replicas": ["1"],
    "retention.bytes": ["-1", "1073741824"],
    "retention.ms": ["-1", "172800000"],
    "segment.ms": ["600000000"],
}
INVALID_SETTINGS = [
    ("cleanup.policy", "shred"),
    ("max.message.bytes", "-5"),
    ("message.timestamp.type", "Never"),
    ("no.such.setting", "1"),
    ("retention.ms", "soon"),
    ("retention.ms", "-2"),
    ("segment.ms", "0"),
]


def topic_id(name: str) -> Callable[[Broker], bytes]:
    """Stands for the ID of the latest topic with this name, which may be deleted."""
    return symbol(f"{name}-id", UNKNOWN_ID)


def listed(replicas: list[list[int]], first: int = 0) -> Message:
    """Returns the fields of a new topic that lists the brokers of each partition."""
    assignments = [{"PartitionIndex": index, "BrokerIds": ids} for index, ids in enumerate(replicas, first)]
    return {"NumPartitions": -1, "ReplicationFactor": -1, "Assignments": assignments}


class Topics:
    """The operations, and what Kafka's responses show about the topics."""

    def __init__(self, run: Comparison) -> None:
        self.run = run
        self.names = [f"{run.prefix}{letter}" for letter in "abcd"]
        self.partitions: dict[str, int] = {}
        self.settings: dict[str, dict[str, str]] = {}
        # The topics to which partitions were added.
        self.grown: set[str] = set()
        # Counts the creations, so that state about an earlier topic of the same name can be told apart.
        self.generation = dict.fromkeys(self.names, 0)
        for broker in run.brokers:
            barrier = {"Name": BARRIER_TOPIC, "NumPartitions": 1, "ReplicationFactor": 1}
            broker.call("CreateTopics", 4, {"Topics": [barrier], "timeoutMs": TIMEOUT_MS})

    def pick(self) -> str:
        """Returns a name, usually of a topic that exists."""
        exists = self.partitions and self.run.chance(0.9)
        return self.run.random.choice(sorted(self.partitions) if exists else self.names)

    def pick_partition(self, name: str) -> int:
        count = self.partitions.get(name, 1)
        return self.run.random.randrange(count) if self.run.chance(0.95) else count

    def create(self) -> None:
        random = self.run.random
        name = random.choice(self.names)
        settings = self._random_settings()
        topic: Message = {"Name": name, "NumPartitions": random.randint(1, 3), "ReplicationFactor": random.choice([1, -1])}
        placement = listed([[1]] * topic["NumPartitions"]) if self.run.chance(0.2) else {}
        request = {"Topics": [{**topic, **placement, "Configs": configs(settings)}], "timeoutMs": TIMEOUT_MS}
        is_dry = self.run.chance(0.1)

        def learn(broker: Broker, response: Message) -> None:
            if response["Topics"][0].get("TopicId", ZERO_UUID) != ZERO_UUID:
                broker.symbols[f"{name}-{'unused-' if is_dry else ''}id"] = response["Topics"][0]["TopicId"]

        case = "validate only" if is_dry else "valid"
        response = self.run.call("CreateTopics", case, {**request, "validateOnly": is_dry}, 4, learn)
        if not response["Topics"][0]["ErrorCode"] and not is_dry:
            self.generation[name] += 1
            self.settings[name] = settings
            self._add_partitions(name, topic["NumPartitions"])

    def create_invalid(self) -> None:
        valid = {"Name": f"{self.run.prefix}invalid", "NumPartitions": 1, "ReplicationFactor": 1}
        setting = self.run.random.choice(INVALID_SETTINGS)
        cases: dict[str, list[Message]] = {
            "illegal name": [{**valid, "Name": self.run.random.choice(["", "..", "a b", "ä", "n" * 250])}],
            "no partitions": [{**valid, "NumPartitions": 0}],
            "no replicas": [{**valid, "ReplicationFactor": 0}],
            "more replicas than brokers": [{**valid, "ReplicationFactor": 3}],
            "invalid replicas": [{**valid, **self.run.random.choice([listed([[]]), listed([[1, 1]]), listed([[1]], 1)])}],
            "replicas and a count": [{**valid, **listed([[1]]), "NumPartitions": 1}],
            "unknown broker": [{**valid, **listed([[7]])}],
            "listed twice": [valid, valid],
            "=".join(setting): [{**valid, "Configs": configs(dict([setting]))}],
        }
        case = self.run.random.choice(sorted(cases))
        self.run.call("CreateTopics", case, {"Topics": cases[case], "timeoutMs": TIMEOUT_MS, "validateOnly": True})

    def delete(self) -> None:
        name = self.pick()
        by_id = self.run.chance(0.3)
        topic = {"TopicId": topic_id(name)} if by_id else {"Name": name}
        request = {"Topics": [topic], "TopicNames": [name], "TimeoutMs": TIMEOUT_MS}
        self.run.call("DeleteTopics", "by ID" if by_id else "by name", request, 6 if by_id else 0)
        self.partitions.pop(name, None)
        self.grown.discard(name)
        self.settle()

    def grow(self) -> None:
        name = self.pick()
        count = self.partitions.get(name, 1) + self.run.random.randint(-1, 2)
        lists = [{"BrokerIds": [1]}] if self.run.chance(0.3) else None
        request = {"Topics": [{"Name": name, "Count": count, "Assignments": lists}], "TimeoutMs": TIMEOUT_MS}
        response = self.run.call("CreatePartitions", "with replicas" if lists else "count", request)
        if not response["Results"][0]["ErrorCode"]:
            self.grown.add(name)
            self._add_partitions(name, count)

    def configure(self) -> None:
        random = self.run.random
        name = self.pick()
        is_valid = self.run.chance(0.8)
        changes = self._random_settings() if is_valid else dict([random.choice(INVALID_SETTINGS)])
        case = "valid" if is_valid else ",".join(map("=".join, changes.items()))
        resource = {"ResourceType": TOPIC_RESOURCE, "ResourceName": name}
        if self.run.chance(0.3):
            settings = changes
            api, operations = "AlterConfigs", configs(changes)
        else:
            removed = {random.choice(sorted(SETTINGS))} - set(changes)
            settings = {key: value for key, value in self.settings.get(name, {}).items() if key not in removed} | changes
            api = "IncrementalAlterConfigs"
            operations = [{**config, "ConfigOperation": SET} for config in configs(changes)]
            operations += [{"Name": key, "ConfigOperation": DELETE, "Value": None} for key in removed]
        request = {"Resources": [{**resource, "Configs": operations}]}
        if not self.run.call(api, case, request)["Responses"][0]["ErrorCode"]:
            self.settings[name] = settings
        self.settle()

    def describe_settings(self) -> None:
        resource = {"ResourceType": TOPIC_RESOURCE, "ResourceName": self.pick(), "ConfigurationKeys": sorted(SETTINGS)}
        self.run.call("DescribeConfigs", "topic", {"Resources": [resource]})

    def describe(self) -> None:
        names = sorted({self.pick(), self.pick()})
        named = [{"Name": name} for name in names]
        by_id = [{"Name": None, "TopicId": topic_id(name)} for name in names]
        operations = {"IncludeClusterAuthorizedOperations": self.run.chance(0.5)}
        page = {"Topics": named, "ResponsePartitionLimit": self.run.random.randint(1, 5)}
        cursor = {"TopicName": names[0], "PartitionIndex": 1}
        directories = {"Topics": [{"Topic": name, "Partitions": [0]} for name in names]}
        requests: list[tuple[str, str, Message, int]] = [
            ("Metadata", "by name", {"Topics": named, "IncludeTopicAuthorizedOperations": True, **operations}, 0),
            ("Metadata", "by ID", {"Topics": by_id}, 12),
            ("Metadata", "all topics", {"Topics": None}, 1),
            ("Metadata", "illegal name", {"Topics": [{"Name": "a b"}], "AllowAutoTopicCreation": False}, 0),
            ("DescribeTopicPartitions", "first page", page, 0),
            ("DescribeTopicPartitions", "later page", {**page, "Cursor": cursor}, 0),
            ("DescribeCluster", "brokers", operations, 0),
            ("DescribeCluster", "controllers", {"EndpointType": 2}, 1),
            ("DescribeLogDirs", "partitions", directories, 0),
            ("DescribeAcls", "any", {"ResourceTypeFilter": 1, "Operation": 1, "PermissionType": 1}, 0),
        ]
        self.run.call(*self.run.random.choice(requests))

    def settle(self) -> None:
        """Waits until both brokers have applied all changes.

        Kafka's controller responds before its broker has. The broker applies changes in order, and shows one before it
        has finished with it, so the second visible change proves that all earlier ones are complete.
        """
        resource = {"ResourceType": TOPIC_RESOURCE, "ResourceName": BARRIER_TOPIC}
        query = {"Resources": [{**resource, "ConfigurationKeys": ["retention.ms"]}]}
        for value in map(str, itertools.islice(BARRIER_VALUES, 2)):

            def is_visible(response: Message, value: str = value) -> bool:
                return [config["Value"] for config in response["Results"][0]["Configs"]] == [value]

            change = {"Resources": [{**resource, "Configs": configs({"retention.ms": value})}]}
            self.run.kafka.poll("AlterConfigs", 1, change, lambda response: not response["Responses"][0]["ErrorCode"])
            self.run.kafka.poll("DescribeConfigs", 1, query, is_visible)

    def _random_settings(self) -> dict[str, str]:
        random = self.run.random
        return {key: random.choice(SETTINGS[key]) for key in random.sample(sorted(SETTINGS), random.randint(0, 4))}

    def _add_partitions(self, name: str, count: int) -> None:
        """Learns the topic's ID."""
        self.settle()
        for broker in self.run.brokers:
            described = broker.call("Metadata", 12, {"Topics": [{"Name": name}]})
            broker.symbols[f"{name}-id"] = described["Topics"][0]["TopicId"]
            for index in range(self.partitions.get(name, 0), count):
                broker.origins.pop((name, index), None)
        self.partitions[name] = count


def configs(settings: dict[str, str]) -> list[Message]:
    return [{"Name": name, "Value": value} for name, value in settings.items()]
