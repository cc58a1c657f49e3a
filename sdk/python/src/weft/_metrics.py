"""Client metrics, named as in OpenTelemetry's conventions for messaging."""

import sys
from typing import Any

from ._errors import WeftError

DURATION_BOUNDS_S = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0]

_SYSTEM = {"messaging.system": "weft"}


def _attributes(topic: str, group: str = "", error: BaseException | None = None) -> dict[str, str]:
    attributes = {**_SYSTEM, "messaging.destination.name": topic}
    if group:
        attributes["messaging.consumer.group.name"] = group
    if error is not None:
        attributes["error.type"] = error.code.name if isinstance(error, WeftError) else type(error).__qualname__
    return attributes


def _histogram(meter: Any, name: str, description: str) -> Any:
    try:
        return meter.create_histogram(name, "s", description, explicit_bucket_boundaries_advisory=DURATION_BOUNDS_S)
    except TypeError:
        # OpenTelemetry before 1.30 takes no bounds.
        return meter.create_histogram(name, "s", description)


class ClientMetrics:
    @classmethod
    def create(cls) -> ClientMetrics | None:
        """Returns None unless the application has imported OpenTelemetry's metrics."""
        api = sys.modules.get("opentelemetry.metrics")
        return cls(api.get_meter("weft")) if api else None

    def __init__(self, meter: Any) -> None:
        self._sent = meter.create_counter(
            "messaging.client.sent.messages", "{message}", "Events whose publish has completed or failed"
        )
        self._consumed = meter.create_counter(
            "messaging.client.consumed.messages", "{message}", "Events passed to the application"
        )
        self._send_duration = _histogram(
            meter, "messaging.client.operation.duration", "Time from sending a batch to its result"
        )
        self._process_duration = _histogram(meter, "messaging.process.duration", "Duration of handler calls")
        self._connections = meter.create_up_down_counter(
            "weft.client.connections", "{connection}", "Clients that are connected to a node"
        )
        self._reconnections = meter.create_counter(
            "weft.client.reconnections", "{connection}", "Connections that replaced a lost one"
        )

    def on_sent(self, topic: str, count: int, error: WeftError | None = None) -> None:
        if count:
            self._sent.add(count, _attributes(topic, error=error))

    def on_batch_end(self, topic: str, seconds: float, error: WeftError | None = None) -> None:
        self._send_duration.record(seconds, {**_attributes(topic, error=error), "messaging.operation.name": "send"})

    def on_consumed(self, topic: str, group: str = "") -> None:
        self._consumed.add(1, _attributes(topic, group))

    def on_processed(self, topic: str, group: str, seconds: float, error: BaseException | None) -> None:
        self._process_duration.record(seconds, _attributes(topic, group, error))

    def on_connected(self, is_reconnection: bool) -> None:
        self._connections.add(1, _SYSTEM)
        if is_reconnection:
            self._reconnections.add(1, _SYSTEM)

    def on_disconnected(self) -> None:
        self._connections.add(-1, _SYSTEM)
