"""The life of a labelled `restricted` namespace under traffic, from injection to removal. Each case builds on the one before."""

import json
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from shop_app import SECRET

from .. import images, release, shop
from ..commands import apply, attempt, cluster_directory, get, resource, run, until
from ..network import capture, enforced_policies, repeated

VALUES = release.WITH_AGENTS | {"agents": {"enabled": True, "namespaces": ["shop"], "cni": release.CNI}}
# As with the chart's defaults, the nodes get more of a busy machine than the application.
VALUES |= {"resources": {"requests": {"cpu": "300m", "memory": "64Mi"}}}
NODES = [f"weft-{number}" for number in range(3)]


def setup() -> None:
    run("kubectl create namespace bus")
    release.issue_client_certificate("first")
    release.store_client_certificate("bus", "first", trusted=["first"])
    with ThreadPoolExecutor() as pool:
        for started in pool.submit(release.install, "weft", "bus", VALUES), pool.submit(shop.deploy):
            started.result()

    # Clients in other namespaces, one with an agent. Neither has a role.
    for namespace in "plain", "meshed":
        shop.create_namespace(namespace)
    run("kubectl label namespace meshed weft.dev/inject=true")
    for namespace in "plain", "meshed":
        apply(resource("v1", "Pod", "visitor", spec=shop.pod("visitor", ["sleep", "1h"])["spec"]), namespace=namespace)
        run(f"kubectl wait pod/visitor -n {namespace} --for condition=Ready --timeout 120s")


def pods() -> list[shop.Object]:
    return get("pods -n shop --selector app!=report")["items"]


def agent_images() -> set[str]:
    return {pod["spec"].get("initContainers", [{"image": "none"}])[-1]["image"] for pod in pods()}


def containers() -> set[str]:
    """Returns the IDs of the running containers, which change with any restart."""
    statuses = [pod["status"][key] for pod in pods() for key in ("initContainerStatuses", "containerStatuses")]
    return {status["containerID"] for of_pod in statuses for status in of_pod}


def visit(namespace: str) -> str:
    """Returns the principal that the web server sees, or an empty string if the call fails."""
    return attempt(f"kubectl exec visitor -n {namespace} -c app -- curl --fail --silent --max-time 5 web.shop").stdout


def restart_all() -> None:
    """The database is replaced too, which ends its sessions with or without Weft."""
    with shop.traffic(may_fail=["session"]) as results:
        run("kubectl rollout restart deployments,statefulsets -n shop")
        shop.await_rollouts()
        results.await_more("job ok")


def one_label_encrypts_every_call_and_locks_nobody_out() -> None:
    with capture() as packets, shop.traffic():
        pass
    assert SECRET.encode() in packets, "the capture misses plaintext"

    run("kubectl label namespace shop weft.dev/inject=true")
    restart_all()
    assert agent_images() == {f"{images.WEFT}:current"}
    with capture() as packets, shop.traffic() as results:
        results.await_more("job ok")
    assert SECRET.encode() not in packets, "the network carried plaintext"
    assert (visit("plain"), visit("meshed")) == ("nobody", "system:serviceaccount:meshed:default")


def a_blue_green_switch_moves_the_calls() -> None:
    with capture() as packets, shop.traffic() as results:
        apply(shop.workload("Deployment", shop.http_server("green")), namespace="shop")
        shop.await_rollouts()
        run("kubectl set selector service web app=green -n shop")
        results.await_more("http ok green-")
        run("kubectl delete deployment web -n shop")
        shop.await_rollouts()
    assert SECRET.encode() not in packets, "the network carried plaintext"


def a_network_policy_excludes_only_other_namespaces() -> None:
    nodes = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "bus"}}}
    rules = [{"from": [{"podSelector": {}}]}, {"from": [nodes], "ports": [{"port": 7410}]}]
    with shop.traffic() as results, enforced_policies():
        apply(resource("networking.k8s.io/v1", "NetworkPolicy", "own", spec={"podSelector": {}, "ingress": rules}), namespace="shop")
        until(lambda: visit("plain") == visit("meshed") == "")
        results.await_more(*(f"{kind} ok" for kind in shop.KINDS))
        run("kubectl delete networkpolicy own -n shop")
        until(lambda: visit("plain") and visit("meshed"))


def rotating_the_client_ca_restarts_no_pod() -> None:
    def await_trust(*authorities: str) -> None:
        expected = "".join(Path(name, "ca.pem").read_text() for name in authorities)
        volumes = [Path(f"/var/lib/kubelet/pods/{pod['metadata']['uid']}/volumes/kubernetes.io~projected/weft-agent") for pod in pods()]
        until(lambda: all((volume / "ca.pem").read_text() == expected for volume in volumes))

    def has_second_certificate(node: str) -> bool:
        context = ssl.create_default_context(cafile="second/ca.pem")
        host = f"{node}.weft-nodes.bus.svc"
        try:
            with socket.create_connection((host, 7400), timeout=10) as plain, context.wrap_socket(plain, server_hostname=host):
                return True
        except ssl.SSLCertVerificationError:
            return False

    before = containers()
    release.issue_client_certificate("second")
    with capture() as packets, shop.traffic() as results:
        release.store_client_certificate("bus", "first", trusted=["first", "second"])
        await_trust("first", "second")
        release.store_client_certificate("bus", "second", trusted=["first", "second"])
        until(lambda: all(map(has_second_certificate, NODES)), 180)
        release.store_client_certificate("bus", "second", trusted=["second"])
        await_trust("second")
        results.await_more("job ok")
    assert SECRET.encode() not in packets, "the network carried plaintext"
    assert containers() == before


def an_upgrade_of_weft_cuts_no_session_and_blocks_no_new_pod() -> None:
    """Every agent must connect again, which also proves that it trusts the second CA."""
    new_pod = json.dumps(resource("v1", "Pod", "new", spec=shop.pod("new", ["true"])["spec"]))

    def admit() -> None:
        assert "weft-agent" in run("kubectl create -n shop --dry-run=server -o json -f -", new_pod)

    images.load_weft(cluster_directory() / "bin/weft", "next")
    before = containers()
    with capture() as packets, shop.traffic() as results, repeated(admit, 0.5):
        release.install("weft", "bus", VALUES | {"image": {"repository": images.WEFT, "tag": "next"}})
        run("kubectl rollout status statefulsets,daemonsets -n bus --timeout 400s")
        results.await_more("job ok")
    assert SECRET.encode() not in packets, "the network carried plaintext"
    assert containers() == before
    print(f"label: {len(results)} calls succeeded during the upgrade", file=sys.stderr)


def strict_mode_admits_only_callers_with_an_agent_and_a_role() -> None:
    run("kubectl label namespace shop weft.dev/inject=strict --overwrite")
    with capture() as packets:
        restart_all()
    assert SECRET.encode() not in packets, "the network carried plaintext"
    assert agent_images() == {f"{images.WEFT}:next"}
    assert (visit("plain"), visit("meshed")) == ("", "")


def removing_the_label_removes_the_agents() -> None:
    # A pod without an agent cannot call a strict one, so the way back has the same two steps.
    run("kubectl label namespace shop weft.dev/inject=true --overwrite")
    restart_all()
    run("kubectl label namespace shop weft.dev/inject-")
    restart_all()
    assert agent_images() == {"none"}
    with shop.traffic():
        run("kubectl delete namespace meshed --wait=false")
        run("helm uninstall weft -n bus --wait")


CASES = [
    one_label_encrypts_every_call_and_locks_nobody_out,
    a_blue_green_switch_moves_the_calls,
    a_network_policy_excludes_only_other_namespaces,
    rotating_the_client_ca_restarts_no_pod,
    an_upgrade_of_weft_cuts_no_session_and_blocks_no_new_pod,
    strict_mode_admits_only_callers_with_an_agent_and_a_role,
    removing_the_label_removes_the_agents,
]
