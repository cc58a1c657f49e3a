"""Operations on the committed offsets of groups, and on groups as a whole."""

from comparison import Comparison
from kafka_codec import Message
from topic_operations import Topics

METADATA = [None, "", "checkpoint", "m" * 4_097]


class Groups:
    def __init__(self, topics: Topics) -> None:
        self.topics = topics
        self.run: Comparison = topics.run
        self.names = [f"{self.run.prefix}group{number}" for number in range(3)]
        # Kafka creates its offsets topic at the first lookup.
        self.find_coordinator(self.names[0])

    def pick(self) -> str:
        return self.run.random.choice(self.names)

    def any_operation(self, group: str | None = None) -> None:
        """Runs an operation that needs no membership."""
        operations = [self.find_coordinator, self.delete, self.delete_offset, self.describe, self.list_groups]
        operations += [self.commit, self.fetch_offsets] * 3
        self.run.random.choice(operations)(group or self.pick())

    def find_coordinator(self, group: str) -> None:
        self.run.call("FindCoordinator", "group", {"Key": group, "CoordinatorKeys": [group]})

    def commit(self, group: str, case: str = "no member", member: Message | None = None, version: int = 0) -> None:
        random = self.run.random
        name = self.topics.pick()
        partition = {
            "PartitionIndex": self.topics.pick_partition(name),
            "CommittedOffset": random.randint(0, 100),
            "CommittedLeaderEpoch": random.choice([-1, 0, 7]),
            "CommittedMetadata": random.choices(METADATA, [3, 3, 3, 1])[0],
        }
        request = {"GroupId": group, "Topics": [{"Name": name, "Partitions": [partition]}], **(member or {})}
        self.run.call("OffsetCommit", case, request, version)

    def fetch_offsets(self, group: str) -> None:
        topics = None if self.run.chance(0.4) else [{"Name": self.topics.pick(), "PartitionIndexes": [0, 1, 2]}]
        query = {"GroupId": group, "Topics": topics}
        case, version = ("one topic", 0) if topics else ("all topics", 2)
        case += f"; grown: {' '.join(sorted(self.topics.grown))}"
        self.run.call("OffsetFetch", case, {**query, "Groups": [query]}, version)

    def delete_offset(self, group: str) -> None:
        name = self.topics.pick()
        topics = [{"Name": name, "Partitions": [{"PartitionIndex": self.topics.pick_partition(name)}]}]
        self.run.call("OffsetDelete", self._case(group), {"GroupId": group, "Topics": topics})

    def delete(self, group: str) -> None:
        self.run.call("DeleteGroups", self._case(group), {"GroupsNames": [group]})

    def describe(self, group: str, case: str | None = None) -> None:
        case = case or self._case(group)
        self.run.call("DescribeGroups", case, {"Groups": [group]})
        self.run.call("ConsumerGroupDescribe", case, {"GroupIds": [group]})

    def list_groups(self, _group: str) -> None:
        states = self.run.random.choice([[], ["Empty"], ["stable"]])
        types = self.run.random.choice([[], ["classic"], ["Consumer"]])
        case = f"vacant: {' '.join(filter(self._is_vacant, self.names))}"
        self.run.call("ListGroups", case, {"StatesFilter": states, "TypesFilter": types})

    def _case(self, group: str) -> str:
        return "vacant" if self._is_vacant(group) else "one group"

    def _is_vacant(self, group: str) -> bool:
        """Returns whether the group has neither members nor offsets in Kafka."""
        listed = self.run.kafka.call("ListGroups", 4, {})["Groups"]
        offsets = self.run.kafka.call("OffsetFetch", 7, {"GroupId": group, "Topics": None})["Topics"]
        return not offsets and all(entry["GroupState"] == "Empty" for entry in listed if entry["GroupId"] == group)
