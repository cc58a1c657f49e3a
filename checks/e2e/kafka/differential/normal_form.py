"""Flattens a response to paths and values that do not depend on the identifiers that its broker has assigned."""

import zlib
from collections.abc import Iterator
from typing import Any

from broker_client import Broker
from kafka_codec import Message
from record_batches import decode_batches

# Addresses, free text, sizes and times.
IGNORED = {
    "BatchIndexErrorMessage",
    "ClientHost",
    "ClusterId",
    "Documentation",
    "ErrorMessage",
    "Host",
    "LogDir",
    "PartitionSize",
    "Port",
    "ThrottleTimeMs",
}
# The fields that identify an element of a list, whose order has no meaning.
IDENTITIES = ["Name", "Topic", "ResourceName", "GroupId", "MemberId", "Key", "TopicId", "Mechanism"]
INDEXES = ["PartitionIndex", "Index", "BatchIndex"]
OFFSETS = {"BaseOffset", "HighWatermark", "LastStableOffset", "LogStartOffset", "LowWatermark", "Offset"}
# Only their presence is compared.
COUNTERS = {"AssignmentEpoch", "GenerationId", "GroupEpoch", "LogAppendTimeMs", "MemberEpoch", "ProducerId"}
# Null and empty mean the same in these fields.
OPTIONAL = {"AbortedTransactions", "SubscribedTopicRegex"}
# Clients ignore the other fields of an entry that has an error.
KEPT_WITH_ERROR = {"ErrorCode", "RecordErrors"}
SHOWN_CHARACTERS_MAX = 60


class NormalForm:
    """Offsets are relative to their partition's origin. Records before `first_offset` are dropped, as clients do."""

    def __init__(self, broker: Broker, prefix: str, first_offset: int) -> None:
        self._broker = broker
        self._prefix = prefix
        self._first_offset = first_offset
        self._names = {value: name for name, value in broker.symbols.items() if isinstance(value, str | bytes)}

    def of(self, response: Message) -> dict[str, str]:
        return dict(self._struct("", response, ""))

    def _struct(self, path: str, entry: Message, topic: str) -> Iterator[tuple[str, str]]:
        index = next((entry[name] for name in INDEXES if name in entry), 0)
        origin = self._broker.origins.get((topic, index), 0)
        for name, value in entry.items():
            field = f"{path}.{name}".lstrip(".")
            if name in IGNORED or (entry.get("ErrorCode") and name not in KEPT_WITH_ERROR):
                continue
            if name in OPTIONAL and not value:
                continue
            if name == "Records":
                yield from self._records(field, value or b"", origin)
            elif name in OFFSETS and value >= 0:
                yield field, str(max(value - origin, 0))
            elif name in COUNTERS and value >= 0:
                yield field, "set"
            elif isinstance(value, dict):
                yield from self._struct(field, value, topic)
            elif isinstance(value, list) and all(isinstance(item, dict) for item in value):
                yield from self._list(field, value, topic)
            else:
                yield field, self._text(sorted(value) if isinstance(value, list) else value)

    def _list(self, path: str, entries: list[Message], topic: str) -> Iterator[tuple[str, str]]:
        seen: list[str] = []
        for position, entry in enumerate(entries):
            names = [self._text(entry[name]) for name in IDENTITIES if entry.get(name)]
            key = next(iter(names), str(next((entry[name] for name in INDEXES if name in entry), position)))
            # Earlier seeds leave their topics and groups behind.
            if key.startswith(("seed", "__")) and not key.startswith(self._prefix):
                continue
            seen.append(key)
            repetition = "+" * (seen.count(key) - 1)
            yield from self._struct(f"{path}[{key}{repetition}]", entry, key.removesuffix("-id") if names else topic)

    def _records(self, path: str, data: bytes, origin: int) -> Iterator[tuple[str, str]]:
        for offset, record in decode_batches(data):
            if offset - origin >= self._first_offset:
                for name, value in vars(record).items():
                    yield f"{path}[{offset - origin}].{name}", self._text(value)

    def _text(self, value: Any) -> str:
        text = self._names.get(value, str(value)) if isinstance(value, str | bytes) else str(value)
        if len(text) > SHOWN_CHARACTERS_MAX:
            return f"{text[:SHOWN_CHARACTERS_MAX]}... (CRC {zlib.crc32(text.encode()):08x})"
        return text
