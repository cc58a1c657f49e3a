"""Operations that write, read and delete records."""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from broker_client import Broker
from kafka_codec import Message
from record_batches import GZIP, Record, encode_batch
from topic_operations import TIMEOUT_MS, Topics, topic_id

# Kafka rejects timestamps that are far ahead, and its retention follows them.
BASE_TIME_MS = (int(time.time()) - 600) * 1000
TIME_SPAN_MS = 50
FETCH_BYTES_MAX = 15 << 20
HEADER_NAMES = [b"", b"a", b"b", b"ce_id", b"ce_specversion", b"content-type", b"n" * 300]
HEADER_VALUES = [None, b"", b"1.0", b"text", b"\x00\xff"]

BatchSource = bytes | Callable[[Broker], bytes]


@dataclass
class Session:
    """An idempotent producer's state in one partition."""

    epoch: int = 0
    next_sequence: int = 0
    last_batch: list[Record] | None = None


class Records:
    """The operations, and what Kafka's responses show about the partitions."""

    def __init__(self, topics: Topics) -> None:
        self.topics = topics
        self.run = topics.run
        self._ends: dict[tuple[str, int, int], int] = {}
        self._sessions: dict[tuple[str, int, int], Session] = {}
        self._truncated: set[tuple[str, int, int]] = set()
        # Topics in which a broker has set timestamps.
        self._stamped: set[tuple[str, int]] = set()
        # The timestamp types with which each partition was written.
        self._time_types: dict[tuple[str, int, int], set[str]] = {}

        def learn(broker: Broker, response: Message) -> None:
            broker.symbols["producer"] = response["ProducerId"]

        self.run.call("InitProducerId", "idempotent", {"TransactionalId": None}, learn=learn)

    def produce(self) -> None:
        name, index = self._pick()
        records = self._random_records(name, allows_null_keys=True)
        self._produce("plain", name, index, encode_batch(records, self.run.random.choice([0, GZIP])), len(records))

    def produce_invalid(self) -> None:
        name, index = self._pick()
        record = Record(BASE_TIME_MS, b"k", b"v")
        valid = encode_batch([record])
        cases = {
            "wrong CRC": valid[:-2] + b"x\0",
            "two batches": valid * 2,
            "no batch": b"",
            "format 1": valid[:16] + b"\1" + valid[17:],
        }
        if self.topics.settings.get(name, {}).get("max.message.bytes") == "200000":
            cases["too large"] = encode_batch([replace(record, value=bytes(200_001))])
        case = self.run.random.choice([*sorted(cases), "acks=2"])
        self._produce(case, name, index, cases.get(case, valid), 1, acks=2 if case == "acks=2" else -1)

    def produce_idempotently(self) -> None:
        name, index = self._pick()
        session = self._sessions.setdefault(self._key(name, index), Session())
        records = self._random_records(name, allows_null_keys=False)
        cases = {"next batch": (session.epoch, session.next_sequence, records)}
        if session.last_batch and self.run.chance(0.6):
            cases = {
                "duplicate": (session.epoch, session.next_sequence - len(session.last_batch), session.last_batch),
                "sequence gap": (session.epoch, session.next_sequence + 5, records),
                "new epoch": (session.epoch + 1, 0, records),
                "new epoch with a gap": (session.epoch + 1, 3, records),
            }
            if session.epoch > 0:
                cases["old epoch"] = (session.epoch - 1, 0, records)
        case = self.run.random.choice(sorted(cases))
        epoch, sequence, records = cases[case]

        def batch(broker: Broker) -> bytes:
            return encode_batch(records, producer=(broker.symbols["producer"], epoch, sequence))

        if self._produce(case, name, index, batch, len(records)):
            self._sessions[self._key(name, index)] = Session(epoch, sequence + len(records), records)

    def fetch(self) -> None:
        name, index = self._pick()
        offset = self._pick_offset(name, index)
        partition = {
            "Partition": index,
            "FetchOffset": absolute(name, index, offset),
            "PartitionMaxBytes": FETCH_BYTES_MAX,
        }
        topics = [{"Topic": name, "TopicId": topic_id(name), "Partitions": [partition]}]
        request = {"MaxBytes": FETCH_BYTES_MAX, "IsolationLevel": self.run.random.randint(0, 1), "Topics": topics}
        version = self.run.version("Fetch")
        responses = [broker.call("Fetch", version, request) for broker in self.run.brokers]
        self.run.compare(f"Fetch v{version} ({self._state(name, index)}, from offset {offset})", responses, offset)

    def list_offsets(self) -> None:
        name, index = self._pick()
        # Each case has its timestamp, and the first version that has it.
        cases = {"latest": (-1, 0), "earliest": (-2, 0), "earliest local": (-4, 8), "latest tiered": (-5, 9)}
        if (name, self.topics.generation[name]) not in self._stamped:
            cases["by time"] = (BASE_TIME_MS + self.run.random.randint(0, TIME_SPAN_MS + 5), 0)
            cases["largest timestamp"] = (-3, 7)
        case = self.run.random.choice(sorted(cases))
        timestamp, version = cases[case]
        case += ", truncated" if self._key(name, index) in self._truncated else ""
        topics = [{"Name": name, "Partitions": [{"PartitionIndex": index, "Timestamp": timestamp}]}]
        self.run.call("ListOffsets", case, {"ReplicaId": -1, "Topics": topics, "TimeoutMs": TIMEOUT_MS}, version)

    def delete_records(self) -> None:
        name, index = self._pick()
        offset = -1 if self.run.chance(0.1) else absolute(name, index, self._pick_offset(name, index))
        # Weft would use up offsets for the removed keys, and all later offsets would differ.
        if self.topics.settings.get(name, {}).get("cleanup.policy") == "compact,delete":
            offset = absolute(name, index, 0)
        self._truncated.add(self._key(name, index))
        topics = [{"Name": name, "Partitions": [{"PartitionIndex": index, "Offset": offset}]}]
        self.run.call("DeleteRecords", self._state(name, index), {"Topics": topics, "TimeoutMs": TIMEOUT_MS})

    def _produce(self, case: str, name: str, index: int, batch: BatchSource, count: int, acks: int = -1) -> bool:
        """Returns whether Kafka has acknowledged the batch."""
        data = [{"Name": name, "TopicId": topic_id(name), "PartitionData": [{"Index": index, "Records": batch}]}]

        def result_of(response: Message) -> Message:
            return dict(response["Responses"][0]["PartitionResponses"][0])

        def learn(broker: Broker, response: Message) -> None:
            if not result_of(response)["ErrorCode"]:
                broker.origins.setdefault((name, index), result_of(response)["BaseOffset"])

        request = {"Acks": acks, "TimeoutMs": TIMEOUT_MS, "TopicData": data}
        result = result_of(self.run.call("Produce", case, request, learn=learn))
        if result["ErrorCode"]:
            return False
        key = self._key(name, index)
        if key not in self._ends:
            starts = [{"StartsAtZero": broker.origins.get((name, index)) == 0} for broker in self.run.brokers]
            self.run.compare(f"Produce ({self._state(name, index)})", starts)
        self._ends[key] = max(self._ends.get(key, 0), result["BaseOffset"] + count)
        self._time_types.setdefault(key, set()).add(self._time_type(name))
        if self._time_type(name) == "LogAppendTime":
            self._stamped.add((name, self.topics.generation[name]))
        return True

    def _pick(self) -> tuple[str, int]:
        name = self.topics.pick()
        return name, self.topics.pick_partition(name)

    def _key(self, name: str, index: int) -> tuple[str, int, int]:
        return name, self.topics.generation[name], index

    def _time_type(self, name: str) -> str:
        return self.topics.settings.get(name, {}).get("message.timestamp.type", "CreateTime")

    def _state(self, name: str, index: int) -> str:
        if self._time_types.get(self._key(name, index), set()) - {self._time_type(name)}:
            return "timestamp type changed"
        if self._key(name, index) in self._ends:
            return "written"
        return "recreated and empty" if self.topics.generation[name] > 1 else "empty"

    def _pick_offset(self, name: str, index: int) -> int:
        """Returns an offset up to one past the end."""
        return self.run.random.randint(0, self._ends.get(self._key(name, index), 0) + 1)

    def _random_records(self, topic: str, allows_null_keys: bool) -> list[Record]:
        random = self.run.random
        keys = [b"", b"k1", b"k2", b"\x00\xff", b"K" * 5_000, *([None] if allows_null_keys else [])]
        # Kafka replaces a name that is not UTF-8 when it compresses a batch itself.
        is_compressed = self.topics.settings.get(topic, {}).get("compression.type") == "gzip"
        header_names = HEADER_NAMES if is_compressed else [*HEADER_NAMES, b"\xff\xfe"]
        records = []
        for _ in range(random.randint(1, 5)):
            count = random.choices([0, 1, 3, 80, 1_500], [8, 4, 4, 1, 0.3])[0]
            names = header_names if count < 100 else HEADER_NAMES[:3]
            headers = [(random.choice(names), random.choice(HEADER_VALUES)) for _ in range(count)]
            if self.run.chance(0.03):
                headers.append((b"stacktrace", b"at line\n" * 2_500))
            value = random.choice([None, b"", random.randbytes(random.randint(1, 200))])
            timestamp = BASE_TIME_MS + random.randint(0, TIME_SPAN_MS)
            records.append(Record(timestamp, random.choice(keys), value, tuple(headers)))
        return records


def absolute(name: str, index: int, offset: int) -> Callable[[Broker], int]:
    """Stands for an offset that is counted from the partition's origin."""
    return lambda broker: broker.origins.get((name, index), 0) + offset
