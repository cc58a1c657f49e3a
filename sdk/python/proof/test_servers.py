"""The SDK in real application servers."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from weft.testing import DevCluster

HERE = Path(__file__).parent
EXAMPLE = HERE.parent / "examples/fastapi"
TIMEOUT_S = 120


def wait_for(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def fetch(port, path, body=None):
    """Returns the status and the body, or status 0 if nothing listens."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"content-type": "application/json"})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()
    except OSError:
        return 0, b""


@contextmanager
def serving(log, *arguments, cwd=HERE):
    """Runs a Python module, and then stops it with SIGTERM. It must exit without a traceback."""
    with log.open("w") as file:
        command = [sys.executable, "-m", *map(str, arguments)]
        process = subprocess.Popen(command, cwd=cwd, stdout=file, stderr=file, start_new_session=True)
    try:
        yield
        process.terminate()
        assert process.wait(TIMEOUT_S) in (0, -signal.SIGTERM)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())
    assert "Traceback" not in log.read_text()


def stored(client, topic):
    return sorted(event.text for event in client.observe(topic, start="earliest", until_end=True) if not event.type)


@pytest.mark.parametrize("preload", ["", "--preload"])
@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn_loses_nothing_when_workers_are_replaced_or_stopped(client, monkeypatch, tmp_path, worker, preload):
    topic = f"gunicorn-{worker}{preload}"
    monkeypatch.setenv("TOPIC", topic)
    monkeypatch.setenv("HOME", str(tmp_path))
    port = free_port()
    options = f"--bind 127.0.0.1:{port} --workers 2 --worker-class {worker} --timeout {TIMEOUT_S} {preload}".split()
    # Replacing a gthread worker is left out, because it has a queue of accepted connections that it may drop.
    options += [] if worker == "gthread" else ["--max-requests", "20"]
    paths = [f"/{action}/{action}-{number}" for number in range(20) for action in ("greet", "publish", "send")]
    with serving(tmp_path / "log", "gunicorn", *options, "wsgi_app"), ThreadPoolExecutor(4) as pool:
        wait_for(lambda: fetch(port, "/")[0] == 200)
        assert {status for status, _ in pool.map(lambda path: fetch(port, path), paths)} == {200}
    assert stored(client, topic) == sorted(path.rpartition("/")[2] for path in paths if "greet" not in path)


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_celery_tasks_lose_nothing(client, monkeypatch, tmp_path, pool):
    topic = f"celery-{pool}"
    (tmp_path / "spool").mkdir()
    monkeypatch.setenv("TOPIC", topic)
    monkeypatch.setenv("SPOOL", str(tmp_path / "spool"))
    submit = "import celery_app\nfor number in range(8): celery_app.send.delay(str(number))"
    subprocess.run([sys.executable, "-c", submit], cwd=HERE, check=True, timeout=TIMEOUT_S)
    log = tmp_path / "log"
    options = f"--pool {pool} --concurrency 2 --max-tasks-per-child 1 --without-mingle --without-gossip -l info"
    with serving(log, "celery", "--app", "celery_app", "worker", *options.split()):
        wait_for(lambda: log.read_text().count("succeeded") == 8)
    assert stored(client, topic) == list("01234567")


@pytest.mark.parametrize(
    "server",
    [
        "uvicorn app:app --port PORT --workers 2",
        "gunicorn app:app --bind 127.0.0.1:PORT --workers 2 --preload --worker-class uvicorn_worker.UvicornWorker",
    ],
    ids=["uvicorn", "gunicorn"],
)
def test_fastapi_example_bills_each_order_once(client, monkeypatch, tmp_path, server):
    monkeypatch.setenv("HOME", str(tmp_path))
    port = free_port()
    log = tmp_path / "log"
    with serving(log, *server.replace("PORT", str(port)).split(), cwd=EXAMPLE):
        wait_for(lambda: log.read_text().count("startup complete") == 2)
        assert fetch(port, "/ready")[0] == 200
        for number in range(10):
            assert fetch(port, "/orders", json.dumps({"customer": str(number), "item": "tea"}).encode())[0] == 202
        wait_for(lambda: log.read_text().count("billed") >= 10)
    assert log.read_text().count("billed") == 10
    assert log.read_text().count("shutdown complete") == 2
    assert not client.describe_group("orders", "billing").members
    client.delete_topic("orders")


def test_fastapi_example_is_not_ready_without_weft(monkeypatch, tmp_path):
    port = free_port()
    with DevCluster() as cluster:
        monkeypatch.setenv("WEFT_SERVER", cluster.servers[0])
        with serving(tmp_path / "log", "uvicorn", "app:app", "--port", port, cwd=EXAMPLE):
            wait_for(lambda: fetch(port, "/ready")[0] == 200)
            cluster.stop()
            wait_for(lambda: fetch(port, "/ready") == (503, b'{"weft":"reconnecting"}'))
            assert fetch(port, "/orders", b'{"customer": "7", "item": "tea"}') == (503, b'{"error":"DEADLINE"}')
