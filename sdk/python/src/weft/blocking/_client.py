"""The blocking client."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from typing import Any, Self, Unpack

import grpc

from .. import _calls, _client, _jobs, _key_value, _registration, _sigterm
from .._arguments import check_seconds
from .._config import ConnectOptions
from .._connection import Connection
from .._connection_state import ConnectionState
from .._consumer import ConsumerOptions
from .._errors import closed
from .._events import EventOptions, Payload
from .._observer import ObserverOptions
from .._producer import CLOSE_TIMEOUT_S, ProducerOptions, close_timeout, keeping
from .._receipts import AckLevel, Receipt
from .._registration import RegistrationOptions
from .._tasks import run_in_thread
from . import _exit
from ._channel import FailoverChannel, NodeChannels
from ._lock import Lock
from ._loop_thread import LoopThread, ProcessLocal, blocking
from ._producer import Producer, Sender
from ._subscribers import Consumer, Observer


def connect(servers: str | Iterable[str] | None = None, **options: Unpack[ConnectOptions]) -> Client:
    """Connects to a cluster. Takes the arguments of `weft.connect`.

    `on_state_change` must be an ordinary function. It runs on a separate thread.
    """
    if callback := options.get("on_state_change"):
        options["on_state_change"] = _on_other_thread("on_state_change", callback)
    opening = _client.connect(servers, **options)
    thread = LoopThread.shared()
    return Client(thread, thread.run(lambda: opening))


def _on_other_thread(name: str, callback: Callable[..., object]) -> Callable[..., object]:
    if not callable(callback) or inspect.iscoroutinefunction(callback):
        raise TypeError(f"{name} must be an ordinary function, not {callback!r}")

    async def call(*arguments: Any) -> None:
        await run_in_thread(lambda: callback(*arguments))

    return call


class _Session:
    """The part of a client that belongs to one process."""

    def __init__(self, thread: LoopThread, inner: _client.Client) -> None:
        self.thread = thread
        self.inner = inner
        self.channels = NodeChannels(thread, inner._connection)
        self._senders: dict[tuple[str, str], Sender] = {}
        _exit.close_at_exit(self.close_at_exit)

    @staticmethod
    def continue_in_child(thread: LoopThread, inherited: _Session) -> _Session:
        if inherited.inner._closing:
            raise closed("client")
        return _Session(thread, _client.Client(Connection(inherited.inner._connection.config)))

    def shared_sender(self, topic: str, ack: AckLevel) -> Sender:
        sender = self._senders.get((topic, ack))
        if sender is None or sender.inner is not self.inner._shared_producers.get((topic, ack)):
            _exit.prepare_for_multiprocessing()
            if len(self._senders) >= _client.IDLE_PRODUCERS_MAX:
                self._senders.clear()
            sender = Sender(self.thread, self.thread.call(lambda: self.inner._shared_producer(topic, ack)))
            self._senders[topic, ack] = sender
        return sender

    def close_at_exit(self) -> None:
        if not self.thread.is_inherited():
            timeout = self.inner._connection.config.timeout
            # Registrations, consumers and producers each get the timeout.
            self.thread.run(lambda: self.inner.close(timeout), 4 * timeout)


class Client:
    """A connection to a cluster, created by `connect`. Share it between threads. It is closed when Python exits.

    In a forked child, it opens a connection of its own on first use. Consumers, observers, registrations and buffered
    events stay with the parent.
    """

    def __init__(self, thread: LoopThread, inner: _client.Client) -> None:
        self._session = ProcessLocal(thread, _Session(thread, inner), _Session.continue_in_child)
        self._channel = FailoverChannel(lambda: self._session.get().channels)

    @property
    def state(self) -> ConnectionState:
        """Whether the client has a live node, for readiness probes. Only `close` leads to "closed"."""
        return "closed" if self._is_closed_in_parent() else self._inner.state

    @property
    def namespace(self) -> str:
        """The configured namespace, or "default". Through an agent, a client without one uses the agent's."""
        return self._session.latest.inner.namespace

    @property
    def calls(self) -> CallQueue:
        """Submits, reads and cancels queued calls."""
        return CallQueue(self)

    def publish(
        self,
        topic: str,
        data: Payload,
        *,
        ack: AckLevel = "committed",
        timeout: float | None = None,
        **attributes: Unpack[EventOptions],
    ) -> Receipt:
        """Publishes an event and waits for its receipt. See `weft.EventOptions` for `key` and the other attributes.

        The event is retried for up to 120 seconds and stored once. If the wait is interrupted, or raises DEADLINE
        after `timeout` seconds, the event may still be stored.
        """
        return self._session.get().shared_sender(topic, ack).publish(data, attributes, timeout)

    def send(
        self,
        topic: str,
        data: Payload,
        *,
        ack: AckLevel = "committed",
        timeout: float | None = None,
        **attributes: Unpack[EventOptions],
    ) -> Future[Receipt]:
        """Like `publish`, but returns the future of the receipt once the event is buffered. Use it for throughput."""
        return self._session.get().shared_sender(topic, ack).send(data, attributes, timeout)

    def producer(self, topic: str, **options: Unpack[ProducerOptions]) -> Producer:
        """Returns a producer with its own buffer and settings. See `weft.ProducerOptions`."""

        def open_sender(thread: LoopThread, inherited: Sender | None = None) -> Sender:
            if inherited and inherited.inner._refusal:
                raise closed("producer")
            if inherited and options.get("name"):
                raise RuntimeError("a named producer would fence its parent's: create one with another name")
            return Sender(thread, self._inner.producer(topic, **options))

        thread = self._thread
        return Producer(ProcessLocal(thread, thread.call(lambda: open_sender(thread)), open_sender).get)

    def consume(self, topics: str | Iterable[str], group: str, **options: Unpack[ConsumerOptions]) -> Consumer:
        """Returns a consumer of one or more topics. The group is created if necessary. See `weft.ConsumerOptions`."""
        consumer = Consumer(self._thread, self._thread.call(lambda: self._inner.consume(topics, group, **options)))
        # The consumer may run on another thread, which cannot do this.
        _sigterm.install_handler()
        return consumer

    def observe(self, topic: str, **options: Unpack[ObserverOptions]) -> Observer:
        """Returns an observer, which reads a topic without a group and without acks. See `weft.ObserverOptions`."""
        return Observer(self._thread, self._thread.call(lambda: self._inner.observe(topic, **options)))

    def job(self, topic: str, group: str, receipt: Receipt) -> JobHandle:
        """Names the job of a published event in a group."""
        return JobHandle(self, self._inner.job(topic, group, receipt))

    def job_with_id(self, topic: str, group: str, id: str, *, source: str = "") -> JobHandle:
        """Names a job by its event's `id` and `source`. Only delayed and recent events are found in this way."""
        return JobHandle(self, self._inner.job_with_id(topic, group, id, source=source))

    def key_value(self, topic: str) -> KeyValueStore:
        """Returns the key-value view of a compacted topic."""
        return KeyValueStore(self, topic)

    def register(self, service: str, address: str, **options: Unpack[RegistrationOptions]) -> Registration:
        """Registers the running server at `address` (host:port) as an instance. See `weft.RegistrationOptions`.

        `on_slots` must be an ordinary function. It runs on a separate thread.
        """
        if on_slots := options.get("on_slots"):
            options["on_slots"] = _on_other_thread("on_slots", on_slots)
        return Registration(self._thread, self._thread.run(lambda: self._inner.register(service, address, **options)))

    def channel(self) -> grpc.Channel:
        """Returns a channel for generated stubs that follows failovers and adds the token and namespace.

        A call whose node fails ends with UNAVAILABLE, or CANCELLED if the node went silent. It is not retried.
        """
        return self._channel

    flush = blocking(_client.Client.flush)
    describe_ticket = blocking(_client.Client.describe_ticket)
    cancel_ticket = blocking(_client.Client.cancel_ticket)
    cancel_delayed = blocking(_client.Client.cancel_delayed)
    list_delayed = blocking(_client.Client.list_delayed)
    request = blocking(_client.Client.request)
    request_many = blocking(_client.Client.request_many)
    reply = blocking(_client.Client.reply)
    create_topic = blocking(_client.Client.create_topic)
    describe_topic = blocking(_client.Client.describe_topic)
    set_partitions = blocking(_client.Client.set_partitions)
    truncate_topic = blocking(_client.Client.truncate_topic)
    delete_topic = blocking(_client.Client.delete_topic)
    create_group = blocking(_client.Client.create_group)
    configure_group = blocking(_client.Client.configure_group)
    describe_group = blocking(_client.Client.describe_group)
    delete_group = blocking(_client.Client.delete_group)

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Drains registrations, closes consumers, flushes producers and disconnects.

        Running handlers, and then buffered events, each get `timeout` seconds to finish. A handler would wait for
        itself here, so it should close its consumer instead. After SIGTERM, the default timeout does not apply to
        handlers. Once closed, raises the error of a failed `send` whose future has not been read.
        """
        check_seconds("timeout", timeout)
        if self._is_closed_in_parent():
            return
        _exit.forget(self._session.get().close_at_exit)
        try:
            self._thread.run(lambda: self._inner.close(timeout))
        finally:
            _sigterm.remove_unused_handler()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        with keeping(error):
            self.close(close_timeout(error))

    @property
    def _thread(self) -> LoopThread:
        return self._session.get().thread

    @property
    def _inner(self) -> _client.Client:
        return self._session.get().inner

    def _is_closed_in_parent(self) -> bool:
        session = self._session.latest
        return session.thread.is_inherited() and session.inner._closing is not None


class CallQueue:
    """Calls that Weft stores, and makes when an instance is available. See `weft.CallQueue`."""

    def __init__(self, client: Client) -> None:
        self._client = client

    submit = blocking(_calls.CallQueue.submit)
    get = blocking(_calls.CallQueue.get)
    wait = blocking(_calls.CallQueue.wait)
    cancel = blocking(_calls.CallQueue.cancel)

    @property
    def _thread(self) -> LoopThread:
        return self._client._thread

    @property
    def _inner(self) -> _calls.CallQueue:
        return self._client._inner.calls


class JobHandle:
    """Names a job: one event in one consumer group. See `weft.JobHandle`."""

    def __init__(self, client: Client, inner: _jobs.JobHandle) -> None:
        self._client = client
        self._request = inner._request

    describe = blocking(_jobs.JobHandle.describe)
    wait = blocking(_jobs.JobHandle.wait)
    cancel = blocking(_jobs.JobHandle.cancel)

    @property
    def _thread(self) -> LoopThread:
        return self._client._thread

    @property
    def _inner(self) -> _jobs.JobHandle:
        return _jobs.JobHandle(self._client._inner._connection, self._request)


class KeyValueStore:
    """Reads and writes the keys of a compacted topic. The offset of a key's latest event is its version.

    Writes take effect exactly once, also across a failover, and return the new offset.
    """

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic

    get = blocking(_key_value.KeyValueStore.get)
    put = blocking(_key_value.KeyValueStore.put)
    create = blocking(_key_value.KeyValueStore.create)
    compare_and_set = blocking(_key_value.KeyValueStore.compare_and_set)
    delete = blocking(_key_value.KeyValueStore.delete)

    def watch(self, key: bytes | str | None = None) -> Observer:
        """Yields the key's current value, if any, and then each change. `event.deleted` marks a deletion.

        Without a key, yields all retained events of the topic, and then each change. See `weft.KeyValueStore.watch`.
        """
        return Observer(self._thread, self._thread.call(lambda: self._inner.watch(key)))

    def lock(self, key: bytes | str, *, ttl: float = 10, holder: str = "", timeout: float | None = None) -> Lock:
        """Waits until the key has no value, and locks it. See `weft.KeyValueStore.lock`."""
        held = self._thread.run(lambda: self._inner.lock(key, ttl=ttl, holder=holder, timeout=timeout))
        return Lock(self._thread, held)

    def try_lock(
        self, key: bytes | str, *, ttl: float = 10, holder: str = "", timeout: float | None = None
    ) -> Lock | None:
        """Like `lock`, but returns None if the key has a value. `timeout` defaults to the client's."""
        held = self._thread.run(lambda: self._inner.try_lock(key, ttl=ttl, holder=holder, timeout=timeout))
        return Lock(self._thread, held) if held else None

    @property
    def _thread(self) -> LoopThread:
        return self._client._thread

    @property
    def _inner(self) -> _key_value.KeyValueStore:
        return self._client._inner.key_value(self._topic)


class Registration:
    """A registered instance. Its lease is renewed in the background, and it is registered again after an expiry."""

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

    def close(self, timeout: float | None = None) -> None:
        """Drains the instance, as `weft.Registration.close` does. In a forked child, does nothing."""
        if not self._thread.is_inherited():
            self._thread.run(lambda: self._inner.close(timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.close()
