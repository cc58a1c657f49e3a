"""Installs the chart, with values that fit a small machine."""

import base64
import json
from pathlib import Path
from typing import Any

from . import images
from .commands import CHART, get, run

SMALL = {
    "image": {"repository": images.WEFT, "tag": "current"},
    "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
    "config": {"raft": {"shards": 2}, "storage": {"journal_slot_bytes": "4MiB", "ballast_bytes": 0}},
}


def helm(command: str, values: dict[str, Any]) -> str:
    """Runs a Helm command with `values`, which override those of `SMALL`."""
    Path("small.json").write_text(json.dumps(SMALL))
    return run(f"helm {command} --values small.json --values -", json.dumps(values))


def install(name: str, namespace: str, values: dict[str, Any], chart: Path = CHART) -> None:
    """Installs or upgrades a release, and waits until it is ready."""
    helm(f"upgrade --install {name} {chart} --namespace {namespace} --create-namespace --wait --timeout 8m", values)


def secret(namespace: str, name: str) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in get(f"secret {name} -n {namespace}")["data"].items()}


def node_logs(name: str, namespace: str) -> str:
    return run(f"kubectl logs --namespace {namespace} --selector app.kubernetes.io/instance={name} --container weft --tail=-1")
