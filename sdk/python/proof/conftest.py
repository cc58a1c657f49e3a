import pytest

import weft.blocking
from weft.testing import DevCluster


@pytest.fixture(scope="session")
def cluster():
    with DevCluster(tls=True) as cluster:
        yield cluster


@pytest.fixture
def client(cluster, monkeypatch):
    """A client of the test, whose environment also directs the programs that the test starts."""
    monkeypatch.setenv("WEFT_SERVER", f"localhost:{cluster.servers[0].rpartition(':')[2]}")
    monkeypatch.setenv("WEFT_TLS_CA", str(cluster.options["tls_ca"]))
    with weft.blocking.connect(timeout=60) as client:
        yield client
