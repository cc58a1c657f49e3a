"""The blocking API, for programs without an event loop. All of its objects are thread-safe.

It has the operations of the asyncio API, and runs them on one background thread. Ctrl-C interrupts any wait. It
works under gevent, and a client that a forked worker inherits connects again by itself.

    with weft.blocking.connect() as client:
        client.publish("orders", "one espresso", key="customer-7")
        for order in client.consume("orders", group="billing"):
            print(order.text)
            order.ack()
"""

from ._client import CallQueue, Client, JobHandle, KeyValueStore, Registration, connect
from ._lock import Lock
from ._producer import Producer
from ._subscribers import Consumer, Delivery, Observer

__all__ = [
    "CallQueue",
    "Client",
    "Consumer",
    "Delivery",
    "JobHandle",
    "KeyValueStore",
    "Lock",
    "Observer",
    "Producer",
    "Registration",
    "connect",
]
