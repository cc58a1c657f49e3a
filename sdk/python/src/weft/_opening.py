"""The result of calls that can be awaited or used in `async with`."""

from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any


class Opening[Resource: AbstractAsyncContextManager[Any]]:
    """A resource that is being opened. Await it, or use it in `async with` to close it afterwards."""

    def __init__(self, open_resource: Callable[[], Awaitable[Resource]]) -> None:
        self._open = open_resource

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._open().__await__()

    async def __aenter__(self) -> Resource:
        self._resource = await self._open()
        return self._resource

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._resource.__aexit__(error_type, error, traceback)
