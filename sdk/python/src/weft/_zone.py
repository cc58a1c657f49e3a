"""Decides when a client leaves its node for one in its own zone."""

import random

# Messages of the member stream, about 10 seconds, before a client first returns to its zone.
RETURN_MESSAGES = 20
# Each attempt interrupts the client's streams, and the advertised addresses may be unreachable.
BACKOFF_FACTOR = 8
# Bounds the delay that unreachable addresses add to a connection.
ADDRESSES_TRIED_MAX = 2


class ZonePreference:
    """The live nodes in a client's zone."""

    def __init__(self) -> None:
        self.addresses: list[str] = []
        self._messages_left = 0
        self._interval = RETURN_MESSAGES

    def first_choices(self) -> list[str]:
        return random.sample(self.addresses, min(len(self.addresses), ADDRESSES_TRIED_MAX))

    def should_leave(self, address: str) -> bool:
        """Counts a message from the node at `address`, and returns whether to leave that node."""
        if not self.addresses or address in self.addresses:
            self._messages_left = self._interval = RETURN_MESSAGES
            return False
        if self._messages_left > 0:
            self._messages_left -= 1
            return False
        self._interval *= BACKOFF_FACTOR
        self._messages_left = self._interval
        return True
