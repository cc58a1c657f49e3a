"""How many deliveries a consumer requests beyond those that the application has. Does no I/O."""

from collections.abc import Sequence

# The work that a consumer fetches ahead of its handlers.
HORIZON_S = 0.1
# How long an idle handler is reserved for the preferred topics.
TURN_S = 0.1


class Prefetch:
    """Grows while the application can work off the prefetched deliveries within `HORIZON_S`, and halves otherwise."""

    def __init__(self, limit: int, priorities: Sequence[str] = ()) -> None:
        # The rank of each topic, if the consumer prefers some.
        self.ranks = {topic: rank for rank, topic in enumerate(priorities)}
        self.limit = limit
        self.ahead = 0
        self._mean_seconds = 0.0
        self.turn_ends_at: float | None = None
        # Only these topics are asked, or else the one that answers fastest would get every idle handler. They are those
        # of high priority, or without priorities, those whose deliveries were released.
        self.preferred: set[str] = set()

    def on_arrived(self, topic: str) -> None:
        """With priorities, stops asking for the topics after this one."""
        if self.ranks and self.is_asked(topic):
            last = self.ranks[topic]
            self.preferred = {each for each, rank in self.ranks.items() if rank <= last}

    def on_started(self, topic: str) -> None:
        if not self.ranks:
            self.preferred.discard(topic)

    def is_asked(self, topic: str) -> bool:
        return not self.preferred or topic in self.preferred

    def on_finished(self, count: int, seconds: float, concurrency: int) -> None:
        """Records that one of `concurrency` handlers took `seconds` for `count` deliveries."""
        # A mean over the prefetched deliveries keeps a short stall of the process from shrinking a large window.
        self._mean_seconds += (seconds - self._mean_seconds) * (count / (self.ahead + count))
        if (self.ahead + count) * self._mean_seconds > HORIZON_S * concurrency * count:
            self.ahead //= 2
        elif self.ahead < self.limit:
            self.ahead += count

    def on_overdue(self, topics: set[str], free: int) -> None:
        """Records that deliveries were released because they waited too long."""
        if not self.ranks:
            self.preferred.update(topics)
        if not free and any(map(self.is_asked, topics)):
            self.ahead = 0

    def spare(self, topic: str, free: int, now: float) -> int:
        """Returns how many unstarted deliveries of a topic to request, if the application can start `free` now."""
        if not (free and self.preferred):
            self.turn_ends_at = None
        elif self.turn_ends_at is None:
            self.turn_ends_at = now + TURN_S
        elif self.turn_ends_at <= now:
            self.turn_ends_at = None
            self.preferred.clear()
        return free + self.ahead if self.is_asked(topic) else 0
