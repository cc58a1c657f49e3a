"""The limits and reports of handlers that exceed their timeout."""

import asyncio
import sys
import traceback

from ._delivery import Delivery, Frames, describe_position, with_location
from ._tasks import log

# How long a handler that has timed out may take to return, before another takes its place.
CANCELLATION_GRACE_S = 1.0
# How many more handlers than the concurrency may hang, before the consumer fails.
EXTRA_HUNG_MAX = 16


def check_interval(timeout: float) -> float:
    return min(max(timeout / 10, 0.01), 1.0)


def report_timeout(delivery: Delivery, timeout: float) -> str:
    """Logs that a delivery has been held for too long, and returns the reason for its nack."""
    problem = f"the handler timed out after {timeout:g} s"
    frames = _stack_of(delivery)
    # One stack is enough for a batch.
    is_first = not delivery._handler_call or delivery is delivery._handler_call[1][0]
    log.warning("%s on %s%s", problem, describe_position(delivery), _format(frames) if is_first else "")
    return with_location(problem, frames)


def report_hung(delivery: Delivery) -> None:
    stack = _format(_stack_of(delivery))
    log.warning("the handler of %s has not returned, so another takes its place%s", describe_position(delivery), stack)


def nack_hung_redelivery(delivery: Delivery) -> None:
    reason = "an earlier attempt is still running"
    log.warning("nacking %s: %s", describe_position(delivery), reason)
    delivery.nack(reason=reason)


def _stack_of(delivery: Delivery) -> Frames:
    """Returns the frames of a delivery's handler, outermost first. Under gevent, they are unknown."""
    if delivery._thread_id is not None:
        innermost = sys._current_frames().get(delivery._thread_id)
        return list(traceback.walk_stack(innermost))[::-1] if innermost else []
    if delivery._handler_call and (graph := asyncio.capture_call_graph(delivery._handler_call[0])):
        return [(entry.frame, entry.frame.f_lineno) for entry in reversed(graph.call_stack)]
    return []


def _format(frames: Frames) -> str:
    lines = traceback.StackSummary.extract(frames).format()
    return "\nStack (most recent call last):\n" + "".join(lines).rstrip() if lines else ""
