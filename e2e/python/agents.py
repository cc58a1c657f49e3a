"""Secures agents_app.py, Redis and PostgreSQL with agents: agents.py DIRECTORY FAULT. The directory contains `weft`."""

import contextlib
import hashlib
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import agents_site as site
import grpc
from agents_site import NODES, admin, healthy, ip, run, start, stop, until
from cases import run_cases
from websockets.sync.client import connect

SECRET = "card-4111-1111"
# No host has this address, like a Kubernetes ClusterIP.
VIRTUAL = "192.0.2.200"
APPS = ["app0", "app1"]
APP = f"{sys.executable} -B {Path(__file__).with_name('agents_app.py')}"
PORTS = {"http:web": 8080, "rpc": 8081, "http:chat": 8082, "tcp:digest": 8083, "tcp:redis": 6379, "tcp:pg": 5432}
APP_FLAGS = "--serve http:web=8080 --serve rpc=8081 --serve http:chat=8082"
DB_FLAGS = "--serve tcp:digest=8083 --serve tcp:redis=6379 --serve tcp:pg=5432 --serve other-rpc=8081"
FRONT_FLAGS = "--zone n0 --capture 7411 --upstream 7400=weft --upstream 9081=other:8081"
ROGUE_FLAGS = f"--upstream 1080={VIRTUAL}:8080 --upstream 1379={VIRTUAL}:6379"


class Shop:
    def __init__(self, fault):
        site.create_network()
        site.create_credentials()
        self.nodes = {node: site.start_node(node) for node in NODES}
        self.apps = {host: start(host, "server", f"{APP} {host}") for host in [*APPS, "db", "outside"]}
        start_databases()
        for node in NODES:
            site.await_node(node)

        for service, port in PORTS.items():
            admin(f"service configure {service} --create --alias {VIRTUAL}:{port}")
        admin("service configure other-rpc --create --alias other:8081")
        roles = {
            "app": "--allow serve --service 'http:*' --service rpc",
            "db": "--allow serve --service 'tcp:*' --service other-rpc",
            "front": "--allow call --allow publish",
            "rogue": "--allow call --service http:elsewhere",
        }
        for name, flags in roles.items():
            admin(f"role set {name} {flags}")
        self.token_ids = {name: site.issue_token(name) for name in roles}

        self.agents = {}
        for host, flags in {"app0": APP_FLAGS, "app1": APP_FLAGS, "db": DB_FLAGS, "front": FRONT_FLAGS}.items():
            site.install_rules(host, flags + (" --permissive" if fault == "permissive" else ""))
            self.agents[host] = site.start_agent(host, host.rstrip("01"), flags)
        site.start_agent("front", "rogue", ROGUE_FLAGS)
        until(lambda: [healthy(service) for service in [*PORTS, "other-rpc"]] == [2, 2, 2, 1, 1, 1, 1])


def start_databases():
    start("db", "redis", "redis-server --save '' --protected-mode no")
    programs = f"{site.as_user(65534)} {max(Path('/usr/lib/postgresql').glob('*/bin'))}"
    run("db", "install -d -o 65534 pg")
    run("db", f"{programs}/initdb -D pg -U shop --no-sync --no-locale")
    start("db", "postgres", f"{programs}/postgres -D pg -h 0.0.0.0 -k '' -F")


def post(connection, path="/", headers=None, body=SECRET):
    with contextlib.closing(connection):
        connection.request("POST", path, body, headers or {})
        response = connection.getresponse()
        return response, response.read()


def page(path="/", headers=None, host=VIRTUAL, body=SECRET):
    response, data = post(HTTPConnection(host, 8080, timeout=60), path, headers, body)
    assert response.status == 200, data
    return json.loads(data)


def rpc(channel, method="/shop.Cart/Get"):
    return channel.unary_unary(method)(SECRET.encode(), timeout=60).decode()


def answers(redis):
    with contextlib.suppress(ConnectionError):
        redis.sendall(b"PING\r\n")
        return redis.recv(99) == b"+PONG\r\n"
    return False


def fails(host, command):
    return subprocess.run(site.command_at(host, command), capture_output=True, timeout=60, check=False).returncode != 0


def every_protocol_works_without_plaintext(_):
    capture = start("switch", "capture", "tcpdump -i any -Z root --immediate-mode -U -w packets")
    until(lambda: "listening" in Path("switch-capture.log").read_text())
    assert page()["text"] == SECRET
    with grpc.insecure_channel(f"{VIRTUAL}:8081") as one, grpc.insecure_channel("127.0.0.1:9081") as other:
        assert rpc(one).startswith("app")
        assert rpc(other) == rpc(other, "/grpc.health.v1.Health/Check") == f"db {SECRET}"
    with connect(f"ws://{VIRTUAL}:8082", compression=None) as chat:
        chat.send(SECRET)
        assert chat.recv(60) == SECRET
    assert SECRET in run("front", f"redis-cli -h {VIRTUAL} echo {SECRET}")
    assert SECRET in run("front", f"psql -h {VIRTUAL} -U shop postgres", f"select '{SECRET}'")

    # A destination outside the mesh is dialled directly, which also proves that the capture works.
    assert page(host=ip("outside"), body="not-a-secret")["instance"] == "outside"
    until(lambda: b"not-a-secret" in Path("packets").read_bytes())
    stop(capture)
    assert SECRET.encode() not in Path("packets").read_bytes(), "the network carried plaintext"


def requests_have_the_identity_of_their_agent(_):
    forged = {"weft-principal": "admin", "weft-namespace": "bank", "weft-token": Path("admin.token").read_text().strip()}
    seen = page("/v1/topics", {"authorization": "Bearer of-the-user", "weft-destination": "other:8081", **forged})
    assert (seen["weft-principal"], seen["authorization"], seen["x-forwarded-proto"]) == ("front", "Bearer of-the-user", "http")
    assert not {"weft-token", "weft-destination"} & set(seen), seen

    admin("topic create orders")
    plain = "env -i ./weft --server 127.0.0.1:7400 --namespace shop"
    run("front", f"{plain} publish orders --data tea")
    assert fails("front", f"{plain} topic delete orders")

    admin("service configure http:web --external on")
    until(lambda: not {"weft-principal", "weft-namespace", "forwarded", "x-forwarded-for"} & set(page()))


def forbidden_callers_are_denied(_):
    assert post(HTTPConnection("127.0.0.1", 1080, timeout=60))[0].status == 403
    with socket.create_connection(("127.0.0.1", 1379), 60) as redis:
        assert not answers(redis)
    assert fails("outside", f"redis-cli -h {ip('db')} ping"), "a direct connection was accepted"
    at_agent = f"redis-cli -h {ip('db')} -p 7410 --tls --insecure --sni port1.agent.weft.invalid"
    assert "PONG" in run("outside", f"{at_agent} --cert cluster/n0.pem --key cluster/n0.key ping")
    assert fails("outside", f"{at_agent} ping")
    assert fails("outside", f"{at_agent} --cert ports/n0.pem --key ports/n0.key ping")

    address = f"--address {ip('outside')}:8080"
    for change in "configure http:web --attempts 1", f"register tcp:pg {address}", f"register http:web {address} --host bank.example":
        assert fails("outside", f"./weft --namespace shop --token-file app.token service {change}"), change


def half_closes_and_slow_readers_lose_nothing(_):
    data = os.urandom(20 << 20)
    digest = hashlib.sha256(data).hexdigest().encode()
    with socket.create_connection((VIRTUAL, 8083), 60) as server, server.makefile("rb") as reader:
        assert reader.readline() == b"latest \n"
        server.sendall(b"now\n" + data)
        server.shutdown(socket.SHUT_WR)
        assert reader.read() == digest
    with socket.create_connection((VIRTUAL, 8083), 60) as server, server.makefile("rb") as reader:
        server.sendall(b"later\n")
        assert reader.read() == b"latest \n"
        server.sendall(data)

    def has_arrived():
        with socket.create_connection((VIRTUAL, 8083), 60) as server:
            return digest in server.recv(99)

    until(has_arrived)


def browsers_reach_only_public_routes(_):
    def visit(path, headers=None, node="n0"):
        connection = HTTPSConnection(ip(node), 8443, timeout=60, context=ssl.create_default_context(cafile="ca.pem"))
        return post(connection, path, {"host": "ann.shop.example", **(headers or {})})

    admin("service configure http:web --host '*.shop.example' --balance keyed --key http:web=cookie:weft-affinity")
    assert visit("/site")[0].status == 404
    admin("service configure http:web --method /site --public on")
    until(lambda: all(visit("/site", node=node)[0].status == 200 for node in NODES))
    forged = {"weft-token": Path("admin.token").read_text().strip(), "weft-namespace": "shop", "weft-destination": f"{VIRTUAL}:8080"}
    for path in "/", "/admin", "/site/../admin", "/v1/topics", "/weft.v1.Topics/ListTopics":
        assert visit(path, forged)[1] == b"404 Not Found\n", path

    for _visitor in range(12):
        response, first = visit("/site")
        cookie = {"cookie": "theme=dark; " + response.headers["set-cookie"].split(";")[0]}
        assert {json.loads(visit("/site", cookie, node)[1])["instance"] for node in NODES} == {json.loads(first)["instance"]}


def rolling_restarts_fail_no_call(shop):
    done = threading.Event()

    def repeat(call):
        for count in range(100_000):
            if done.wait(0.02):
                return count
            call()
        return None

    with grpc.insecure_channel(f"{VIRTUAL}:8081") as channel, ThreadPoolExecutor() as pool:
        loads = [pool.submit(repeat, call) for call in (page, lambda: page("/slow"), lambda: rpc(channel))]
        try:
            for host in APPS:
                stop(shop.agents[host])
                shop.apps[host].kill()
                shop.apps[host].wait()
                shop.agents[host] = site.start_agent(host, "app", APP_FLAGS)
                shop.apps[host] = start(host, "server", f"{APP} {host}")
                until(lambda: healthy("http:web") == healthy("rpc") == healthy("http:chat") == len(APPS))
            for node in NODES:
                stop(shop.nodes[node])
                shop.nodes[node] = site.start_node(node)
                site.await_node(node)
        finally:
            done.set()
        assert all(load.result() for load in loads)


def a_dead_application_is_unhealthy(shop):
    shop.apps["app0"].kill()
    until(lambda: healthy("http:web") == healthy("http:chat") == 1)


def connections_survive_a_renewal_but_not_a_revocation(shop):
    with socket.create_connection((VIRTUAL, 6379), 60) as redis, connect(f"ws://{VIRTUAL}:8082") as chat:
        assert answers(redis)
        renewed = site.issue_token("front")
        until(lambda: "the token has changed" in Path("front-front.log").read_text())
        for revoked in [], [shop.token_ids["front"]]:
            for token_id in revoked:
                admin(f"token revoke {token_id}")
                time.sleep(2)
            chat.send("still here")
            assert (answers(redis), chat.recv(60)) == (True, "still here")

        admin(f"token revoke {renewed}")
        until(lambda: not answers(redis) and chat.close_code is not None)


CASES = [
    every_protocol_works_without_plaintext,
    requests_have_the_identity_of_their_agent,
    forbidden_callers_are_denied,
    half_closes_and_slow_readers_lose_nothing,
    browsers_reach_only_public_routes,
    rolling_restarts_fail_no_call,
    a_dead_application_is_unhealthy,
    connections_survive_a_renewal_but_not_a_revocation,
]

if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.umask(0o022)
    run_cases(CASES, Shop(sys.argv[2]))
