"""The registration of a service instance, with its lease and its slots."""

import asyncio
import inspect
import secrets
from collections.abc import Callable, Iterable, Mapping
from typing import Self, TypedDict

from ._arguments import check_options, check_timeout, in_range, to_list, to_millis
from ._connection import Connection
from ._errors import ErrorCode, WeftError
from ._node import Node
from ._ownership import SlotChange, difference
from ._stream_monitor import STREAM_HEARTBEAT_MS
from ._tasks import backoff, log, spawn, within
from .v1 import ownership_pb2, services_pb2

RENEWALS_PER_LEASE = 3
# Calls in flight get 10 s before their slots move.
SLOT_RELEASE_TIMEOUT_S = 12.0
_MISSING = (ErrorCode.NOT_FOUND, ErrorCode.UNKNOWN_SERVICE)


class RegistrationOptions(TypedDict, total=False):
    """Keyword arguments of `Client.register`."""

    grpc_services: str | Iterable[str]
    """The full gRPC service names that the instance serves, if the registered name is an alias."""
    ttl: float
    """The lease in seconds, from 1 to 3,600, or 0 for none. Defaults to 10."""
    weight: int
    """The relative share of calls, from 1 to 10,000. Defaults to 100."""
    zone: str
    """Defaults to the zone of the node that registers the instance."""
    metadata: Mapping[str, str]
    """Labels that select the instance for subsets."""
    check: services_pb2.HealthCheck
    """The health check. Defaults to a TCP connection every 2 seconds."""
    tls: bool
    """Whether nodes connect to the instance with TLS."""
    tls_ca_pem: str
    """With `tls`, the CA certificates that may sign the instance's certificate."""
    tls_name: str
    """With `tls`, the name in the instance's certificate. Defaults to the host of its address."""
    on_slots: Callable[[SlotChange], object]
    """For a service with key ownership, a function or coroutine function that receives each change, one at a time."""
    timeout: float
    """Seconds for which registering is retried. Defaults to the client's timeout."""


class Registration:
    """A registered instance. Its lease is renewed in the background, and it is registered again if the lease expires.

    Attributes:
        instance: The instance ID, which changes if the instance is registered again.
        slots: With `on_slots`, the epoch of each slot that the instance owns.
    """

    def __init__(self, connection: Connection, service: str, address: str, options: RegistrationOptions) -> None:
        check_options(options, RegistrationOptions)
        self.instance = 0
        self.slots: Mapping[int, int] = {}
        self._connection = connection
        self._on_slots = options.get("on_slots")
        self._timeout = options.get("timeout")
        # The instance stays registered until all holders of its address have left.
        self._holder = (("weft-holder", secrets.token_hex(8)),)
        self._request = services_pb2.RegisterInstanceRequest(
            service=service,
            namespace=connection.config.namespace,
            address=address,
            grpc_services=to_list(options.get("grpc_services", ())),
            ttl_ms=to_millis("ttl", options.get("ttl", 10.0)),
            weight=in_range("weight", options.get("weight", 0)),
            zone=options.get("zone", ""),
            metadata=options.get("metadata"),
            check=options.get("check"),
            tls=options.get("tls", False),
            tls_ca_pem=options.get("tls_ca_pem", ""),
            tls_name=options.get("tls_name", ""),
        )
        self._renewing: asyncio.Task[None] | None = None
        self._reregistering: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None

    async def close(self, timeout: float | None = None) -> None:
        """Drains the instance: it receives no new calls, and loses its slots. Stop the server gracefully afterwards.

        An address that several processes have registered stays in service until the last of them closes.

        Raises WeftError if no node is reachable, or after `timeout` seconds. The instance is then removed when its
        lease expires.
        """
        check_timeout(timeout)
        if self._closing is None:
            self._closing = spawn(self._drain())
            await within(timeout, "deregistering", asyncio.shield(self._closing))
        else:
            await asyncio.wait([self._closing], timeout=timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        await self.close()

    async def _start(self) -> None:
        node = self._connection.node
        await self._register()
        self._renewing = spawn(self._renew_lease(node))
        if self._on_slots:
            self._watching = spawn(self._watch_slots())

    async def _register(self) -> None:
        response = await self._connection.call(
            "Services/RegisterInstance",
            self._request,
            services_pb2.RegisterInstanceResponse,
            timeout=self._timeout,
            metadata=self._holder,
        )
        self.instance = response.instance
        if not response.healthy:
            log.warning(
                "%r at %s is not healthy yet: %s", self._request.service, self._request.address, response.reason
            )

    async def _renew_lease(self, node: Node | None) -> None:
        while True:
            # A new connection can lead to a standby that has taken over, and lacks the instance.
            await self._connection.wait_for_replacement(node, self._request.ttl_ms / 1000 / RENEWALS_PER_LEASE or None)
            node = self._connection.node
            try:
                try:
                    request = services_pb2.RenewInstanceRequest(instance=self.instance)
                    await self._connection.call(
                        "Services/RenewInstance", request, services_pb2.RenewInstanceResponse, metadata=self._holder
                    )
                except WeftError as error:
                    if error.code not in _MISSING:
                        raise
                    # `_drain` needs the new instance ID, so it lets this request finish.
                    self._reregistering = spawn(self._register())
                    await asyncio.shield(self._reregistering)
            except WeftError as error:
                log.warning("cannot renew the registration of %r, still trying: %s", self._request.service, error)

    async def _drain(self) -> None:
        if self._renewing:
            self._renewing.cancel()
        if self._reregistering:
            await asyncio.wait([self._reregistering])
        # A request by address would remove the instance for its other holders, too.
        request = services_pb2.DeregisterInstanceRequest(instance=self.instance)
        try:
            await self._connection.call(
                "Services/DeregisterInstance", request, services_pb2.DeregisterInstanceResponse, metadata=self._holder
            )
            if self._watching and self.slots:
                await asyncio.wait([self._watching], timeout=SLOT_RELEASE_TIMEOUT_S)
        except WeftError as error:
            if error.code not in _MISSING:
                raise
        finally:
            if self._watching:
                self._watching.cancel()
                await asyncio.wait([self._watching], timeout=SLOT_RELEASE_TIMEOUT_S)
                await self._set_slots({})

    async def _watch_slots(self) -> None:
        failures = 0
        while not self._closing or self.slots:
            try:
                node = await self._connection.acquire()
                request = ownership_pb2.WatchSlotsRequest(instance=self.instance, heartbeat_ms=STREAM_HEARTBEAT_MS)
                stream = node.watch("Ownership/WatchSlots", request, ownership_pb2.SlotsUpdate)
                try:
                    # The first update of a stream lists all slots.
                    owned: dict[int, int] = {}
                    timeout: float | None = self._connection.config.timeout
                    while not self._closing or self.slots:
                        update = await stream.read(timeout)
                        timeout = None
                        failures = 0
                        for lost in update.lost:
                            owned.pop(lost.slot, None)
                        owned.update((gained.slot, gained.epoch) for gained in update.gained)
                        await self._set_slots(dict(owned))
                finally:
                    stream.cancel()
            except WeftError as error:
                if error.code in _MISSING:
                    await self._set_slots({})
                failures += 1
                if failures % 30 == 5:
                    log.warning("cannot watch the slots of %r, still trying: %s", self._request.service, error)
                await asyncio.sleep(backoff(failures, error))

    async def _set_slots(self, owned: Mapping[int, int]) -> None:
        change = difference(self.slots, owned)
        self.slots = owned
        if self._on_slots and (change.lost or change.gained):
            try:
                outcome = self._on_slots(change)
                if inspect.isawaitable(outcome):
                    await outcome
            except Exception:
                log.exception("the on_slots callback failed")
