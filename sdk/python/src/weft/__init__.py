"""Client for Weft, a service mesh and event bus.

This is the asyncio API. `weft.blocking` offers the same operations without an event loop, `weft.testing` starts a
cluster for tests, and `weft.v1` has the generated messages and stubs. Durations are in seconds.

    async with weft.connect() as client:
        await client.publish("orders", "one espresso", key="customer-7")
        async for order in client.consume("orders", group="billing"):
            print(order.text)
            order.ack()
"""

from ._calls import CallQueue
from ._client import Client, connect
from ._config import ConnectOptions
from ._connection_state import ConnectionState
from ._consumer import Consumer, ConsumerOptions
from ._delivery import Delivery
from ._dispatch import typed_handler
from ._errors import ErrorCode, Retry, WeftError
from ._events import Event, EventOptions, StoredEvent
from ._jobs import JobHandle
from ._key_value import KeyValueStore
from ._lock import Lock
from ._observer import Observer, ObserverOptions
from ._outputs import Output
from ._ownership import EpochFence, SlotChange
from ._producer import Producer, ProducerOptions
from ._receipts import AckLevel, HandledResult, Receipt
from ._registration import Registration, RegistrationOptions
from ._serializers import JsonSerializer, ProtobufSerializer, Serializer

__all__ = [
    "AckLevel",
    "CallQueue",
    "Client",
    "ConnectOptions",
    "ConnectionState",
    "Consumer",
    "ConsumerOptions",
    "Delivery",
    "EpochFence",
    "ErrorCode",
    "Event",
    "EventOptions",
    "HandledResult",
    "JobHandle",
    "JsonSerializer",
    "KeyValueStore",
    "Lock",
    "Observer",
    "ObserverOptions",
    "Output",
    "Producer",
    "ProducerOptions",
    "ProtobufSerializer",
    "Receipt",
    "Registration",
    "RegistrationOptions",
    "Retry",
    "Serializer",
    "SlotChange",
    "StoredEvent",
    "WeftError",
    "connect",
    "typed_handler",
]
