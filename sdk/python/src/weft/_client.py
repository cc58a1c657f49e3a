"""The asyncio client."""

import asyncio
from collections.abc import Iterable
from typing import Self, Unpack
from weakref import WeakSet, WeakValueDictionary

import grpc

from ._admin import TopicAdmin
from ._arguments import check_seconds, check_timeout, in_range, positive, to_millis
from ._calls import CallQueue
from ._channel import FailoverChannel
from ._config import Config, ConnectOptions
from ._connection import Connection
from ._connection_state import ConnectionState
from ._consumer import Consumer, ConsumerOptions
from ._errors import ErrorCode, WeftError, closed, invalid
from ._events import Event, EventOptions, Payload, build
from ._jobs import JobHandle
from ._key_value import KeyValueStore
from ._lock import Lock
from ._observer import Observer, ObserverOptions
from ._opening import Opening
from ._producer import CLOSE_TIMEOUT_S, Producer, ProducerOptions, close_timeout, keeping
from ._producer_session import ProducerSession, SessionSettings
from ._receipts import AckLevel, Receipt
from ._registration import Registration, RegistrationOptions
from ._tasks import log, spawn, within
from ._unread_failures import UnreadFailures
from .v1 import events_pb2, schedules_pb2

IDLE_PRODUCERS_MAX = 1024
# The node reports the timeout of a request itself. The client waits this much longer for that response.
REPLY_MARGIN_S = 2.0


def connect(servers: str | Iterable[str] | None = None, **options: Unpack[ConnectOptions]) -> Opening[Client]:
    """Connects to a cluster: `async with weft.connect() as client`, or `client = await weft.connect()`.

    `servers` holds the `host:port` of one or more nodes, and defaults to WEFT_SERVER or 127.0.0.1:7400. The client
    tries them in random order, and discovers the other nodes. See `ConnectOptions` for the options.
    """
    config = Config(servers, options)

    async def open_client() -> Client:
        connection = Connection(config)
        try:
            await connection.acquire(config.timeout)
        except BaseException:
            await connection.close()
            raise
        return Client(connection)

    return Opening(open_client)


class Client(TopicAdmin):
    """A connection to a cluster, created by `connect`. Share it between the tasks of one event loop."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._channel = FailoverChannel(connection)
        self._shared_producers: dict[tuple[str, str], Producer] = {}
        self._pending_failures: dict[UnreadFailures, None] = {}
        self._shared_failures = UnreadFailures(self._pending_failures)
        self._producers: WeakSet[Producer] = WeakSet()
        self._sessions: WeakValueDictionary[SessionSettings, ProducerSession] = WeakValueDictionary()
        self._consumers: WeakSet[Consumer] = WeakSet()
        self._observers: WeakSet[Observer] = WeakSet()
        self._locks: WeakSet[Lock] = WeakSet()
        self._registrations: set[Registration] = set()
        self._closing: asyncio.Task[None] | None = None
        self._accepts_events = True

    @property
    def state(self) -> ConnectionState:
        """Whether the client has a live node, for readiness probes. Only `close` leads to "closed"."""
        return self._connection.reporter.state

    @property
    def calls(self) -> CallQueue:
        """Submits, reads and cancels queued calls."""
        return CallQueue(self._connection)

    async def publish(
        self,
        topic: str,
        data: Payload,
        *,
        ack: AckLevel = "committed",
        timeout: float | None = None,
        **attributes: Unpack[EventOptions],
    ) -> Receipt:
        """Publishes an event and waits for its receipt. See `EventOptions` for `key` and the other attributes.

        The event is retried for up to 120 seconds and stored once. If the wait is cancelled, or raises DEADLINE after
        `timeout` seconds, the event may still be stored.
        """
        return await self._shared_producer(topic, ack)._publish(build(data, attributes), None, timeout)

    async def send(
        self,
        topic: str,
        data: Payload,
        *,
        ack: AckLevel = "committed",
        timeout: float | None = None,
        **attributes: Unpack[EventOptions],
    ) -> asyncio.Future[Receipt]:
        """Like `publish`, but returns the future of the receipt once the event is buffered. Use it for throughput."""
        return await self._shared_producer(topic, ack).send(data, timeout=timeout, **attributes)

    async def flush(self, timeout: float | None = None) -> None:
        """Waits until no event of `send` or `publish` is buffered. Raises DEADLINE after `timeout` seconds.

        Raises the error of a `send` that has failed since the last flush, unless its future has been read.
        """
        check_timeout(timeout)
        if busy := [producer for producer in self._shared_producers.values() if producer._is_busy()]:
            await within(timeout, "flushing", asyncio.gather(*(producer._wait_until_empty() for producer in busy)))
        if error := self._shared_failures.take():
            raise error

    async def describe_ticket(
        self, topic: str, partition: int, ticket: int | None, *, timeout: float | None = None
    ) -> schedules_pb2.Ticket:
        """Returns the state of a delayed event, given the `partition` and `ticket` of its receipt.

        Raises NOT_FOUND if the ticket does not exist, or is not among the last 10,000 of its shard that have ended.
        Raises INVALID_ARGUMENT if it is None.
        """
        request = self._ticket_request(topic, partition, ticket)
        return await self._connection.call("Schedules/DescribeTicket", request, schedules_pb2.Ticket, timeout=timeout)

    async def cancel_ticket(
        self, topic: str, partition: int, ticket: int | None, *, timeout: float | None = None
    ) -> schedules_pb2.Ticket:
        """Cancels a delayed event, unless it has been delivered. The result's `state` reports which.

        It is safe to repeat, and fails like `describe_ticket`.
        """
        request = self._ticket_request(topic, partition, ticket)
        return await self._connection.call("Schedules/CancelTicket", request, schedules_pb2.Ticket, timeout=timeout)

    async def cancel_delayed(self, topic: str, id: str, *, source: str = "", timeout: float | None = None) -> bool:
        """Cancels the waiting delayed events with this `id` and `source`, and returns whether there were any."""
        namespace = self._connection.config.namespace
        request = schedules_pb2.CancelDelayedEventRequest(topic=topic, namespace=namespace, id=id, source=source)
        response = await self._connection.call(
            "Schedules/CancelDelayedEvent", request, schedules_pb2.CancelDelayedEventResponse, timeout=timeout
        )
        return response.cancelled

    async def list_delayed(
        self, topic: str, *, page_token: str = "", timeout: float | None = None
    ) -> schedules_pb2.ListDelayedEventsResponse:
        """Returns up to 1,000 of a topic's waiting delayed `events`. To continue, pass the page's `next_page_token`."""
        namespace = self._connection.config.namespace
        request = schedules_pb2.ListDelayedEventsRequest(topic=topic, namespace=namespace, page_token=page_token)
        return await self._connection.call(
            "Schedules/ListDelayedEvents", request, schedules_pb2.ListDelayedEventsResponse, timeout=timeout
        )

    def job(self, topic: str, group: str, receipt: Receipt) -> JobHandle:
        """Names the job of a published event in a group."""
        if receipt.offset is None and receipt.ticket is None:
            raise invalid('the receipt names no job, because its event used ack="accepted"')
        request = events_pb2.JobRequest(partition=receipt.partition, offset=receipt.offset, ticket=receipt.ticket)
        return self._job(topic, group, request)

    def job_with_id(self, topic: str, group: str, id: str, *, source: str = "") -> JobHandle:
        """Names a job by its event's `id` and `source`. Only delayed and recent events are found in this way."""
        return self._job(topic, group, events_pb2.JobRequest(id=id, source=source))

    def producer(self, topic: str, **options: Unpack[ProducerOptions]) -> Producer:
        """Returns a producer with its own buffer and settings. See `ProducerOptions`."""
        return self._open_producer(topic, options, UnreadFailures(self._pending_failures))

    def consume(self, topics: str | Iterable[str], group: str, **options: Unpack[ConsumerOptions]) -> Consumer:
        """Returns a consumer of one or more topics. The group is created if necessary. See `ConsumerOptions`."""
        consumer = Consumer(self._connection, topics, group, options, self)
        self._consumers.add(consumer)
        return consumer

    def observe(self, topic: str, **options: Unpack[ObserverOptions]) -> Observer:
        """Returns an observer, which reads a topic without a group and without acks. See `ObserverOptions`."""
        observer = Observer(self._connection, topic, options)
        self._observers.add(observer)
        return observer

    def key_value(self, topic: str) -> KeyValueStore:
        """Returns the key-value view of a compacted topic."""
        return KeyValueStore(self, topic)

    async def request(
        self, topic: str, data: Payload, *, timeout: float = 10, **attributes: Unpack[EventOptions]
    ) -> Event:
        """Publishes a request and returns the first reply. It is retried only if no subscriber can have received it.

        Raises NO_RESPONDER if the topic has no subscriber, and DEADLINE if no reply arrives within `timeout` seconds.
        """
        return (await self.request_many(topic, data, count=1, timeout=timeout, **attributes))[0]

    async def request_many(
        self, topic: str, data: Payload, *, count: int, timeout: float = 10, **attributes: Unpack[EventOptions]
    ) -> list[Event]:
        """Like `request`, but waits for `count` replies. On timeout, returns those that have arrived."""
        request = events_pb2.RequestEvent(
            topic=topic,
            namespace=self._connection.config.namespace,
            event=build(data, attributes),
            timeout_ms=to_millis("timeout", positive("timeout", timeout), 600_000),
            replies_max=in_range("count", count, 1, 1000),
        )
        response = await self._connection.call(
            "Events/Request", request, events_pb2.RequestReplies, idempotent=False, timeout=timeout + REPLY_MARGIN_S
        )
        return [Event.from_proto(reply) for reply in response.replies]

    async def reply(
        self, request: Event, data: Payload, *, timeout: float | None = None, **attributes: Unpack[EventOptions]
    ) -> bool:
        """Replies to a request event. Returns False if the requester is no longer waiting."""
        reply_to = request.proto.headers.get("weft-reply-to")
        if not reply_to:
            raise invalid("the event expects no reply: it was published, not sent as a request")
        event = build(data, attributes)
        request._on_replied()
        if request.id and "weft-correlation-id" not in event.headers:
            event.headers["weft-correlation-id"] = request.id
        try:
            message = events_pb2.ReplyEvent(reply_to=reply_to, event=event)
            await self._connection.call(
                "Events/Reply", message, events_pb2.ReplyAnswer, idempotent=False, timeout=timeout
            )
        except WeftError as error:
            if error.code is not ErrorCode.NOT_FOUND:
                raise
            return False
        return True

    def register(self, service: str, address: str, **options: Unpack[RegistrationOptions]) -> Opening[Registration]:
        """Registers the running server at `address` (host:port) as an instance. See `RegistrationOptions`.

        async with client.register("shop.Cart", "10.0.0.7:50051"):
            await stopping.wait()
        await server.stop(grace=10)
        """
        registration = Registration(self._connection, service, address, options)

        async def start() -> Registration:
            await registration._start()
            self._registrations = {each for each in self._registrations if not (each._closing and each._closing.done())}
            self._registrations.add(registration)
            return registration

        return Opening(start)

    def channel(self) -> grpc.aio.Channel:
        """Returns a channel for generated stubs that follows failovers and adds the token and namespace.

        A call whose node fails ends with UNAVAILABLE, and is not retried.
        """
        return self._channel

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Drains registrations, closes consumers, flushes producers and disconnects.

        Running handlers, and then buffered events, each get `timeout` seconds to finish. A handler would wait for
        itself here, so it should close its consumer instead. After SIGTERM, the default timeout does not apply to
        handlers. Once closed, raises the error of a failed `send` whose future has not been read.
        """
        check_seconds("timeout", timeout)
        self._closing = self._closing or spawn(self._close(timeout))
        await asyncio.wait([self._closing])
        if errors := [error for failures in list(self._pending_failures) if (error := failures.take())]:
            raise errors[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        with keeping(error):
            await self.close(close_timeout(error))

    async def _close(self, timeout: float) -> None:
        try:
            outcomes = await asyncio.gather(
                *(registration.close() for registration in self._registrations),
                *(consumer.close(timeout) for consumer in self._consumers),
                *(observer.close() for observer in self._observers),
                return_exceptions=True,
            )
            for error in filter(None, outcomes):
                log.warning("while closing the client: %s", error)
            # Handlers may publish until they have finished.
            self._accepts_events = False
            await asyncio.gather(*(producer._close(timeout) for producer in self._producers))
        finally:
            for lock in self._locks:
                lock._end()
            await self._connection.close()
            await self._channel._wait_closed()

    def _job(self, topic: str, group: str, request: events_pb2.JobRequest) -> JobHandle:
        request.topic = topic
        request.group = group
        request.namespace = self._connection.config.namespace
        return JobHandle(self._connection, request)

    def _ticket_request(self, topic: str, partition: int, ticket: int | None) -> schedules_pb2.TicketRequest:
        # Protobuf would send None as 0, which is the ID of another event.
        if ticket is None:
            raise invalid('the receipt has no ticket, because its event was not delayed or used ack="accepted"')
        return schedules_pb2.TicketRequest(
            topic=topic,
            namespace=self._connection.config.namespace,
            partition=in_range("partition", partition),
            ticket=in_range("ticket", ticket, 0, 2**64 - 1),
        )

    def _open_producer(self, topic: str, options: ProducerOptions, failures: UnreadFailures) -> Producer:
        if not self._accepts_events:
            raise closed("client")
        producer = Producer(self._connection, topic, options, self._sessions, failures)
        self._producers.add(producer)
        return producer

    def _shared_producer(self, topic: str, ack: AckLevel) -> Producer:
        producer = self._shared_producers.get((topic, ack))
        if producer is None:
            if len(self._shared_producers) >= IDLE_PRODUCERS_MAX:
                producers = self._shared_producers.items()
                self._shared_producers = {key: each for key, each in producers if each._session.task}
            producer = self._shared_producers[topic, ack] = self._open_producer(
                topic, {"ack": ack}, self._shared_failures
            )
        return producer
