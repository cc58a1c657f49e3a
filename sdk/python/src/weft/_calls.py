"""Queued calls."""

import math
import time
import uuid
from collections.abc import Mapping

from google.protobuf.message import Message

from ._arguments import positive, to_bytes
from ._connection import Connection
from ._errors import timed_out
from .v1 import calls_pb2

POLL_S_MAX = 5.0

_UNFINISHED = (calls_pb2.CALL_STATE_QUEUED, calls_pb2.CALL_STATE_RUNNING)


class CallQueue:
    """Calls that Weft stores, and makes when an instance is available. The service needs an idempotency window.

    A call that has failed is returned with its `state` and `error`, and raises nothing.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def submit(
        self,
        service: str,
        method: str,
        request: Message | bytes | str = b"",
        *,
        idempotency_key: str = "",
        key: str = "",
        headers: Mapping[str, str] | None = None,
        path: str = "",
        timeout: float | None = None,
    ) -> calls_pb2.QueuedCall:
        """Stores a call once, also across a failover, and returns it with its `id`.

        Args:
            service: "shop.Cart", "thrift:Cart" or "http:shop".
            method: A gRPC or Thrift method such as "Add", or an HTTP method such as "POST".
            request: A protobuf message or an encoded body of at most 1 MiB.
            idempotency_key: Submitting the same key and request again returns the first call. Defaults to a random one.
            key: Calls with the same key run one at a time, in the order of their submission.
            headers: Headers or gRPC metadata for the instance.
            path: For an HTTP service, the path and query.
            timeout: Seconds for which submitting is retried.
        """
        message = calls_pb2.SubmitCallRequest(
            service=service,
            namespace=self._connection.config.namespace,
            method=method,
            path=path,
            headers=headers,
            body=request.SerializeToString() if isinstance(request, Message) else to_bytes("request", request),
            idempotency_key=idempotency_key or str(uuid.uuid4()),
            key=key,
        )
        return await self._call("SubmitCall", message, timeout)

    async def get(self, call_id: str, *, timeout: float | None = None) -> calls_pb2.QueuedCall:
        """Returns a call in its current state. Raises NOT_FOUND after its idempotency window."""
        return await self._call("GetCall", calls_pb2.GetCallRequest(id=call_id), timeout)

    async def wait(self, call_id: str, *, timeout: float | None = None) -> calls_pb2.QueuedCall:
        """Returns a call once it has ended. Raises DEADLINE after `timeout` seconds; the call then stays queued."""
        deadline = time.monotonic() + (math.inf if timeout is None else positive("timeout", timeout))
        while True:
            poll = min(max(deadline - time.monotonic(), 0.0), POLL_S_MAX)
            request = calls_pb2.GetCallRequest(id=call_id, wait_ms=math.ceil(poll * 1000))
            call = await self._call("GetCall", request, poll + self._connection.config.timeout)
            if call.state not in _UNFINISHED:
                return call
            if timeout is not None and time.monotonic() >= deadline:
                raise timed_out("the queued call", timeout)

    async def cancel(self, call_id: str, *, timeout: float | None = None) -> calls_pb2.QueuedCall:
        """Cancels a call, and returns it. Raises FAILED_PRECONDITION if it has started or expired."""
        return await self._call("CancelCall", calls_pb2.CancelCallRequest(id=call_id), timeout)

    async def _call(self, method: str, request: Message, timeout: float | None) -> calls_pb2.QueuedCall:
        return await self._connection.call(f"Calls/{method}", request, calls_pb2.QueuedCall, timeout=timeout)
