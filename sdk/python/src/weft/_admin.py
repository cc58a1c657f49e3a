"""Creating and describing topics and consumer groups."""

from datetime import datetime
from typing import Literal

from ._arguments import choose, in_range, to_millis
from ._connection import Connection
from ._consumer import START_POSITIONS
from ._errors import ErrorCode, WeftError
from .v1 import events_pb2

_PARTITIONERS = {"weft": events_pb2.PARTITIONER_WEFT, "murmur2": events_pb2.PARTITIONER_MURMUR2}
_LIMITS = ("max_concurrent", "rate_limit", "rate_period_ms", "fair_header", "keep_results_ms")


def _ignored_limits(topic: str, declared: events_pb2.GroupSettings, group: events_pb2.Group) -> list[str]:
    """Returns a warning for each declared limit that the group lacks, because it already existed."""
    return [
        f"group {group.name} of topic {topic} has {field.name} {getattr(group.settings, field.name)!r}, not the "
        f"declared {value!r}; change it with configure_group"
        for field, value in declared.ListFields()
        if field.name in _LIMITS and getattr(group.settings, field.name) != value
    ]


class TopicAdmin:
    """The part of `Client` that manages topics and groups. For the rest, use `weft.v1` with `Client.channel`.

    Each method is retried for `timeout` seconds, which defaults to the client's timeout.
    """

    _connection: Connection

    @property
    def namespace(self) -> str:
        """The configured namespace, or "default". Through an agent, a client without one uses the agent's."""
        return self._connection.config.namespace or "default"

    async def create_topic(
        self,
        topic: str,
        *,
        partitions: int = 8,
        compacted: bool = False,
        retention: float = 0,
        retention_bytes: int = 0,
        retention_acked: bool = False,
        event_bytes_max: int = 1 << 20,
        dedup_window: float | None = None,
        partitioner: Literal["weft", "murmur2"] = "murmur2",
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> events_pb2.Topic:
        """Creates a topic.

        Args:
            partitions: From 1 to 1,024. `set_partitions` adds more.
            compacted: Keeps only the newest event of each key, as `key_value` requires.
            retention: Seconds after which events are deleted; 0 keeps them.
            retention_bytes: The size of a partition above which its oldest events are deleted; 0 for no limit.
            retention_acked: Deletes events once all of the topic's groups have handled them.
            event_bytes_max: The maximum size of an encoded event, at most 8 MiB.
            dedup_window: Seconds for which an event with the same `source` and `id` is not stored again. The
                default is 120, and 0 disables deduplication.
            partitioner: "murmur2" places keys as Kafka's Java client does.
            exist_ok: Returns an existing topic unchanged, instead of raising TOPIC_EXISTS.
        """
        request = events_pb2.CreateTopicRequest(
            name=topic,
            namespace=self._connection.config.namespace,
            partitions=in_range("partitions", partitions, 1, 1024),
            event_bytes_max=in_range("event_bytes_max", event_bytes_max),
            dedup_window_ms=None if dedup_window is None else to_millis("dedup_window", dedup_window),
            partitioner=choose("partitioner", partitioner, _PARTITIONERS),
        )
        if compacted or retention or retention_bytes or retention_acked:
            request.retention.acked = retention_acked
            request.retention.compacted = compacted
            request.retention.age_ms = to_millis("retention", retention, 315_360_000_000)
            request.retention.partition_bytes = in_range("retention_bytes", retention_bytes, 0, 2**63)
        try:
            return await self._connection.call(
                "Topics/CreateTopic", request, events_pb2.Topic, idempotent=exist_ok, timeout=timeout
            )
        except WeftError as error:
            if not (exist_ok and error.code is ErrorCode.TOPIC_EXISTS):
                raise
        return (await self.describe_topic(topic, timeout=timeout)).topic

    async def describe_topic(self, topic: str, *, timeout: float | None = None) -> events_pb2.TopicDescription:
        """Returns a topic with its partitions, groups and observers. Raises UNKNOWN_TOPIC if it does not exist."""
        request = events_pb2.DescribeTopicRequest(name=topic, namespace=self._connection.config.namespace)
        return await self._connection.call(
            "Topics/DescribeTopic", request, events_pb2.TopicDescription, timeout=timeout
        )

    async def set_partitions(self, topic: str, count: int, *, timeout: float | None = None) -> events_pb2.Topic:
        """Adds partitions until the topic has `count`. Most keys move, so their new events can overtake older ones.

        Raises FAILED_PRECONDITION if the topic is compacted or stores files.
        """
        request = events_pb2.ConfigureTopicRequest(
            name=topic, namespace=self._connection.config.namespace, partitions=in_range("count", count, 1, 1024)
        )
        return await self._connection.call("Topics/ConfigureTopic", request, events_pb2.Topic, timeout=timeout)

    async def truncate_topic(
        self,
        topic: str,
        before: Literal["now"] | int | datetime,
        *,
        partition: int | None = None,
        timeout: float | None = None,
    ) -> dict[int, int]:
        """Deletes all events, or those before an offset or a time. Returns each partition's first retained offset.

        An offset requires `partition`, unless the topic has only one.
        """
        request = events_pb2.TruncateTopicRequest(name=topic, namespace=self._connection.config.namespace)
        if partition is not None:
            request.partition = in_range("partition", partition)
        if isinstance(before, datetime):
            request.before = events_pb2.START_AT_TIME
            request.time_ms = int(before.timestamp() * 1000)
        elif isinstance(before, int):
            request.before = events_pb2.START_AT_OFFSET
            request.offset = in_range("before", before, 0, 2**64 - 1)
        else:
            request.before = choose("before", before, {"now": events_pb2.START_AT_NOW})
        # Repeating "now" could delete events that were published in between.
        response = await self._connection.call(
            "Topics/TruncateTopic",
            request,
            events_pb2.TruncateTopicResponse,
            idempotent=before != "now",
            timeout=timeout,
        )
        return {each.partition: each.start_offset for each in response.partitions}

    async def delete_topic(self, topic: str, *, timeout: float | None = None) -> None:
        """Deletes a topic and its events."""
        request = events_pb2.DeleteTopicRequest(name=topic, namespace=self._connection.config.namespace)
        await self._connection.call(
            "Topics/DeleteTopic", request, events_pb2.DeleteTopicResponse, idempotent=False, timeout=timeout
        )

    async def create_group(
        self,
        topic: str,
        group: str,
        *,
        start: Literal["earliest", "now"] = "earliest",
        ack_deadline: float = 30,
        max_deliveries: int = 0,
        backoff: float | None = None,
        backoff_max: float | None = None,
        max_concurrent: int | None = None,
        rate_limit: int | None = None,
        rate_period: float | None = None,
        fair_header: str | None = None,
        keep_results: float | None = None,
        filter: str = "",
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> events_pb2.Group:
        """Creates a consumer group. The first consumer of a group also creates it, with default settings.

        Args:
            start: The initial position.
            ack_deadline: Seconds after which an event is redelivered if its consumer stops extending the deadline.
            max_deliveries: The number of failed deliveries after which an event is dead-lettered; 0 for no limit.
            backoff: Seconds until a nacked event is redelivered, which double with each failure. Defaults to 0.1.
            backoff_max: The limit of that delay in seconds, at least `backoff`. Defaults to 30.
            max_concurrent: The maximum number of unacked events of the whole group; 0 for no limit.
            rate_limit: The maximum number of deliveries of the whole group per `rate_period`; 0 for no limit.
            rate_period: From 1 to 86,400 seconds. Defaults to 1.
            fair_header: The name of a header, such as "tenant", whose values take turns.
            keep_results: Seconds for which `JobHandle` returns the results of acks; 0 keeps none.
            filter: Skips events that do not match, for example `type = order.placed`.
            exist_ok: Returns an existing group unchanged, instead of raising FAILED_PRECONDITION.
        """
        request = events_pb2.CreateGroupRequest(
            topic=topic,
            namespace=self._connection.config.namespace,
            group=group,
            start=choose("start", start, START_POSITIONS),
            settings=events_pb2.GroupSettings(
                ack_deadline_ms=to_millis("ack_deadline", ack_deadline),
                max_deliveries=in_range("max_deliveries", max_deliveries),
                backoff_first_ms=None if backoff is None else to_millis("backoff", backoff),
                backoff_max_ms=None if backoff_max is None else to_millis("backoff_max", backoff_max),
                max_concurrent=None if max_concurrent is None else in_range("max_concurrent", max_concurrent),
                rate_limit=None if rate_limit is None else in_range("rate_limit", rate_limit),
                rate_period_ms=None if rate_period is None else to_millis("rate_period", rate_period),
                fair_header=fair_header,
                keep_results_ms=None if keep_results is None else to_millis("keep_results", keep_results),
                filter=filter or None,
            ),
        )
        try:
            created = await self._connection.call(
                "Topics/CreateGroup", request, events_pb2.Group, idempotent=exist_ok, timeout=timeout
            )
        except WeftError as error:
            if not (exist_ok and error.code is ErrorCode.FAILED_PRECONDITION):
                raise
            created = (await self.describe_group(topic, group, timeout=timeout)).group
        self._connection.log_warnings(_ignored_limits(topic, request.settings, created))
        return created

    async def configure_group(
        self,
        topic: str,
        group: str,
        *,
        ack_deadline: float | None = None,
        max_deliveries: int | None = None,
        backoff: float | None = None,
        backoff_max: float | None = None,
        max_concurrent: int | None = None,
        rate_limit: int | None = None,
        rate_period: float | None = None,
        fair_header: str | None = None,
        keep_results: float | None = None,
        filter: str | None = None,
        paused: bool | None = None,
        timeout: float | None = None,
    ) -> events_pb2.Group:
        """Changes the given settings of a group. See `create_group`. Raises UNKNOWN_GROUP if it does not exist."""
        settings = events_pb2.GroupSettings(
            ack_deadline_ms=None if ack_deadline is None else to_millis("ack_deadline", ack_deadline),
            max_deliveries=None if max_deliveries is None else in_range("max_deliveries", max_deliveries),
            backoff_first_ms=None if backoff is None else to_millis("backoff", backoff),
            backoff_max_ms=None if backoff_max is None else to_millis("backoff_max", backoff_max),
            max_concurrent=None if max_concurrent is None else in_range("max_concurrent", max_concurrent),
            rate_limit=None if rate_limit is None else in_range("rate_limit", rate_limit),
            rate_period_ms=None if rate_period is None else to_millis("rate_period", rate_period),
            fair_header=fair_header,
            keep_results_ms=None if keep_results is None else to_millis("keep_results", keep_results),
            filter=filter,
            paused=paused,
        )
        request = events_pb2.ConfigureGroupRequest(
            topic=topic, namespace=self._connection.config.namespace, group=group, settings=settings
        )
        return await self._connection.call("Topics/ConfigureGroup", request, events_pb2.Group, timeout=timeout)

    async def describe_group(
        self, topic: str, group: str, *, timeout: float | None = None
    ) -> events_pb2.GroupDescription:
        """Returns a group with its progress and members. Raises UNKNOWN_GROUP if it does not exist."""
        request = events_pb2.DescribeGroupRequest(topic=topic, namespace=self._connection.config.namespace, group=group)
        return await self._connection.call(
            "Topics/DescribeGroup", request, events_pb2.GroupDescription, timeout=timeout
        )

    async def delete_group(self, topic: str, group: str, *, timeout: float | None = None) -> None:
        """Deletes a group and its progress."""
        request = events_pb2.DeleteGroupRequest(topic=topic, namespace=self._connection.config.namespace, group=group)
        await self._connection.call(
            "Topics/DeleteGroup", request, events_pb2.DeleteGroupResponse, idempotent=False, timeout=timeout
        )
