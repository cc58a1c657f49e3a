"""Encodes and decodes Kafka's messages from the definitions in the kafka-clients jar, independently of Weft's codec.

A message is a dict with Kafka's field names. Decoding is strict: trailing bytes and illegal nulls are errors.
"""

import io
import json
import re
import struct
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

Message = dict[str, Any]
Field = Mapping[str, Any]

FORMATS = {"bool": ">?", "int8": ">b", "int16": ">h", "uint16": ">H", "int32": ">i", "int64": ">q"}
ZERO_UUID = bytes(16)


class MalformedError(Exception):
    """A broker's response does not match its definition."""


def version_range(text: str) -> range:
    """Parses `none`, `3`, `3+` or `3-5`."""
    if text == "none":
        return range(0)
    first, _, last = text.rstrip("+").partition("-")
    return range(int(first), 1 << 15 if text.endswith("+") else int(last or first) + 1)


def load_definitions(jar: Path) -> dict[str, Message]:
    """Returns the definitions by name, such as `FetchRequest`."""
    with zipfile.ZipFile(jar) as archive:
        names = [name for name in archive.namelist() if re.fullmatch(r"common/message/\w+\.json", name)]
        texts = [re.sub(r"(?m)^\s*//.*", "", archive.read(name).decode()) for name in names]
    return {definition["name"]: definition for definition in map(json.loads, texts)}


def unsigned_varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*encoded, value])


class Input(io.BytesIO):
    """Bytes that raise `MalformedError` if they end early."""

    def take(self, size: int) -> bytes:
        data = self.read(max(size, 0))
        if len(data) != size:
            raise MalformedError(f"a field needs {size} bytes, but has {len(data)}")
        return data

    def unpack(self, layout: str) -> tuple[Any, ...]:
        return struct.unpack(layout, self.take(struct.calcsize(layout)))

    def unsigned_varint(self) -> int:
        value = 0
        for shift in range(0, 70, 7):
            byte = self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise MalformedError("a varint has more than 10 bytes")


class Codec:
    """One version of one message."""

    def __init__(self, definition: Message, version: int) -> None:
        self.definition = definition
        self.version = version
        self.is_flexible = version in version_range(definition["flexibleVersions"])

    def encode(self, message: Message) -> bytes:
        """Ignores fields that the version lacks, uses defaults for missing ones, and writes no tagged fields."""
        return self._encode_struct(self.definition["fields"], message)

    def decode(self, source: Input) -> Message:
        """Skips tagged fields, which are optional hints."""
        message = self._decode_struct(self.definition["fields"], source)
        if source.read(1):
            raise MalformedError(f"{self.definition['name']} version {self.version} has trailing bytes")
        return message

    def skip_tagged_fields(self, source: Input) -> None:
        for _ in range(source.unsigned_varint() if self.is_flexible else 0):
            source.unsigned_varint()
            source.take(source.unsigned_varint())

    def _present(self, fields: list[Field]) -> list[Field]:
        return [field for field in fields if self.version in version_range(field["versions"]) and "tag" not in field]

    def _is_nullable(self, field: Field) -> bool:
        return self.version in version_range(field.get("nullableVersions", "none"))

    def _members(self, field: Field, kind: str) -> list[Field]:
        shared = {struct["name"]: struct["fields"] for struct in self.definition.get("commonStructs", [])}
        return list(field.get("fields") or shared[kind])

    def _encode_struct(self, fields: list[Field], message: Message) -> bytes:
        values = [(field, message.get(field["name"], default_of(field))) for field in self._present(fields)]
        encoded = b"".join(self._encode(field, field["type"], value) for field, value in values)
        return encoded + (b"\0" if self.is_flexible else b"")

    def _encode(self, field: Field, kind: str, value: Any) -> bytes:
        if kind in FORMATS:
            return struct.pack(FORMATS[kind], value)
        if kind == "uuid":
            return bytes(value)
        if kind[0].isupper():
            body = b"" if value is None else self._encode_struct(self._members(field, kind), value)
            return (b"\1" if body else b"\xff") + body if self._is_nullable(field) else body

        content = value.encode() if isinstance(value, str) else value
        size = -1 if content is None else len(content)
        prefix = unsigned_varint(size + 1) if self.is_flexible else struct.pack(length_format(kind), size)
        if kind.startswith("[]"):
            element = {**field, "nullableVersions": "none"}
            return prefix + b"".join(self._encode(element, kind[2:], item) for item in content or [])
        return prefix + bytes(content or b"")

    def _decode_struct(self, fields: list[Field], source: Input) -> Message:
        message = {field["name"]: self._decode(field, field["type"], source) for field in self._present(fields)}
        self.skip_tagged_fields(source)
        return message

    def _decode(self, field: Field, kind: str, source: Input) -> Any:
        if kind in FORMATS:
            return source.unpack(FORMATS[kind])[0]
        if kind == "uuid":
            return source.take(16)
        if kind[0].isupper():
            is_null = self._is_nullable(field) and source.unpack(">b")[0] < 0
            return None if is_null else self._decode_struct(self._members(field, kind), source)

        size = source.unsigned_varint() - 1 if self.is_flexible else source.unpack(length_format(kind))[0]
        if size == -1:
            if not self._is_nullable(field):
                raise MalformedError(f"{field['name']} is null in {self.definition['name']} version {self.version}")
            return None
        if kind.startswith("[]"):
            element = {**field, "nullableVersions": "none"}
            return [self._decode(element, kind[2:], source) for _ in range(size)]
        return source.take(size).decode() if kind == "string" else source.take(size)


def length_format(kind: str) -> str:
    return ">h" if kind == "string" else ">i"


def default_of(field: Field) -> Any:
    kind = field["type"]
    default = str(field.get("default", "")).lower()
    if default == "null":
        return None
    if kind == "bool":
        return default == "true"
    if kind in FORMATS:
        return int(default or "0", 0)
    return {"uuid": ZERO_UUID, "string": "", "bytes": b""}.get(kind, [] if kind.startswith("[]") else None)
