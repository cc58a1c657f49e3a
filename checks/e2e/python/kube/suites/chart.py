"""The chart, where it depends on the scheduler or on a network plugin."""

from .. import images, release
from ..commands import CHART, apply, attempt, get, resource, run, until
from ..network import enforced_policies

ZONES = ["north", "south", "west"]


def setup() -> None:
    for namespace in "plain", "outside":
        run(f"kubectl create namespace {namespace}")
        until(lambda: attempt(f"kubectl get serviceaccount default -n {namespace}").returncode == 0)  # noqa: B023 - called at once
        run(f"kubectl run client -n {namespace} --image {images.APPS} -- sleep 1h")
    release.install("weft", "plain", release.OPEN | {"replicas": 1})
    run("kubectl wait --all-namespaces --for condition=Ready pods --selector run=client --timeout 120s")


def the_network_policy_admits_only_the_own_namespace_and_only_to_the_client_port() -> None:
    def reaches(namespace: str, port: int) -> bool:
        return attempt(f"kubectl exec -n {namespace} client -- curl --max-time 5 weft-0.weft-nodes.plain:{port}").returncode == 0

    assert reaches("outside", 7400)
    assert reaches("plain", 7403)
    with enforced_policies():
        assert reaches("plain", 7400)
        assert not reaches("outside", 7400)
        assert not reaches("plain", 7403)


def nodes_are_spread_over_the_zones() -> None:
    # These machines have no kubelet, so their pods are scheduled but never start.
    capacity = {"cpu": "8", "memory": "32Gi", "pods": "10"}
    for zone in ZONES:
        machine = resource("v1", "Node", zone, status={"capacity": capacity, "allocatable": capacity})
        machine["metadata"]["labels"] = {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": zone, "absent": "true"}
        apply(machine)

    def zones() -> list[str]:
        return sorted(pod["metadata"]["labels"].get("topology.kubernetes.io/zone", "") for pod in get("pods -n spread")["items"])

    try:
        values = {"nodeSelector": {"absent": "true"}, "tolerations": [{"operator": "Exists"}]}
        release.helm(f"install spread {CHART} -n spread --create-namespace --no-hooks", values)
        until(lambda: zones() == ZONES)
    finally:
        attempt("helm uninstall spread -n spread")
        attempt("kubectl delete pods --all -n spread --force")
        run("kubectl delete nodes --selector absent=true")


CASES = [
    the_network_policy_admits_only_the_own_namespace_and_only_to_the_client_port,
    nodes_are_spread_over_the_zones,
]
