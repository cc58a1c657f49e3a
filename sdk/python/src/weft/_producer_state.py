"""The sequence numbers, batches and retries of a producer session. Does no I/O."""

import math
import time
from collections import deque

from ._batches import BATCH_BYTES, BATCH_EVENTS_MAX, Batch, EventOwner, PendingEvent
from ._errors import ACCESS_ERRORS, ErrorCode, Retry, WeftError, from_proto
from ._metrics import ClientMetrics
from ._partitioning import Partitioner
from ._receipts import split_receipt
from ._tasks import backoff
from .v1 import events_pb2

# The owner of a partition remembers the receipts of this many batches.
WINDOW_BATCHES_MAX = 16


class PartitionQueue:
    def __init__(self, now: float) -> None:
        self.unnumbered: deque[Batch] = deque()
        # The numbered batches, from the oldest unresolved one to the newest.
        self.window: deque[Batch] = deque()
        self.next_sequence = 0
        self.in_flight = 0
        self.failures = 0
        # After a retryable error, the earliest time at which the window is sent again.
        self.retry_at: float | None = None
        self.progress_at = now


class ProducerState:
    """Decides what to send, and resolves the futures of events."""

    def __init__(
        self, topic: events_pb2.Topic, linger: float, first_keyless: int = 0, metrics: ClientMetrics | None = None
    ) -> None:
        self._topic_name = topic.name
        self._metrics = metrics
        self.buffered_bytes = 0
        self.failure: WeftError | None = None
        self.last_error: WeftError | None = None
        self.in_flight: dict[int, Batch] = {}
        self._linger = linger
        self._partitioner = Partitioner(topic, first_keyless)
        self._queues: dict[int, PartitionQueue] = {}
        self._active: dict[int, PartitionQueue] = {}
        self._last_request_id = 0
        self.batches_ids = False
        self.configure(topic)

    @property
    def partitions(self) -> int:
        return self._partitioner.partitions

    def configure(self, topic: events_pb2.Topic) -> None:
        """Applies the topic's current settings. Buffered events keep their partition, where they may be stored."""
        self._partitioner.grow(topic.partitions)
        self.topic_id = topic.id
        self._event_bytes_max = topic.event_bytes_max
        self._deduplicates = topic.dedup_window_ms > 0

    def add(self, event: PendingEvent, now: float) -> bool:
        """Buffers an event. Returns whether that can change the result of `take_ready`."""
        size = len(event.encoded)
        if size > self._event_bytes_max:
            limit = self._event_bytes_max
            message = f"the event has {size} bytes, but the topic allows {limit}: raise its event_bytes_max"
            self._fail([event], WeftError(ErrorCode.TOO_LARGE, message, Retry.NEVER, "event_bytes_max", limit))
            return False

        identity = event.identity if self._deduplicates else b""
        partition = self._partitioner.partition(event.key or identity)
        queue = self._active.get(partition) or self._activate(partition, now)
        self.buffered_bytes += event.cost

        is_alone = (bool(identity) and not self.batches_ids) or event.condition is not None
        if queue.unnumbered:
            batch = queue.unnumbered[-1]
            fits = batch.size + size <= BATCH_BYTES and len(batch.events) < BATCH_EVENTS_MAX
            if fits and not (is_alone or batch.is_full) and batch.events[0].deliver_at_ms == event.deliver_at_ms:
                batch.events.append(event)
                batch.size += size
                return False
            batch.is_full = True

        batch = Batch(partition, now)
        batch.events.append(event)
        batch.size = size
        batch.is_full = is_alone or size >= BATCH_BYTES
        queue.unnumbered.append(batch)
        return True

    def _activate(self, partition: int, now: float) -> PartitionQueue:
        queue = self._queues.get(partition) or PartitionQueue(now)
        queue.progress_at = now
        self._queues[partition] = self._active[partition] = queue
        return queue

    def take_ready(self, now: float) -> tuple[list[tuple[int, Batch]], float]:
        """Returns the batches to send with their request IDs, and the time at which more become ready."""
        ready: list[tuple[int, Batch]] = []
        wake_at = math.inf
        if self.failure:
            return ready, wake_at

        for queue in self._active.values():
            is_idle = queue.in_flight == 0
            if queue.retry_at is not None:
                if not is_idle:
                    continue
                if now < queue.retry_at:
                    wake_at = min(wake_at, queue.retry_at)
                    continue
                queue.retry_at = None
                ready += [self._send(queue, batch) for batch in queue.window if not batch.is_resolved]

            while queue.unnumbered and len(queue.window) < WINDOW_BATCHES_MAX:
                batch = queue.unnumbered[0]
                due_at = batch.created_at + self._linger
                if not (is_idle or batch.is_full or now >= due_at):
                    wake_at = min(wake_at, due_at)
                    break
                batch.first_sent_at = now
                batch.first_sequence = queue.next_sequence
                queue.next_sequence += len(batch.events)
                queue.window.append(queue.unnumbered.popleft())
                ready.append(self._send(queue, batch))
        return ready, wake_at

    def _send(self, queue: PartitionQueue, batch: Batch) -> tuple[int, Batch]:
        self._last_request_id += 1
        self.in_flight[self._last_request_id] = batch
        queue.in_flight += 1
        batch.was_sent_behind_another = batch is not queue.window[0]
        return self._last_request_id, batch

    def on_answer(self, answer: events_pb2.PublishAnswer, now: float) -> WeftError | None:
        """Applies the response to a batch, and returns its error. An error that ends the session sets `failure`."""
        batch = self.in_flight.pop(answer.request_id, None)
        if batch is None:
            return None
        queue = self._queues[batch.partition]
        queue.in_flight -= 1
        if not answer.HasField("error"):
            self._complete(queue, batch, answer, now)
            return None

        error = from_proto(answer.error)
        is_gap = error.code is ErrorCode.SEQUENCE_GAP
        batch.may_be_stored |= error.retry is Retry.IF_IDEMPOTENT
        if not (batch.was_sent_behind_another if is_gap else error.retry is not Retry.NEVER):
            self.failure = self.failure or error
            return error

        if queue.retry_at is None:
            queue.failures += 1
        queue.retry_at = max(queue.retry_at or 0.0, now + backoff(queue.failures, error))
        if not is_gap:
            self.last_error = error
        return error

    def _complete(self, queue: PartitionQueue, batch: Batch, answer: events_pb2.PublishAnswer, now: float) -> None:
        stored = batch.events
        if answer.rejected:
            rejected = {entry.index: entry.error for entry in answer.rejected}
            stored = []
            for index, event in enumerate(batch.events):
                if index in rejected:
                    self._fail([event], from_proto(rejected[index]))
                else:
                    stored.append(event)
        if self._metrics:
            self._metrics.on_sent(self._topic_name, len(stored))
            self._metrics.on_batch_end(self._topic_name, now - (batch.first_sent_at or now))
        for event, receipt in zip(stored, split_receipt(answer.receipt, len(stored)), strict=True):
            event.release()
            if not event.future.done():
                event.future.set_result(receipt)

        self.buffered_bytes -= sum(event.cost for event in batch.events)
        self.last_error = None
        batch.events = []
        batch.is_resolved = True
        queue.failures = 0
        queue.progress_at = now
        while queue.window and queue.window[0].is_resolved:
            queue.window.popleft()
        if not queue.window and not queue.unnumbered:
            queue.retry_at = None
            del self._active[batch.partition]

    def on_stream_lost(self, *, may_be_stored: bool = True) -> None:
        for batch in self.in_flight.values():
            batch.may_be_stored |= may_be_stored
            queue = self._queues[batch.partition]
            queue.in_flight = 0
            queue.retry_at = queue.retry_at or 0.0
        self.in_flight.clear()

    def stalled_since(self) -> float:
        """Returns the time since which a partition with buffered events has had no receipt."""
        return min((queue.progress_at for queue in self._active.values()), default=math.inf)

    def withdraw(self, owner: EventOwner, error: WeftError) -> None:
        """Fails one producer's events. Those that have sequence numbers are still sent, because others follow them."""
        message = f"the event may or may not be stored: {error.message}"
        uncertain = WeftError(ErrorCode.OUTCOME_UNKNOWN, message, Retry.IF_IDEMPOTENT)
        for partition, queue in list(self._active.items()):
            for event in [event for batch in queue.window for event in batch.events if event.owner is owner]:
                event.fail(uncertain)
            for batch in queue.unnumbered:
                withdrawn = [event for event in batch.events if event.owner is owner]
                batch.events = [event for event in batch.events if event.owner is not owner]
                batch.size -= sum(len(event.encoded) for event in withdrawn)
                self.buffered_bytes -= sum(event.cost for event in withdrawn)
                self._fail(withdrawn, error)
            queue.unnumbered = deque(batch for batch in queue.unnumbered if batch.events)
            if not queue.window and not queue.unnumbered:
                del self._active[partition]

    def fail_all(self, error: WeftError) -> None:
        """Fails all buffered events. The state is unusable afterwards."""
        self.on_stream_lost()
        message = f"the event may or may not be stored: {error.message}"
        if error.code is ErrorCode.UNKNOWN_TOPIC:
            uncertain = error
        elif error.code in ACCESS_ERRORS:
            uncertain = WeftError(error.code, message, Retry.IF_IDEMPOTENT)
        else:
            uncertain = WeftError(ErrorCode.OUTCOME_UNKNOWN, message, Retry.IF_IDEMPOTENT)

        for queue in self._active.values():
            for batch in (*queue.window, *queue.unnumbered):
                failure = uncertain if batch.may_be_stored else error
                self._fail(batch.events, failure)
                if self._metrics and batch.first_sent_at is not None and not batch.is_resolved:
                    self._metrics.on_batch_end(self._topic_name, time.monotonic() - batch.first_sent_at, failure)
        self._active.clear()
        self.buffered_bytes = 0

    def _fail(self, events: list[PendingEvent], error: WeftError) -> None:
        if self._metrics:
            self._metrics.on_sent(self._topic_name, len(events), error)
        for event in events:
            event.fail(error)
