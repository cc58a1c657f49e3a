"""Runs programs beside the cluster. Command lines are split as a shell would split them, but nothing is expanded."""

import json
import os
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[4]
CHART = REPOSITORY / "deploy/helm/weft"
DIRECTORY_VARIABLE = "WEFT_E2E_KUBERNETES"


def cluster_directory() -> Path:
    return Path(os.environ[DIRECTORY_VARIABLE])


def fault() -> str:
    """Returns the name of the fault to inject, or an empty string."""
    return os.environ.get("WEFT_E2E_FAULT", "")


def attempt(command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(shlex.split(command), input=stdin, capture_output=True, text=True, timeout=600, check=False)


def run(command: str, stdin: str = "") -> str:
    done = attempt(command, stdin)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


def until(condition: Callable[[], object], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        code = condition.__code__
        assert time.monotonic() < deadline, f"timed out in {Path(code.co_filename).name}, line {code.co_firstlineno}"
        time.sleep(0.5)


def get(arguments: str) -> Any:
    """Returns the result of `kubectl get`."""
    return json.loads(run(f"kubectl get {arguments} -o json"))


def apply(*objects: dict[str, Any], namespace: str = "") -> None:
    flag = f"-n {namespace}" if namespace else ""
    run(f"kubectl apply {flag} -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def resource(api_version: str, kind: str, name: str, **fields: object) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}
