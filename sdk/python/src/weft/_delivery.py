"""An event that was delivered to a consumer, and its settlement."""

import asyncio
import os
import traceback
from collections.abc import Awaitable, Generator, Iterable
from types import FrameType
from typing import Any, NamedTuple

from . import _tracing
from ._arguments import to_bytes, to_millis
from ._errors import ErrorCode, Retry, WeftError, invalid
from ._events import StoredEvent
from ._outputs import Output, check_outputs
from ._tasks import resolve
from .v1 import events_pb2
lazy from ._consumer_state import ConsumerState

RESULT_BYTES_MAX = 4096
REASON_CHARACTERS_MAX = 1024

# Frames with their line numbers, outermost first.
Frames = list[tuple[FrameType, int]]

# This SDK and the standard library.
_LIBRARY_PREFIXES = (os.path.dirname(__file__) + os.sep, os.path.dirname(traceback.__file__) + os.sep, "<frozen ")


def check_result(result: bytes | str) -> bytes:
    encoded = to_bytes("result", result)
    if len(encoded) > RESULT_BYTES_MAX:
        message = f"the result has {len(encoded)} bytes, but at most {RESULT_BYTES_MAX} are allowed"
        raise WeftError(ErrorCode.TOO_LARGE, message, Retry.NEVER, None, RESULT_BYTES_MAX)
    return encoded


def already_settled() -> WeftError:
    return invalid("the delivery is already settled: pass all outputs and the result to its first ack")


def clean_reason(reason: object) -> str:
    return str(reason)[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()


def _is_library(path: str) -> bool:
    return path.startswith(_LIBRARY_PREFIXES) or not {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep))


def text_of(error: BaseException) -> str:
    """Returns the message of an application's exception, whose `__str__` can itself raise."""
    try:
        return str(error)
    except Exception as failure:  # noqa: BLE001
        return f"<str() raised {type(failure).__name__}>"


def describe_failure(error: BaseException) -> str:
    """Returns a reason such as `KeyError: 'card' (billing.py:12 in charge)`."""
    text = f"{type(error).__name__}: {text_of(error)}".removesuffix(": ")
    return with_location(text, list(traceback.walk_tb(error.__traceback__)))


def describe_position(delivery: Delivery) -> str:
    return f"{delivery.topic}/{delivery.partition}/{delivery.offset}"


def with_location(text: str, frames: Frames) -> str:
    """Appends the innermost location outside libraries: that of a database driver is the same for all queries."""
    in_application = [(frame, line) for frame, line in frames if not _is_library(frame.f_code.co_filename)]
    location = ""
    if frames:
        frame, line = (in_application or frames)[-1]
        location = f" ({os.path.basename(frame.f_code.co_filename)}:{line} in {frame.f_code.co_name})"
    # The node keeps 1,024 bytes, which must include the location.
    room = max(REASON_CHARACTERS_MAX - len(location.encode(errors="replace")), 0)
    return text.encode(errors="replace")[:room].decode(errors="ignore") + location


class Nack(NamedTuple):
    """The fields of a nack frame, except its ranges."""

    reason: str = ""
    delay_ms: int = 0
    park: bool = False
    release: bool = False
    postpone: bool = False


class Delivery(StoredEvent):
    """An event for a consumer to process. Its ack deadline is extended until it is settled.

    Only the first of `ack`, `nack`, `postpone` and `park` has an effect, and none has if the delivery is stale.

    Attributes:
        attempt: The delivery count, starting at 1.
        stale: Whether the delivery has become invalid, as by a node's crash, the timeout or the job's cancellation.
    """

    __slots__ = (
        "_confirmation",
        "_failed_at",
        "_generation",
        "_handler_call",
        "_is_answered",
        "_is_hung",
        "_is_replied",
        "_is_settled",
        "_received_at",
        "_result",
        "_started_at",
        "_state",
        "_thread_id",
        "attempt",
        "stale",
    )

    def __init__(
        self,
        proto: events_pb2.Event,
        state: ConsumerState,
        partition: int,
        offset: int,
        generation: tuple[int, int],
        attempt: int,
        now: float,
    ) -> None:
        self.proto = proto
        self.topic = state.topic
        self.partition = partition
        self.offset = offset
        self.attempt = attempt
        self.stale = False
        self._state = state
        # The epoch and the dispatch number.
        self._generation = generation
        self._received_at = now
        # When the application got the delivery.
        self._started_at: float | None = None
        self._is_settled = False
        # Whether the application has tried to settle the delivery, even while the delivery was stale.
        self._is_answered = False
        self._is_replied = False
        self._result = b""
        self._confirmation: Confirmation | None = None
        # The task that runs the delivery's handler, and all deliveries of that call.
        self._handler_call: tuple[asyncio.Task[None], list[Delivery]] | None = None
        # The thread that runs the handler, with the blocking API.
        self._thread_id: int | None = None
        # Whether another worker has taken the place of the delivery's handler.
        self._is_hung = False
        # When the delivery became stale in its handler, or that handler last caused the nack of a redelivery.
        self._failed_at = 0.0

    def ack(self, result: bytes | str = b"", *, publish: Output | Iterable[Output] = ()) -> Awaitable[None]:
        """Acks the event. `result`, at most 4 KiB, goes to publishers that wait with `ack="handled"`.

        The events in `publish`, at most 1,000 and 4 MiB, are published exactly once if this ack takes effect, and
        never otherwise. If the cluster rejects them, the event is nacked.

        Awaiting the return value is optional. It waits until the ack is committed, and raises WeftError if it is not.
        Raises INVALID_ARGUMENT at once if the delivery is already settled, and outputs or a result would be dropped.
        """
        outputs = check_outputs(publish) if publish else None
        if self._is_answered and (outputs or result):
            raise already_settled()
        if self._confirmation is None:
            self._result = check_result(result) if result else b""
            self._is_answered = True
            self._confirmation = Confirmation()
            if not self._state.ack(self, outputs):
                message = "the delivery is stale or already settled, so the ack has no effect"
                self._confirmation.complete(WeftError(ErrorCode.STALE_EPOCH, message))
        return self._confirmation

    def nack(self, delay: float = 0, reason: str = "") -> Awaitable[None]:
        """Has the event delivered again after `delay` seconds; 0 selects the group's backoff. Need not be awaited.

        Raises INVALID_ARGUMENT if `delay` exceeds 49 days (2**32 - 1 ms).
        """
        self._state.nack(self, Nack(clean_reason(reason), to_millis("delay", delay)))
        self._is_answered = True
        return NO_CONFIRMATION

    def postpone(self, delay: float) -> Awaitable[None]:
        """Has the event delivered again after `delay` seconds, without using an attempt. Need not be awaited.

        Raises INVALID_ARGUMENT if `delay` exceeds 49 days (2**32 - 1 ms).
        """
        self._state.nack(self, Nack(delay_ms=to_millis("delay", delay), postpone=True))
        self._is_answered = True
        return NO_CONFIRMATION

    def park(self, reason: str = "") -> Awaitable[None]:
        """Moves the event to the group's dead-letter topic. Need not be awaited."""
        self._state.nack(self, Nack(clean_reason(reason), park=True))
        self._is_answered = True
        return NO_CONFIRMATION

    def _is_traced(self) -> bool:
        return _tracing.uses_opentelemetry() or "traceparent" in self.proto.headers

    def _on_replied(self) -> None:
        self._is_replied = True

    def _confirm(self, error: WeftError | None) -> None:
        if self._confirmation:
            self._confirmation.complete(error)


class Confirmation:
    """The outcome of an ack. Unlike a future, it is cheap and silent if nobody awaits it."""

    __slots__ = ("_error", "_is_complete", "_waiter")

    def __init__(self) -> None:
        self._is_complete = False
        self._error: WeftError | None = None
        self._waiter: asyncio.Future[None] | None = None

    def complete(self, error: WeftError | None) -> None:
        self._is_complete = True
        self._error = error
        if self._waiter:
            resolve(self._waiter)

    def __await__(self) -> Generator[Any]:
        if not self._is_complete:
            self._waiter = self._waiter or asyncio.get_running_loop().create_future()
            yield from asyncio.shield(self._waiter).__await__()
        if self._error:
            raise self._error


NO_CONFIRMATION = Confirmation()
NO_CONFIRMATION.complete(None)
