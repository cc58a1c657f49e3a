"""Publish acknowledgements."""

from typing import Literal, NamedTuple

from .v1 import events_pb2

AckLevel = Literal["accepted", "committed", "handled"]

ACK_LEVELS = {
    "accepted": events_pb2.ACK_ACCEPTED,
    "committed": events_pb2.ACK_COMMITTED,
    "handled": events_pb2.ACK_HANDLED,
}
_LEVEL_NAMES: dict[int, AckLevel] = {events_pb2.ACK_ACCEPTED: "accepted", events_pb2.ACK_HANDLED: "handled"}
_OUTCOMES = {number: name.removeprefix("HANDLED_AS_") for name, number in events_pb2.HandledAs.items()}


class HandledResult(NamedTuple):
    """The outcome of an event in one consumer group."""

    group: str
    outcome: str
    """ACKED, PARKED, EXPIRED or DELETED."""
    result: bytes
    """The result that the consumer attached to its ack."""
    reason: str
    """Why the event was parked, or why the result was omitted."""


class Receipt(NamedTuple):
    """The acknowledgement of one published event."""

    partition: int
    offset: int | None
    """None for a delayed event, and with `ack="accepted"`."""
    ticket: int | None
    """The ID of a delayed event."""
    duplicate: bool
    """Whether the event was already stored, by an earlier attempt or under the same ID. It is stored once."""
    ack: AckLevel
    """The level reached. It is "committed" if the wait for "handled" timed out."""
    handled: tuple[HandledResult, ...]
    """With `ack="handled"`, the outcome in each group."""


def split_receipt(receipt: events_pb2.Receipt, count: int) -> list[Receipt]:
    """Returns the receipts of the `count` events that a batch's receipt covers."""
    partition = receipt.partition
    offset = receipt.offset if receipt.HasField("offset") else None
    ticket = receipt.ticket if receipt.HasField("ticket") else None
    duplicate = receipt.duplicate
    level = _LEVEL_NAMES.get(receipt.ack, "committed")

    handled: dict[int, tuple[HandledResult, ...]] = {}
    for entry in receipt.handled:
        result = HandledResult(entry.group, _OUTCOMES.get(entry.outcome, "UNSPECIFIED"), entry.result, entry.reason)
        handled[entry.event] = (*handled.get(entry.event, ()), result)

    receipts = [
        Receipt(
            partition,
            None if offset is None else offset + index,
            None if ticket is None else ticket + index,
            duplicate,
            level,
            handled.get(index, ()),
        )
        for index in range(count - len(receipt.duplicates))
    ]
    for repeated in receipt.duplicates:
        receipts.insert(repeated.index, split_receipt(repeated.receipt, 1)[0])
    return receipts
