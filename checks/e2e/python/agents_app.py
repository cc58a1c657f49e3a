"""An application that knows nothing of Weft: HTTP on port 8080, gRPC on 8081, WebSocket on 8082, plain TCP on 8083, Thrift on 8084."""

import hashlib
import json
import socket
import socketserver
import struct
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
import thriftpy2
from thriftpy2.rpc import make_server
from websockets.sync.server import serve

NAME = sys.argv[1]


class Page(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """A health check, or with `/large` a download that ends with the connection."""
        self.wfile.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n" + bytes(8 << 20 if self.path == "/large" else 0))
        self.close_connection = True

    def do_POST(self):
        if self.path == "/early":
            self.wfile.write(b"HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\n\r\n")
            self.close_connection = True
            return
        text = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        time.sleep(0.3 if self.path == "/slow" else 0)
        body = json.dumps({"instance": NAME, "text": text, **dict(self.headers)}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


class Digest(socketserver.StreamRequestHandler):
    """Speaks first. Returns the digest of the client's data, or after `later` closes its own side and keeps the digest.

    After `abort`, it resets the connection. After `wait`, it remembers whether the client does.
    """

    latest = b""

    def handle(self):
        self.wfile.write(b"latest " + Digest.latest + b"\n")
        command = self.rfile.readline()
        if command == b"abort\n":
            self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            socket.close(self.request.detach())
        elif command == b"wait\n":
            self.wfile.write(b"waiting\n")
            try:
                self.rfile.read()
            except ConnectionResetError:
                Digest.latest = b"reset"
        elif command == b"later\n":
            self.request.shutdown(socket.SHUT_WR)
            Digest.latest = hashlib.sha256(self.rfile.read()).hexdigest().encode()
        else:
            time.sleep(1)
            self.wfile.write(hashlib.sha256(self.rfile.read()).hexdigest().encode())


class AnyMethod(grpc.GenericRpcHandler):
    def service(self, handler_call_details):
        return grpc.unary_unary_rpc_method_handler(lambda request, _: NAME.encode() + b" " + request)


class Hello:
    def say(self, _id: str, data: str) -> str:
        return data


def echo(connection):
    for message in connection:
        connection.send(message)


def main():
    socketserver.TCPServer.allow_reuse_address = True
    rpc = grpc.server(ThreadPoolExecutor(4), [AnyMethod()])
    rpc.add_insecure_port("0.0.0.0:8081")
    rpc.start()
    for server in ThreadingHTTPServer(("", 8080), Page), socketserver.ThreadingTCPServer(("", 8083), Digest):
        threading.Thread(target=server.serve_forever).start()
    hello = thriftpy2.load(str(Path(__file__).with_name("hello.thrift"))).Hello
    threading.Thread(target=make_server(hello, Hello(), "0.0.0.0", 8084, client_timeout=None).serve).start()
    serve(echo, "0.0.0.0", 8082).serve_forever()


if __name__ == "__main__":
    main()
