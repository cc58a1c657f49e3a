"""Serializers, which convert between values and the data of events."""

import json
from collections.abc import Callable
from typing import Any, Protocol, overload

from google.protobuf.message import Message


class Serializer[T](Protocol):
    """The interface of a serializer, for `Event.encode`, `Event.decode` and `typed_handler`. Its methods may raise."""

    @property
    def content_type(self) -> str:
        """The media type of the data, such as "application/json"."""

    def serialize(self, value: T, /) -> bytes:
        """Returns the data of an event."""

    def deserialize(self, data: bytes, /) -> T:
        """Returns the value of an event."""


class JsonSerializer[T]:
    """Serializes values as JSON.

        orders = weft.JsonSerializer(Order.model_validate, Order.model_dump)

    Args:
        parse: Converts and validates the result of `json.loads`.
        dump: Converts a value for `json.dumps`.
    """

    content_type = "application/json"

    @overload
    def __init__(self: JsonSerializer[Any]) -> None: ...

    @overload
    def __init__(self, parse: Callable[[Any], T], dump: Callable[[T], Any] | None = None) -> None: ...

    def __init__(self, parse: Callable[[Any], T] | None = None, dump: Callable[[T], Any] | None = None) -> None:
        self._parse = parse
        self._dump = dump

    def serialize(self, value: T, /) -> bytes:
        """Returns the value as UTF-8 JSON. NaN and infinities are rejected, because JSON does not have them."""
        plain = self._dump(value) if self._dump else value
        return json.dumps(plain, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()

    def deserialize(self, data: bytes, /) -> T:
        """Parses JSON."""
        plain: T = json.loads(data)
        return self._parse(plain) if self._parse else plain


class ProtobufSerializer[M: Message]:
    """Serializes the messages of a generated class: `weft.ProtobufSerializer(shop_pb2.Order)`."""

    content_type = "application/protobuf"

    def __init__(self, message_type: type[M]) -> None:
        self._message_type = message_type

    def serialize(self, value: M, /) -> bytes:
        """Returns the message in the binary format."""
        if not isinstance(value, self._message_type):
            raise TypeError(f"expected {self._message_type.__name__}, not {type(value).__name__}")
        return value.SerializeToString()

    def deserialize(self, data: bytes, /) -> M:
        """Parses the binary format."""
        return self._message_type.FromString(data)
