"""Runs the repository's Python examples."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import weft.blocking

ROOT = Path(__file__).parents[3]


@pytest.fixture
def run(cluster):
    def run_python(*arguments, stdin=""):
        environment = {
            **os.environ,
            "WEFT_SERVER": cluster.servers[0],
            "WEFT_TOKEN": cluster.options["token"],
            "WEFT_TLS_CA": str(cluster.options["tls_ca"]),
        }
        return subprocess.check_output(
            [sys.executable, *arguments], input=stdin, env=environment, text=True, timeout=120
        )

    return run_python


def test_event_examples_skip_an_unreachable_server(cluster, run):
    with weft.blocking.connect(cluster.servers, **cluster.options) as client:
        client.create_topic("lines", partitions=1)
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        servers = f"127.0.0.1:{not_listening.getsockname()[1]},{cluster.servers[0]}"
        published = run(ROOT / "examples/events/publish.py", servers, "lines", "alice", stdin="one\ntwo\n")
        assert published == "partition 0 offset 0\npartition 0 offset 1\n"
        for line in ("one", "two"):
            assert run(ROOT / "examples/events/consume.py", servers, "lines", "billing", "1") == f"alice\t{line}\n"


def test_main_readme_example(run):
    [example] = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert run("-c", example) == "coffee\n"
