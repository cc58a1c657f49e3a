"""Record batches in format 2."""

import gzip
import struct
from collections.abc import Iterator
from dataclasses import dataclass

from kafka_codec import Input, MalformedError, unsigned_varint

# From the attributes to the record count.
CHECKED_HEADER = ">hiqqqhii"
GZIP = 1
LOG_APPEND_TIME = 8
TRANSACTIONAL = 16
NO_PRODUCER = (-1, -1, -1)


@dataclass(frozen=True)
class Record:
    # None if the broker has set it.
    timestamp: int | None
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[bytes | None, bytes | None], ...] = ()


def _crc_entry(value: int) -> int:
    for _ in range(8):
        value = value >> 1 ^ 0x82F63B78 * (value & 1)
    return value


CRC_TABLE = [_crc_entry(byte) for byte in range(256)]


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ CRC_TABLE[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def _varint(value: int) -> bytes:
    return unsigned_varint(value << 1 ^ value >> 63)


def _sized(data: bytes | None) -> bytes:
    return _varint(-1) if data is None else _varint(len(data)) + data


def encode_batch(records: list[Record], codec: int = 0, producer: tuple[int, int, int] = NO_PRODUCER) -> bytes:
    """`producer` is the ID, the epoch and the first sequence number."""
    times = [record.timestamp or 0 for record in records]
    body = b""
    for index, (record, time) in enumerate(zip(records, times, strict=True)):
        headers = _varint(len(record.headers)) + b"".join(_sized(name) + _sized(data) for name, data in record.headers)
        deltas = _varint(time - times[0]) + _varint(index)
        body += _sized(b"\0" + deltas + _sized(record.key) + _sized(record.value) + headers)
    header = struct.pack(CHECKED_HEADER, codec, len(records) - 1, times[0], max(times), *producer, len(records))
    checked = header + (gzip.compress(body) if codec == GZIP else body)
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked


def _read_varint(source: Input) -> int:
    value = source.unsigned_varint()
    return value >> 1 ^ -(value & 1)


def _read_sized(source: Input) -> bytes | None:
    size = _read_varint(source)
    return None if size == -1 else source.take(size)


def decode_batches(data: bytes) -> Iterator[tuple[int, Record]]:
    """Yields the records with their offsets."""
    batches = Input(data)
    while batches.tell() < len(data):
        base_offset, size, _, _, crc = batches.unpack(">qiibI")
        checked = batches.take(size - 9)
        if crc32c(checked) != crc:
            raise MalformedError(f"the batch at offset {base_offset} has a wrong CRC")
        source = Input(checked)
        attributes, _, base_time, *_, count = source.unpack(CHECKED_HEADER)
        if attributes & 7 == GZIP:
            source = Input(gzip.decompress(source.read()))
        for _ in range(count):
            fields = Input((_read_sized(source) or b"")[1:])
            time = base_time + _read_varint(fields)
            offset = base_offset + _read_varint(fields)
            key = _read_sized(fields)
            value = _read_sized(fields)
            headers = tuple((_read_sized(fields), _read_sized(fields)) for _ in range(_read_varint(fields)))
            yield offset, Record(None if attributes & LOG_APPEND_TIME else time, key, value, headers)
