"""Buffered events, their batches, and the encoding of publish frames.

Events are encoded once, when they are submitted. Frames are assembled from those bytes.
"""

import asyncio
import concurrent.futures
from collections.abc import Callable, Iterator
from typing import Any

from ._errors import WeftError
from ._receipts import Receipt
from .v1 import events_pb2

BATCH_BYTES = 128 << 10
BATCH_EVENTS_MAX = 4096
FRAME_BYTES = 4 << 20
FRAME_BATCHES_MAX = 1024
EVENT_OVERHEAD_BYTES = 256

# The tags of PublishStreamRequest.batches, PublishBatches.batches and EventBatch.events.
_FRAME_TAG = b"\x22"
_BATCH_TAG = b"\x0a"
_EVENT_TAG = b"\x22"

ReceiptFuture = asyncio.Future[Receipt] | concurrent.futures.Future[Receipt]


def _prefix(tag: bytes, length: int) -> bytes:
    """Returns the bytes that precede a length-delimited protobuf field."""
    prefix = bytearray(tag)
    while length > 0x7F:
        prefix.append(length & 0x7F | 0x80)
        length >>= 7
    prefix.append(length)
    return bytes(prefix)


_SHORT_EVENT_PREFIXES = [_prefix(_EVENT_TAG, length) for length in range(1024)]


class EventOwner:
    """Counts the bytes of one producer's unresolved events."""

    def __init__(self, producer: object) -> None:
        # Unresolved events keep their producer alive, so that closing the client flushes it.
        self.producer = producer
        self.buffered_bytes = 0


class PendingEvent:
    """An event whose outcome is not known yet."""

    __slots__ = ("condition", "cost", "deliver_at_ms", "encoded", "future", "identity", "key", "on_failure", "owner")

    def __init__(
        self, event: events_pb2.Event, future: ReceiptFuture, condition: events_pb2.Condition | None = None
    ) -> None:
        self.encoded = event.SerializeToString()
        self.cost = len(self.encoded) + EVENT_OVERHEAD_BYTES
        self.key = event.key
        self.identity = f"{event.source}\0{event.id}".encode() if event.id else b""
        self.deliver_at_ms = event.deliver_at_ms
        self.condition = condition
        self.future = future
        self.owner: EventOwner | None = None
        # Set for an event of `send`. Receives its future, even a cancelled one.
        self.on_failure: Callable[[Any, WeftError], None] | None = None

    def release(self) -> None:
        """Frees the event's share of its producer's buffer."""
        if self.owner:
            self.owner.buffered_bytes -= self.cost
            self.owner = None

    def fail(self, error: WeftError) -> None:
        self.release()
        if on_failure := self.on_failure:
            self.on_failure = None
            on_failure(self.future, error)
        if not self.future.done():
            self.future.set_exception(error)


class Batch:
    """Events of one partition. A batch never changes once it has sequence numbers."""

    def __init__(self, partition: int, now: float) -> None:
        self.partition = partition
        self.created_at = now
        self.events: list[PendingEvent] = []
        self.size = 0
        self.is_full = False
        self.first_sequence = 0
        self.first_sent_at: float | None = None
        self.is_resolved = False
        self.may_be_stored = False
        self.was_sent_behind_another = False

    def encode(self, request_id: int) -> bytes:
        header = events_pb2.EventBatch(
            request_id=request_id,
            partition=self.partition,
            first_sequence=self.first_sequence,
            condition=self.events[0].condition,
        )
        parts = [header.SerializeToString()]
        for event in self.events:
            length = len(event.encoded)
            parts.append(_SHORT_EVENT_PREFIXES[length] if length < 1024 else _prefix(_EVENT_TAG, length))
            parts.append(event.encoded)
        return b"".join(parts)


def encode_frames(batches: list[tuple[int, Batch]]) -> Iterator[bytes]:
    """Yields the PublishStreamRequest frames for batches with their request IDs."""
    parts: list[bytes] = []
    size = 0
    for request_id, batch in batches:
        if parts and (size + batch.size > FRAME_BYTES or len(parts) == 2 * FRAME_BATCHES_MAX):
            yield b"".join([_prefix(_FRAME_TAG, size), *parts])
            parts = []
            size = 0
        encoded = batch.encode(request_id)
        prefix = _prefix(_BATCH_TAG, len(encoded))
        parts += (prefix, encoded)
        size += len(prefix) + len(encoded)
    if parts:
        yield b"".join([_prefix(_FRAME_TAG, size), *parts])
