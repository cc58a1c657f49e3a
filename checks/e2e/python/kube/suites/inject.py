"""An application that knows nothing of Weft, inject_app.yaml, secured with `weft inject`."""

import json
import shlex
import ssl
import subprocess
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from inject_app import SECRET, UNREADY

from .. import images, release
from ..commands import attempt, fault, run, until
from ..network import capture

APP = ["python3", "/app/inject_app.py"]
MANIFEST = (Path(__file__).resolve().parents[2] / "inject_app.yaml").read_text()
SERVER = "https://mesh.mesh.svc:7400"
CA = "ports/ca.pem"
WEFT = f"weft --server {SERVER} --tls-ca {CA} --namespace store"


def kubectl(arguments: str, stdin: str = "") -> str:
    return run(f"kubectl -n store {arguments}", stdin)


def admin(arguments: str) -> str:
    return run(f"{WEFT} --token-file admin.token {arguments}")


def inject(manifest: str, flags: str = "") -> str:
    return run(f"env WEFT_AGENT_SERVER={SERVER} WEFT_TLS_CA={CA} weft inject - --image {images.WEFT}:current {flags}", manifest)


def deploy(manifest: str, namespace: str = "store") -> None:
    kubectl(f"apply -n {namespace} -f -", inject(manifest))


def pod_ips(app: str) -> list[str]:
    return kubectl(f"get pods -A -l app={app} -o jsonpath={{.items[*].status.podIP}}").split()


def in_pod(app: str, command: str) -> str:
    return f"kubectl exec -i -n {'bank' if app == 'teller' else 'store'} {app} -c idle -- {command}"


def client(app: str, mode: str) -> str:
    return in_pod(app, shlex.join([*APP, mode]))


def await_rollout(name: str) -> None:
    kubectl(f"rollout status deployment/{name} --timeout 180s")
    until(lambda: len(pod_ips(name)) == 1)


def status(connection: HTTPConnection, path: str) -> int:
    connection.request("GET", path, headers={"connection": "close"})
    return connection.getresponse().status


def grant_teller() -> None:
    admin("role set teller --allow call --service http:web")
    admin("grant add teller system:serviceaccount:bank:default")
    until(lambda: run(client("teller", "status")) == "200\n")


def setup() -> None:
    for namespace in "mesh", "store", "bank":
        kubectl(f"create namespace {namespace}")
    run("weft ca init --for-clients --dir ports")
    run("weft ca issue mesh --dir ports --dns *.mesh.svc --dns *.mesh-nodes.mesh.svc --dns localhost")
    Path("admin.token").write_text(run("weft token generate"))
    files = f"tls.crt=ports/mesh.pem,tls.key=ports/mesh.key,ca.crt={CA}"
    kubectl(f"create secret generic ports -n mesh --from-file {files}")
    kubectl(f"create secret generic site --from-file {files}")
    kubectl("create secret generic admin -n mesh --from-file token=admin.token")

    company = {"jwks": "https://kubernetes.default.svc/unavailable", "issuer": "https://id.example", "audience": "weft"}
    values = {
        "fullnameOverride": "mesh",
        "tls": {"secretName": "ports"},
        "access": {"enforce": True, "tokenSecret": "admin"},
        "agents": {"enabled": True, "namespaces": ["store"]},
        "public": {"enabled": True, "type": "ClusterIP", "tls": {"secretName": "ports"}},
        "config": {"access": {"jwt": company}},
    }
    release.install("mesh", "mesh", values)

    spec = {"containers": [{"name": "idle", "image": images.APPS, "args": ["sleep", "1h"]}]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "teller", "labels": {"app": "teller"}}, "spec": spec}
    deploy(json.dumps(pod), namespace="bank")
    if fault() == "permissive":
        kubectl("apply -l tier=cache -f -", inject(MANIFEST, "--permissive"))
        kubectl("apply -l tier!=cache -f -", inject(MANIFEST))
    else:
        deploy(MANIFEST)
    kubectl("wait --for condition=Available deployments --all --timeout 180s")
    kubectl("wait --for condition=Ready pods --all --timeout 180s")
    kubectl("wait -n bank --for condition=Ready pod/teller --timeout 120s")


def a_job_and_its_init_container_use_every_protocol_without_plaintext() -> None:
    container = {"name": "calls", "image": images.APPS, "args": [*APP, "calls"]}
    pod = {"serviceAccountName": "front", "restartPolicy": "Never", "containers": [container]}
    pod["initContainers"] = [{**container, "name": "init"}]
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "calls"}, "spec": {"backoffLimit": 0, "template": {"spec": pod}}}
    with capture() as packets:
        deploy(json.dumps(job))
        kubectl("wait --for condition=Complete job/calls --timeout 120s")
        # This request proves that the capture sees plaintext between pods, and that other destinations are reachable.
        attempt(in_pod("front", f"redis-cli -h {pod_ips('web')[0]} -p 7412 echo not-a-secret"))
        until(lambda: b"not-a-secret" in packets)
    assert SECRET.encode() not in packets, "the network carried plaintext"


def another_namespace_needs_a_role_and_cannot_connect_directly() -> None:
    assert run(client("teller", "status")) == "403\n"
    for host in "redis.store.svc", *pod_ips("redis"):
        ping = f"redis-cli -h {host} ping"
        assert "PONG" not in attempt(ping).stdout + attempt(in_pod("teller", ping)).stdout, "a direct connection was accepted"

    grant_teller()


def network_policies_keep_their_meaning() -> None:
    def apply_policy(name: str, spec: dict[str, object]) -> None:
        policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec}
        kubectl("apply -f -", json.dumps(policy))

    def await_status(app: str, expected: int) -> None:
        until(lambda: run(client(app, "status")) == f"{expected}\n")

    grant_teller()
    # No plugin enforces policies here, so only the nodes can exclude a caller.
    trusted = {"matchLabels": {"trusted": "yes"}}
    rule = {"from": [{"podSelector": trusted}, {"namespaceSelector": trusted}], "ports": [{"port": "site"}, {"port": 6379}]}
    apply_policy("trusted", {"podSelector": {}, "ingress": [rule]})
    try:
        await_status("front", 403)
        ping = in_pod("front", "redis-cli -h redis.store ping")
        until(lambda: "PONG" not in attempt(ping).stdout)
        denial = "namespace store (trusted) do not allow ingress from pod store/front to pod store/web-"
        assert denial in release.node_logs("mesh", "mesh"), "no node has logged the denial"

        kubectl("label pod front trusted=yes")
        await_status("front", 200)
        until(lambda: attempt(ping).stdout == "PONG\n")
        await_status("teller", 403)
        kubectl("label namespace bank trusted=yes")
        await_status("teller", 200)

        apply_policy("no-egress", {"podSelector": trusted, "policyTypes": ["Egress"]})
        await_status("front", 403)
    finally:
        kubectl("delete networkpolicies --all")
    await_status("front", 200)


def a_service_account_can_only_serve_its_own_services() -> None:
    register = f"service register --address {pod_ips('front')[0]}:1"
    for audience, command, reason in [
        ("weft", f"{register} tcp:redis", "may not register"),
        ("weft", "service configure http:web --attempts 1", "may not register"),
        ("vault", f"{register} http:web", "wrong audience"),
    ]:
        Path("web.token").write_text(kubectl(f"create token web --audience {audience}"))
        denial = attempt(f"{WEFT} --token-file web.token {command}").stderr
        assert reason in denial, denial


def calls_follow_the_probes() -> None:
    for path in "/app/livenessProbe", "/app/startupProbe", "/hooked/lifecycle/postStart":
        assert status(HTTPConnection(pod_ips("web")[0], 7412, timeout=60), path) == 200, path
    kubectl(f"exec deployment/web -c app -- touch {UNREADY}")
    try:
        until(lambda: "ConnectionRefusedError" in attempt(client("front", "status")).stderr)
    finally:
        kubectl(f"exec deployment/web -c app -- rm {UNREADY}")
    until(lambda: attempt(client("front", "status")).stdout == "200\n")


def browsers_reach_only_public_routes() -> None:
    def visit() -> int:
        return status(HTTPSConnection("mesh-public.mesh.svc", timeout=60, context=ssl.create_default_context(cafile=CA)), "/")

    kubectl("annotate service web weft.dev/public=true")
    until(lambda: "require the permission admin" in release.node_logs("mesh", "mesh"))
    assert visit() == 404
    kubectl("annotate service web weft.dev/public-")
    admin("service configure http:web --public on")
    until(lambda: visit() == 200)


def injecting_live_objects_again_restarts_nothing() -> None:
    revisions = "get replicasets,controllerrevisions -o name"
    before = kubectl(revisions)
    live = kubectl("get deployments,statefulsets,services -o yaml")
    kubectl("annotate deployment web edited=meanwhile")
    deploy(live)
    deploy(MANIFEST)
    await_rollout("web")
    assert kubectl(revisions) == before


def rolling_the_application_or_the_nodes_fails_no_call() -> None:
    with subprocess.Popen(shlex.split(client("front", "load")), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
        load.stdout.readline()
        kubectl("rollout restart deployment/web")
        await_rollout("web")
        kubectl("rollout restart -n mesh statefulset/mesh")
        kubectl("rollout status -n mesh statefulset/mesh --timeout 400s")
    assert load.returncode == 0, "a call failed"
    run(client("front", "calls"))


def permissive_pods_also_accept_clients_without_agents() -> None:
    kubectl("apply -l tier=cache -f -", inject(MANIFEST, "--permissive"))
    await_rollout("redis")
    ping = "redis-cli -h redis.store.svc ping"
    assert run(ping) == run(in_pod("front", ping)) == "PONG\n"


def installed_rules_equal_the_printed_ones_also_after_a_restart() -> None:
    agent = "weft agent --capture 7411 --serve a=80 --serve b=81 --open 81 --bypass 443"
    install_rules = f"setpriv --bounding-set -all,+net_admin {agent} --install-rules 7410"
    installed = run("unshare --net sh -e", f"{install_rules} --bypass 1; {install_rules}; nft list ruleset")
    assert installed == run("unshare --net sh -e", f"{agent} --print-rules 7410 | nft -f -; nft list ruleset"), installed
    assert "NET_ADMIN" in attempt("unshare --net " + install_rules.replace(",+net_admin", "")).stderr


CASES = [
    a_job_and_its_init_container_use_every_protocol_without_plaintext,
    another_namespace_needs_a_role_and_cannot_connect_directly,
    network_policies_keep_their_meaning,
    a_service_account_can_only_serve_its_own_services,
    calls_follow_the_probes,
    browsers_reach_only_public_routes,
    injecting_live_objects_again_restarts_nothing,
    rolling_the_application_or_the_nodes_fails_no_call,
    permissive_pods_also_accept_clients_without_agents,
    installed_rules_equal_the_printed_ones_also_after_a_restart,
]
