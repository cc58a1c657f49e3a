"""A compacted topic as a key-value store."""

from ._arguments import in_range, to_bytes
from ._connection import Connection
from ._errors import ErrorCode, WeftError, invalid
from ._events import TOMBSTONE, EventOptions, Payload, StoredEvent, build
from ._lock import Lock
from ._observer import Observer
from ._opening import Opening
from .v1 import events_pb2
lazy from ._client import Client


def _check_key(key: bytes | str) -> bytes:
    encoded = to_bytes("key", key)
    if not encoded:
        raise invalid("key must not be empty")
    return encoded


async def _get_key(
    connection: Connection, topic: str, key: bytes, timeout: float | None = None, wait_ms: int = 0
) -> events_pb2.GetKeyResponse:
    namespace = connection.config.namespace
    request = events_pb2.GetKeyRequest(topic=topic, namespace=namespace, key=key, wait_absent_ms=wait_ms)
    return await connection.call("Events/GetKey", request, events_pb2.GetKeyResponse, timeout=timeout)


def _latest(topic: str, response: events_pb2.GetKeyResponse) -> StoredEvent | None:
    latest = response.latest
    return StoredEvent(latest.event, topic, latest.partition, latest.offset) if response.HasField("latest") else None


def _at_offset(offset: int) -> events_pb2.Condition:
    return events_pb2.Condition(offset=in_range("offset", offset, 0, 2**64 - 1))


def _expiring(ttl: float) -> EventOptions:
    return {"ttl": ttl} if ttl else {}


class KeyValueStore:
    """Reads and writes the keys of a compacted topic. The offset of a key's latest event is its version.

    Writes take effect exactly once, also across a failover, and return the new offset. A write that raises DEADLINE
    after its `timeout` may still take effect. A value that is written with a `ttl` is deleted after that many seconds,
    rounded up, unless the key is written again.
    """

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self.topic = topic

    async def get(self, key: bytes | str, *, timeout: float | None = None) -> StoredEvent | None:
        """Returns the key's latest event, or None if it has no value. The read is linearizable."""
        return _latest(self.topic, await self._look_up(_check_key(key), timeout))

    async def put(self, key: bytes | str, value: Payload, *, ttl: float = 0, timeout: float | None = None) -> int:
        """Sets the key's value."""
        return await self._write(key, value, _expiring(ttl), None, timeout)

    async def create(self, key: bytes | str, value: Payload, *, ttl: float = 0, timeout: float | None = None) -> int:
        """Sets the key's value if it has none. Otherwise raises CONDITION_FAILED."""
        return await self._write(key, value, _expiring(ttl), events_pb2.Condition(absent=True), timeout)

    async def compare_and_set(
        self, key: bytes | str, value: Payload, offset: int, *, ttl: float = 0, timeout: float | None = None
    ) -> int:
        """Sets the key's value if its latest event has this offset. Otherwise raises CONDITION_FAILED."""
        return await self._write(key, value, _expiring(ttl), _at_offset(offset), timeout)

    async def delete(self, key: bytes | str, offset: int | None = None, *, timeout: float | None = None) -> int:
        """Deletes the key. With `offset`, raises CONDITION_FAILED unless its latest event has that offset."""
        return await self._write(key, b"", {"type": TOMBSTONE}, None if offset is None else _at_offset(offset), timeout)

    def watch(self, key: bytes | str | None = None) -> Observer:
        """Yields the key's current value, if any, and then each change. `event.deleted` marks a deletion.

        Without a key, yields all retained events of the topic, and then each change. A watch that has fallen so far
        behind that it would miss a deletion raises OFFSET_TRIMMED: discard what it has yielded, and watch again.
        """
        if key is None:
            observer = self._client.observe(self.topic, start="earliest")
        else:
            observer = _KeyObserver(self._client._connection, self.topic, _check_key(key))
            self._client._observers.add(observer)
        observer._request.watch.SetInParent()
        return observer

    def lock(
        self, key: bytes | str, *, ttl: float = 10, holder: str = "", timeout: float | None = None
    ) -> Opening[Lock]:
        """Waits until the key has no value, and locks it. Raises DEADLINE after `timeout` seconds.

        The lock of a crashed holder expires after `ttl` seconds, at least 1. `holder` becomes the key's value.

            async with store.lock("leader") as lock:
                await lead(lock.token)
        """

        async def acquire() -> Lock:
            lock = Lock(self, _check_key(key), ttl, holder)
            await lock._acquire(True, timeout)
            return lock

        return Opening(acquire)

    async def try_lock(
        self, key: bytes | str, *, ttl: float = 10, holder: str = "", timeout: float | None = None
    ) -> Lock | None:
        """Like `lock`, but returns None if the key has a value. `timeout` defaults to the client's."""
        lock = Lock(self, _check_key(key), ttl, holder)
        return lock if await lock._acquire(False, timeout or self._client._connection.config.timeout) else None

    async def _look_up(self, key: bytes, timeout: float | None = None, wait_ms: int = 0) -> events_pb2.GetKeyResponse:
        return await _get_key(self._client._connection, self.topic, key, timeout, wait_ms)

    async def _write(
        self,
        key: bytes | str,
        value: Payload,
        attributes: EventOptions,
        condition: events_pb2.Condition | None,
        timeout: float | None,
    ) -> int:
        event = build(value, {**attributes, "key": _check_key(key)})
        receipt = await self._client._shared_producer(self.topic, "committed")._publish(event, condition, timeout)
        if receipt.offset is None:
            raise WeftError(ErrorCode.INVALID_ARGUMENT, "the value was stored as a delayed event, which has no offset")
        return receipt.offset


class _KeyObserver(Observer):
    def __init__(self, connection: Connection, topic: str, key: bytes) -> None:
        super().__init__(connection, topic, {})
        self._key = key
        self._request.watch.key = key
        self._request.all_partitions = False

    async def _open(self) -> None:
        if not self._request.offsets:
            response = await _get_key(self._connection, self._request.topic, self._key)
            self._request.start = events_pb2.START_AT_OFFSET
            self._request.offsets.update(response.end_offsets or {response.partition: response.end_offset})
            self._request.topic_id = response.topic_id
            if latest := _latest(self._request.topic, response):
                self._buffer.append(latest)
        await super()._open()

    def _select(self, events: list[StoredEvent]) -> list[StoredEvent]:
        return [event for event in events if event.key == self._key]
