"""Measures how long a changed endpoint takes to reach the routes of all nodes, with 2,000 pods and 500 Services in the API.

Run it in the cluster of `cargo xtask e2e kubernetes --hold`. The pods are never scheduled, and one server responds at all their addresses.
One further Service switches between two real pods with agents.
"""

import contextlib
import json
import selectors
import socket
import ssl
import statistics
import subprocess
import threading
import time
from collections.abc import Callable
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from kube import runner
from kube.commands import resource, run, until
from kube.shop import Object
from kube.suites import membership

SERVICES = 500
PODS_PER_SERVICE = 4
CHANGES = 20
PROXY_PORT = 8001
SERVER_PORT = 8090
SLICES = "/apis/discovery.k8s.io/v1/namespaces/many/endpointslices"


def serve_addresses() -> None:
    """Responds to each request with the address that it was sent to."""
    selector = selectors.DefaultSelector()
    listener = socket.create_server(("", SERVER_PORT), backlog=4096)
    selector.register(listener, selectors.EVENT_READ)
    while events := selector.select():
        for key, _ in events:
            if key.fileobj is listener:
                selector.register(listener.accept()[0], selectors.EVENT_READ)
                continue
            selector.unregister(key.fileobj)
            with key.fileobj as connection, contextlib.suppress(OSError):
                if connection.recv(1 << 16):
                    body = f"{connection.getsockname()[0]} ".encode()
                    connection.sendall(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


def write(method: str, path: str, body: Object) -> None:
    with contextlib.closing(HTTPConnection("127.0.0.1", PROXY_PORT, timeout=60)) as api:
        media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        api.request(method, path, json.dumps(body), {"content-type": media_type})
        response = api.getresponse()
        assert response.status < 300, response.read()


def address(pod: int) -> str:
    return f"10.251.{pod // 250}.{pod % 250 + 1}"


def endpoints(pods: list[int]) -> list[Object]:
    return [{"addresses": [address(pod)], "targetRef": {"kind": "Pod", "name": f"pod-{pod}"}} for pod in pods]


def pods_of(service: int) -> list[int]:
    return list(range(service * PODS_PER_SERVICE, (service + 1) * PODS_PER_SERVICE))


def fill() -> None:
    run("kubectl create namespace many")
    until(lambda: "default" in run("kubectl get serviceaccounts -n many"))
    spec = membership.server("many")["spec"]["template"]["spec"] | {"schedulerName": "none"}
    for pod in range(SERVICES * PODS_PER_SERVICE + CHANGES):
        metadata = {"name": f"pod-{pod}", "labels": {"app": f"app-{pod // PODS_PER_SERVICE}", "version": "v1"}}
        write("POST", "/api/v1/namespaces/many/pods", resource("v1", "Pod", "", metadata=metadata, spec=spec))
    for service in range(SERVICES):
        name = f"app-{service}"
        metadata = {"name": name, "annotations": {"weft.dev/service": f"http:{name}"}}
        write("POST", "/api/v1/namespaces/many/services", resource("v1", "Service", "", metadata=metadata, spec={"ports": [{"port": 80}]}))
        metadata = {"name": name, "labels": {"kubernetes.io/service-name": name}}
        fields = {"addressType": "IPv4", "endpoints": endpoints(pods_of(service)), "ports": [{"port": SERVER_PORT}]}
        write("POST", SLICES, resource("discovery.k8s.io/v1", "EndpointSlice", "", metadata=metadata, **fields))


def registry_index() -> int:
    return json.loads(membership.admin("--json cluster status"))["registry_index"]


def await_quiet_registry() -> int:
    indexes = [registry_index()]
    until(lambda: time.sleep(3) or indexes.append(registry_index()) or indexes[-1] == indexes[-2], 600)
    return indexes[-1]


def measure(name: str, change: Callable[[int], tuple[str, str]]) -> None:
    """`change` returns the host that it has changed, and the start of the new endpoint's response."""
    context = ssl.create_default_context(cafile="ca/ca.pem")
    token = Path("admin.token").read_text().strip()
    first_index = await_quiet_registry()
    seconds = []
    for number in range(CHANGES):
        nodes = [HTTPSConnection(f"weft-{node}.weft-nodes.bus.svc", 7400, timeout=30, context=context) for node in range(3)]
        for node in nodes:
            node.connect()
        began = time.monotonic()
        host, expected = change(number)
        for node in nodes:
            while time.monotonic() < began + 60:
                node.request("POST", "/", headers={"host": host, "weft-token": token})
                if node.getresponse().read().decode().startswith(expected):
                    break
                time.sleep(0.01)
            node.close()
        seconds.append(time.monotonic() - began)
        time.sleep(1.3)

    writes = (await_quiet_registry() - first_index) / CHANGES
    print(json.dumps({"change": name, "median_s": round(statistics.median(seconds), 2), "max_s": round(max(seconds), 2), "writes": writes}))


def replace_endpoint(service: int) -> tuple[str, str]:
    new_pod = SERVICES * PODS_PER_SERVICE + service
    write("PATCH", f"{SLICES}/app-{service}", {"endpoints": endpoints([new_pod, *pods_of(service)[1:]])})
    return f"app-{service}.many.svc", f"{address(new_pod)} "


def switch_selector(number: int) -> tuple[str, str]:
    colour = "blue" if number % 2 else "green"
    write("PATCH", "/api/v1/namespaces/back/services/cart", {"spec": {"selector": {"app": colour}}})
    return "cart.back.svc", f"{colour}-"


def discovery() -> None:
    cart = membership.service("cart", selector={"app": "blue"}, ports=membership.PORTS[:1])
    membership.deploy(membership.server("blue"), membership.server("green"), cart)
    run("ip route replace local 10.251.0.0/16 dev lo")
    threading.Thread(target=serve_addresses, daemon=True).start()
    with subprocess.Popen(["kubectl", "proxy", f"--port={PROXY_PORT}"], stdout=subprocess.PIPE) as proxy:
        try:
            proxy.stdout.readline()
            fill()
            measure("one endpoint is replaced", replace_endpoint)
            measure("a selector moves to another pod with an agent", switch_selector)
        finally:
            proxy.terminate()


if __name__ == "__main__":
    runner.run_suites({membership: [discovery]}, "", again=False)
