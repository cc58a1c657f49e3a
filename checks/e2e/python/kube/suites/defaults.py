"""A release without values for security, and one labelled namespace."""

import base64
import json
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from .. import release, shop
from ..commands import CHART, apply, attempt, get, resource, run, until
from ..sandbox import MACHINE_IP

ROLE = {"name": "shop", "allows": ["publish"], "namespaces": ["shop"], "granted_to": ["group:system:serviceaccounts:shop"]}
TOPICS = "https://weft.bus.svc:7400/v1/topics?namespace=shop"


def pod(name: str) -> shop.Object:
    return resource("v1", "Pod", name, spec=shop.pod(name, ["sleep", "1h"])["spec"] | {"terminationGracePeriodSeconds": 0})


def admit(namespace: str) -> str:
    """Returns the pod that would be created, or nothing if it is rejected."""
    return attempt(f"kubectl create -n {namespace} --dry-run=server -o json -f -", json.dumps(pod("trial"))).stdout


def start(name: str) -> None:
    apply(pod(name), namespace="shop")
    run(f"kubectl wait pod/{name} -n shop --for condition=Ready --timeout 120s")


def status(arguments: str) -> str:
    return attempt(f"curl --silent --max-time 10 --cacert ca.crt --output /dev/null --write-out %{{http_code}} {arguments}").stdout


def setup() -> None:
    objects = {"namespace": "shop", "topics": [{"name": "orders", "partitions": 1}], "roles": [ROLE]}
    release.install("weft", "bus", {"replicas": 1, "apply": {"objects": objects}})
    Path("ca.crt").write_text(release.secret("bus", "weft-server-tls")["ca.crt"])
    shop.create_namespace("strict")
    run("kubectl label namespace strict weft.dev/inject=strict pod-security.kubernetes.io/enforce-")
    run("kubectl create namespace shop")
    run("kubectl label namespace shop weft.dev/inject=true")
    until(lambda: "weft-agent" in admit("shop"))


def clients_need_tls_and_a_credential() -> None:
    token = release.secret("bus", "weft-admin")["token"]
    assert (status(TOPICS), status(f"--oauth2-bearer {token} {TOPICS}")) == ("401", "200")
    assert status(f"--oauth2-bearer {token} {TOPICS.replace('https', 'http')}") != "200"
    assert Path("ca.crt").read_text() != release.secret("bus", "weft-ca")["tls.crt"]
    run("helm test weft -n bus")


def a_client_in_a_pod_has_its_identity_and_namespace() -> None:
    start("client")
    curl = "kubectl exec client -n shop -c app -- curl --silent --fail-with-body weft.bus.svc:7400/v1/topics"
    run(f"{curl}/orders/events --header content-type:text/plain --data tea")
    assert [topic["name"] for topic in json.loads(run(curl))["topics"]] == ["orders"]
    assert attempt(f"{curl}/orders/events?namespace=default --header content-type:text/plain --data tea").returncode != 0


def a_token_ends_with_its_pod() -> None:
    start("leaving")
    token = run("kubectl create token default -n shop --audience weft --bound-object-kind Pod --bound-object-name leaving").strip()
    assert status(f"--oauth2-bearer {token} {TOPICS}") == "200"
    run("kubectl delete pod leaving -n shop")
    until(lambda: status(f"--oauth2-bearer {token} {TOPICS}") == "401")


def the_cron_job_renews_the_certificate_under_the_same_ca() -> None:
    before = release.secret("bus", "weft-server-tls")
    run("kubectl create job renewal -n bus --from cronjob/weft-renew")
    run("kubectl wait job/renewal -n bus --for condition=Complete --timeout 120s")
    after = release.secret("bus", "weft-server-tls")
    assert after["ca.crt"] == before["ca.crt"]
    assert after["tls.crt"] != before["tls.crt"]
    until(lambda: ssl.get_server_certificate(("weft.bus.svc", 7400)) == after["tls.crt"], 240)
    assert status(TOPICS) == "401"


def a_second_release_leaves_the_webhook_to_the_first() -> None:
    try:
        release.install("another", "another", {"replicas": 1})
        assert [item["metadata"]["name"] for item in get("mutatingwebhookconfigurations")["items"]] == ["bus-weft-inject"]
        run("helm test another -n another")
    finally:
        attempt("helm uninstall another -n another")

    run("kubectl create namespace rendered")
    run("kubectl apply -n rendered -f -", release.helm(f"template weft {CHART} -n rendered --show-only templates/secrets.yaml", {}))
    until(lambda: "set agents.webhook=false" in attempt("kubectl logs job/weft-secrets -n rendered").stdout)
    run("kubectl delete job weft-secrets -n rendered")


def a_strict_namespace_cannot_lose_its_agents_in_one_step() -> None:
    run("kubectl create namespace leaving")
    run("kubectl label namespace leaving weft.dev/inject=strict")
    for change in "weft.dev/inject-", "weft.dev/inject=false":
        assert "weft.dev/inject=true" in attempt(f"kubectl label namespace leaving {change} --overwrite").stderr
    for change in "team=shop", "weft.dev/inject=true", "weft.dev/inject-", "weft.dev/inject=strict":
        run(f"kubectl label namespace leaving {change} --overwrite")
    run("kubectl delete namespace leaving --timeout 120s")


def a_rollback_restores_the_roles_of_namespaces() -> None:
    def enforced() -> list[str]:
        roles = json.loads(run("kubectl exec weft-0 -n bus -c weft -- weft role list --json"))
        return [role["name"] for role in roles if role["name"].startswith("workloads-") and not role.get("trial")]

    upgrade = f"helm upgrade weft {CHART} -n bus --reuse-values"
    for namespace in "shop", "bank":
        run(f"{upgrade} --set agents.namespaces={{{namespace}}}")
        assert enforced() == [f"workloads-{namespace}"]
    run("helm rollback weft -n bus")
    assert "workloads-shop" in enforced()
    run(upgrade)
    assert enforced() == ["workloads-shop"]


class SidecarInjector(BaseHTTPRequestHandler):
    """A webhook that adds a container with a probe."""

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))["request"]
        sidecar = {"name": "later", "image": "later", "readinessProbe": {"tcpSocket": {"port": 8200}}}
        patch = base64.b64encode(json.dumps([{"op": "add", "path": "/spec/containers/-", "value": sidecar}]).encode()).decode()
        response = {"uid": request["uid"], "allowed": True, "patchType": "JSONPatch", "patch": patch}
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}).encode())


def the_probes_of_a_later_sidecar_are_redirected() -> None:
    run("weft ca init --for-clients --dir later")
    run(f"weft ca issue later --dir later --ip {MACHINE_IP}")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("later/later.pem", "later/later.key")
    with HTTPServer((MACHINE_IP, 0), SidecarInjector) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        client = {"url": f"https://{MACHINE_IP}:{server.server_port}", "caBundle": base64.b64encode(Path("later/ca.pem").read_bytes()).decode()}
        rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
        webhook = {"name": "later.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "clientConfig": client, "rules": [rule]}
        apply(resource("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", "later", webhooks=[webhook]))
        try:
            until(lambda: '"later"' in admit("strict"))
            spec = json.loads(admit("strict"))["spec"]
        finally:
            run("kubectl delete mutatingwebhookconfiguration later")
            server.shutdown()
    assert spec["containers"][1]["readinessProbe"]["httpGet"]["port"] == 7412, spec
    assert [container["name"] for container in spec["initContainers"]] == ["weft-rules", "weft-agent"]


def one_node_serves_150_reviews_at_once() -> None:
    review = json.dumps({"request": {"uid": "7", "object": pod("one")}}).encode()
    context = ssl.create_default_context(cadata=release.secret("bus", "weft-ca")["tls.crt"])
    all_connected = threading.Barrier(150, timeout=60)

    def send(_: int) -> int:
        with closing(HTTPSConnection("weft-inject.bus.svc", timeout=30, context=context)) as connection:
            try:
                connection.connect()
            finally:
                all_connected.wait()
            connection.request("POST", "/strict", review)
            return connection.getresponse().status

    with ThreadPoolExecutor(150) as pool:
        assert set(pool.map(send, range(150))) == {200}


CASES = [
    clients_need_tls_and_a_credential,
    a_client_in_a_pod_has_its_identity_and_namespace,
    a_token_ends_with_its_pod,
    the_cron_job_renews_the_certificate_under_the_same_ca,
    a_second_release_leaves_the_webhook_to_the_first,
    a_strict_namespace_cannot_lose_its_agents_in_one_step,
    a_rollback_restores_the_roles_of_namespaces,
    the_probes_of_a_later_sidecar_are_redirected,
    one_node_serves_150_reviews_at_once,
]
