"""The state, result and cancellation of a job."""

import math
import time

from ._arguments import check_timeout
from ._calls import POLL_S_MAX
from ._connection import Connection
from .v1 import events_pb2


class JobHandle:
    """Names a job: one event in one consumer group. Created by `Client.job` and `Client.job_with_id`.

    Its methods raise NOT_FOUND if the event is unknown. A job's `state` is a `JOB_STATE_` constant of
    `weft.v1.events_pb2`, and it has a `result` if its group has `keep_results`.
    """

    def __init__(self, connection: Connection, request: events_pb2.JobRequest) -> None:
        self._connection = connection
        self._request = request

    async def describe(self, *, timeout: float | None = None) -> events_pb2.Job:
        """Returns the job in its current state."""
        return await self._connection.call("Topics/DescribeJob", self._request, events_pb2.Job, timeout=timeout)

    async def wait(self, timeout: float | None = None) -> events_pb2.Job:
        """Returns the job once it has ended, or in its current state after `timeout` seconds."""
        check_timeout(timeout)
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        request = events_pb2.JobRequest()
        request.CopyFrom(self._request)
        while True:
            poll = min(max(deadline - time.monotonic(), 0.0), POLL_S_MAX)
            request.wait_ms = math.ceil(poll * 1000)
            limit = poll + self._connection.config.timeout
            job = await self._connection.call("Topics/DescribeJob", request, events_pb2.Job, timeout=limit)
            if job.state >= events_pb2.JOB_STATE_DONE or time.monotonic() >= deadline:
                return job

    async def cancel(self, *, timeout: float | None = None) -> events_pb2.Job:
        """Cancels the job unless it has ended, and returns it. Its running delivery becomes stale.

        A delayed event is cancelled for all groups.
        """
        return await self._connection.call("Topics/CancelJob", self._request, events_pb2.Job, timeout=timeout)
