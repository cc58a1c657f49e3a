"""Validation of the arguments of public functions."""

import math
from collections.abc import Iterable, Mapping
from numbers import Real

from ._errors import invalid

UINT32_MAX = 2**32 - 1


def check_options(options: Mapping[str, object], declared: type) -> None:
    """Rejects keyword arguments that the TypedDict `declared` does not have."""
    for name in options:
        if name not in declared.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}; use one of: {', '.join(declared.__annotations__)}")


def to_bytes(name: str, value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"{name} must be bytes or str, not {type(value).__name__}; encode it first")


def to_list(names: str | Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def check_seconds(name: str, seconds: object) -> None:
    if not isinstance(seconds, (float, int, Real)):
        raise TypeError(f"{name} must be a number of seconds, not {type(seconds).__name__}")


def to_millis(name: str, seconds: float, millis_max: int = UINT32_MAX) -> int:
    """Converts a duration. A positive one never becomes 0, which would select a default."""
    check_seconds(name, seconds)
    if not 0 <= seconds <= millis_max / 1000:
        raise invalid(f"{name} must be from 0 to {millis_max // 1000} seconds, not {seconds}")
    return max(round(seconds * 1000), 1) if seconds else 0


def in_range(name: str, value: int, low: int = 0, high: int = UINT32_MAX) -> int:
    if not low <= value <= high:
        raise invalid(f"{name} must be from {low} to {high}, not {value}")
    return value


def positive(name: str, seconds: float) -> float:
    check_seconds(name, seconds)
    if not 0 < seconds < math.inf:
        raise invalid(f"{name} must be a positive number of seconds, not {seconds}")
    return seconds


def check_timeout(timeout: float | None) -> None:
    if timeout is not None:
        to_millis("timeout", timeout)


def choose[T](name: str, value: str, choices: Mapping[str, T]) -> T:
    if value not in choices:
        raise invalid(f"{name} must be one of {', '.join(map(repr, choices))}, not {value!r}")
    return choices[value]
