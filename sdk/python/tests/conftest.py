import asyncio
import inspect
import os

import pytest

import weft.blocking
from weft.testing import DevCluster

TEST_TIMEOUT_S = 180


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Runs `async def` tests."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    asyncio.run(asyncio.wait_for(test(**arguments), TEST_TIMEOUT_S))
    return True


@pytest.fixture(autouse=True)
def isolated_environment(monkeypatch):
    for name in [name for name in os.environ if name.startswith("WEFT_") and name != "WEFT_BIN"]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="session")
def cluster():
    with DevCluster(tls=True, access=True) as cluster:
        cluster.options["timeout"] = 60
        yield cluster


@pytest.fixture
def blocking_client(cluster, monkeypatch):
    """A client whose environment also directs the programs that the test starts."""
    monkeypatch.setenv("WEFT_SERVER", cluster.servers[0])
    monkeypatch.setenv("WEFT_TOKEN", cluster.options["token"])
    monkeypatch.setenv("WEFT_TLS_CA", str(cluster.options["tls_ca"]))
    with weft.blocking.connect(timeout=60) as client:
        yield client
