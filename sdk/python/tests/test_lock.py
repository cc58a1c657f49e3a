import asyncio
from types import SimpleNamespace

from weft import ErrorCode, KeyValueStore, Retry, WeftError
from weft._events import TOMBSTONE, build
from weft.v1 import events_pb2


class MemoryStore(KeyValueStore):
    """One key in memory. `after_write` runs between storing a write and returning its receipt."""

    def __init__(self):
        connection = SimpleNamespace(config=SimpleNamespace(timeout=60))
        super().__init__(SimpleNamespace(_connection=connection, _locks=set()), "locks")
        self.log = []
        self.after_write = None

    async def _look_up(self, key, timeout=None, wait_ms=0):
        response = events_pb2.GetKeyResponse()
        if self.log and self.log[-1].type != TOMBSTONE:
            response.latest.CopyFrom(events_pb2.StoredEvent(offset=len(self.log) - 1, event=self.log[-1]))
        return response

    async def _write(self, key, value, attributes, condition, timeout):
        has_value = (await self._look_up(key)).HasField("latest")
        if condition and (has_value if condition.absent else condition.offset != len(self.log) - 1):
            raise WeftError(ErrorCode.CONDITION_FAILED, "the key has changed")
        self.log.append(build(value, attributes))
        action, self.after_write = self.after_write, None
        if action:
            await action()
        return len(self.log) - 1


async def test_recognizes_its_own_writes_without_their_receipts():
    async def lose_receipt():
        raise WeftError(ErrorCode.OUTCOME_UNKNOWN, "lost", Retry.IF_IDEMPOTENT)

    store = MemoryStore()
    store.after_write = lose_receipt
    async with store.lock("leader", ttl=600.5) as lock:
        assert (lock.token, lock.is_held, store.log[-1].ttl_s) == (1, True, 601)
        store.log.append(store.log[-1])
    assert (lock.is_held, store.log[-1].type) == (False, TOMBSTONE)


async def test_releasing_keeps_the_value_of_another_holder():
    store = MemoryStore()
    async with store.lock("leader", ttl=600):
        await store.put("leader", "other")
    assert store.log[-1].data == b"other"
    assert await store.try_lock("leader") is None


async def test_a_cancelled_acquisition_is_not_renewed():
    store = MemoryStore()
    store.after_write = asyncio.Event().wait
    acquiring = asyncio.ensure_future(store.lock("leader"))
    while not store.log:
        await asyncio.sleep(0)
    acquiring.cancel()
    await asyncio.wait([acquiring])
    assert not [task for task in asyncio.all_tasks() if task.get_coro().__qualname__ == "Lock._renew"]
