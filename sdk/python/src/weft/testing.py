"""A temporary cluster for tests, and a fake delivery for those that need none.

@pytest.fixture(scope="session")
def cluster():
    with weft.testing.DevCluster() as cluster:
        yield cluster

async def test_orders(cluster):
    async with weft.connect(cluster.servers, **cluster.options) as client:
        ...
"""

import os
import random
import re
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from ._config import ConnectOptions
from ._fake_delivery import FakeDelivery as FakeDelivery  # noqa: PLC0414

__all__ = ["DevCluster"]

_START_ATTEMPTS = 3
_PORTS_PER_NODE = 4
_NODE_PORT_STEP = 10


def _free_base_port(nodes: int) -> int:
    for _ in range(100):
        # Ports below the ephemeral range are not taken by outgoing connections in the meantime.
        base = random.SystemRandom().randrange(10_000, 32_000, _NODE_PORT_STEP)
        ports = [base + node * _NODE_PORT_STEP + index for node in range(nodes) for index in range(_PORTS_PER_NODE)]
        try:
            with ExitStack() as sockets:
                for port in ports:
                    sockets.enter_context(socket.socket()).bind(("127.0.0.1", port))
                    sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
        except OSError:
            continue
        return base
    raise RuntimeError("found no free ports for `weft dev`")


class DevCluster:
    """Runs `weft dev` on free ports, with a temporary data directory, for the duration of a `with` block.

    Args:
        nodes: The number of nodes, from 1 to 9.
        tls: Enables TLS.
        access: Enables authentication.
        binary: The `weft` program. Defaults to WEFT_BIN, or to `weft` on the PATH.
        timeout: Seconds to wait for the cluster to start.

    Attributes:
        servers: The nodes' addresses.
        options: The keyword arguments that `connect` needs: the CA certificate and an administrator token.
    """

    def __init__(
        self,
        nodes: int = 1,
        *,
        tls: bool = False,
        access: bool = False,
        binary: str | os.PathLike[str] | None = None,
        timeout: float = 120,
    ) -> None:
        self.servers: list[str] = []
        self.options: ConnectOptions = {}
        self._nodes = nodes
        self._flags = ["--tls"] * tls + ["--access"] * access
        self._binary = os.fspath(binary or os.environ.get("WEFT_BIN") or "weft")
        self._timeout = timeout
        self._cleanup = ExitStack()

    def start(self) -> None:
        """Starts the cluster and waits until it is ready. Raises RuntimeError with its output if it fails."""
        program = shutil.which(self._binary)
        if program is None:
            raise RuntimeError(f"cannot find the program {self._binary!r}: set WEFT_BIN, or add `weft` to the PATH")
        # Another process can take a port between the check and the start.
        for attempt in range(1, _START_ATTEMPTS + 1):
            try:
                self._launch(program)
                return
            except BaseException as error:
                self.stop()
                if attempt == _START_ATTEMPTS or not isinstance(error, RuntimeError):
                    raise

    def stop(self) -> None:
        """Stops the cluster and deletes its data."""
        self._cleanup.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.stop()

    def _launch(self, program: str) -> None:
        directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="weft-test-")))
        data = directory / "data"
        log = directory / "output"
        port = _free_base_port(self._nodes)
        command = [program, "dev", "--nodes", str(self._nodes), "--port", str(port), "--dir", str(data), *self._flags]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("WEFT_")}
        with log.open("wb") as file:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)

        deadline = time.monotonic() + self._timeout
        while "The cluster is running" not in (output := log.read_text(errors="replace")):
            if process.poll() is not None:
                raise RuntimeError(f"`weft dev` exited with status {process.returncode}:\n{log.read_text()}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"`weft dev` did not start within {self._timeout:g} s:\n{output}")
            time.sleep(0.02)

        self.servers = [f"127.0.0.1:{port + node * _NODE_PORT_STEP}" for node in range(self._nodes)]
        self.options = {}
        if "--tls" in self._flags:
            self.options["tls_ca"] = data / "clients" / "ca.pem"
        if token := re.search(r"WEFT_TOKEN=(\S+)", output):
            self.options["token"] = token[1]
