"""Keeps a connection to one live node of the cluster."""

from __future__ import annotations

import asyncio
import copy
import re
import time

from google.protobuf.message import Message

from ._config import Config, parse_address
from ._errors import ACCESS_ERRORS, ErrorCode, Retry, WeftError, closed
from ._node import Node, Response, Stream
from ._tasks import Signal, backoff, log, spawn
from .v1 import cluster_pb2

HEARTBEAT_MS = 500
WATCHDOG_TICK_S = 0.25
SILENT_TICKS_MAX = 10
DRAIN_GRACE_S = 5.0
MEMBERS_MAX = 256
CANCELLATION_GRACE_S = 0.05

# gRPC reports TLS failures only as text. A handshake that is merely interrupted does not match.
_TLS_FAILURE = re.compile(
    r"security handshaker|CERTIFICATE|WRONG_VERSION_NUMBER|_ALERT_|peer name|verification check", re.IGNORECASE
)

MemberStream = Stream[cluster_pb2.WatchMembersResponse]


class Connection:
    """Connects to the first node that responds, and to another one when it fails, drains or goes silent."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.node: Node | None = None
        self.last_error: WeftError | None = None
        self._failure: WeftError | None = None
        self._members: list[str] = []
        self._failed_address: str | None = None
        self._open_nodes: list[Node] = []
        self._member_stream: MemberStream | None = None
        self._silent_ticks = 0
        self._changed = Signal()
        self._task = spawn(self._run())

    async def acquire(self, timeout: float | None = None) -> Node:
        """Returns the connected node, waiting for one if necessary."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.node is None:
            if self._failure:
                raise copy.copy(self._failure)
            remaining = None if deadline is None else deadline - time.monotonic()
            if remaining is not None and remaining <= 0:
                cause = f" ({self.last_error.message})" if self.last_error else ""
                servers = ", ".join(self.config.seeds)
                message = f"cannot connect to {servers}: check the address and that Weft is running{cause}"
                raise WeftError(ErrorCode.UNREACHABLE, message, Retry.SAME)
            await self._changed.wait(remaining)
        return self.node

    async def call(
        self,
        method: str,
        request: Message,
        response: type[Response],
        *,
        idempotent: bool = True,
        timeout: float | None = None,
    ) -> Response:
        """Makes a unary call, and retries it until the timeout if that is safe."""
        deadline = time.monotonic() + (timeout or self.config.timeout)
        failures = 0
        while True:
            node = await self.acquire(deadline - time.monotonic())
            try:
                return await node.unary(method, request, response, max(deadline - time.monotonic(), 0.001))
            except WeftError as error:
                self.report(node, error)
                failures += 1
                delay = backoff(failures, error)
                is_safe = error.retry is Retry.SAME or (idempotent and error.retry is Retry.IF_IDEMPOTENT)
                if not is_safe or error.code is ErrorCode.NO_RESPONDER or time.monotonic() + delay >= deadline:
                    raise
            await asyncio.sleep(delay)

    def report(self, node: Node, error: WeftError) -> None:
        """Leaves a node that has rejected a call because it is shutting down."""
        if error.code is ErrorCode.NOT_READY and node is self.node and self._member_stream:
            self.node = None
            self._member_stream.cancel()

    async def close(self) -> None:
        nodes = list(self._open_nodes)
        self._task.cancel()
        self._fail(closed("client"))
        await asyncio.wait([self._task, *(node.closing for node in nodes)])
        # gRPC completes cancelled calls on its own thread, and logs errors if their event loop has closed by then.
        await asyncio.sleep(CANCELLATION_GRACE_S)

    async def _run(self) -> None:
        try:
            rounds = 0
            while True:
                if await self._try_nodes(timeout=min(1.0 + rounds, 5.0)):
                    rounds = 0
                    continue
                rounds += 1
                if rounds % 30 == 5:
                    log.warning("no node is reachable, still trying: %s", self.last_error)
                await asyncio.sleep(backoff(rounds))
        except WeftError as error:
            self._fail(error)
        finally:
            self._fail(closed("client"))

    async def _try_nodes(self, timeout: float) -> bool:
        """Follows the first node that responds until it fails. Returns whether that took over a second."""
        addresses = list(dict.fromkeys(self.config.seeds + self._members))
        addresses.sort(key=lambda address: address == self._failed_address)
        outdated = 0
        for address in addresses:
            node = self._open(address)
            try:
                request = cluster_pb2.WatchMembersRequest(heartbeat_ms=HEARTBEAT_MS)
                stream = node.watch("Cluster/WatchMembers", request, cluster_pb2.WatchMembersResponse)
                first = await stream.read(timeout)
            except WeftError as error:
                node.close()
                self._note_failure(address, error)
                continue
            if first.heartbeat_ms:
                connected_at = time.monotonic()
                self._learn(first)
                await self._follow(stream)
                return time.monotonic() - connected_at > 1.0
            node.close()
            outdated += 1
        if outdated == len(addresses):
            raise WeftError(
                ErrorCode.FEATURE_LEVEL, "the nodes run a release that is too old for this SDK: upgrade them"
            )
        return False

    def _open(self, address: str) -> Node:
        node = Node(address, self.config)
        self._open_nodes.append(node)
        node.on_close.append(lambda: self._open_nodes.remove(node))
        return node

    async def _follow(self, stream: MemberStream) -> None:
        node = stream.node
        self.node = node
        self.last_error = None
        self._member_stream = stream
        self._changed.notify()
        watchdog = spawn(self._watchdog(node))
        try:
            while True:
                self._silent_ticks = 0
                self._learn(await stream.read())
        except WeftError as error:
            is_token_replaced = error.code is ErrorCode.UNAUTHENTICATED and error.retry is not Retry.NEVER
            is_draining = error.code is ErrorCode.NOT_READY or is_token_replaced or self.node is None
            self.node = None
            self._failed_address = node.address
            if is_draining:
                asyncio.get_running_loop().call_later(DRAIN_GRACE_S, node.close)
            else:
                node.close()
            self._note_failure(node.address, error)
            log.info("lost the connection to %s, reconnecting: %s", node.address, error)
        finally:
            watchdog.cancel()

    async def _watchdog(self, node: Node) -> None:
        # Counting ticks, not elapsed time, keeps a blocked event loop from being taken for a silent node.
        while self._silent_ticks < SILENT_TICKS_MAX:
            await asyncio.sleep(WATCHDOG_TICK_S)
            self._silent_ticks += 1
        log.warning("%s has stopped responding, connecting to another node", node.address)
        node.close()

    def _learn(self, response: cluster_pb2.WatchMembersResponse) -> None:
        if response.heartbeat or self.config.seeds_only:
            return
        self._members = []
        for member in response.members[:MEMBERS_MAX]:
            try:
                self._members.append(parse_address(member.client_address)[0])
            except WeftError as error:
                log.debug("ignoring the member %r: %s", member.name, error)

    def _note_failure(self, address: str, error: WeftError) -> None:
        """Records why a node is unusable. Raises if no other node would do better."""
        self.last_error = error
        if error.code in ACCESS_ERRORS and error.retry is Retry.NEVER:
            raise error
        # A certificate need not cover the addresses that members advertise.
        if self.config.credentials and address in self.config.seeds and _TLS_FAILURE.search(error.message):
            message = f"TLS with {address} failed: check tls_ca, tls_cert, tls_key and the host name ({error.message})"
            raise WeftError(ErrorCode.UNREACHABLE, message)

    def _fail(self, error: WeftError) -> None:
        self._failure = self._failure or error
        self.node = None
        for node in list(self._open_nodes):
            node.close()
        self._changed.notify()
