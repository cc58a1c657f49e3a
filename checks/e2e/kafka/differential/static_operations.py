"""Static members that restart, and members of both protocols in one group."""

import struct

from broker_client import Broker, symbol
from group_operations import Groups
from kafka_codec import Message
from membership_operations import SESSION_TIMEOUT_MS, subscription
from topic_operations import TIMEOUT_MS

# The first versions with an instance ID.
STATIC_VERSIONS = {"JoinGroup": 5, "SyncGroup": 3, "Heartbeat": 3, "LeaveGroup": 3, "OffsetCommit": 7}
LEAVE_EPOCH, AWAY_EPOCH = -1, -2


class StaticGroup:
    """Only one instance subscribes to an existing topic, because the brokers may divide partitions differently."""

    def __init__(self, groups: Groups, name: str) -> None:
        self.groups = groups
        self.run = groups.run
        self.name = self.run.prefix + name
        self.topic = ""

    def restart_classic(self) -> None:
        self._start_classic()
        self._join("new", "restart")
        self._sync("new")
        for api in ("Heartbeat", "SyncGroup", "JoinGroup"):
            self._call(api, "replaced", "old", self._join_fields())
        self._commit("replaced", "old")
        self._commit("static", "new")
        self._call("Heartbeat", "unknown instance", "new", {"GroupInstanceId": "other"})
        self.groups.describe(self.name)
        self._remove("other")
        self._remove("pod")
        self._call("Heartbeat", "removed", "new")

    def restart_with_missing_topic(self) -> None:
        self.topic = f"{self.run.prefix}late"
        self._join("old", "static")
        self._sync("old")
        self._join("new", "restart with a missing topic")
        self._call("Heartbeat", "missing topic", "new")
        topic = {"Name": self.topic, "NumPartitions": 1, "ReplicationFactor": 1}
        for broker in self.run.brokers:
            broker.call("CreateTopics", 4, {"Topics": [topic], "timeoutMs": TIMEOUT_MS})
        self.groups.topics.settle()
        self._call("Heartbeat", "late topic", "new")
        self._remove("pod")

    def restart_consumer(self) -> None:
        self._pick_topic()
        self._join_consumer("one", "static")
        self._join_consumer("two", "unreleased instance")
        self._heartbeat("one", "away", {"MemberEpoch": AWAY_EPOCH})
        self._join_consumer("two", "restart")
        self._heartbeat("one", "replaced")
        self.groups.describe(self.name)
        self._join_consumer("two", "no rebalance timeout", {"RebalanceTimeoutMs": -1})
        self._remove("pod")

    def change_protocol(self) -> None:
        self._start_classic()
        self._join_consumer("one", "replaces a classic member")
        self._call("Heartbeat", "replaced", "old")
        self.groups.describe(self.name)
        self._heartbeat("one", "away", {"MemberEpoch": AWAY_EPOCH})
        self._join("new", "downgrade")
        self._sync("new")
        self._call("Heartbeat", "downgrade", "new")
        self._commit("downgrade", "new")
        self._remove("pod")

    def mix_protocols(self) -> None:
        self._start_classic()
        self._join_consumer("one", "upgrade", {"InstanceId": None, "SubscribedTopicNames": ["missing"]})
        self._call("Heartbeat", "upgrade", "old")
        self._commit("upgrade", "old")
        self._join("old", "mixed", {"MemberId": symbol("old")})
        self._sync("old")
        self._call("Heartbeat", "mixed", "old")
        self._call("Heartbeat", "mixed, wrong generation", "old", {"GenerationId": 1_000})
        self._call("SyncGroup", "mixed, wrong generation", "old", {"GenerationId": 1_000})
        self.groups.describe(self.name)

        self._heartbeat("one", "leave", {"InstanceId": None, "MemberEpoch": LEAVE_EPOCH})
        self._call("Heartbeat", "classic again", "old")
        self._commit("classic again", "old")
        self._join("old", "classic again", {"MemberId": symbol("old")})
        self._sync("old")
        self.groups.describe(self.name)
        self._remove("pod")

    def _pick_topic(self) -> None:
        self.topic = min(self.groups.topics.partitions, default="missing")

    def _start_classic(self) -> None:
        self._pick_topic()
        self._join("old", "static")
        self._sync("old")

    def _identity(self, member: str) -> Message:
        return {"GroupId": self.name, "GroupInstanceId": "pod", "MemberId": symbol(member)}

    def _call(self, api: str, case: str, member: str, fields: Message | None = None) -> None:
        protocol = {"GenerationId": symbol("generation"), "ProtocolType": "consumer", "ProtocolName": "range"}
        self.run.call(api, case, {**self._identity(member), **protocol, **(fields or {})}, STATIC_VERSIONS[api])

    def _join_fields(self) -> Message:
        return {
            "SessionTimeoutMs": SESSION_TIMEOUT_MS,
            "RebalanceTimeoutMs": SESSION_TIMEOUT_MS,
            "ProtocolType": "consumer",
            "Protocols": [{"Name": "range", "Metadata": subscription(self.topic)}],
        }

    def _join(self, member: str, case: str, fields: Message | None = None) -> None:
        def learn(broker: Broker, response: Message) -> None:
            broker.symbols[member] = response["MemberId"]
            broker.symbols["generation"] = response["GenerationId"]

        request = {**self._identity(member), **self._join_fields(), "MemberId": "", **(fields or {})}
        self.run.call("JoinGroup", case, request, STATIC_VERSIONS["JoinGroup"], learn)

    def _sync(self, member: str) -> None:
        """As the leader, the member assigns all partitions to itself."""
        count = self.groups.topics.partitions.get(self.topic, 0)
        topic = struct.pack(f">h{len(self.topic)}si{count}i", len(self.topic), self.topic.encode(), count, *range(count))
        assignment = struct.pack(">hi", 0, bool(count)) + (topic if count else b"") + struct.pack(">i", -1)
        self._call("SyncGroup", "static", member, {"Assignments": [{"MemberId": symbol(member), "Assignment": assignment}]})

    def _commit(self, case: str, member: str) -> None:
        identity = {**self._identity(member), "GenerationIdOrMemberEpoch": symbol("generation")}
        self.groups.commit(self.name, case, identity, STATIC_VERSIONS["OffsetCommit"])

    def _remove(self, instance: str) -> None:
        self._call("LeaveGroup", "by instance ID", "old", {"Members": [{"MemberId": "", "GroupInstanceId": instance}]})

    def _join_consumer(self, member: str, case: str, fields: Message | None = None) -> None:
        join = {"MemberEpoch": 0, "RebalanceTimeoutMs": SESSION_TIMEOUT_MS, "SubscribedTopicNames": [self.topic]}
        self._heartbeat(member, case, {**join, "TopicPartitions": [], **(fields or {})})

    def _heartbeat(self, member: str, case: str, fields: Message | None = None) -> None:
        request = {"GroupId": self.name, "MemberId": member, "InstanceId": "pod", "MemberEpoch": 1, **(fields or {})}
        self.run.call("ConsumerGroupHeartbeat", case, request)


def play_static_groups(groups: Groups) -> None:
    StaticGroup(groups, "classic").restart_classic()
    StaticGroup(groups, "missing").restart_with_missing_topic()
    StaticGroup(groups, "consumer").restart_consumer()
    StaticGroup(groups, "changing").change_protocol()
    StaticGroup(groups, "mixed").mix_protocols()
