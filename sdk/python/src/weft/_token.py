"""The token of each call, which follows changes of the token file."""

import re
import time
from collections.abc import Callable

from ._errors import ErrorCode, Retry, WeftError, invalid
from ._tasks import log

REREAD_INTERVAL_S = 1.0

Metadata = tuple[tuple[str, str], ...]


class TokenSource:
    """Provides `token`, or else the content of the file that `read_file` reads, or else no token."""

    def __init__(self, token: str | None, read_file: Callable[[], str] | None) -> None:
        self._read_file = None if token else read_file
        self.has_file = self._read_file is not None
        self._read_at = time.monotonic()
        self._metadata: Metadata = ()
        if token:
            self._metadata = _parse(token)
        elif read_file:
            self._metadata = _parse(read_file())

    def metadata(self, max_age: float = REREAD_INTERVAL_S) -> Metadata:
        """Returns the metadata for a new call, with the content that the file had at most `max_age` seconds ago."""
        if self._read_file and time.monotonic() - self._read_at >= max_age:
            self._read_at = time.monotonic()
            try:
                self._metadata = _parse(self._read_file())
            except WeftError as error:
                log.debug("keeping the previous token: %s", error)
        return self._metadata

    def is_replaced(self, sent: Metadata) -> bool:
        return self.metadata(max_age=0) != sent

    def classify(self, error: WeftError, sent: Metadata) -> WeftError:
        """Makes the rejection of the token `sent` retryable if the file has been rotated."""
        if error.code is ErrorCode.UNAUTHENTICATED and self.is_replaced(sent):
            # A node also terminates calls in progress when their token expires, so the call may have taken effect.
            return WeftError(error.code, error.message, Retry.IF_IDEMPOTENT)
        return error


def _parse(token: str) -> Metadata:
    if not re.fullmatch(r"(weft_|eyJ)[!-~]*", token.strip()):
        raise invalid("the token is invalid: Weft tokens begin with weft_, JSON Web Tokens with eyJ")
    return (("weft-token", token.strip()),)
