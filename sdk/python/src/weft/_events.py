"""Events as the application writes and reads them."""

import json
import time
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any, TypedDict, Unpack

from . import _tracing
from ._arguments import check_options, to_bytes, to_millis
from ._errors import invalid
from ._serializers import Serializer
from .v1 import events_pb2

TOMBSTONE = "weft.tombstone"
REPLACE_HEADER = "weft-replace"
DELAY_MS_MAX = 400 * 86_400_000


class EventOptions(TypedDict, total=False):
    """The attributes of an event, as keyword arguments. Text is encoded as UTF-8."""

    key: bytes | str | None
    """Events with the same key are delivered in order. An empty key counts as none, but stays distinct from it."""
    id: str
    """With `source`, identifies the event on a topic that deduplicates."""
    source: str
    type: str
    subject: str
    content_type: str
    time_ms: int
    """When the event occurred, as Unix time in milliseconds. Defaults to the time at which a node receives it."""
    headers: Mapping[str, str]
    raw_headers: Iterable[tuple[str, bytes | None]]
    """Headers that keep their order, may repeat a name, and have binary or null values."""
    traceparent: str | None
    """The W3C trace context. Defaults to the current OpenTelemetry span, or to that of the event being handled."""
    delay: float
    """Seconds until the event is delivered."""
    deliver_at_ms: int
    """When to deliver the event, as Unix time in milliseconds."""
    replace: bool
    """Replaces the waiting delayed events with the same `key`, `source` and `id`. The topic must deduplicate."""
    ttl: float
    """Seconds after which consumer groups skip the event. On a compacted topic, its key is then deleted."""


def _apply(event: events_pb2.Event, options: EventOptions) -> None:
    value: Any
    for name, value in options.items():
        if value is None and name in EventOptions.__annotations__:
            continue
        try:
            if name == "key":
                event.key = value if type(value) is bytes else to_bytes(name, value)
                event.empty_key = not value
            elif name in ("id", "source", "type", "subject", "time_ms", "deliver_at_ms"):
                setattr(event, name, value)
            elif name == "content_type":
                event.datacontenttype = value
            elif name == "headers":
                event.headers.update(value)
            elif name == "raw_headers":
                event.raw_headers.extend(events_pb2.RawHeader(name=header, value=raw) for header, raw in value)
            elif name == "traceparent":
                event.headers[name] = value
            elif name == "delay":
                delay_ms = to_millis(name, value, DELAY_MS_MAX)
                event.deliver_at_ms = delay_ms and time.time_ns() // 1_000_000 + delay_ms
            elif name == "ttl":
                event.ttl_s = -(-to_millis(name, value, 1000 * (2**32 - 1)) // 1000)
            elif name != "replace":
                break
        except TypeError as error:
            raise TypeError(f"{name} has the wrong type (see weft.EventOptions): {error}") from None
    else:
        if options.get("replace"):
            event.headers[REPLACE_HEADER] = "true"
            # Nodes ignore the header of an event that has no delivery time.
            event.deliver_at_ms = event.deliver_at_ms or time.time_ns() // 1_000_000
        return
    check_options(options, EventOptions)


def build(data: Payload, options: EventOptions) -> events_pb2.Event:
    """Returns the message to send, with the current trace context unless it has one."""
    event = _build_untraced(data, options)
    if context := _tracing.current_headers():
        _tracing.add_headers(event, context)
    return event


def _build_untraced(data: Payload, options: EventOptions) -> events_pb2.Event:
    event = events_pb2.Event()
    if type(data) is bytes:
        event.data = data
    elif data is None:
        event.null_data = True
    elif isinstance(data, Event):
        event.CopyFrom(data.proto)
    else:
        event.data = to_bytes("data", data)
    _apply(event, options)
    return event


class Event:
    """A payload with the attributes of CloudEvents. Pass one in place of `data` to publish it again."""

    __slots__ = ("proto",)

    proto: events_pb2.Event
    """The underlying `weft.v1.Event`."""

    def __init__(self, data: Payload = b"", **attributes: Unpack[EventOptions]) -> None:
        self.proto = _build_untraced(data, attributes)

    @staticmethod
    def from_proto(proto: events_pb2.Event) -> Event:
        """Wraps a `weft.v1.Event` without copying it."""
        event = Event.__new__(Event)
        event.proto = proto
        return event

    @staticmethod
    def encode[T](serializer: Serializer[T], value: T, **attributes: Unpack[EventOptions]) -> Event:
        """Returns an event with a serialized value and its content type. Raises INVALID_ARGUMENT if that fails.

        await client.publish("orders", weft.Event.encode(weft.JsonSerializer(), {"cups": 2}), key="customer-7")
        """
        try:
            data = serializer.serialize(value)
        except Exception as error:
            raise invalid(f"the value cannot be serialized: {error}") from error
        attributes["content_type"] = attributes.get("content_type") or serializer.content_type
        return Event(to_bytes("the serializer's result", data), **attributes)

    def decode[T](self, serializer: Serializer[T]) -> T:
        """Deserializes the payload. Raises INVALID_ARGUMENT if that fails."""
        try:
            return serializer.deserialize(self.proto.data)
        except Exception as error:
            raise invalid(f"the event is not valid {serializer.content_type}: {error}") from error

    @property
    def data(self) -> bytes:
        """The payload; empty if it is null."""
        return self.proto.data

    @property
    def text(self) -> str:
        """The payload, decoded as UTF-8."""
        return self.proto.data.decode()

    def json(self) -> Any:
        """Parses the payload as JSON."""
        return json.loads(self.proto.data)

    @property
    def key(self) -> bytes:
        """The key; empty if there is none."""
        return self.proto.key

    @property
    def id(self) -> str:
        """The ID that the publisher chose."""
        return self.proto.id

    @property
    def source(self) -> str:
        """The context in which the event occurred."""
        return self.proto.source

    @property
    def type(self) -> str:
        """The kind of event, such as "order.placed"."""
        return self.proto.type

    @property
    def subject(self) -> str:
        """The subject of the event within its source."""
        return self.proto.subject

    @property
    def content_type(self) -> str:
        """The media type of the payload."""
        return self.proto.datacontenttype

    @property
    def time_ms(self) -> int:
        """When the event occurred, as Unix time in milliseconds."""
        return self.proto.time_ms

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the text headers."""
        return dict(self.proto.headers)

    @property
    def raw_headers(self) -> list[tuple[str, bytes | None]]:
        """A copy of the ordered, binary headers."""
        return [(header.name, header.value if header.HasField("value") else None) for header in self.proto.raw_headers]

    @property
    def empty_key(self) -> bool:
        """Whether the key was published as zero bytes, and not omitted."""
        return self.proto.empty_key

    @property
    def null_data(self) -> bool:
        """Whether the payload was published as None."""
        return self.proto.null_data

    @property
    def traceparent(self) -> str | None:
        """The W3C trace context, if the event has one."""
        return self.proto.headers.get("traceparent")

    @property
    def deleted(self) -> bool:
        """Whether the event is a tombstone, which deletes its key from a compacted topic."""
        return self.proto.type == TOMBSTONE

    def __repr__(self) -> str:
        return f"<{self.__class__.__name__} {self._summary()}>"

    def _on_replied(self) -> None:
        """Lets a delivery record that its handler has replied."""

    def _summary(self) -> str:
        data = self.data
        return f"key={self.key!r} data={data[:64]!r}{'...' if len(data) > 64 else ''}"


class StoredEvent(Event):
    """An event with its `topic`, `partition` and `offset`."""

    __slots__ = ("offset", "partition", "topic")

    def __init__(self, proto: events_pb2.Event, topic: str, partition: int, offset: int) -> None:
        self.proto = proto
        self.topic = topic
        self.partition = partition
        self.offset = offset

    def trace(self) -> AbstractContextManager[None]:
        """Continues the event's trace in a `with` block, as handlers do automatically.

        Events published in the block belong to the trace. With OpenTelemetry, the block is a consumer span.
        """
        return _tracing.continue_trace(self.topic, self.proto.headers)

    def _summary(self) -> str:
        return f"{self.topic}/{self.partition}/{self.offset} {super()._summary()}"


Payload = bytes | bytearray | memoryview | str | Event | None
