"""The programs in the pods of kube/shop.py: shop_app.py http|peer|grpc|front|job.

They know nothing of Weft, and never retry a request. Clients report each result to the machine in a UDP datagram.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

SECRET = "card-4111-1111"
COLLECTOR = ("10.250.0.1", 9999)
TIMEOUT = 30
# A server keeps serving this long after SIGTERM, as it must without Weft, because kube-proxy learns of the stop later.
LINGER = 5
# Clients dial a headless Service's pod until CoreDNS's cache of 30 s has expired. Just after the pod's exit, their agents would
# reset such a connection instead of refusing it.
PEER_LINGER = 35
PSQL = ["psql", "-hdb", "-Upostgres", "-XAtq", "-vON_ERROR_STOP=1"]

stopping = threading.Event()


class Echo(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"])) + b" " + socket.gethostname().encode()
        self.wfile.write(b"HTTP/1.0 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

    def do_GET(self) -> None:
        body = self.headers.get("weft-principal", "nobody").encode()
        self.wfile.write(b"HTTP/1.0 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


def await_sigterm() -> None:
    # If another thread receives the signal, Python runs its handler only when this one wakes.
    while not stopping.wait(0.1):
        pass


def serve_http(linger: int = LINGER) -> None:
    threading.Thread(target=ThreadingHTTPServer(("", 8080), Echo).serve_forever, daemon=True).start()
    await_sigterm()
    time.sleep(linger)


def serve_grpc() -> None:
    method = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
    server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("shop.Cart", {"Get": method})])
    server.add_insecure_port("0.0.0.0:8081")
    server.start()
    await_sigterm()
    time.sleep(LINGER)
    server.stop(TIMEOUT).wait()


def post(host: str, port: int) -> str:
    with contextlib.closing(HTTPConnection(host, port, timeout=TIMEOUT)) as connection:
        connection.request("POST", "/", SECRET)
        return connection.getresponse().read().decode()


def query() -> str:
    done = subprocess.run([*PSQL, f"-cselect '{SECRET}'"], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    return done.stdout + done.stderr


class Session:
    """One connection to the database, which is replaced only after a failure."""

    def __init__(self) -> None:
        self.psql: subprocess.Popen[str] | None = None

    def query(self) -> str:
        if not self.psql:
            self.psql = subprocess.Popen(PSQL, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        psql, self.psql = self.psql, None
        print(f"select '{SECRET}';", file=psql.stdin, flush=True)
        line = psql.stdout.readline()
        if line.startswith(SECRET):
            self.psql = psql
        else:
            psql.kill()
            psql.wait()
        return line


def requests(channel: grpc.Channel) -> dict[str, Callable[[], str]]:
    return {
        "http": lambda: post("web", 80),
        "grpc": lambda: channel.unary_unary("/shop.Cart/Get")(SECRET.encode(), timeout=TIMEOUT).decode(),
        "query": query,
        "headless": lambda: post("peers", 8080),
    }


def report(kind: str, request: Callable[[], str]) -> None:
    try:
        response = request()
    except (OSError, grpc.RpcError, subprocess.SubprocessError, ValueError) as error:
        response = repr(error)
    result = f"ok {response.removeprefix(SECRET).strip()}" if response.startswith(SECRET) else f"failed {response.replace(SECRET, '')}"
    with socket.socket(type=socket.SOCK_DGRAM) as collector:
        collector.sendto(f"{kind} {result.strip()} from {socket.gethostname()} at {time.strftime('%X')}".encode()[:1000], COLLECTOR)


def front() -> None:
    def repeat(kind: str, request: Callable[[], str]) -> None:
        # Each query starts two processes.
        while not stopping.wait(1 if kind == "query" else 0.2):
            report(kind, request)

    with grpc.insecure_channel("cart:8081") as channel, ThreadPoolExecutor() as pool:
        loads = [pool.submit(repeat, *item) for item in (requests(channel) | {"session": Session().query}).items()]
        for load in loads:
            load.add_done_callback(lambda done: done.exception() and os._exit(1))
        await_sigterm()


def job() -> None:
    with grpc.insecure_channel("cart:8081") as channel:
        for request in requests(channel).values():
            report("job", request)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    {"http": serve_http, "peer": lambda: serve_http(PEER_LINGER), "grpc": serve_grpc, "front": front, "job": job}[sys.argv[1]]()
