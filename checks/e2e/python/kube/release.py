"""Installs the chart, with values that fit a small machine."""

import base64
import json
from pathlib import Path
from typing import Any

from . import images
from .commands import CHART, REPOSITORY, apply, get, resource, run

SMALL = {
    "image": {"repository": images.WEFT, "tag": "current"},
    "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
    "config": {"raft": {"shards": 2}, "storage": {"journal_slot_bytes": "4MiB", "ballast_bytes": 0}},
}
# Access control, and TLS with the certificate of `store_client_certificate`.
WITH_AGENTS = {"tls": {"secretName": "ports"}, "access": {"enforce": True}}
OPEN = {"tls": {"enabled": False}, "access": {"enforce": False}}
CNI = {"enabled": True}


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


def last_chart() -> Path:
    """Extracts the chart of the last release into the working directory."""
    last = max((REPOSITORY / "checks/compat/releases").iterdir(), key=lambda path: int(path.name))
    commit = (last / "commit.txt").read_text().strip()
    run(f"git -C {REPOSITORY} archive --output {Path.cwd()}/last.tar {commit} deploy/helm/weft")
    run("tar -xf last.tar")
    return Path("deploy/helm/weft")


def issue_client_certificate(authority: str) -> None:
    """Creates a CA in the directory `authority`, and a certificate for the client port of the release `weft` in `bus`."""
    run(f"weft ca init --for-clients --dir {authority}")
    run(f"weft ca issue weft --dir {authority} --dns weft.bus.svc --dns *.weft-nodes.bus.svc --dns localhost")


def store_client_certificate(namespace: str, authority: str, *, trusted: list[str]) -> None:
    files = {"tls.crt": [f"{authority}/weft.pem"], "tls.key": [f"{authority}/weft.key"], "ca.crt": [f"{it}/ca.pem" for it in trusted]}
    data = {key: "".join(Path(path).read_text() for path in paths) for key, paths in files.items()}
    apply(resource("v1", "Secret", "ports", stringData=data), namespace=namespace)
