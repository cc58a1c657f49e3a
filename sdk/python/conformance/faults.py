"""Deliberately breaks the SDK, to show that the conformance suite notices. Selected by WEFT_SDK_FAULT."""

import asyncio
from collections.abc import Callable
from typing import Any

from weft._connection import Connection
from weft._consumer_state import ConsumerState
from weft._producer_session import ProducerSession


def _replace(owner: type, name: str, replacement: Callable[..., Any]) -> None:
    # After a rename in the SDK, the fault must fail and not silently do nothing.
    getattr(owner, name)
    setattr(owner, name, replacement)


def _resequence() -> None:
    """Opens a new producer session on every reconnect, so that a lost response causes duplicates."""
    use_stream = ProducerSession._use_stream

    async def use_stream_with_new_session(session: ProducerSession) -> None:
        if state := session._state:
            session._open.producer_id = 0
            for queue in state._queues.values():
                queue.next_sequence = 0
                for batch in queue.window:
                    batch.first_sequence = queue.next_sequence
                    queue.next_sequence += len(batch.events)
        await use_stream(session)

    _replace(ProducerSession, "_use_stream", use_stream_with_new_session)


def _no_watchdog() -> None:
    """Never notices a silent node."""
    _replace(Connection, "_watchdog", lambda *_: asyncio.sleep(0))


def _no_extend() -> None:
    """Never extends ack deadlines."""
    _replace(ConsumerState, "extend", lambda *_, **__: None)


FAULTS = {"resequence": _resequence, "no-watchdog": _no_watchdog, "no-extend": _no_extend}


def inject(name: str) -> None:
    if name not in FAULTS:
        raise SystemExit(f"WEFT_SDK_FAULT must be one of {', '.join(FAULTS)}, not {name!r}")
    FAULTS[name]()
