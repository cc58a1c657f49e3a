"""Services, selectors, labels, ports, probes and NetworkPolicies keep their meaning in pods with agents. No ServiceAccount has a role."""

import contextlib
import errno
import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from membership_app import (
    GRPC_PORT,
    HTTP_PORT,
    LOOPBACK_PORT,
    SECOND_HTTP_PORT,
    SECRET,
    TCP_PORT,
    UNREADY,
)

from .. import images, release, shop
from ..commands import apply, attempt, get, resource, run, until
from ..network import capture, enforced_policies
from ..shop import Object

APP = ["python3", "/app/membership_app.py"]
PORTS = [{"name": "http", "port": 80, "targetPort": HTTP_PORT}, {"name": "grpc", "port": GRPC_PORT}, {"name": "lines", "port": TCP_PORT}]
# The image for pods that release 0.5.0 has injected. `kube_check.py image` loads that of another binary.
OLD_AGENT = f"{images.WEFT}:{os.environ.get('WEFT_E2E_OLD_AGENT_TAG', 'current')}"
CLIENT = "system:serviceaccount:front:default"
CURL_REFUSED = 7
NODES = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "bus"}}}


def admin(arguments: str) -> str:
    return run(f"weft --server https://weft.bus.svc:7400 --tls-ca ca/ca.pem --token-file admin.token --namespace back {arguments}")


def server(name: str, mode: str = "permissive", **container: object) -> Object:
    """Returns a Deployment in which `mode` is the value of weft.dev/inject."""
    template = shop.pod(name, [*APP, "serve"], **({"readinessProbe": shop.probe(httpGet={"port": HTTP_PORT})} | container))
    template["metadata"]["annotations"] = {"weft.dev/inject": mode}
    return shop.workload("Deployment", template)


def service(name: str, **spec: object) -> Object:
    return shop.service(name, {}, **({"ports": PORTS} | spec))


def deploy(*objects: Object) -> None:
    apply(*objects, namespace="back")
    run("kubectl rollout status deployments -n back --timeout 300s")
    until(lambda: "Terminating" not in run("kubectl get pods -n back"))


def start_client(name: str, mode: str = "permissive") -> None:
    spec = shop.pod(name, ["sleep", "2h"])["spec"] | {"terminationGracePeriodSeconds": 1}
    metadata = {"name": name, "labels": {"app": name}, "annotations": {"weft.dev/inject": mode}}
    apply(resource("v1", "Pod", name, metadata=metadata, spec=spec), namespace="front")
    run(f"kubectl wait pod/{name} -n front --for condition=Ready --timeout 120s")


def pod_of(app: str, namespace: str = "back") -> tuple[str, str]:
    """Returns the name and the address of a workload's only pod."""
    (pod,) = get(f"pods -n {namespace} --selector app={app}")["items"]
    return pod["metadata"]["name"], pod["status"]["podIP"]


def in_client(client: str, command: str) -> str:
    return f"kubectl exec -i -n front {client} -c app -- {command}"


def post(address: str, client: str = "client") -> str:
    """Returns the response's body and status, or ` 000` if there is none."""
    return attempt(in_client(client, f"curl -s --max-time 8 -d {SECRET} -w ' %{{http_code}}' {address}")).stdout


def line(host: str, port: int = TCP_PORT, client: str = "client") -> str:
    return run(in_client(client, shlex.join([*APP, "session", host, str(port)])), f"{SECRET}\n").strip()


def is_refused(host: str) -> bool:
    connect = f"import socket; socket.create_connection(({host!r}, {TCP_PORT}), 8)"
    return "ConnectionRefusedError" in attempt(in_client("client", shlex.join(["python3", "-c", connect]))).stderr


def has_left_the_mesh() -> bool:
    """The gRPC port's name stays listed, because a role reserves it."""
    return ":cart" not in admin("service list")


def await_mesh(host: str) -> None:
    until(lambda: post(host).endswith(f"{CLIENT} 200"))


def start_in_client(*arguments: str) -> subprocess.Popen[str]:
    command = shlex.split(in_client("client", shlex.join([*APP, *arguments])))
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@contextlib.contextmanager
def session(host: str) -> Iterator[Callable[[], str]]:
    """Yields a function that exchanges a line on one lasting connection."""
    with start_in_client("session", host, str(TCP_PORT)) as process:

        def exchange() -> str:
            print(SECRET, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield exchange


@contextlib.contextmanager
def no_failed_call(host: str) -> Iterator[None]:
    with start_in_client("load", host) as load:
        assert load.stdout.readline() == "started\n"
        time.sleep(1)
        yield
        time.sleep(1)
        *failures, calls = load.communicate(timeout=120)[0].splitlines()
    assert not failures, f"{len(failures)} of {calls} calls failed:\n" + "\n".join(failures[:12])
    assert int(calls) > 20
    print(f"membership: {calls} calls to {host} succeeded", file=sys.stderr)


def clear() -> None:
    run("kubectl delete deployments,services,networkpolicies --all -n back")
    run("kubectl delete pods --all -n back --grace-period=1")


def setup() -> None:
    for namespace in "bus", "front", "back":
        run(f"kubectl create namespace {namespace}")
    release.issue_client_certificate("ca")
    release.store_client_certificate("bus", "ca", trusted=["ca"])
    release.install("weft", "bus", release.WITH_AGENTS | {"agents": {"enabled": True}})
    Path("admin.token").write_text(release.secret("bus", "weft-admin")["token"])
    # Nobody has this role. It makes nodes proxy the ports named `http` and `grpc`, whose servers then show who calls.
    admin("role set methods --allow call --method Get --service cart --service odd --service 'http:*'")

    run("kubectl label namespaces front back weft.dev/inject=true")
    pod = json.dumps(resource("v1", "Pod", "trial", spec=shop.pod("trial", ["true"])["spec"]))
    until(lambda: "weft-agent" in attempt("kubectl create -n front --dry-run=server -o json -f -", pod).stdout)
    start_client("client")
    start_client("plain", "false")


def calls_follow_selectors_ports_and_service_accounts() -> None:
    clear()
    green = server("green")
    deploy(server("blue"), green, service("cart", selector={"app": "blue"}))
    await_mesh("cart.back")
    with capture() as packets, no_failed_call("cart.back"), session("cart.back") as exchange:
        assert exchange().startswith("blue-")
        apply(service("cart", selector={"app": "green"}), namespace="back")
        until(lambda: post("cart.back").startswith("green-"), 10)
        assert line("cart.back").startswith("green-")

        moved = [PORTS[0] | {"targetPort": SECOND_HTTP_PORT}, *PORTS[1:]]
        apply(service("cart", selector={"app": "green"}, ports=moved), namespace="back")
        until(lambda: f" {SECOND_HTTP_PORT} " in post("cart.back"), 10)
        renamed = [*moved[:2], PORTS[2] | {"name": "tcp-lines"}]
        apply(service("cart", selector={"app": "green"}, ports=renamed), namespace="back")

        green["spec"]["template"]["spec"]["serviceAccountName"] = "own"
        deploy(resource("v1", "ServiceAccount", "own"), green)
        assert exchange().startswith("blue-"), "a pod that leaves a Service keeps its connections"
    assert SECRET.encode() not in packets, "the network carried plaintext"

    # No role names a port with this name.
    apply(service("cart", selector={"app": "green"}, ports=[PORTS[0] | {"name": "site"}]), namespace="back")
    until(lambda: post("cart.back").endswith(f"{pod_of('client', 'front')[1]} nobody 200"), 10)
    until(lambda: "http:cart" not in admin("service list"), 10)


def calls_follow_exec_probes_readiness_gates_and_labels() -> None:
    def open_gate(status: str) -> None:
        patch = json.dumps({"status": {"conditions": [{"type": "example.com/open", "status": status}]}})
        run(f"kubectl patch pod {name} -n back --subresource status --patch '{patch}'")

    def await_refusal() -> None:
        until(lambda: attempt(in_client("client", "curl -s --max-time 8 cart.back")).returncode == CURL_REFUSED, 30)

    clear()
    cart = server("cart", readinessProbe=shop.probe(exec={"command": ["test", "!", "-e", str(UNREADY)]}))
    spec = cart["spec"]["template"]["spec"] | {"readinessGates": [{"conditionType": "example.com/open"}]}
    name = "cart"
    pod = resource("v1", "Pod", name, metadata={"name": name, "labels": {"app": name}}, spec=spec)
    apply(pod, service("cart"), namespace="back")
    run("kubectl wait pod/cart -n back --for condition=ContainersReady --timeout 120s")
    # As without Weft, a pod that is not ready accepts connections to its own address.
    until(lambda: line(pod_of("cart")[1]).startswith("cart "))
    await_refusal()

    open_gate("True")
    await_mesh("cart.back")
    for break_it, mend_it in [
        (f"exec cart -c app -- touch {UNREADY}", f"exec cart -c app -- rm {UNREADY}"),
        ("label pod cart app-", "label pod cart app=cart"),
    ]:
        run(f"kubectl -n back {break_it}")
        await_refusal()
        run(f"kubectl -n back {mend_it}")
        await_mesh("cart.back")


def pod_addresses_are_encrypted_and_loopback_stays_private() -> None:
    clear()
    # Neither the pod nor a Service declares the second HTTP port.
    declared = [{"containerPort": LOOPBACK_PORT}]
    leak = service("leak", selector={"app": "peer"}, ports=[{"port": 1, "targetPort": LOOPBACK_PORT}])
    deploy(server("peer", ports=declared), service("peer", clusterIP="None", ports=PORTS[1:]), leak)
    name, ip = pod_of("peer")
    client_ip = pod_of("client", "front")[1]
    until(lambda: all(it in admin("service list") for it in ("tcp:peer", "tcp:leak", f"tcp:pod_port.{SECOND_HTTP_PORT}.peer")))
    until(lambda: line("peer.back") != "failed")

    with capture() as packets:
        # A server that trusts loopback, as PostgreSQL does, sees the caller's own address.
        assert line("peer.back") == line(ip) == f"{name} {client_ip}"
        assert post(f"{ip}:{SECOND_HTTP_PORT}") == f"{name} {SECOND_HTTP_PORT} {client_ip} nobody 200"
    assert SECRET.encode() not in packets, "the network carried plaintext"
    with capture() as packets:
        assert line(ip, client="plain").startswith(name)
    assert SECRET.encode() in packets, "the capture misses plaintext"

    inside = f"kubectl exec -i -n back {name} -c app -- {shlex.join(APP)} session 127.0.0.1 {LOOPBACK_PORT}"
    assert run(inside, "\n") == f"{name} 127.0.0.1\n"
    assert line(ip, LOOPBACK_PORT) == line("leak.back", 1) == "failed"


def adding_and_removing_agents_fails_no_call() -> None:
    clear()
    deploy(server("cart", "false"), service("cart"))
    until(lambda: post("cart.back").endswith("nobody 200"))
    with no_failed_call("cart.back"):
        for mode in "permissive", "false", "permissive":
            deploy(server("cart", mode))
            if mode == "false":
                until(lambda: post("cart.back").endswith("nobody 200"), 20)
                until(has_left_the_mesh, 60)
            else:
                await_mesh("cart.back")
            assert post("cart.back", "plain").endswith("nobody 200")


def a_connection_outlives_its_services_stay_in_the_mesh() -> None:
    clear()
    deploy(server("plain", "false"), server("meshed"), service("cart", selector={"app": "meshed"}))
    await_mesh("cart.back")
    with session("cart.back") as exchange, no_failed_call("cart.back"):
        assert exchange().startswith("meshed-")
        apply(service("cart", selector={"app": "plain"}), namespace="back")
        until(lambda: post("cart.back").startswith("plain-"), 10)
        with session("cart.back") as relayed:
            assert relayed().startswith("plain-")
            until(has_left_the_mesh, 60)
            time.sleep(2)
            assert exchange().startswith("meshed-")
            assert relayed().startswith("plain-")


def only_closed_ports_need_a_role() -> None:
    clear()
    cart = server("cart", "strict")
    cart["spec"]["template"]["metadata"]["annotations"]["weft.dev/open-ports"] = str(TCP_PORT)
    deploy(cart, service("cart"))
    until(lambda: post("cart.back").endswith(" 403"))
    assert post("cart.back", "plain") == " 000"
    assert "failed" not in (line("cart.back"), line("cart.back", client="plain"))

    admin("role set front --allow call --service http:cart")
    admin(f"grant add front {CLIENT}")
    try:
        await_mesh("cart.back")
    finally:
        admin("role delete front")

    # Without a role, a pod dials an annotated Service without agents as it did before it had an agent itself.
    annotated = service("old") | {"metadata": {"name": "old", "annotations": {"weft.dev/ports": "80=http:old"}}}
    deploy(server("old", "false"), annotated)
    until(lambda: "http:old" in admin("service list"))
    time.sleep(1)
    assert post("old.back").endswith("nobody 200")


def a_pod_that_is_not_ready_keeps_its_roles_and_gets_no_forged_principal() -> None:
    clear()
    probe = shop.probe(exec={"command": ["test", "!", "-e", str(UNREADY)]})
    deploy(server("cart", "strict", readinessProbe=probe), service("cart"))
    name, ip = pod_of("cart")
    admin("role set front --allow call --service http:cart --service cart --service tcp:cart")
    admin(f"grant add front {CLIENT}")
    try:
        await_mesh("cart.back")
        run(f"kubectl exec -n back {name} -c app -- touch {UNREADY}")
        until(lambda: post("cart.back") == " 000" and post(f"{ip}:{HTTP_PORT}").endswith(" 200"))
        forged = post(f"-H 'weft-principal: admin' {ip}:{HTTP_PORT}")
        assert forged.endswith(f"{CLIENT} 200"), forged
        call = f"import grpc; print(grpc.insecure_channel('{ip}:{GRPC_PORT}').unary_unary('/shop.Cart/Get')(b'', timeout=8).decode())"
        until(lambda: attempt(in_client("client", shlex.join(["python3", "-c", call]))).stdout.strip() == name)
        assert line(ip).startswith(name)
    finally:
        admin("role delete front")


def network_policies_apply_to_relayed_and_direct_connections() -> None:
    def allow(*rules: Object) -> None:
        apply(resource("networking.k8s.io/v1", "NetworkPolicy", "own", spec={"podSelector": {}, "ingress": rules}), namespace="back")

    clear()
    deploy(server("cart"), service("cart"))
    await_mesh("cart.back")
    ip = pod_of("cart")[1]
    front = {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "client"}}}
    nodes = {"from": [NODES], "ports": [{"port": 7410}]}
    # No plugin enforces policies yet, so only the nodes can exclude a caller.
    with session("cart.back") as exchange:
        assert exchange() != "failed"
        allow(nodes, {"from": [front], "ports": [{"port": HTTP_PORT}]})
        until(lambda: exchange() == "failed", 10)
    assert line("cart.back") == line(ip) == "failed"
    assert post("cart.back").endswith(f"{CLIENT} 200")
    # The agent asks a node meanwhile whether the denial still holds.
    time.sleep(2)
    assert is_refused("cart.back")
    assert is_refused(ip)

    # The policy blocks the direct path to the agent, so a node relays.
    allow(nodes, {"from": [front], "ports": [{"port": TCP_PORT}]})
    until(lambda: not is_refused("cart.back"), 10)
    with enforced_policies():
        until(lambda: post("cart.back").endswith(" 403"), 10)
        with capture() as packets, session("cart.back") as exchange:
            assert exchange().startswith("cart-")
            allow(nodes)
            until(lambda: exchange() == "failed", 10)
        assert SECRET.encode() not in packets, "the network carried plaintext"


def the_plugin_decides_whether_an_ip_block_admits_a_pod() -> None:
    clear()
    deploy(server("cart"), service("cart"))
    await_mesh("cart.back")
    ingress = [{"from": [NODES], "ports": [{"port": 7410}]}, {"from": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}]
    apply(resource("networking.k8s.io/v1", "NetworkPolicy", "all", spec={"podSelector": {}, "ingress": ingress}), namespace="back")
    until(lambda: post("cart.back").endswith("nobody 200"), 10)
    reports = "".join(attempt(f"kubectl exec -n bus weft-{node} -c weft -- weft check").stdout for node in range(3))
    assert "left unencrypted" in reports, reports


def a_policy_that_blocks_the_nodes_locks_nobody_out() -> None:
    clear()
    ingress = [{"from": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "front"}}}]}]
    policy = resource("networking.k8s.io/v1", "NetworkPolicy", "front", spec={"podSelector": {}, "ingress": ingress})
    with enforced_policies():
        deploy(policy, server("cart", "false"), service("cart"))
        until(lambda: post("cart.back").endswith("nobody 200"))
        with no_failed_call("cart.back"):
            deploy(server("cart", ports=[{"containerPort": HTTP_PORT}]))
        report = attempt("kubectl exec -n bus weft-0 -c weft -- weft check").stdout
        assert "add this rule to spec.ingress of back/front" in report, report

        policy["spec"]["ingress"].append({"from": [NODES], "ports": [{"port": 7410}]})
        with no_failed_call("cart.back"):
            apply(policy, namespace="back")
            await_mesh("cart.back")

        policy["spec"]["ingress"].pop()
        apply(policy, namespace="back")
        until(lambda: post("cart.back").endswith("nobody 200"))


def the_name_of_a_port_changes_neither_its_protocol_nor_its_errors() -> None:
    clear()
    swapped = [{"name": "http", "port": GRPC_PORT}, {"name": "grpc", "port": 80, "targetPort": HTTP_PORT}]
    cart = server("cart")
    cart["spec"]["replicas"] = 2
    deploy(cart, service("cart"), service("odd", ports=[*swapped, {"name": "http-lines", "port": TCP_PORT}], selector={"app": "cart"}))
    await_mesh("cart.back")
    until(lambda: admin("service list").count("2 of 2") >= 6)
    time.sleep(3)
    with capture() as packets, no_failed_call("odd.back"):
        time.sleep(2)
    assert SECRET.encode() not in packets, "the network carried plaintext"

    # Apache's `Require local` admits a client with the server's own address.
    name, _, client_address, *_ = post("cart.back").split()
    assert client_address != get(f"pod {name} -n back")["status"]["podIP"]

    assert run(in_client("client", "curl -s -H x-forwarded-for:203.0.113.9 cart.back")) == "203.0.113.9"

    # Each pod counts its failed requests.
    counts = [attempt(in_client("client", "curl -s cart.back/failing")).stdout for _ in range(4)]
    last_counts = dict(count.split() for count in counts)
    assert sum(map(int, last_counts.values())) == 4, counts


def a_service_without_ready_pods_refuses_a_new_pods_first_connection() -> None:
    clear()
    apply(server("cart", readinessProbe=shop.probe(tcpSocket={"port": 9})), service("cart"), namespace="back")
    until(lambda: all(name in admin("service list") for name in ("http:cart", "tcp:cart")))
    time.sleep(3)
    # DNS may still return the address of an earlier Service with this name, whose packets kube-proxy drops.
    ip = get("service cart -n back")["spec"]["clusterIP"]
    # What `until nc -z` does in an init container.
    script = f"import socket; print([socket.socket().connect_ex(('{ip}', port)) for port in (80, {GRPC_PORT}, {TCP_PORT})])"
    spec = shop.pod("waiting", ["python3", "-c", script])["spec"] | {"restartPolicy": "Never"}
    metadata = {"name": "waiting", "annotations": {"weft.dev/inject": "permissive"}}
    apply(resource("v1", "Pod", "waiting", metadata=metadata, spec=spec), namespace="front")
    try:
        until(lambda: get("pod waiting -n front")["status"]["phase"] == "Succeeded")
        assert "weft-agent" in run("kubectl get pod waiting -n front -o jsonpath={.spec.initContainers[*].name}")
        assert run("kubectl logs waiting -n front -c app").strip() == str([errno.ECONNREFUSED] * 3)
    finally:
        run("kubectl delete pod waiting -n front")


def a_service_without_a_selector_uses_the_agent_at_its_address() -> None:
    clear()
    deploy(server("cart"), resource("v1", "Service", "manual", spec={"ports": PORTS[:1]}))
    endpoints = {"addressType": "IPv4", "endpoints": [{"addresses": [pod_of("cart")[1]]}], "ports": [{"name": "http", "port": HTTP_PORT}]}
    metadata = {"name": "manual", "labels": {"kubernetes.io/service-name": "manual"}}
    apply(resource("discovery.k8s.io/v1", "EndpointSlice", "manual", metadata=metadata, **endpoints), namespace="back")
    await_mesh("manual.back")


def session_affinity_survives_scaling() -> None:
    clear()
    names = [f"cart{number}" for number in range(8)]
    deploy(server("cart"), *(service(name, selector={"app": "cart"}, ports=PORTS[2:], sessionAffinity="ClientIP") for name in names))
    until(lambda: admin("service list").count("keyed") == len(names))
    time.sleep(3)
    (first,) = {line(f"{name}.back") for name in names}
    run("kubectl scale deployment cart -n back --replicas 4")
    until(lambda: admin("service list").count("4 of 4") >= len(names))
    assert {line(f"{name}.back") for name in names} == {first}


def relayed_hooks_and_probes_fail_as_they_do_without_an_agent() -> None:
    def reasons(app: str) -> str:
        return run(f"kubectl get events -n back --field-selector involvedObject.name={pod_of(app)[0]} -o custom-columns=:reason,:message")

    clear()
    hook = {"postStart": {"httpGet": {"port": 9}}}
    probe = shop.probe(httpGet={"port": HTTP_PORT, "path": "/moved"})
    for mode in "false", "strict":
        apply(server(f"hook-{mode}", mode, lifecycle=hook), server(f"probe-{mode}", mode, readinessProbe=probe), namespace="back")
    until(lambda: run("kubectl get pods -n back -o jsonpath={.items[*].status.podIP}").count(".") == 4 * 3)
    for mode, status in ("false", 500), ("strict", 503):
        until(lambda mode=mode: "FailedPostStartHook" in reasons(f"hook-{mode}"))
        until(lambda mode=mode, status=status: f"statuscode: {status}" in reasons(f"probe-{mode}"))
    time.sleep(10)
    assert not any(it["status"].get("readyReplicas") for it in get("deployments -n back")["items"])


def with_agent_of_release_5(deployment: Object) -> Object:
    """Patches a Deployment as `weft inject` 0.5.0 did for the Service `cart`. The agent registers the ports itself."""
    ports = {"http:cart": HTTP_PORT, "cart": GRPC_PORT, "tcp:cart": TCP_PORT}
    flags = ["agent", "--capture=7411", *(f"--serve={name}={port}" for name, port in ports.items())]
    rules = {"name": "weft-rules", "image": OLD_AGENT, "args": [*flags, "--install-rules=7410"]}
    rules["securityContext"] = {"runAsUser": 0, "runAsNonRoot": False, "capabilities": {"add": ["NET_ADMIN"]}}
    flags += ["--server=https://weft.bus.svc:7400", "--token-file=/weft/token", "--tls-ca=/weft/ca.pem", "--namespace=back"]
    agent = {
        "name": "weft-agent",
        "image": OLD_AGENT,
        "args": [*flags, f"--probe=app/readinessProbe={json.dumps({'httpGet': {'port': HTTP_PORT}, 'timeoutSeconds': 9})}"],
        "restartPolicy": "Always",
        "securityContext": {"runAsUser": 7410},
        "env": [{"name": "WEFT_POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
        "volumeMounts": [{"name": "weft-agent", "mountPath": "/weft"}],
        "startupProbe": {"httpGet": {"path": "/started", "port": 7412}, "periodSeconds": 1, "failureThreshold": 120},
        "readinessProbe": shop.probe(httpGet={"path": "/ready", "port": 7412}),
        "lifecycle": {"preStop": {"exec": {"command": ["weft", "agent", "--deregister"]}}},
    }
    token = {"serviceAccountToken": {"path": "token", "audience": "weft"}}
    ca = {"downwardAPI": {"items": [{"path": "ca.pem", "fieldRef": {"fieldPath": "metadata.annotations['weft.dev/ca']"}}]}}

    template = deployment["spec"]["template"]
    template["metadata"]["labels"] = template["metadata"]["labels"] | {"weft.dev/agent": "true"}
    template["metadata"]["annotations"] = {"weft.dev/ca": Path("ca/ca.pem").read_text()}
    template["spec"] |= {"initContainers": [rules, agent], "volumes": [{"name": "weft-agent", "projected": {"sources": [token, ca]}}]}
    template["spec"]["containers"][0] |= {
        "readinessProbe": shop.probe(httpGet={"path": "/app/readinessProbe", "port": 7412}),
        "lifecycle": {"preStop": {"httpGet": {"path": "/drained", "port": 7412}}},
    }
    return deployment


def pods_of_release_5_serve_until_a_rollout_replaces_them() -> None:
    annotations = {"weft.dev/agents": "default", "weft.dev/ports": f"80=http:cart,{GRPC_PORT}=cart,{TCP_PORT}=tcp:cart"}
    admin("role set front --allow call")
    admin(f"grant add front {CLIENT}")
    try:
        for successor, principal in ("strict", CLIENT), ("false", "nobody"):
            clear()
            deploy(with_agent_of_release_5(server("cart")), service("cart") | {"metadata": {"name": "cart", "annotations": annotations}})
            await_mesh("cart.back")
            assert "--serve-pod" not in run("kubectl get pods -n back -o yaml")
            with no_failed_call("cart.back"):
                # `kubectl apply` changes the Service at once, and the pods later.
                apply(service("cart"), namespace="back")
                time.sleep(10)
                deploy(server("cart", successor))
                until(lambda principal=principal: post("cart.back").endswith(f"{principal} 200"), 20)
    finally:
        admin("role delete front")


def calls_to_a_cluster_ip_need_no_dns() -> None:
    clear()
    deploy(server("cart"), service("cart"))
    await_mesh("cart.back")
    with no_failed_call(get("service cart -n back")["spec"]["clusterIP"]):
        run("nft -f -", "table ip dns { chain drops { type filter hook prerouting priority -300; th dport 53 drop; }; }")
        try:
            assert post("cart.back") == " 000"
            time.sleep(5)
        finally:
            run("nft delete table ip dns")


@contextlib.contextmanager
def no_nodes() -> Iterator[None]:
    run("kubectl scale statefulset weft -n bus --replicas 0")
    try:
        until(lambda: not get("pods -n bus --selector statefulset.kubernetes.io/pod-name")["items"], 180)
        yield
    finally:
        run("kubectl scale statefulset weft -n bus --replicas 3")
    run("kubectl rollout status statefulset/weft -n bus --timeout 300s")


def without_nodes_a_standby_gets_calls_only_after_its_promotion() -> None:
    clear()
    apply(server("standby", readinessProbe=shop.probe(tcpSocket={"port": 9000})), service("standby", ports=PORTS[2:]), namespace="back")
    until(lambda: "tcp:standby" in admin("service list"))
    name, ip = pod_of("standby")
    until(lambda: line(ip).startswith(name))
    with no_nodes():
        assert line(ip).startswith(name)
        assert line("standby.back") == "failed"
        run(f"kubectl exec -n back {name} -c app -- httpd -p 9000")
        until(lambda: line("standby.back").startswith(name), 30)


def without_nodes_a_demoted_primary_gets_calls_only_as_a_last_resort() -> None:
    clear()
    pair = server("pair", readinessProbe=shop.probe(tcpSocket={"port": 9000}))
    pair["spec"]["replicas"] = 2
    apply(pair, service("pair", ports=PORTS[2:]), namespace="back")
    until(lambda: [pod["status"]["phase"] for pod in get("pods -n back --selector app=pair")["items"]] == ["Running"] * 2)
    primary, standby = (pod["metadata"]["name"] for pod in get("pods -n back --selector app=pair")["items"])

    def set_ready(pod: str, *, is_ready: bool) -> None:
        command = "httpd -f -p 9000 >/dev/null 2>&1 & echo $! >/dev/shm/pid" if is_ready else "read -r pid </dev/shm/pid; kill $pid"
        run(f"kubectl exec -n back {pod} -c app -- sh -c '{command}'")

    def only_reaches(pod: str) -> bool:
        return all(line("pair.back").startswith(pod) for _ in range(4))

    set_ready(primary, is_ready=True)
    until(lambda: "tcp:pair" in admin("service list") and only_reaches(primary))
    time.sleep(5)
    with no_nodes():
        assert only_reaches(primary)
        set_ready(primary, is_ready=False)
        time.sleep(2)
        assert only_reaches(primary)
        set_ready(standby, is_ready=True)
        until(lambda: only_reaches(standby), 30)


def one_restarted_node_admits_new_pods() -> None:
    clear()
    deploy(server("cart"), service("cart"))
    await_mesh("cart.back")
    # The other two go on to record that the first has stopped.
    run("kubectl patch statefulset weft -n bus --type merge --patch '{\"spec\": {\"ordinals\": {\"start\": 1}, \"replicas\": 2}}'")
    until(lambda: attempt("kubectl get pod weft-0 -n bus").returncode != 0, 180)
    time.sleep(20)
    with no_nodes():
        run("kubectl patch statefulset weft -n bus --type merge --patch '{\"spec\": {\"ordinals\": {\"start\": 0}, \"replicas\": 1}}'")
        until(lambda: attempt("kubectl run late -n back --image none --dry-run=server").returncode == 0, 90)
        apply(server("late"), service("late"), namespace="back")
        until(lambda: line("late.back").startswith("late-"), 90)


def a_new_pod_waits_while_weft_is_down() -> None:
    clear()
    deploy(server("outside", "false"), service("outside"))
    # No webhook responds in the outage, so the pod is admitted before it.
    spec = server("late")["spec"]["template"]["spec"] | {"schedulingGates": [{"name": "example.com/outage"}]}
    apply(resource("v1", "Pod", "late", metadata={"name": "late", "labels": {"app": "late"}}, spec=spec), service("late"), namespace="back")
    with no_nodes():
        run("""kubectl patch pod late -n back --type merge --patch '{"spec": {"schedulingGates": null}}'""")
        until(lambda: "cannot list the cluster's nodes" in attempt("kubectl logs late -n back -c weft-agent").stdout)
        time.sleep(8)
        assert "waiting" in get("pod late -n back")["status"]["containerStatuses"][0]["state"], "the application has started"
        assert post("outside.back").startswith("outside-")
    await_mesh("late.back")


CASES = [
    calls_follow_selectors_ports_and_service_accounts,
    calls_follow_exec_probes_readiness_gates_and_labels,
    pod_addresses_are_encrypted_and_loopback_stays_private,
    adding_and_removing_agents_fails_no_call,
    a_connection_outlives_its_services_stay_in_the_mesh,
    only_closed_ports_need_a_role,
    a_pod_that_is_not_ready_keeps_its_roles_and_gets_no_forged_principal,
    network_policies_apply_to_relayed_and_direct_connections,
    the_plugin_decides_whether_an_ip_block_admits_a_pod,
    a_policy_that_blocks_the_nodes_locks_nobody_out,
    the_name_of_a_port_changes_neither_its_protocol_nor_its_errors,
    a_service_without_ready_pods_refuses_a_new_pods_first_connection,
    a_service_without_a_selector_uses_the_agent_at_its_address,
    session_affinity_survives_scaling,
    relayed_hooks_and_probes_fail_as_they_do_without_an_agent,
    pods_of_release_5_serve_until_a_rollout_replaces_them,
    calls_to_a_cluster_ip_need_no_dns,
    without_nodes_a_standby_gets_calls_only_after_its_promotion,
    without_nodes_a_demoted_primary_gets_calls_only_as_a_last_resort,
    one_restarted_node_admits_new_pods,
    a_new_pod_waits_while_weft_is_down,
]
