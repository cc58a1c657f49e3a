"""Members that join a group, work in it and leave it, in both group protocols."""

import struct
from collections.abc import Callable
from functools import partial

from broker_client import Broker, PendingResponse, symbol
from group_operations import Groups
from kafka_codec import Message

# Longer than any run, so that no member expires.
SESSION_TIMEOUT_MS = 600_000
UNKNOWN_MEMBER = "nobody"
STEPS = 12


def subscription(topic: str) -> bytes:
    """Encodes a subscription of the consumer protocol, in version 0."""
    return struct.pack(">hih", 0, 1, len(topic)) + topic.encode() + struct.pack(">i", -1)


class ClassicGroup:
    """One or two members that use JoinGroup and SyncGroup. Each has a connection of its own."""

    def __init__(self, groups: Groups) -> None:
        self.groups = groups
        self.run = groups.run
        self.name = groups.pick()
        self.topic = groups.topics.pick()
        self.members: list[str] = []

    def play(self) -> None:
        self._join("first")
        for _ in range(STEPS):
            steps: list[Callable[[], None]] = [self._act_as_member, partial(self.groups.any_operation, self.name)] * 3
            steps += [self._join_invalid, partial(self._join, "second") if len(self.members) == 1 else self._shrink]
            self.run.random.choice(steps)()
        while self.members:
            self._leave(self.members.pop())
        self._leave("first")

    def _join_request(self, member: str) -> Message:
        return {
            "GroupId": self.name,
            "SessionTimeoutMs": SESSION_TIMEOUT_MS,
            "RebalanceTimeoutMs": SESSION_TIMEOUT_MS,
            "MemberId": symbol(member, ""),
            "ProtocolType": "consumer",
            "Protocols": [{"Name": "range", "Metadata": subscription(self.topic)}],
        }

    def _identity(self, member: str) -> Message:
        return {"GroupId": self.name, "MemberId": symbol(member), "GenerationId": symbol("generation")}

    def _join(self, member: str) -> None:
        def learn(broker: Broker, response: Message) -> None:
            broker.symbols[member] = response["MemberId"]

        self.run.call("JoinGroup", "without an ID", {**self._join_request(member), "MemberId": ""}, 4, learn)
        self.members.append(member)
        self._rebalance()

    def _shrink(self) -> None:
        self._leave(self.members.pop())
        self.run.call("Heartbeat", "after a member has left", self._identity(self.members[0]))
        self._rebalance()

    def _rebalance(self) -> None:
        """The newest member starts the rebalance, and the leader joins once its heartbeat shows that."""
        version = self.run.version("JoinGroup", 4)
        responses: dict[str, list[Message]] = {member: [] for member in self.members}
        for broker in self.run.brokers:
            pending: dict[str, PendingResponse] = {}
            for member in reversed(self.members):
                if pending:
                    broker.poll("Heartbeat", 0, self._identity(member), lambda response: response["ErrorCode"] != 0)
                pending[member] = broker.send("JoinGroup", version, self._join_request(member), member)
            for member, response in pending.items():
                responses[member].append(response.wait())
            broker.symbols["generation"] = responses[self.members[0]][-1]["GenerationId"]
        for member in self.members:
            self.run.compare(f"JoinGroup v{version} ({member} member)", responses[member])

        self.groups.describe(self.name, "rebalancing")
        assignments = [{"MemberId": symbol(member), "Assignment": member.encode()} for member in self.members]
        for member in self.members:
            protocol = {"ProtocolType": "consumer", "ProtocolName": "range"}
            self.run.call("SyncGroup", member, {**self._identity(member), **protocol, "Assignments": assignments})
            assignments = []

    def _join_invalid(self) -> None:
        cases: dict[str, Message] = {
            "short session": {"SessionTimeoutMs": 10},
            "other protocol type": {"ProtocolType": "connect"},
            "no common protocol": {"Protocols": [{"Name": "other", "Metadata": b""}]},
            "unknown member": {"MemberId": UNKNOWN_MEMBER},
            "empty group ID": {"GroupId": ""},
        }
        case = self.run.random.choice(sorted(cases))
        self.run.call("JoinGroup", case, {**self._join_request(""), **cases[case]})

    def _act_as_member(self) -> None:
        cases: dict[str, Message] = {
            "member": {},
            "wrong generation": {"GenerationId": 1_000},
            "unknown member": {"MemberId": UNKNOWN_MEMBER},
        }
        case = self.run.random.choice(sorted(cases))
        identity = {**self._identity(self.run.random.choice(self.members)), **cases[case]}
        api = self.run.random.choice(["Heartbeat", "SyncGroup", "OffsetCommit"])
        if api == "OffsetCommit":
            self.groups.commit(self.name, case, {**identity, "GenerationIdOrMemberEpoch": identity["GenerationId"]})
        else:
            self.run.call(api, case, {**identity, "ProtocolType": "consumer", "ProtocolName": "range"})

    def _leave(self, member: str) -> None:
        identity = {"MemberId": symbol(member)}
        self.run.call("LeaveGroup", member, {"GroupId": self.name, **identity, "Members": [identity]})


class ConsumerGroup:
    """A member that uses ConsumerGroupHeartbeat. It is alone, because the brokers may divide partitions differently."""

    def __init__(self, groups: Groups) -> None:
        self.groups = groups
        self.run = groups.run
        self.name = groups.pick()
        self.identity: Message = {"GroupId": self.name, "MemberId": "consumer-1", "MemberEpoch": symbol("epoch")}

    def play(self) -> None:
        topics = sorted({self.groups.topics.pick(), self.groups.topics.pick()})
        join = {"MemberEpoch": 0, "RebalanceTimeoutMs": SESSION_TIMEOUT_MS, "SubscribedTopicNames": topics}
        join = {**self.identity, **join, "TopicPartitions": []}
        self.run.call("ConsumerGroupHeartbeat", "unknown assignor", {**join, "ServerAssignor": "dice"})
        self.run.call("ConsumerGroupHeartbeat", "no subscription", {**join, "SubscribedTopicNames": None})
        self.run.call("ConsumerGroupHeartbeat", "join", join, learn=self._learn_assignment)
        self.run.call("ConsumerGroupHeartbeat", "confirm", {**self.identity, "TopicPartitions": symbol("assignment")})
        self.groups.describe(self.name)
        steps: list[Callable[[], None]] = [self._act_as_member, partial(self.groups.any_operation, self.name)]
        for _ in range(STEPS // 2):
            self.run.random.choice(steps)()
        self.run.call("ConsumerGroupHeartbeat", "leave", {**self.identity, "MemberEpoch": -1})

    @staticmethod
    def _learn_assignment(broker: Broker, response: Message) -> None:
        broker.symbols["epoch"] = response["MemberEpoch"]
        broker.symbols["assignment"] = (response["Assignment"] or {}).get("TopicPartitions", [])

    def _act_as_member(self) -> None:
        cases: dict[str, Message] = {
            "member": {},
            "wrong epoch": {"MemberEpoch": 1_000},
            "unknown member": {"MemberId": UNKNOWN_MEMBER},
        }
        case = self.run.random.choice(sorted(cases))
        identity = {**self.identity, **cases[case]}
        if self.run.chance(0.5):
            self.groups.commit(self.name, case, {**identity, "GenerationIdOrMemberEpoch": identity["MemberEpoch"]}, 9)
        else:
            self.run.call("ConsumerGroupHeartbeat", case, identity)
