"""The programs in the pods of kube/suites/membership.py: membership_app.py serve|load HOST|session HOST PORT.

They know nothing of Weft, and never retry a request.
"""

import contextlib
import itertools
import signal
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc

SECRET = "card-4111-1111"
TIMEOUT = 30
# While this file exists, the readiness probe fails.
UNREADY = Path("/tmp/unready")
# A server keeps serving this long after SIGTERM, as it must without Weft, because kube-proxy learns of the stop later.
LINGER = 5
HTTP_PORT, GRPC_PORT, TCP_PORT, SECOND_HTTP_PORT, LOOPBACK_PORT = range(8080, 8085)

stopping = threading.Event()
failures = itertools.count(1)


class Page(BaseHTTPRequestHandler):
    """Responds with the pod's name, the port, the client's address and the caller's principal."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        facts = (socket.gethostname(), self.server.server_port, self.client_address[0], self.headers.get("weft-principal", "nobody"))
        body = " ".join(map(str, facts)).encode()
        self.close_connection = stopping.is_set()
        closing = b"connection: close\r\n" if self.close_connection else b""
        self.wfile.write(b"HTTP/1.1 200 OK\r\n%scontent-length: %d\r\n\r\n%s" % (closing, len(body), body))

    def do_GET(self) -> None:
        self.send_response({"/moved": 302, "/failing": 500}.get(self.path, 200))
        self.send_header("location", "failing")
        body = f"{socket.gethostname()} {next(failures)}".encode() if self.path == "/failing" else self.headers.get("x-forwarded-for", "").encode()
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class Lines(socketserver.StreamRequestHandler):
    """Responds to each line with the pod's name and the client's address."""

    def handle(self) -> None:
        for _ in self.rfile:
            self.wfile.write(f"{socket.gethostname()} {self.client_address[0]}\n".encode())


def serve() -> None:
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    method = grpc.unary_unary_rpc_method_handler(lambda *_: socket.gethostname().encode())
    # gRPC cancels a call that arrives as the server stops, so its clients must have moved to another pod by then.
    options = [("grpc.max_connection_age_ms", 2_000)]
    rpc = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("shop.Cart", {"Get": method})], options=options)
    rpc.add_insecure_port(f"0.0.0.0:{GRPC_PORT}")
    rpc.start()

    socketserver.ThreadingTCPServer.daemon_threads = True
    servers = [socketserver.ThreadingTCPServer(address, Lines) for address in (("", TCP_PORT), ("127.0.0.1", LOOPBACK_PORT))]
    for server in (*servers, *(ThreadingHTTPServer(("", port), Page) for port in (SECOND_HTTP_PORT, HTTP_PORT))):
        threading.Thread(target=server.serve_forever, daemon=True).start()
    # If another thread receives the signal, Python runs its handler only when this one wakes.
    while not stopping.wait(0.1):
        pass
    time.sleep(LINGER)
    rpc.stop(TIMEOUT).wait()


def post(connection: HTTPConnection) -> None:
    try:
        connection.request("POST", "/", SECRET)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise HTTPException(response.status, body)
    except (OSError, HTTPException):
        connection.close()
        raise


def post_once(host: str) -> None:
    with contextlib.closing(HTTPConnection(host, 80, timeout=TIMEOUT)) as connection:
        post(connection)


def exchange_line(host: str) -> None:
    with socket.create_connection((host, TCP_PORT), TIMEOUT) as connection, connection.makefile() as lines:
        # No HTTP request starts with a brace.
        connection.sendall(f"{{{SECRET}}}\n".encode())
        if not lines.readline():
            raise ConnectionError("closed without a response")


def load(host: str) -> None:
    """Makes calls on new and on lasting connections until stdin is closed. Prints the failures, and then the number of calls."""

    def repeat(kind: str, request: Callable[[], object]) -> int:
        calls = 0
        while not stopping.wait(0.1):
            calls += 1
            try:
                request()
            except (OSError, HTTPException, grpc.RpcError) as error:
                print(time.strftime("%X"), kind, " ".join(repr(error).split())[:300])
        return calls

    lasting = HTTPConnection(host, 80, timeout=TIMEOUT)
    with grpc.insecure_channel(f"{host}:{GRPC_PORT}") as channel, ThreadPoolExecutor() as pool:
        requests = {
            "http": lambda: post_once(host),
            "keep-alive": lambda: post(lasting),
            "grpc": lambda: channel.unary_unary("/shop.Cart/Get")(SECRET.encode(), timeout=TIMEOUT),
            "tcp": lambda: exchange_line(host),
        }
        loads = [pool.submit(repeat, *item) for item in requests.items()]
        print("started")
        sys.stdin.read()
        stopping.set()
        print(sum(running.result() for running in loads))


def session(host: str, port: str) -> None:
    """Sends each line of stdin on one connection, and prints the response, or `failed`."""
    with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 10) as connection, connection.makefile() as lines:
        for line in sys.stdin:
            connection.sendall(line.encode())
            print(lines.readline().strip() or "failed")
        return
    print("failed")


if __name__ == "__main__":
    {"serve": serve, "load": load, "session": session}[sys.argv[1]](*sys.argv[2:])
