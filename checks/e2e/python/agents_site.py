"""Hosts in network namespaces, with a secured cluster and agents. The calling process is the host `front`.

It must be the first process of new network, mount and PID namespaces, so that nothing has a route out or outlives it.
"""

import json
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

# The last byte of a host's address is that of its kind, plus the digit at the end of its name.
KINDS = {"n": 10, "app": 20, "db": 30, "front": 40, "outside": 50, "standby": 60, "balancer": 70}
NODES = ["n0", "n1", "n2"]
# No host has this address, like a Kubernetes ClusterIP.
VIRTUAL = "192.0.2.200"
APP = f"{sys.executable} -B {Path(__file__).with_name('agents_app.py')}"
AGENT_USER = 65533


def ip(host):
    kind = host.rstrip("0123456789")
    return f"192.0.2.{KINDS[kind] + int(host[len(kind) :] or 0)}"


def urls(hosts):
    return ",".join(f"https://{ip(host)}:7400" for host in hosts)


def as_user(user):
    return f"setpriv --reuid {user} --regid {user} --clear-groups"


def command_at(host, command):
    return shlex.split(command if host == "front" else f"ip netns exec {host} {command}")


def run(host, command, stdin=None):
    done = subprocess.run(command_at(host, command), input=stdin, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}{done.stdout}"
    return done.stdout


def start(host, name, command):
    with Path(f"{host}-{name}.log").open("a") as log:
        return subprocess.Popen(command_at(host, command), stdout=log, stderr=log)


def stop(process):
    process.terminate()
    assert process.wait(120) == 0, f"{process.args} failed"


def until(condition, seconds=90):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out in line {condition.__code__.co_firstlineno}"
        time.sleep(0.2)


def admin(arguments):
    return run("outside", f"./weft --namespace shop --token-file admin.token {arguments}")


def healthy(service):
    return sum(it["instances_healthy"] for it in json.loads(admin("service list --json")) if it["name"] == service)


def create_network(hosts):
    assert os.getpid() == 1, "this program changes the network, so it needs its own namespaces"
    run("front", "mount -t tmpfs tmpfs /run")
    run("front", "ip netns add switch")
    run("switch", "ip link add hub up type bridge")
    for host in "front", "outside", *hosts:
        if host != "front":
            run("front", f"ip netns add {host}")
        run(host, f"ip link add eth0 type veth peer name to-{host} netns switch")
        run("switch", f"ip link set to-{host} master hub up")
        run(host, "ip -batch -", f"link set lo up\naddress add {ip(host)}/24 dev eth0\nlink set eth0 up\n")


def issue_certificates(authority, nodes, flags=""):
    """Puts certificates into the directory `authority`, whose key stays in `keys`."""
    Path(authority).mkdir(exist_ok=True)
    for node in nodes:
        run("front", f"./weft ca issue {node} --ip {ip(node)} --dir keys/{authority} --out {authority} --replace {flags}")
    Path(authority, "ca.pem").write_text(Path("keys", authority, "ca.pem").read_text())


def create_credentials(nodes):
    run("front", "./weft ca init --dir keys/cluster")
    run("front", "./weft ca init --for-clients --dir keys/ports")
    for authority in "cluster", "ports":
        issue_certificates(authority, nodes)
    Path("ca.pem").write_text(Path("ports/ca.pem").read_text())
    Path("admin.token").write_text(run("front", "./weft token generate"))
    os.environ.update(WEFT_SERVER=urls(nodes), WEFT_TLS_CA="ca.pem")


def start_node(node, seeds=NODES, settings=("raft.shards=2", "node.stop_timeout=60s"), zone=None, environment=""):
    settings = [*settings, "access.mode=enforce", "access.admin_token_file=admin.token", f"api.public_listen={ip(node)}:8443"]
    settings += ["storage.journal_slot_bytes=4MiB", "storage.ballast_bytes=0"]
    settings += [f"kafka.listen={ip(node)}:9092", f"thrift.listen={ip(node)}:7402"]
    for table in "api.tls", "api.public_tls", "kafka.tls", "thrift.tls":
        settings += [f"{table}.cert=ports/{node}.pem", f"{table}.key=ports/{node}.key"]
    flags = [f"--set {setting}" for setting in settings] + [f"--seed {ip(seed)}:7401" for seed in seeds]
    flags += [f"--listen {ip(node)}:7400 --peer-listen {ip(node)}:7401 --admin-listen 0.0.0.0:7403 --bootstrap-expect {len(seeds)}"]
    flags += [f"--ca-cert cluster/ca.pem --cert cluster/{node}.pem --key cluster/{node}.key"]
    return start(node, "node", f"env -i {environment} ./weft start --name {node} --zone {zone or node} --dir {node} " + " ".join(flags))


def await_node(node):
    run(node, "./weft health --wait 90s --admin-listen 127.0.0.1:7403")


def issue_token(principal):
    """Replaces the principal's token file, and returns the token's ID."""
    token = admin(f"token create {principal} --role {principal}")
    Path("new.token").write_text(token)
    Path("new.token").rename(f"{principal}.token")
    return token.split("_")[1]


def start_postgres():
    """Starts a server on the host `db`, which lets the user `shop` in without a password."""
    programs = f"{as_user(65534)} {max(Path('/usr/lib/postgresql').glob('*/bin'))}"
    run("db", "install -d -o 65534 pg")
    run("db", f"{programs}/initdb -D pg -U shop --no-sync --no-locale")
    Path("pg/pg_hba.conf").write_text("host all all all trust\n")
    start("db", "postgres", f"{programs}/postgres -D pg -h 0.0.0.0 -k '' -F")


def install_rules(host, flags):
    run(host, "nft -f -", run(host, f"./weft agent {flags} --print-rules {AGENT_USER}"))


def start_agent(host, principal, flags):
    return start(host, principal, f"{as_user(AGENT_USER)} ./weft --namespace shop --token-file {principal}.token agent {flags}")
