"""Secures agents_app.py, Redis and PostgreSQL with agents: agents.py DIRECTORY FAULT. The directory contains `weft`."""

import contextlib
import hashlib
import json
import os
import signal
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import agents_site as site
import grpc
import thriftpy2
from agents_site import APP, NODES, VIRTUAL, admin, healthy, ip, run, start, stop, until
from cases import run_cases
from thriftpy2.rpc import client_context
from websockets.sync.client import connect

SECRET = "card-4111-1111"
APPS = ["app0", "app1"]
PORTS = {"http:web": 8080, "rpc": 8081, "http:chat": 8082, "tcp:digest": 8083, "tcp:redis": 6379, "tcp:pg": 5432, "thrift:Hello": 8084}
APP_FLAGS = "--serve http:web=8080,http:/health --serve rpc=8081 --serve http:chat=8082"
DB_FLAGS = "--serve tcp:digest=8083 --serve tcp:redis=6379 --serve tcp:pg=5432 --serve other-rpc=8081 --serve thrift:Hello=8084"
FRONT_FLAGS = "--zone n0 --capture 7411 --upstream 7400=weft --upstream 9081=other:8081 --upstream 9092=weft-kafka --upstream 7402=weft-thrift"
ROGUE_FLAGS = f"--upstream 1080={VIRTUAL}:8080 --upstream 1379={VIRTUAL}:6379 --upstream 1084={VIRTUAL}:8084 --upstream 1092=weft-kafka"
ROOT = Path(__file__).parents[3]
KCAT = f"{ROOT}/checks/e2e/kafka/ci.sh kcat -m 60"
HELLO = thriftpy2.load(str(ROOT / "checks/e2e/python/hello.thrift")).Hello
API = thriftpy2.load(str(ROOT / "proto/thrift/weft.thrift"))


class Shop:
    def __init__(self, fault):
        site.create_network([*NODES, *APPS, "db"])
        site.create_credentials(NODES)
        self.nodes = {node: site.start_node(node) for node in NODES}
        self.apps = {host: start(host, "server", f"{APP} {host}") for host in [*APPS, "db", "outside"]}
        start_databases()
        for node in NODES:
            site.await_node(node)

        for service, port in PORTS.items():
            admin(f"service configure {service} --create --alias {VIRTUAL}:{port}")
        admin("service configure other-rpc --create --alias other:8081")
        for service in "http:web", "rpc":
            admin(f"service configure {service} --timeout 60s")
        admin("topic create payments --retention 1h")
        roles = {
            "app": "--allow serve --service 'http:*' --service rpc",
            "db": "--allow serve --service 'tcp:*' --service other-rpc --service thrift:Hello",
            "front": "--allow call --allow publish --allow subscribe",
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
        until(lambda: [healthy(service) for service in [*PORTS, "other-rpc"]] == [2, 2, 2, 1, 1, 1, 1, 1])


def start_databases():
    start("db", "redis", "redis-server --save '' --protected-mode no")
    programs = f"{site.as_user(65534)} {max(Path('/usr/lib/postgresql').glob('*/bin'))}"
    run("db", "install -d -o 65534 pg")
    run("db", f"{programs}/initdb -D pg -U shop --no-sync --no-locale")
    run("db", f"{programs}/postgres --single -D pg postgres", "alter role shop password 'shop'")
    with Path("pg/pg_hba.conf").open("a") as rules:
        rules.write("host all all all scram-sha-256\n")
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


def say(host: str, port: int) -> str:
    with client_context(HELLO, host, port, socket_timeout=60_000) as client:
        try:
            return client.say("1", SECRET)
        except thriftpy2.thrift.TApplicationException as error:
            return error.message


def exchange(request: bytes, pause: float = 0) -> bytes:
    """Sends raw HTTP, and reads until the connection ends."""
    with socket.create_connection((VIRTUAL, 8080), 60) as server, server.makefile("rb") as reader:
        server.sendall(request)
        time.sleep(pause)
        return reader.read()


def is_reset(server: socket.socket) -> bool:
    try:
        server.recv(99)
    except ConnectionResetError:
        return True
    return False


def has_received(outcome: bytes) -> bool:
    with socket.create_connection((VIRTUAL, 8083), 60) as server:
        return outcome in server.recv(99)


def publish_and_consume() -> None:
    """Uses Weft's own ports in plaintext: as listed upstreams, and at a node's address."""
    for host in "127.0.0.1", ip("n1"):
        run("front", f"{KCAT} -b {host}:9092 -P -t payments", SECRET)
        run("front", f"env -i ./weft --server {host}:7400 --namespace shop publish payments --data {SECRET}")
        with client_context(API.Weft, host, 7402, socket_timeout=60_000) as client:
            client.publish("payments", API.Event(data=SECRET.encode()))
    for host in "127.0.0.1", ip("n2"):
        assert run("front", f"{KCAT} -b {host}:9092 -G at-{host} -X auto.offset.reset=earliest -e payments").split() == [SECRET] * 6


def the_deployment_passes_its_check(_: Shop) -> None:
    for node in NODES:
        run(node, "./weft --token-file admin.token check --admin-listen 127.0.0.1:7403")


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
    assert SECRET in run("front", f"psql postgresql://shop:shop@{VIRTUAL}/postgres", f"select '{SECRET}'")
    assert say(VIRTUAL, 8084) == SECRET
    publish_and_consume()

    # A destination outside the mesh is dialled directly, which also proves that the capture works.
    assert page(host=ip("outside"), body="not-a-secret")["instance"] == "outside"
    until(lambda: b"not-a-secret" in Path("packets").read_bytes())
    stop(capture)
    assert SECRET.encode() not in Path("packets").read_bytes(), "the network carried plaintext"


def requests_have_the_identity_of_their_agent(_):
    forged = {"weft-principal": "admin", "weft-namespace": "bank", "weft-token": Path("admin.token").read_text().strip()}
    seen = page("/v1/topics", {"authorization": "Bearer of-the-user", "weft-destination": "other:8081", **forged})
    assert (seen["weft-principal"], seen["authorization"], seen.get("x-forwarded-proto")) == ("front", "Bearer of-the-user", None)
    assert not {"weft-token", "weft-destination"} & set(seen), seen
    # Neither the parameters nor the limits of Weft's own API apply.
    assert len(page("/?weft-token=own", {"cookie": "c" * 40_000})["cookie"]) == 40_000

    admin("topic create orders")
    plain = "env -i ./weft --server 127.0.0.1:7400 --namespace shop"
    run("front", f"{plain} publish orders --data tea")
    assert fails("front", f"{plain} topic delete orders")
    # A client with TLS keeps its own identity.
    run("front", "./weft --namespace shop --token-file admin.token topic delete orders")

    admin("service configure http:web --external on")
    until(lambda: not {"weft-principal", "weft-namespace", "forwarded", "x-forwarded-for"} & set(page()))


def a_client_that_names_no_namespace_has_that_of_its_agent(_: Shop) -> None:
    admin("topic create receipts")
    curl = "curl --silent --fail-with-body --max-time 60 127.0.0.1:7400/v1/topics"
    publish = "--header content-type:text/plain --data tea"
    run("front", f"{curl}/receipts/events {publish}")
    assert "receipts" in run("front", curl)
    assert fails("front", f"{curl}/receipts/events?namespace=default {publish}")


def the_rules_for_a_boot_close_served_ports_and_refuse_nothing_outgoing(_: Shop) -> None:
    connect_to = "curl --silent --max-time 60 --insecure"
    run("outside", f"./weft agent --capture 7411 --serve http:web=8080 --install-rules {site.AGENT_USER} --incoming-only")
    try:
        assert fails("n0", f"{connect_to} {ip('outside')}:8080")
        run("outside", f"{connect_to} https://{ip('n0')}:7400")
    finally:
        run("outside", "nft delete table inet weft")
    run("n0", f"{connect_to} {ip('outside')}:8080")


def forbidden_callers_are_denied(_):
    assert post(HTTPConnection("127.0.0.1", 1080, timeout=60))[0].status == 403
    with socket.create_connection(("127.0.0.1", 1379), 60) as redis:
        assert not answers(redis)
    assert "rogue may not call" in say("127.0.0.1", 1084)
    assert "authorization failed" in run("front", f"{KCAT} -b 127.0.0.1:1092 -L -t payments")
    assert fails("outside", f"redis-cli -h {ip('db')} ping"), "a direct connection was accepted"
    for host, port in ("app0", 8080), ("app0", 8081), ("app1", 8082), ("db", 5432):
        assert fails("outside", f"bash -c ': < /dev/tcp/{ip(host)}/{port}'"), "a direct connection was accepted"

    def is_admitted(certificate: str) -> bool:
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if certificate:
            context.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
        name = hashlib.sha256(b"shop/tcp:redis").hexdigest()[:32] + ".agent.weft.invalid"
        plain = socket.create_connection((ip("db"), 7410), 60)
        with contextlib.suppress(OSError), context.wrap_socket(plain, server_hostname=name) as agent:
            return agent.recv(1) == b"\x01" and answers(agent)
        return False

    assert [is_admitted(certificate) for certificate in ("cluster/n0", "ports/n0", "")] == [True, False, False]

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
    until(lambda: has_received(digest))


def an_aborted_connection_does_not_look_complete(_: Shop) -> None:
    for host in VIRTUAL, ip("outside"):
        with socket.create_connection((host, 8083), 60) as server:
            server.recv(99)
            server.sendall(b"abort\n")
            assert is_reset(server), host
    with socket.create_connection((VIRTUAL, 8083), 60) as server:
        server.recv(99)
        server.sendall(b"wait\n")
        assert server.recv(99) == b"waiting\n"
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    until(lambda: has_received(b"reset"))


def unusual_http_clients_work(_: Shop) -> None:
    assert exchange(b"GET /large HTTP/1.0\r\n\r\n", pause=3).count(0) == 8 << 20
    assert page(headers={"connection": "Upgrade, HTTP2-Settings", "upgrade": "h2c", "http2-settings": ""})["text"] == SECRET
    with ThreadPoolExecutor() as pool:
        assert [len(it["text"]) for it in pool.map(lambda size: page(body="x" * size), [20 << 20] * 2)] == [20 << 20] * 2
    # The server responds and closes its socket without reading the body.
    assert {post(HTTPConnection(VIRTUAL, 8080, timeout=60), "/early", body="x" * 500_000)[0].status for _ in range(30)} == {413}


def sessions_stay_when_an_instance_joins(shop: Shop) -> None:
    admin("service configure http:web --balance keyed --key http:web=cookie:weft-affinity")
    stop(shop.agents["app1"])
    cookies = [post(HTTPConnection(VIRTUAL, 8080, timeout=60), "/a/b")[0].headers["set-cookie"] for _ in range(30)]
    shop.agents["app1"] = site.start_agent("app1", "app", APP_FLAGS)
    until(lambda: page()["instance"] == "app1")

    assert all("; Path=/;" in cookie for cookie in cookies)
    instances = [page(headers={"cookie": cookie.split(";")[0]})["instance"] for cookie in cookies]
    assert instances.count("app1") <= 1, instances
    assert len({page(headers={"cookie": "weft-affinity=invalid"})["instance"] for _ in range(10)}) == 1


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

    # This client reconnects only if a response announces the close.
    persistent = HTTPConnection(VIRTUAL, 8080, timeout=60)

    def keep_alive() -> None:
        time.sleep(0.3)
        persistent.request("POST", "/", SECRET)
        assert json.load(persistent.getresponse())["text"] == SECRET

    with grpc.insecure_channel(f"{VIRTUAL}:8081") as channel, ThreadPoolExecutor() as pool:
        loads = [pool.submit(repeat, call) for call in (page, keep_alive, lambda: page("/slow"), lambda: rpc(channel))]
        try:
            for host in APPS:
                stop(shop.agents[host])
                shop.apps[host].kill()
                shop.apps[host].wait()
                shop.agents[host] = site.start_agent(host, "app", APP_FLAGS)
                shop.apps[host] = start(host, "server", f"{APP} {host}")
                until(lambda: healthy("http:web") == healthy("rpc") == healthy("http:chat") == len(APPS))
            for host in APPS:
                # The nodes must move their busy connections to the successor.
                predecessor = shop.agents[host]
                predecessor.terminate()
                shop.agents[host] = site.start_agent(host, "app", APP_FLAGS)
                assert predecessor.wait(20) == 0
            for node in NODES:
                stop(shop.nodes[node])
                shop.nodes[node] = site.start_node(node)
                site.await_node(node)
        finally:
            done.set()
        assert all(load.result() for load in loads)
    persistent.close()


def only_the_mesh_depends_on_the_nodes(shop: Shop) -> None:
    # This instance accepts plaintext, so the agent's fallback must not dial it.
    admin(f"service configure tcp:legacy --create --alias {ip('outside')}:8083")
    admin(f"service register tcp:legacy --address {ip('outside')}:8083")
    stop(shop.agents["front"])
    shop.agents["front"] = site.start_agent("front", "front", FRONT_FLAGS)
    until(lambda: not fails("front", f"redis-cli -h {VIRTUAL} ping"))
    try:
        for node in NODES:
            shop.nodes[node].send_signal(signal.SIGSTOP)
        assert page(host=ip("outside"))["instance"] == "outside"
        with socket.create_connection((ip("outside"), 8083), 60) as server:
            assert is_reset(server), "a service was dialled in plaintext"
    finally:
        for node in NODES:
            shop.nodes[node].send_signal(signal.SIGCONT)
    until(lambda: not fails("front", f"redis-cli -h {VIRTUAL} ping") and healthy("http:web") == len(APPS))


def a_queued_call_needs_its_token(_: Shop) -> None:
    admin("service configure http:later --create --alias later:80 --idempotency-window 1h")
    admin("role set batch --allow call --service http:later")
    first = site.issue_token("batch")
    site.start_agent("front", "batch", "--upstream 2080=later:80")
    until(lambda: "listening" in Path("front-batch.log").read_text())
    with contextlib.closing(HTTPConnection("127.0.0.1", 2080, timeout=60)) as connection:

        def submit() -> str:
            connection.request("POST", "/", SECRET, {"prefer": "respond-async"})
            response = connection.getresponse()
            assert response.status == 202, response.read()
            response.read()
            return response.headers["location"]

        before = submit()
        site.issue_token("batch")
        until(lambda: "the token has changed" in Path("front-batch.log").read_text())
        admin(f"token revoke {first}")
        after = submit()
        admin(f"service register http:later --address {ip('outside')}:8080")
        for location, state in (before, "FAILED"), (after, "COMPLETED"):
            connection.request("GET", f"{location}?waitMs=50000")
            report = json.load(connection.getresponse())
            assert report["state"].endswith(state), report


def callers_are_never_local_to_a_server(_):
    assert "no password supplied" in run("front", f"sh -c 'psql -w -h {VIRTUAL} -U shop -l 2>&1 || true'")
    assert f" addr={ip('front')}:" in run("front", f"redis-cli -h {VIRTUAL} client info")
    client_info = f"sh -c 'redis-cli -h {VIRTUAL} client info 2>&1 || true'"
    assert "OK" in run("db", "redis-cli config set bind 127.0.0.1")
    assert " addr=" not in run("front", client_info)
    assert "listens only on loopback" in Path("db-db.log").read_text()
    assert "OK" in run("db", "redis-cli config set bind 0.0.0.0")
    until(lambda: f" addr={ip('front')}:" in run("front", client_info))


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
    the_deployment_passes_its_check,
    every_protocol_works_without_plaintext,
    requests_have_the_identity_of_their_agent,
    a_client_that_names_no_namespace_has_that_of_its_agent,
    the_rules_for_a_boot_close_served_ports_and_refuse_nothing_outgoing,
    forbidden_callers_are_denied,
    callers_are_never_local_to_a_server,
    half_closes_and_slow_readers_lose_nothing,
    an_aborted_connection_does_not_look_complete,
    unusual_http_clients_work,
    a_queued_call_needs_its_token,
    browsers_reach_only_public_routes,
    sessions_stay_when_an_instance_joins,
    rolling_restarts_fail_no_call,
    only_the_mesh_depends_on_the_nodes,
    a_dead_application_is_unhealthy,
    connections_survive_a_renewal_but_not_a_revocation,
]

if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.umask(0o022)
    run_cases(CASES, Shop(sys.argv[2]))
