"""Ordinary grpcio servers for the mesh check, one per name. Each serves every unary method of every service.

Usage: mesh_server.py NAME... Prints one port per line, and exits when stdin is closed. A response is the server's name and
its number of calls. "broken" fails every call at once, "flaky" every other one, and "slow" takes ten seconds.
"""

import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

WORK_SECONDS = 0.002
SLOW_SECONDS = 10


class Instance(grpc.GenericRpcHandler):
    def __init__(self, name: str) -> None:
        self.name = name
        self.calls = itertools.count(1)

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        is_built_in = details.method.startswith("/grpc.")
        return None if is_built_in else grpc.unary_unary_rpc_method_handler(self.respond)

    def respond(self, _request: bytes, context: grpc.ServicerContext) -> bytes:
        call = next(self.calls)
        if self.name == "broken" or (self.name == "flaky" and call % 2 == 0):
            context.abort(grpc.StatusCode.UNAVAILABLE, "the database is down")
        time.sleep(SLOW_SECONDS if self.name == "slow" else WORK_SECONDS)
        return f"{self.name} {call}".encode()


def start(name: str) -> grpc.Server:
    server = grpc.server(ThreadPoolExecutor(max_workers=32), handlers=[Instance(name)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(port, flush=True)
    return server


if __name__ == "__main__":
    servers = [start(name) for name in sys.argv[1:]]
    sys.stdin.read()
    os._exit(0)
