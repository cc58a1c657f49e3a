"""Timeouts of background tasks."""

import asyncio

import pytest

from weft._tasks import wait_to_receive, within


@pytest.mark.parametrize(
    "limited",
    [lambda it: within(60, "the operation", it), lambda it: wait_to_receive(60, it)],
)
async def test_a_cancellation_is_not_lost_when_the_operation_ends_at_the_same_time(limited):
    operation = asyncio.get_running_loop().create_future()
    task = asyncio.ensure_future(limited(operation))
    await asyncio.sleep(0)
    operation.set_result("done")
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_a_timeout_waits_for_the_operation_to_clean_up():
    steps = []

    async def operation():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            steps.append("cleaned up")

    with pytest.raises(TimeoutError):
        await wait_to_receive(0.01, operation())
    assert steps == ["cleaned up"]
