"""The programs in the pods of inject_app.yaml: inject_app.py serve|calls|load|status. The server does not handle SIGTERM."""

import contextlib
import json
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import ThreadingHTTPServer
from pathlib import Path

import agents_app
import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from websockets.sync import client, server

SECRET = "card-4111-1111"
# While this file exists, the readiness probe fails.
UNREADY = Path("/tmp/unready")


class Page(agents_app.Page):
    def do_GET(self) -> None:
        is_ready = (self.headers["host"], self.path) == ("probe.example", "/ready?deep=1") and not UNREADY.exists()
        self.wfile.write(b"HTTP/1.1 %d \r\ncontent-length: 0\r\n\r\n" % (200 if is_ready or self.path == "/" else 500))


def serve() -> None:
    rpc = grpc.server(ThreadPoolExecutor(4))
    statuses = health.HealthServicer()
    statuses.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
    statuses.set("app", health_pb2.HealthCheckResponse.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(statuses, rpc)
    rpc.add_generic_rpc_handlers([agents_app.AnyMethod()])
    rpc.add_insecure_port("0.0.0.0:8081")
    rpc.start()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("/site/tls.crt", "/site/tls.key")
    secure = ThreadingHTTPServer(("", 8443), Page)
    secure.socket = context.wrap_socket(secure.socket, server_side=True)
    for site in ThreadingHTTPServer(("", 8080), Page), secure:
        threading.Thread(target=site.serve_forever).start()
    server.serve(agents_app.echo, "0.0.0.0", 8082).serve_forever()


def post(path: str) -> tuple[int, bytes]:
    with contextlib.closing(HTTPConnection("web.store", timeout=60)) as connection:
        connection.request("POST", path, SECRET)
        response = connection.getresponse()
        return response.status, response.read()


def page(path: str) -> None:
    code, body = post(path)
    assert code == 200, body
    assert json.loads(body)["weft-principal"] == "system:serviceaccount:store:front", body


def call(channel: grpc.Channel) -> None:
    assert SECRET.encode() in channel.unary_unary("/shop.Cart/Get")(SECRET.encode(), timeout=60)


def calls() -> None:
    page("/")
    with grpc.insecure_channel("web.store:8081") as channel:
        call(channel)
    with client.connect("ws://web.store:8082", compression=None) as chat:
        chat.send(SECRET)
        assert chat.recv(60) == SECRET
    for command in (["redis-cli", "-h", "redis.store", "echo", SECRET], ["psql", "-hpg.store", "-Upostgres", f"-cselect '{SECRET}'"]):
        assert SECRET in subprocess.check_output(command, text=True, timeout=60)


def load() -> None:
    """Makes calls that cannot be retried, until stdin is closed."""
    done = threading.Event()

    def repeat(request: Callable[[], None]) -> None:
        while not done.wait(0.1):
            request()

    with grpc.insecure_channel("web.store:8081") as channel, ThreadPoolExecutor() as pool:
        loads = [pool.submit(repeat, request) for request in (lambda: page("/"), lambda: page("/slow"), lambda: call(channel))]
        print("started", flush=True)
        sys.stdin.read()
        done.set()
        for running in loads:
            running.result()


if __name__ == "__main__":
    {"serve": serve, "calls": calls, "load": load, "status": lambda: print(post("/")[0])}[sys.argv[1]]()
