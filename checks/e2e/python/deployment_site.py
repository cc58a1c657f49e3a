"""Builds what the production checklist describes, and reads its state."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import agents_site as site
from agents_site import APP, VIRTUAL, admin, healthy, ip, run, start, until, urls

PRIMARY = [f"n{number}" for number in range(6)]
ADDED = ["n6", "n7", "n8"]
STANDBY = ["standby0", "standby1", "standby2"]
APPS = ["app0", "app1", "app2"]
TOPICS = ["orders", "invoices", "payments", "ledger"]
CLIENTS = {"http", "slow http", "browser", "grpc", "redis", "database session", "job queue", "job start", *TOPICS}
SERVICES = {"http:web": 8080, "rpc": 8081, "tcp:redis": 6379, "tcp:pg": 5432, "http:later": 80}
AGENTS = {
    **{host: f"--zone zone{host[-1]} --serve http:web=8080,http:/health --serve rpc=8081" for host in APPS},
    "db": "--zone zone0 --serve tcp:redis=6379 --serve tcp:pg=5432",
    # Its zone is the one that fails. Its SDK, Kafka client and browser have their own TLS.
    "front": "--zone zone2 --capture 7411 --bypass 7400 --bypass 8443 --bypass 9092",
}
ROLES = {
    "app": "--allow serve --service http:web --service rpc",
    "db": "--allow serve --service tcp:redis --service tcp:pg",
    "front": "--allow call --allow publish --allow subscribe --group stage --group workers",
}
# Makes resident memory follow the live allocations: glibc fills each one, and unmaps large ones. Otherwise the preallocated queues of
# each replica become resident over minutes, and stay so after it has moved.
ALLOCATOR = "MALLOC_PERTURB_=165 MALLOC_MMAP_THRESHOLD_=65536"
BALANCER_DEFAULTS = """defaults
  mode tcp
  maxconn 1000
  timeout connect 1s
  timeout client 1m
  timeout server 1m
  option redispatch 1
  option httpchk GET /readyz
  default-server check port 7403 inter 1s fall 2
"""
ROOT = Path(__file__).parents[3]


def zone_of(host):
    return f"zone{int(host[-1]) % 3}"


def query(arguments, hosts=("balancer",)):
    return json.loads(admin(f"--server {urls(hosts)} --json {arguments}"))


def metric(node, name):
    text = run(node, "curl --silent --fail --noproxy * 127.0.0.1:7403/metrics")
    return {labels: float(value) for labels, value in re.findall(rf"^{name}({{.*}})? (\S+)$", text, re.MULTILINE)}


def issue_port_certificates(days):
    site.issue_certificates("ports", PRIMARY + ADDED + STANDBY, f"--ip {ip('balancer')} --days {days}")


def start_balancer(nodes, previous=None):
    """As after a change of a DNS name, the `previous` balancer keeps its open connections."""
    lines = [BALANCER_DEFAULTS]
    for port in 7400, 8443, 9092:
        lines += [f"listen port{port}", f"  bind :{port}", *(f"  server {node} {ip(node)}:{port}" for node in nodes)]
    Path("haproxy.cfg").write_text("\n".join(lines) + "\n")
    return start("balancer", "haproxy", "haproxy -db -f haproxy.cfg" + (f" -sf {previous.pid}" if previous else ""))


def mirror_flags(source, standby):
    return f"--server {urls(standby)} --from {urls(source)} --from-token-file admin.token --from-tls-ca ca.pem"


def start_mirror(source, standby):
    return start("outside", "mirror", f"./weft --token-file admin.token mirror run {mirror_flags(source, standby)}")


def start_load(kind):
    kafka = Path(os.environ.get("WEFT_KAFKA_BUILD", ROOT / "target/e2e-kafka"))
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}/sdk/python/src:{kafka}/python"}
    command = [sys.executable, "-B", Path(__file__).with_name("deployment_load.py"), kind]
    with Path("operations").open("a") as operations, Path("front-load.log").open("a") as log:
        return subprocess.Popen(command, env=environment, stdout=operations, stderr=log)


def define_application():
    for service, port in SERVICES.items():
        admin(f"service configure {service} --create --alias {VIRTUAL}:{port}")
    admin("service configure rpc --timeout 30s")
    admin("service configure http:web --timeout 30s --host shop.example")
    admin("service configure http:web --method /site --public on")
    admin("service configure http:later --idempotency-window 1h")
    for topic in TOPICS:
        admin(f"topic create {topic} --partitions 12 --retention 1d")
    for topic in "orders", "payments":
        admin(f"group create {topic} stage --max-deliveries 20")
    admin("topic create jobs --retention-acked")
    admin("group create jobs workers")
    for name, flags in ROLES.items():
        admin(f"role set {name} {flags}")
        site.issue_token(name)


class Deployment:
    def __init__(self):
        site.create_network([*PRIMARY, *ADDED, *STANDBY, *APPS, "db", "balancer"])
        site.create_credentials(PRIMARY + ADDED + STANDBY)
        issue_port_certificates(days=90)
        os.environ["WEFT_SERVER"] = urls(["balancer"])
        self.nodes = {}
        self.start_nodes(PRIMARY + STANDBY)
        self.balancer = start_balancer(PRIMARY + ADDED)
        define_application()

        self.apps = {host: start(host, "server", f"{APP} {host}") for host in APPS}
        start("db", "redis", "redis-server --save '' --protected-mode no")
        site.start_postgres()
        self.agents = {}
        for host, flags in AGENTS.items():
            site.install_rules(host, flags)
        self.start_agents(AGENTS)
        self.mirror = None
        self.callers = start_load("callers")
        self.pipeline = start_load("pipeline")

    def start_nodes(self, nodes):
        for node in nodes:
            seeds, shards = (STANDBY, 16) if node in STANDBY else (PRIMARY, 32)
            settings = [f"raft.shards={shards}", "raft.forget_after=30s"]
            self.nodes[node] = site.start_node(node, seeds, settings, zone_of(node), ALLOCATOR)
        for node in nodes:
            site.await_node(node)

    def start_agents(self, hosts):
        for host in hosts:
            self.agents[host] = site.start_agent(host, host.rstrip("012"), AGENTS[host])
        until(lambda: [healthy(service) for service in SERVICES] == [len(APPS), len(APPS), 1, 1, 0])

    def resources(self):
        """Returns the open files and the private MiB of each node and agent, by host and process ID."""
        used = {}
        for host, process in (self.nodes | self.agents).items():
            directory = Path(f"/proc/{process.pid}")
            kibibytes = int(re.search(r"RssAnon:\s*(\d+)", (directory / "status").read_text())[1])
            files = [target_of(path) for path in (directory / "fd").iterdir()]
            # The journal gains files between checkpoints, and opens each twice. A deleted file has another suffix.
            journal = {path for path in files if path.suffix == ".wal"}
            used[host, process.pid] = len(files) - 2 * len(journal), kibibytes >> 10
        return used


def target_of(descriptor):
    try:
        return descriptor.readlink()
    except FileNotFoundError:
        return descriptor


def operations(since=0):
    return [json.loads(line) for line in Path("operations").read_text().split("\n")[since:-1]]


def amounts(topic, namespace="shop", hosts=("balancer",)):
    client = f"./weft --server {urls(hosts)} --namespace {namespace} --token-file admin.token"
    read = f"{client} subscribe {topic} --raw --from earliest --until-end"
    return sorted(map(int, run("outside", read).split()))
