"""The error type, and its conversion from gRPC statuses and per-item errors."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, cast

import grpc

from .v1 import errors_pb2


class ErrorCode(StrEnum):
    """The reason for a failure. Members compare equal to their names. See docs/reference/errors.md."""

    INVALID_ARGUMENT = "INVALID_ARGUMENT"
    UNKNOWN_TOPIC = "UNKNOWN_TOPIC"
    UNKNOWN_GROUP = "UNKNOWN_GROUP"
    TOPIC_EXISTS = "TOPIC_EXISTS"
    UNKNOWN_PARTITION = "UNKNOWN_PARTITION"
    TOO_LARGE = "TOO_LARGE"
    SEQUENCE_GAP = "SEQUENCE_GAP"
    PRODUCER_FENCED = "PRODUCER_FENCED"
    OFFSET_TRIMMED = "OFFSET_TRIMMED"
    NOT_OWNER = "NOT_OWNER"
    NO_OWNER = "NO_OWNER"
    OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"
    OVERLOADED = "OVERLOADED"
    DISK_FULL = "DISK_FULL"
    STALE_EPOCH = "STALE_EPOCH"
    CORRUPT = "CORRUPT"
    NOT_READY = "NOT_READY"
    FEATURE_LEVEL = "FEATURE_LEVEL"
    NOT_FOUND = "NOT_FOUND"
    FAILED_PRECONDITION = "FAILED_PRECONDITION"
    DEADLINE = "DEADLINE"
    INTERNAL = "INTERNAL"
    UNKNOWN_SERVICE = "UNKNOWN_SERVICE"
    NO_INSTANCE = "NO_INSTANCE"
    UNREACHABLE = "UNREACHABLE"
    LOOP = "LOOP"
    NODE_REFUSED = "NODE_REFUSED"
    NO_RESPONDER = "NO_RESPONDER"
    SCHEMA_MISMATCH = "SCHEMA_MISMATCH"
    UNAUTHENTICATED = "UNAUTHENTICATED"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    CONDITION_FAILED = "CONDITION_FAILED"
    CALL_IN_PROGRESS = "CALL_IN_PROGRESS"
    IDEMPOTENCY_KEY_REUSED = "IDEMPOTENCY_KEY_REUSED"


class Retry(StrEnum):
    """Whether a failed operation may be retried."""

    NEVER = "NEVER"
    """The same request will fail again."""
    SAME = "SAME"
    """The request did not take effect, so a retry is safe."""
    IF_IDEMPOTENT = "IF_IDEMPOTENT"
    """The request may have taken effect."""


_PLAIN_STATUSES = {
    grpc.StatusCode.DEADLINE_EXCEEDED: (ErrorCode.DEADLINE, Retry.IF_IDEMPOTENT),
    grpc.StatusCode.FAILED_PRECONDITION: (ErrorCode.FAILED_PRECONDITION, Retry.NEVER),
    grpc.StatusCode.INVALID_ARGUMENT: (ErrorCode.INVALID_ARGUMENT, Retry.NEVER),
    grpc.StatusCode.NOT_FOUND: (ErrorCode.NOT_FOUND, Retry.NEVER),
    grpc.StatusCode.OUT_OF_RANGE: (ErrorCode.TOO_LARGE, Retry.NEVER),
    grpc.StatusCode.PERMISSION_DENIED: (ErrorCode.PERMISSION_DENIED, Retry.NEVER),
    grpc.StatusCode.UNAUTHENTICATED: (ErrorCode.UNAUTHENTICATED, Retry.NEVER),
    grpc.StatusCode.UNIMPLEMENTED: (ErrorCode.FEATURE_LEVEL, Retry.NEVER),
}

ACCESS_ERRORS = (ErrorCode.UNAUTHENTICATED, ErrorCode.PERMISSION_DENIED)


class WeftError(Exception):
    """An operation failed, after any retries that were safe.

    Attributes:
        code: The reason.
        message: A description for people.
        retry: Whether the application may retry the operation.
        limit: With TOO_LARGE and OVERLOADED, the name of the limit, if it has one.
        limit_max: The value of that limit.
        retry_after: Seconds until a retry can succeed, if known.
    """

    def __init__(
        self,
        code: ErrorCode,
        message: str,
        retry: Retry = Retry.NEVER,
        limit: str | None = None,
        limit_max: int | None = None,
        retry_after: float | None = None,
    ) -> None:
        # With all arguments in `args`, the error can be copied and pickled.
        super().__init__(code, message, retry, limit, limit_max, retry_after)
        self.code = code
        self.message = message
        self.retry = retry
        self.limit = limit
        self.limit_max = limit_max
        self.retry_after = retry_after

    def __str__(self) -> str:
        return f"{self.code}: {self.message}"

    @classmethod
    def from_rpc_error(cls, error: grpc.RpcError) -> WeftError:
        """Converts the error of a call that a generated stub made through `Client.channel`."""
        call = cast(Any, error)
        return cls(*from_status(call.code(), call.details(), dict(tuple(call.trailing_metadata() or ()))).args)


class RedirectError(WeftError):
    """A member stream was rejected because another cluster has taken over."""

    addresses: list[str]


class ProxyRejectionError(WeftError):
    """A proxy responded with HTTP status 400, as nginx does to every request after an expired client certificate."""


def from_status(status: grpc.StatusCode, details: str | None, trailers: Mapping[str, str]) -> WeftError:
    message = details or status.name
    if "weft-code" not in trailers:
        code, retry = _PLAIN_STATUSES.get(status, (ErrorCode.UNREACHABLE, Retry.IF_IDEMPOTENT))
        return WeftError(code, message, retry)
    if "weft-redirect" in trailers:
        redirect = RedirectError(ErrorCode.NOT_READY, message, Retry.SAME)
        redirect.addresses = trailers["weft-redirect"].split(",")
        return redirect

    def number(name: str) -> int:
        text = trailers.get(name, "")
        return int(text) if text.isdecimal() else 0

    return WeftError(
        ErrorCode.__members__.get(trailers["weft-code"], ErrorCode.INTERNAL),
        message,
        Retry.__members__.get(trailers.get("weft-retry", ""), Retry.NEVER),
        trailers.get("weft-limit"),
        number("weft-limit-max") or None,
        number("weft-retry-after-ms") / 1000 or None,
    )


_CODES = {errors_pb2.ErrorCode.Value(f"ERROR_CODE_{code}"): code for code in ErrorCode}
_RETRIES = {errors_pb2.Retry.Value(f"RETRY_{retry}"): retry for retry in Retry}


def from_proto(error: errors_pb2.Error) -> WeftError:
    return WeftError(
        _CODES.get(error.code, ErrorCode.INTERNAL),
        error.message,
        _RETRIES.get(error.retry, Retry.NEVER),
        error.limit or None,
        error.limit_max or None,
        error.retry_after_ms / 1000 or None,
    )


def invalid(message: str) -> WeftError:
    return WeftError(ErrorCode.INVALID_ARGUMENT, message)


def unreachable(message: str) -> WeftError:
    return WeftError(ErrorCode.UNREACHABLE, message, Retry.IF_IDEMPOTENT)


def timed_out(operation: str, timeout: float, retry: Retry = Retry.IF_IDEMPOTENT) -> WeftError:
    return WeftError(ErrorCode.DEADLINE, f"{operation} did not finish within {timeout:g} s", retry)


def closed(subject: str) -> WeftError:
    return WeftError(ErrorCode.FAILED_PRECONDITION, f"the {subject} is closed")
