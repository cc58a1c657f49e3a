"""Keeps a connection to one live node of the cluster."""

import asyncio
import copy
import random
import time
from collections.abc import Iterable

from google.protobuf.message import Message

from ._arguments import positive
from ._config import Config, parse_address
from ._connection_state import StateReporter
from ._errors import ACCESS_ERRORS, ErrorCode, ProxyRejectionError, RedirectError, Retry, WeftError, closed, unreachable
from ._metrics import ClientMetrics
from ._node import Node, Stream
from ._tasks import Signal, backoff, log, spawn
from ._token import Metadata
from ._transport.dial import Endpoint, resolve
from ._zone import ZonePreference
from .v1 import cluster_pb2

HEARTBEAT_MS = 500
WATCHDOG_TICK_S = 0.25
SILENT_TICKS_MAX = 10
DRAIN_GRACE_S = 5.0
LOOKUP_TIMEOUT_S = 5.0
MEMBERS_MAX = 256
REMEMBERED_WARNINGS_MAX = 1000
# The level of release 0.6.0. No earlier node can run at it, so the level also proves the release.
FEATURE_LEVEL_MIN = 6

MemberStream = Stream[cluster_pb2.WatchMembersResponse]


class Connection:
    """Connects to a node that responds, and to another one when it fails, drains or goes silent. Never gives up."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.node: Node | None = None
        self.last_error: WeftError | None = None
        self.metrics = ClientMetrics.create()
        self.reporter = StateReporter(config.on_state_change, self.metrics)
        self._loop = asyncio.get_running_loop()
        # The error of the last round of attempts, if waiting calls fail with it. Each round has its own object.
        self._rejection: WeftError | None = None
        self._members: list[str] = []
        self._zone = ZonePreference()
        self._failed: Endpoint | None = None
        self._open_nodes: list[Node] = []
        self._member_stream: MemberStream | None = None
        self._silent_ticks = 0
        self._warnings: set[str] = set()
        self._changed = Signal()
        self._task = spawn(self._run())

    def check_loop(self) -> None:
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the client belongs to another event loop or process: connect in this one")

    async def acquire(self, timeout: float | None = None) -> Node:
        """Returns the connected node, waiting for one if necessary. Raises if the next round ends in a rejection."""
        deadline = None if timeout is None else time.monotonic() + timeout
        earlier_rejection = self._rejection
        while self.node is None:
            if self.reporter.state == "closed":
                raise closed("client")
            remaining = None if deadline is None else deadline - time.monotonic()
            is_late = remaining is not None and remaining <= 0
            if self._rejection and (is_late or self._rejection is not earlier_rejection):
                raise copy.copy(self._rejection)
            if is_late:
                cause = f" ({self.last_error.message})" if self.last_error else ""
                servers = ", ".join(self.config.seeds)
                message = f"cannot connect to {servers}: check the address and that Weft is running{cause}"
                raise WeftError(ErrorCode.UNREACHABLE, message, Retry.SAME)
            await self._changed.wait(remaining)
        return self.node

    async def wait_for_replacement(self, node: Node | None, timeout: float | None) -> None:
        """Waits until another connection than `node` is up, or until the timeout."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.node is None or self.node is node:
            remaining = None if deadline is None else deadline - time.monotonic()
            if remaining is not None and remaining <= 0:
                return
            await self._changed.wait(remaining)

    async def acquire_for_subscriber(self, has_opened: bool) -> Node:
        """Like `acquire`, but a subscriber that has opened once outlasts every rejection that can be corrected."""
        while True:
            try:
                return await self.acquire()
            except WeftError as error:
                if not (
                    self.may_reopen(error, has_opened) or (has_opened and error.code is ErrorCode.PERMISSION_DENIED)
                ):
                    raise

    def may_reopen(self, error: WeftError, has_opened: bool) -> bool:
        """Returns whether a subscriber whose stream has failed should open another."""
        is_correctable = error.code is ErrorCode.UNAUTHENTICATED and self.config.has_renewable_credentials
        return error.retry is not Retry.NEVER or (has_opened and is_correctable)

    async def call[Response: Message](
        self,
        method: str,
        request: Message,
        response: type[Response],
        *,
        idempotent: bool = True,
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> Response:
        """Makes a unary call, and retries it until the timeout if that is safe."""
        self.check_loop()
        deadline = time.monotonic() + (self.config.timeout if timeout is None else positive("timeout", timeout))
        failures = 0
        while True:
            node = await self.acquire(deadline - time.monotonic())
            try:
                return await node.unary(method, request, response, max(deadline - time.monotonic(), 0.001), metadata)
            except WeftError as error:
                self.report(node, error)
                failures += 1
                delay = backoff(failures, error)
                is_safe = error.retry is Retry.SAME or (idempotent and error.retry is Retry.IF_IDEMPOTENT)
                if not is_safe or error.code is ErrorCode.NO_RESPONDER or time.monotonic() + delay >= deadline:
                    raise
            await asyncio.sleep(delay)

    def log_warnings(self, warnings: Iterable[str]) -> None:
        """Logs warnings about a group or a subscription. Reconnections repeat them, so each is logged once."""
        for warning in warnings:
            if warning not in self._warnings:
                if len(self._warnings) == REMEMBERED_WARNINGS_MAX:
                    self._warnings.clear()
                self._warnings.add(warning)
                log.warning("%s", warning)

    def report(self, node: Node, error: WeftError) -> None:
        """Leaves a node that has rejected a call with NOT_READY, or a connection that a proxy rejects."""
        is_rejected = isinstance(error, ProxyRejectionError)
        if (error.code is ErrorCode.NOT_READY or is_rejected) and node is self.node and self._member_stream:
            self.node = None
            self._member_stream.call.end(error)

    async def close(self) -> None:
        self._task.cancel()
        self._disconnect()
        await asyncio.wait([self._task])
        await self.reporter.wait_delivered()

    async def _run(self) -> None:
        try:
            rounds = 0
            while True:
                if await self._try_nodes(timeout=min(1.0 + rounds, 5.0)):
                    rounds = 0
                    continue
                rounds += 1
                if rounds % 30 == 5:
                    log.warning("no node is usable, still trying: %s", self._rejection or self.last_error)
                await asyncio.sleep(backoff(rounds))
        finally:
            self._disconnect()

    async def _try_nodes(self, timeout: float) -> bool:
        """Follows the first node that responds until it fails. Returns whether that took over a second."""
        seeds = random.sample(self.config.seeds, len(self.config.seeds))
        members = random.sample(self._members, len(self._members))
        addresses = list(dict.fromkeys(self._zone.first_choices() + seeds + members))
        addresses.sort(key=lambda address: self._failed is not None and address == self._failed.address)
        errors = []
        for address in addresses:
            try:
                endpoints = await asyncio.wait_for(resolve(address), LOOKUP_TIMEOUT_S)
            except (OSError, ValueError) as error:
                self.last_error = unreachable(f"cannot resolve {address}: {str(error) or 'timed out'}")
                errors.append(self.last_error)
                continue
            for endpoint in sorted(endpoints, key=lambda endpoint: endpoint == self._failed):
                try:
                    stream = await self._join(endpoint, timeout)
                except WeftError as error:
                    self.last_error = error
                    errors.append(error)
                    continue
                if self._zone.should_leave(address):
                    stream.node.close()
                    return await self._try_nodes(timeout)
                connected_at = time.monotonic()
                await self._follow(stream)
                return time.monotonic() - connected_at > 1.0
        self._rejection = self._rejection_among(errors)
        self._changed.notify()
        return False

    def _rejection_among(self, errors: list[WeftError]) -> WeftError | None:
        """Returns the error of a round for which waiting calls fail instead of waiting for their timeout."""
        final = [error for error in errors if error.retry is Retry.NEVER]
        rejections = [error for error in final if error.code in ACCESS_ERRORS]
        # A running client waits, because the node with the wrong certificate or release may not be the only one.
        if not self.reporter.has_connected:
            rejections += [error for error in final if error.code is ErrorCode.UNREACHABLE]
            if all(error.code is ErrorCode.FEATURE_LEVEL for error in errors):
                rejections += errors
        return rejections[0] if rejections else None

    async def _join(self, endpoint: Endpoint, timeout: float) -> MemberStream:
        """Connects to a node, and opens its member stream."""
        node = Node(endpoint, self.config)
        self._open_nodes.append(node)
        node.on_close.append(lambda: self._open_nodes.remove(node))
        try:
            await node.connect(timeout)
            stays = self.config.ignore_redirects
            on_redirect = cluster_pb2.ON_REDIRECT_STAY if stays else cluster_pb2.ON_REDIRECT_FOLLOW
            request = cluster_pb2.WatchMembersRequest(heartbeat_ms=HEARTBEAT_MS, on_redirect=on_redirect)
            stream = node.watch("Cluster/WatchMembers", request, cluster_pb2.WatchMembersResponse)
            first = await stream.read(timeout)
            await _check_release(node, timeout)
        except WeftError as error:
            node.close()
            if isinstance(error, RedirectError):
                members = [cluster_pb2.Member(client_address=address) for address in error.addresses]
                self._learn(cluster_pb2.WatchMembersResponse(members=members))
            if node.has_rejected_tls:
                remedy = "check tls_ca, tls_cert, tls_key and the host name"
                message = f"TLS with {node.address} failed: {remedy} ({error.message})"
                raise WeftError(ErrorCode.UNREACHABLE, message) from None
            raise
        self._learn(first)
        return stream

    async def _follow(self, stream: MemberStream) -> None:
        node = stream.node
        if self.reporter.has_connected:
            log.info("connected to %s", node.address)
        self.node = node
        self.last_error = None
        self._rejection = None
        self._member_stream = stream
        self.reporter.set("connected")
        self._changed.notify()
        watchdog = spawn(self._watchdog(stream))
        try:
            while True:
                self._silent_ticks = 0
                self._learn(await stream.read())
                if self._zone.should_leave(node.address):
                    stream.call.end(unreachable("the client is returning to its zone"))
        except WeftError as error:
            self.node = None
            self.last_error = error
            self._failed = node.endpoint
            if self._silent_ticks >= SILENT_TICKS_MAX:
                node.retire()
            elif error.code in ACCESS_ERRORS and error.retry is Retry.NEVER:
                node.close()
            else:
                self._loop.call_later(DRAIN_GRACE_S, node.retire)
            log.warning("lost the connection to %s, reconnecting: %s", node.address, error)
            self.reporter.set("reconnecting", error)
        finally:
            watchdog.cancel()

    async def _watchdog(self, stream: MemberStream) -> None:
        # Counting ticks, not elapsed time, keeps a blocked event loop from being taken for a silent node.
        while self._silent_ticks < SILENT_TICKS_MAX:
            await asyncio.sleep(WATCHDOG_TICK_S)
            self._silent_ticks += 1
        stream.call.end(unreachable("the node has stopped responding"))

    def _learn(self, response: cluster_pb2.WatchMembersResponse) -> None:
        if response.heartbeat or self.config.seeds_only:
            return
        self._members = []
        self._zone.addresses = []
        for member in response.members[:MEMBERS_MAX]:
            try:
                self._members.append(parse_address(member.client_address)[0])
            except WeftError as error:
                log.debug("ignoring the member %r: %s", member.name, error)
                continue
            if self.config.zone and member.zone == self.config.zone and member.state == cluster_pb2.MEMBER_STATE_ALIVE:
                self._zone.addresses.append(self._members[-1])

    def _disconnect(self) -> None:
        self.node = None
        self.reporter.set("closed")
        for node in list(self._open_nodes):
            node.close()
        self._changed.notify()


async def _check_release(node: Node, timeout: float) -> None:
    """Rejects an old cluster, which would ignore the fields that it does not know, and report success."""
    version = await node.unary("Cluster/GetVersion", cluster_pb2.GetVersionRequest(), cluster_pb2.Version, timeout)
    if version.feature_level == 0:
        raise unreachable(f"{node.address} is starting")
    if version.feature_level < FEATURE_LEVEL_MIN:
        message = (
            f"node {node.address} runs release {version.version} at feature level {version.feature_level}, but this "
            f"client needs level {FEATURE_LEVEL_MIN}: upgrade all nodes to 0.6.0, then run "
            "`weft cluster upgrade finalize`"
        )
        raise WeftError(ErrorCode.FEATURE_LEVEL, message)
