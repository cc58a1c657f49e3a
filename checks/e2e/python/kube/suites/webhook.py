"""The webhook and the CNI DaemonSet, in a release that is upgraded from the last chart. Each case builds on the one before."""

import json
import ssl
import subprocess
from http.client import HTTPSConnection
from pathlib import Path

from .. import images, release, shop
from ..cluster import CNI_CONFIGURATION
from ..commands import CHART, apply, attempt, get, resource, run, until
from ..network import enforced_policies


def setup() -> None:
    run("kubectl create namespace bus")
    release.issue_client_certificate("first")
    release.store_client_certificate("bus", "first", trusted=["first"])
    release.install("weft", "bus", release.WITH_AGENTS | {"agents": {"enabled": True}}, chart=release.last_chart())
    run("kubectl create namespace open")
    shop.create_namespace("restricted")
    run("kubectl label namespace open restricted weft.dev/inject=true")


def upgrade(values: dict[str, object]) -> None:
    run(f"helm upgrade weft {CHART} -n bus --reuse-values --wait --timeout 8m --values -", json.dumps(values))
    run("kubectl rollout status statefulset/weft -n bus --timeout 400s")


def create(name: str, namespace: str, annotations: dict[str, str] | None = None, flags: str = "") -> subprocess.CompletedProcess[str]:
    pod = resource("v1", "Pod", name, spec=shop.pod(name, ["sleep", "1h"])["spec"] | {"terminationGracePeriodSeconds": 1})
    pod["metadata"]["annotations"] = annotations
    return attempt(f"kubectl create -n {namespace} {flags} -o json -f -", json.dumps(pod))


def admitted(namespace: str, annotations: dict[str, str] | None = None) -> shop.Object:
    """Returns the `spec` that a new pod would have."""
    done = create("trial", namespace, annotations, "--dry-run=server")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["spec"]


def await_ready(name: str, namespace: str) -> None:
    run(f"kubectl wait pod/{name} -n {namespace} --for condition=Ready --timeout 120s")


def an_upgrade_from_the_last_chart_keeps_the_webhook() -> None:
    until(lambda: "weft-agent" in create("trial", "open", flags="--dry-run=server").stdout)
    upgrade({})
    assert "weft-agent" in create("first", "open").stdout
    await_ready("first", "open")
    until(lambda: "weft-client-ca" in run("kubectl get configmaps -n open"))
    assert get("configmap weft-client-ca -n open")["data"] == {"ca.pem": Path("first/ca.pem").read_text()}
    assert "violates PodSecurity" in create("privileged", "restricted").stderr


def agents_cannot_be_disabled_while_a_pod_has_one() -> None:
    done = attempt(f"helm upgrade weft {CHART} -n bus --reuse-values --set agents.enabled=false --dry-run=server")
    assert "open/first still has an agent" in done.stderr, done.stderr


def the_nodes_can_change_no_other_config_map() -> None:
    node = "kubectl -n open --as system:serviceaccount:bus:weft"
    other = json.dumps(resource("v1", "ConfigMap", "other"))
    for command in "create -f -", "apply --server-side -f -", "get configmaps":
        assert "forbidden" in attempt(f"{node} {command}", other).stderr, command


def a_pod_that_starts_before_the_cni_daemon_recovers() -> None:
    def rules_log(name: str) -> str:
        return attempt(f"kubectl logs {name} -n restricted -c weft-rules").stdout

    resources = {"requests": {"cpu": "15m"}, "limits": {"cpu": "300m", "memory": "100Mi"}}
    upgrade({"agents": {"cni": release.CNI, "resources": resources, "imagePullSecrets": [{"name": "registry"}]}})
    assert create("timely", "restricted").returncode == 0
    await_ready("timely", "restricted")
    assert "weft" not in next(CNI_CONFIGURATION.iterdir()).read_text(), "the network's configuration was changed"

    patch = "kubectl patch daemonset weft-cni -n bus --patch"
    run(f"""{patch} '{{"spec": {{"template": {{"spec": {{"nodeSelector": {{"absent": "true"}}}}}}}}}}'""")
    until(lambda: "weft-cni" not in run("kubectl get pods -n bus"))
    assert create("early", "restricted", {"weft.dev/inject": "strict"}).returncode == 0
    until(lambda: "waiting" in rules_log("early"))
    assert get("pod early -n restricted")["status"]["phase"] == "Pending"
    run(f"""{patch} '{{"spec": {{"template": {{"spec": {{"nodeSelector": {{"absent": null}}}}}}}}}}'""")
    await_ready("early", "restricted")

    for name, is_open in ("timely", True), ("early", False):
        run(f"kubectl exec {name} -n restricted -c app -- httpd -p 8080")
        address = get(f"pod {name} -n restricted")["status"]["podIP"]
        assert (attempt(f"curl --max-time 5 {address}:8080").returncode == 0) == is_open, name


def an_application_cannot_have_its_rules_replaced() -> None:
    offer = """import socket
listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
listener.bind("\\0weft-rules")
listener.listen()
for _ in range(3):
    try:
        listener.accept()[0].send(b"--serve-pod --capture=7411")
    except BrokenPipeError:
        pass
"""
    run("kubectl exec -i early -n restricted -c app -- timeout 60 python3", offer)
    address = get("pod early -n restricted")["status"]["podIP"]
    assert attempt(f"curl --max-time 5 {address}:8080").returncode != 0


def annotations_override_the_values_of_the_chart() -> None:
    spec = admitted("restricted")
    agent = spec["initContainers"][1]
    assert (agent["image"], spec["imagePullSecrets"]) == (f"{images.WEFT}:current", [{"name": "registry"}])
    assert (agent["resources"]["limits"], agent["resources"]["requests"]["cpu"]) == ({"cpu": "300m", "memory": "100Mi"}, "15m")

    own = {"weft.dev/agent-image": "mirror.test/weft:1", "weft.dev/agent-pull-secrets": "mirror", "weft.dev/agent-cpu-limit": "400m"}
    spec = admitted("restricted", own)
    agent = spec["initContainers"][1]
    assert (agent["image"], spec["imagePullSecrets"]) == ("mirror.test/weft:1", [{"name": "mirror"}])
    assert agent["resources"]["limits"]["cpu"] == "400m"
    assert "use a quantity" in create("invalid", "restricted", {"weft.dev/agent-cpu-limit": "much"}).stderr


def the_agent_fits_a_limit_range() -> None:
    limits = [{"type": "Container", "min": {"memory": "500Mi"}, "max": {"memory": "1Gi"}}]
    apply(resource("v1", "LimitRange", "large", spec={"limits": limits}), namespace="open")
    try:
        until(lambda: '"1Gi"' in create("trial", "open", flags="--dry-run=server").stdout)
        assert admitted("open")["initContainers"][1]["resources"]["requests"]["memory"] == "500Mi"
    finally:
        run("kubectl delete limitrange large -n open")


def weft_inject_applies_the_same_patch() -> None:
    own = {"weft.dev/agent-pull-secrets": "registry", "weft.dev/agent-cpu-request": "20m", "weft.dev/agent-cpu-limit": "100m"}
    own |= {"weft.dev/agent-memory-request": "40Mi", "weft.dev/agent-memory-limit": "80Mi"}
    original = create("trial", "restricted", own, "--dry-run=client").stdout
    filtered = run(f"weft inject - --permissive --cni --image {images.WEFT}:current --tls-ca first/ca.pem", original)
    specs = [json.loads(run("kubectl create --dry-run=server -o json -f -", manifest))["spec"] for manifest in (original, filtered)]
    # Kubernetes adds its own token's volume before the webhook, and gives it a random name.
    for spec in specs:
        for holder, key in [(spec, "volumes"), *((it, "volumeMounts") for it in spec["initContainers"] + spec["containers"])]:
            holder[key] = [item for item in holder.get(key, []) if not item["name"].startswith("kube-api-access")]
    assert specs[0] == specs[1], specs


def the_webhook_admits_any_peer_and_rejects_invalid_requests() -> None:
    def status(body: bytes) -> int:
        context = ssl.create_default_context(cadata=release.secret("bus", "weft-ca")["tls.crt"])
        connection = HTTPSConnection("weft-inject.bus.svc", timeout=30, context=context)
        connection.request("POST", "/strict", body)
        return connection.getresponse().status

    review = json.dumps({"request": {"uid": "7", "object": {}}}).encode()
    assert [status(body) for body in (b"{}", b"[" * 100_000, review.ljust(3 << 20), review.ljust((3 << 20) + 1))] == [400, 400, 200, 400]

    # The machine, and so this API server, passes every policy. A pod stands for a managed one.
    apply(resource("v1", "Pod", "server", spec=shop.pod("server", ["sleep", "1h"])["spec"]), namespace="default")
    try:
        await_ready("server", "default")
        with enforced_policies():
            assert "use POST" in run("kubectl exec server -- curl --insecure --max-time 5 https://weft-inject.bus")
    finally:
        run("kubectl delete pod server --force")


def one_restarted_node_serves_the_webhook_without_a_quorum() -> None:
    def stop(node: str) -> None:
        run(f"kubectl delete pod {node} -n bus --force")

    run("kubectl cordon machine")
    try:
        for number in range(3):
            stop(f"weft-{number}")
        until(lambda: "failed calling webhook" in create("trial", "open", flags="--dry-run=server").stderr)
        assert "initContainers" not in admitted("open", {"weft.dev/inject": "false"})

        # A binding puts one pod on the cordoned machine.
        until(lambda: attempt("kubectl get pod weft-1 -n bus").returncode == 0)
        run("kubectl create -n bus -f -", json.dumps(resource("v1", "Binding", "weft-1", target={"kind": "Node", "name": "machine"})))
        until(lambda: create("trial", "open", flags="--dry-run=server").returncode == 0)
        for _ in range(10):
            assert admitted("open")["initContainers"][1]["name"] == "weft-agent"
        assert get("statefulset weft -n bus")["status"].get("readyReplicas", 0) == 0
    finally:
        run("kubectl uncordon machine")


CASES = [
    an_upgrade_from_the_last_chart_keeps_the_webhook,
    agents_cannot_be_disabled_while_a_pod_has_one,
    the_nodes_can_change_no_other_config_map,
    a_pod_that_starts_before_the_cni_daemon_recovers,
    an_application_cannot_have_its_rules_replaced,
    annotations_override_the_values_of_the_chart,
    the_agent_fits_a_limit_range,
    weft_inject_applies_the_same_patch,
    the_webhook_admits_any_peer_and_rejects_invalid_requests,
    one_restarted_node_serves_the_webhook_without_a_quorum,
]
