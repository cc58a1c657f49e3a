"""Handlers, and the tasks that run them."""

import asyncio
import contextvars
import inspect
import math
import time
from collections.abc import Awaitable, Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NamedTuple, cast

from ._arguments import in_range, to_millis
from ._delivery import Delivery, check_result, describe_failure, describe_position
from ._delivery_queue import DeliveryQueue
from ._errors import WeftError, invalid
from ._outputs import Output
from ._serializers import Serializer
from ._tasks import Signal, log
from ._timeouts import report_hung
lazy from . import blocking

PREFETCH_MAX = 10_000


Handler = Callable[[Delivery], object]
BatchHandler = Callable[[list[Delivery]], object]
# Receives the topic, the seconds that a handler call took, and what it raised.
ProcessedCallback = Callable[[str, float, BaseException | None], None]


def check_handler(handler: object) -> None:
    if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError(f"the handler must be a function that does not yield, not {handler!r}")


def typed_handler[T, AnyDelivery: Delivery | blocking.Delivery, Result](
    serializer: Serializer[T],
    handler: Callable[[T, AnyDelivery], Result],
    *,
    on_delete: Callable[[AnyDelivery], Result] | None = None,
) -> Callable[[AnyDelivery], Result]:
    """Returns a handler that calls `handler(value, delivery)` with each event's decoded value.

    An event that cannot be decoded is moved to the dead-letter topic, because a retry cannot help. A key's deletion
    has no value, and goes to `on_delete`. Without that, it is dead-lettered too.

        await consumer.run(weft.typed_handler(weft.ProtobufSerializer(Order), bill))
    """
    check_handler(handler)
    if on_delete is not None:
        check_handler(on_delete)
    if isinstance(serializer, type) or not callable(getattr(serializer, "deserialize", None)):
        raise TypeError(f"the serializer must be an object such as weft.JsonSerializer(), not {serializer!r}")

    def handle(delivery: AnyDelivery) -> Result:
        if on_delete is not None and _is_deletion(delivery):
            return on_delete(delivery)
        try:
            if _is_deletion(delivery):
                raise invalid("the event is a key's deletion, which has no value: pass on_delete to typed_handler")
            value = delivery.decode(serializer)
        except WeftError as error:
            delivery.park(error.message)
            # The nack of a settled delivery has no effect, but the consumer logs and counts the error.
            raise
        return handler(value, delivery)

    return handle


def _is_deletion(delivery: Delivery | blocking.Delivery) -> bool:
    return delivery.deleted and not delivery.data


class BatchLimits(NamedTuple):
    max_events: int
    max_wait: float

    @classmethod
    def checked(cls, max_events: int, max_wait: float) -> BatchLimits:
        return cls(in_range("max_events", max_events, 1, PREFETCH_MAX), to_millis("max_wait", max_wait) / 1000)


class WorkerPool:
    """Runs a handler in a fixed number of tasks, which is much cheaper than a task per event.

    With `batches`, the handler receives lists of deliveries.
    """

    def __init__(
        self,
        queue: DeliveryQueue,
        handler: Callable[[Any], object],
        concurrency: int,
        batches: BatchLimits | None = None,
        on_processed: ProcessedCallback | None = None,
        reply: Callable[[Delivery, bytes | str], Awaitable[object]] | None = None,
    ) -> None:
        self.workers: set[asyncio.Task[None]] = set()
        # Former workers, whose handlers have ignored their cancellation.
        self.hung: set[asyncio.Task[None]] = set()
        self._calls: dict[asyncio.Task[None], list[Delivery]] = {}
        self._worker_left = Signal()
        self._queue = queue
        self._handler = handler
        self._batches = batches
        self._on_processed = on_processed
        self._reply = reply
        self._context = contextvars.copy_context()
        queue.attach_handlers(concurrency, batches.max_events if batches else 1)
        for _ in range(concurrency):
            self._start_worker()

    async def wait_until_ended(self, timeout: float) -> None:
        """Waits at most `timeout` seconds for all workers that are not hung."""
        deadline = time.monotonic() + timeout
        while self.workers and (remaining := deadline - time.monotonic()) > 0:
            await self._worker_left.wait(None if remaining == math.inf else remaining)

    def replace_hung(self, started_before: float) -> None:
        """Replaces the workers that still run a stale delivery which they got before a time."""
        for worker, batch in list(self._calls.items()):
            if (batch[0]._started_at or 0.0) < started_before and any(delivery.stale for delivery in batch):
                report_hung(batch[0])
                self._end_call(worker)
                self._remove_worker(worker)
                self.hung.add(worker)
                self._queue.on_hung(batch)
                self._start_worker()

    def on_succeeded(self, delivery: Delivery, ended_at: float) -> None:
        """Acks a delivery whose handler's thread has continued with another."""
        delivery.ack()
        seconds = ended_at - (delivery._started_at or 0.0)
        self._queue.prefetch.on_finished(1, seconds, len(self.workers))
        if self._on_processed:
            self._on_processed(delivery.topic, seconds, None)

    def _start_worker(self) -> None:
        if not self._queue.is_stopped:
            worker = asyncio.create_task(self._work(), context=self._context.copy())
            self.workers.add(worker)
            worker.add_done_callback(self._remove_worker)

    def _remove_worker(self, worker: asyncio.Task[None]) -> None:
        self.workers.discard(worker)
        self.hung.discard(worker)
        self._worker_left.notify()

    def _end_call(self, worker: asyncio.Task[None]) -> None:
        if batch := self._calls.pop(worker, None):
            self._queue.on_handler_end(len(batch), time.monotonic() - (batch[0]._started_at or 0.0))

    async def _work(self) -> None:
        worker = asyncio.current_task()
        assert worker
        queue = self._queue
        while True:
            if self._batches:
                batch = await queue.next_batch(*self._batches)
            else:
                batch = [delivery] if (delivery := await queue.next()) else []
            if not (batch and await self._process(worker, batch)):
                break

        # A task stays marked as cancelled, which would confuse the timeouts of later handlers.
        if worker not in self.hung:
            self._start_worker()

    async def _process(self, worker: asyncio.Task[None], batch: list[Delivery]) -> bool:
        """Calls the handler, and settles the deliveries. Returns False if the task may have been cancelled."""
        first = batch[0]
        failure: BaseException | None = None
        self._queue.running_count += 1
        self._calls[worker] = batch
        for delivery in batch:
            delivery._handler_call = (worker, batch)
        try:
            if self._batches:
                failure = await self._process_batch(batch)
            elif first._is_traced():
                with first.trace():
                    await self._finish(first, await self._call(first))
            elif (result := await self._call(first)) is None:
                # A handler's thread may have continued with other deliveries.
                batch[0].ack()
            else:
                await self._finish(batch[0], result)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
            failure = error
            _nack_all(batch, error)
        finally:
            self._end_call(worker)
            stale = []
            for delivery in batch:
                delivery._handler_call = None
                if delivery.stale:
                    stale.append(delivery)
            if stale:
                self._queue.on_stale_handler_end(stale)
        if self._on_processed:
            self._on_processed(batch[0].topic, time.monotonic() - (batch[0]._started_at or 0.0), failure)
        return not (stale or isinstance(failure, asyncio.CancelledError))

    async def _finish(self, delivery: Delivery, result: object) -> None:
        """Acks a delivery whose handler has returned. Its result also replies to a request."""
        is_request = "weft-reply-to" in delivery.proto.headers and not (delivery._is_replied or delivery.stale)
        _ack_with(delivery, result, may_be_large=is_request)
        if self._reply and is_request and isinstance(result, (bytes, str)):
            try:
                await self._reply(delivery, result)
            except (WeftError, UnicodeEncodeError) as error:
                log.warning("cannot reply to %s: %s", describe_position(delivery), error)

    async def _process_batch(self, batch: list[Delivery]) -> Exception | None:
        """Settles a batch, in halves if it fails and may hold a poison event. Returns the first call's error."""
        try:
            _reject_outputs(await self._call(list(batch)))
        except Exception as error:  # noqa: BLE001
            failure = error
        else:
            for delivery in batch:
                delivery.ack()
            return None

        if len(batch) == 1 or not any(map(_must_fail_alone, _unsettled(batch))):
            _nack_all(batch, failure)
            return failure
        middle = len(batch) // 2
        for half in (batch[:middle], batch[middle:]):
            await self._queue.yield_to_loop()
            if remaining := _unsettled(half):
                await self._process_batch(remaining)
        return failure

    async def _call(self, argument: Delivery | list[Delivery]) -> object:
        outcome = self._handler(argument)
        result = await outcome if inspect.isawaitable(outcome) else outcome
        # Its code has not run, so an ack would lose the event.
        if result is not None and isinstance(result, (CoroutineType, GeneratorType, AsyncGeneratorType)):
            raise TypeError(f"the handler returned {result!r} without running it")
        return result


def _unsettled(batch: list[Delivery]) -> list[Delivery]:
    return [delivery for delivery in batch if not (delivery.stale or delivery._is_settled)]


def _must_fail_alone(delivery: Delivery) -> bool:
    """Returns whether a nack for another event's fault could dead-letter this one, or repeat without end."""
    return delivery.attempt > 1 or delivery._state.max_deliveries == 1


def _reject_outputs(result: object) -> None:
    # A plain ack would lose them.
    if result is not None and isinstance(result[0] if isinstance(result, (list, tuple)) and result else result, Output):
        raise TypeError("the handler returned outputs: pass them to delivery.ack(publish=...) instead")


def _ack_with(delivery: Delivery, result: object, may_be_large: bool) -> None:
    _reject_outputs(result)
    encoded = b""
    is_kept = delivery._state.keeps_results
    if not delivery._is_answered and (isinstance(result, (bytes, str)) or (is_kept and result is not None)):
        try:
            encoded = check_result(cast(bytes | str, result))
        except (WeftError, TypeError, UnicodeEncodeError) as error:
            # The handler has succeeded, so it must not run again.
            if is_kept:
                log.warning("dead-lettering %s, whose result cannot be kept: %s", describe_position(delivery), error)
                delivery.park(f"the handler's result cannot be kept: {error}")
            elif not may_be_large:
                log.warning("acking %s without the handler's result: %s", describe_position(delivery), error)
    delivery.ack(encoded)


def _nack_all(batch: list[Delivery], error: BaseException) -> None:
    if isinstance(error, asyncio.CancelledError):
        reason = "the handler was cancelled"
    else:
        reason = describe_failure(error)
        if not all(delivery.stale for delivery in batch):
            events = describe_position(batch[0]) + (f" and {len(batch) - 1} more" if len(batch) > 1 else "")
            log.warning("the handler failed on %s, attempt %d", events, batch[0].attempt, exc_info=error)
    for delivery in batch:
        delivery.nack(reason=reason)
