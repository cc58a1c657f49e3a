"""An application for a `restricted` namespace with a quota, and the results of its clients. Its programs are in shop_app.py."""

import contextlib
import socket
from collections.abc import Collection, Iterator
from typing import Any

from shop_app import COLLECTOR, LINGER

from . import images
from .commands import apply, resource, run, until
from .network import SO_RCVBUFFORCE, repeated

Object = dict[str, Any]
KINDS = ["http", "grpc", "query", "headless", "session"]
POSTGRES = f"""initdb -D data -U postgres --no-sync --no-locale
echo 'host all all all trust' >> data/pg_hba.conf
postgres -D data -h 0.0.0.0 -k '' -F &
trap 'sleep {LINGER}; kill -INT $!' TERM
wait || wait"""


def pod(name: str, args: list[str], **container: object) -> Object:
    """Returns a pod template that passes Pod Security `restricted`."""
    security = {"runAsNonRoot": True, "runAsUser": 999, "seccompProfile": {"type": "RuntimeDefault"}}
    container |= {"name": "app", "image": images.APPS, "args": args}
    container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    return {"metadata": {"labels": {"app": name}}, "spec": {"securityContext": security, "containers": [container]}}


def program(mode: str) -> list[str]:
    return ["python3", "/app/shop_app.py", mode]


def probe(**action: object) -> Object:
    return action | {"periodSeconds": 2, "timeoutSeconds": 9}


def workload(kind: str, template: Object, **spec: object) -> Object:
    labels = template["metadata"]["labels"]
    return resource("apps/v1", kind, labels["app"], spec={"selector": {"matchLabels": labels}, "template": template, **spec})


def service(name: str, port: Object, **spec: object) -> Object:
    return resource("v1", "Service", name, spec={"selector": {"app": name}, "ports": [port], **spec})


def declared(name: str, undeclared: Object) -> Object:
    """Returns a Service whose requests nodes proxy as those of the Weft service `name`."""
    return undeclared | {"metadata": undeclared["metadata"] | {"annotations": {"weft.dev/service": name}}}


def http_server(name: str, mode: str = "http") -> Object:
    return pod(name, program(mode), ports=[{"containerPort": 8080}], readinessProbe=probe(httpGet={"port": 8080}))


def create_namespace(name: str) -> None:
    limits = {"type": "Container", "max": {"cpu": "500m", "memory": "512Mi"}, "defaultRequest": {"cpu": "10m", "memory": "32Mi"}}
    quota = {"limits.cpu": "16", "limits.memory": "16Gi", "requests.cpu": "1", "requests.memory": "2Gi"}
    run(f"kubectl create namespace {name}")
    run(f"kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted")
    apply(
        resource("v1", "LimitRange", "usual", spec={"limits": [limits]}),
        resource("v1", "ResourceQuota", "usual", spec={"hard": quota}),
        namespace=name,
    )
    until(lambda: "default" in run(f"kubectl get serviceaccounts -n {name}"))


def deploy() -> None:
    """Starts the servers, and then the clients."""
    create_namespace("shop")
    cart = pod("cart", program("grpc"), readinessProbe=probe(tcpSocket={"port": 8081}))
    database = pod("db", ["sh", "-ec", POSTGRES], readinessProbe=probe(exec={"command": ["pg_isready", "-h", "127.0.0.1"]}))
    peer = http_server("peers", "peer")
    peer["spec"]["terminationGracePeriodSeconds"] = 60
    apply(
        workload("Deployment", http_server("web")),
        declared("http:web", service("web", {"name": "http", "port": 80, "targetPort": 8080})),
        workload("Deployment", cart),
        service("cart", {"name": "grpc", "port": 8081}),
        workload("Deployment", database),
        service("db", {"port": 5432}),
        workload("StatefulSet", peer, serviceName="peers", replicas=2, podManagementPolicy="Parallel"),
        service("peers", {"port": 8080}, clusterIP="None"),
        namespace="shop",
    )
    await_rollouts()

    job = pod("report", program("job"))
    job["spec"]["restartPolicy"] = "Never"
    schedule = {"schedule": "* * * * *", "successfulJobsHistoryLimit": 1, "jobTemplate": {"spec": {"backoffLimit": 0, "template": job}}}
    apply(workload("Deployment", pod("front", program("front"))), resource("batch/v1", "CronJob", "report", spec=schedule), namespace="shop")
    await_rollouts()


def await_rollouts() -> None:
    run("kubectl rollout status deployments,statefulsets -n shop --timeout 300s")
    until(lambda: "Terminating" not in run("kubectl get pods -n shop"))


class Results(list[str]):
    """The reports of the clients, such as `http ok web-1 from front-1 at 12:00:00`."""

    def await_more(self, *prefixes: str) -> None:
        start = len(self)
        until(lambda: all(any(line.startswith(prefix) for line in self[start:]) for prefix in prefixes))


@contextlib.contextmanager
def traffic(*, may_fail: Collection[str] = ()) -> Iterator[Results]:
    """Asserts that every kind of call succeeds before and after the block, and that none fails in between."""
    results = Results()
    successes = [f"{kind} ok" for kind in KINDS]
    with socket.socket(type=socket.SOCK_DGRAM) as collector:
        collector.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
        collector.bind(COLLECTOR)
        collector.settimeout(0.2)

        def receive() -> None:
            with contextlib.suppress(TimeoutError):
                results.append(collector.recv(1_000).decode(errors="replace"))

        with repeated(receive, 0):
            try:
                results.await_more(*successes)
                yield results
                results.await_more(*successes)
            finally:
                failures = [line for line in results if line.split()[1] != "ok" and line.split()[0] not in may_fail]
                assert not failures, f"{len(failures)} of {len(results)} calls failed:\n" + "\n".join(failure[:200] for failure in failures[:15])
