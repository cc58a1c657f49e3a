"""The blocking client."""

from __future__ import annotations

import asyncio
import atexit
from collections.abc import Iterable, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING

import grpc

from .. import _client, _key_value, _registration
from .._arguments import check_seconds
from .._config import ConnectOptions
from .._consumer import ConsumerOptions
from .._events import EventOptions, Payload
from .._observer import ObserverOptions
from .._producer import CLOSE_TIMEOUT_S, ProducerOptions, close_timeout
from .._receipts import AckLevel, Receipt
from .._registration import RegistrationOptions
from ._channel import FailoverChannel
from ._loop_thread import LoopThread, blocking
from ._producer import Producer
from ._subscribers import Consumer, Observer

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack


def connect(servers: str | Iterable[str] | None = None, **options: Unpack[ConnectOptions]) -> Client:
    """Connects to a cluster. Takes the arguments of `weft.connect`."""
    opening = _client.connect(servers, **options)
    thread = LoopThread.shared()
    return Client(thread, thread.run(lambda: opening))


class Client:
    """A connection to a cluster, created by `connect`. Share it between threads. It is closed when Python exits."""

    def __init__(self, thread: LoopThread, inner: _client.Client) -> None:
        self._thread = thread
        self._inner = inner
        self._channel = FailoverChannel(thread, inner._connection)
        self._shared_producers: dict[tuple[str, str], Producer] = {}
        atexit.register(self._close_at_exit)

    @property
    def namespace(self) -> str:
        """The namespace of the client's topics and services."""
        return self._inner.namespace

    def publish(
        self, topic: str, data: Payload, *, ack: AckLevel = "committed", **attributes: Unpack[EventOptions]
    ) -> Receipt:
        """Publishes an event and waits for its receipt. See `weft.EventOptions` for `key` and the other attributes.

        The event is retried for up to 120 seconds and stored once. If the wait is interrupted, it may still be stored.
        """
        return self._shared_producer(topic, ack).publish(data, **attributes)

    def send(
        self, topic: str, data: Payload, *, ack: AckLevel = "committed", **attributes: Unpack[EventOptions]
    ) -> Future[Receipt]:
        """Like `publish`, but returns the future of the receipt once the event is buffered. Use it for throughput."""
        return self._shared_producer(topic, ack).send(data, **attributes)

    def producer(self, topic: str, **options: Unpack[ProducerOptions]) -> Producer:
        """Returns a producer with its own buffer and settings. See `weft.ProducerOptions`."""
        return Producer(self._thread, self._thread.call(lambda: self._inner.producer(topic, **options)))

    def consume(self, topics: str | Iterable[str], group: str, **options: Unpack[ConsumerOptions]) -> Consumer:
        """Returns a consumer of one or more topics. The group is created if necessary. See `weft.ConsumerOptions`."""
        return Consumer(self._thread, self._thread.call(lambda: self._inner.consume(topics, group, **options)))

    def observe(self, topic: str, **options: Unpack[ObserverOptions]) -> Observer:
        """Returns an observer, which reads a topic without a group and without acks. See `weft.ObserverOptions`."""
        return Observer(self._thread, self._thread.call(lambda: self._inner.observe(topic, **options)))

    def key_value(self, topic: str) -> KeyValueStore:
        """Returns the key-value view of a compacted topic."""
        return KeyValueStore(self._thread, self._inner.key_value(topic))

    def register(self, service: str, address: str, **options: Unpack[RegistrationOptions]) -> Registration:
        """Registers the running server at `address` (host:port) as an instance. See `weft.RegistrationOptions`.

        `on_slots` must be an ordinary function. It runs on a separate thread.
        """
        if on_slots := options.get("on_slots"):
            options["on_slots"] = lambda change: asyncio.to_thread(on_slots, change)
        return Registration(self._thread, self._thread.run(lambda: self._inner.register(service, address, **options)))

    def channel(self) -> grpc.Channel:
        """Returns a channel for generated stubs that follows failovers and adds the token and namespace.

        A call whose node fails ends with UNAVAILABLE, or CANCELLED if the node went silent. It is not retried.
        """
        return self._channel

    flush = blocking(_client.Client.flush)
    request = blocking(_client.Client.request)
    request_many = blocking(_client.Client.request_many)
    reply = blocking(_client.Client.reply)
    create_topic = blocking(_client.Client.create_topic)
    describe_topic = blocking(_client.Client.describe_topic)
    delete_topic = blocking(_client.Client.delete_topic)
    create_group = blocking(_client.Client.create_group)
    describe_group = blocking(_client.Client.describe_group)
    delete_group = blocking(_client.Client.delete_group)

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Drains registrations, closes consumers, flushes producers and disconnects.

        Running handlers, and then buffered events, each get `timeout` seconds to finish. A handler would wait for
        itself here, so it should close its consumer instead.
        """
        check_seconds("timeout", timeout)
        atexit.unregister(self._close_at_exit)
        self._thread.run(lambda: self._inner.close(timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.close(close_timeout(error))

    def _shared_producer(self, topic: str, ack: AckLevel) -> Producer:
        producer = self._shared_producers.get((topic, ack))
        if producer is None or producer._inner is not self._inner._shared_producers.get((topic, ack)):
            if len(self._shared_producers) >= _client.IDLE_PRODUCERS_MAX:
                self._shared_producers.clear()
            producer = Producer(self._thread, self._thread.call(lambda: self._inner._shared_producer(topic, ack)))
            self._shared_producers[topic, ack] = producer
        return producer

    def _close_at_exit(self) -> None:
        if not self._thread.is_inherited():
            self._thread.run(lambda: self._inner.close(self._inner._connection.config.timeout))


class KeyValueStore:
    """Reads and writes the keys of a compacted topic. The offset of a key's latest event is its version.

    Writes take effect exactly once, also across a failover, and return the new offset.
    """

    def __init__(self, thread: LoopThread, inner: _key_value.KeyValueStore) -> None:
        self._thread = thread
        self._inner = inner

    get = blocking(_key_value.KeyValueStore.get)
    put = blocking(_key_value.KeyValueStore.put)
    create = blocking(_key_value.KeyValueStore.create)
    compare_and_set = blocking(_key_value.KeyValueStore.compare_and_set)
    delete = blocking(_key_value.KeyValueStore.delete)

    def watch(self, key: bytes | str | None = None) -> Observer:
        """Yields the key's current value, if any, and then each change. `event.deleted` marks a deletion.

        Without a key, yields all retained events of the topic, and then each change.
        """
        return Observer(self._thread, self._thread.call(lambda: self._inner.watch(key)))


class Registration:
    """A registered instance. Its lease is renewed in the background, and it is registered again if the lease expires."""

    def __init__(self, thread: LoopThread, inner: _registration.Registration) -> None:
        self._thread = thread
        self._inner = inner

    @property
    def instance(self) -> int:
        """The instance ID, which changes if the instance is registered again."""
        return self._inner.instance

    @property
    def slots(self) -> Mapping[int, int]:
        """With `on_slots`, the epoch of each slot that the instance owns."""
        return self._inner.slots

    close = blocking(_registration.Registration.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.close()
