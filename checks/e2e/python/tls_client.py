"""Clients within TLS, as Python has them: http.client and gRPC's C core.

`conform` prints a line {"case", "passed", "why"} for each case. `load` asks without a pause until stdin closes and prints a line after each
request: how many there were, what has failed, and how many certificates were seen."""

import argparse
import hashlib
import http.client
import json
import ssl
import sys
import threading
import time

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

TIMEOUT_S = 120


class Node:
    def __init__(self, address, ca):
        self.address = address
        self.ca = ca

    def get(self, path, alpn=None, address=None):
        """Over a connection of its own: the status, what ALPN has chosen, the certificate."""
        context = ssl.create_default_context(cafile=self.ca)
        if alpn:
            context.set_alpn_protocols(alpn)
        connection = http.client.HTTPSConnection(address or self.address, timeout=TIMEOUT_S, context=context)
        try:
            connection.request("GET", path)
            shown, chosen = connection.sock.getpeercert(binary_form=True), connection.sock.selected_alpn_protocol()
            answer = connection.getresponse()
            answer.read()
            return answer.status, chosen, hashlib.sha256(shown).hexdigest()
        finally:
            connection.close()

    def channel(self):
        with open(self.ca, "rb") as ca:
            return grpc.secure_channel(self.address, grpc.ssl_channel_credentials(ca.read()))


def healthy(channel):
    answer = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=TIMEOUT_S)
    return answer.status == health_pb2.HealthCheckResponse.SERVING


def speaks_http(node, _):
    assert node.get("/v1/topics")[:2] == (200, None), "without ALPN"
    assert node.get("/v1/topics", ["http/1.1"])[:2] == (200, "http/1.1")


def speaks_grpc(node, _):
    with node.channel() as channel:
        assert healthy(channel)


def shows_metrics(node, admin):
    assert node.get("/metrics", address=admin)[0] == 200


def refuses_what_it_does_not_speak(node, _):
    try:
        chosen = node.get("/", ["spdy/3"])[1]
    except ssl.SSLError as error:
        assert "ALPN" in str(error).upper() or "ALERT" in str(error).upper(), error
    else:
        raise AssertionError(f"ALPN has chosen {chosen}")


CASES = [speaks_http, speaks_grpc, shows_metrics, refuses_what_it_does_not_speak]


def conform(arguments):
    node = Node(arguments.address, arguments.tls_ca)
    for case in CASES:
        why = ""
        try:
            case(node, arguments.admin)
        except Exception as error:  # A case that ends in any way but well has failed.
            why = f"{type(error).__name__}: {error}"
        print(json.dumps({"case": case.__name__, "passed": not why, "why": why}), flush=True)


def load(arguments):
    node, closed, lock = Node(arguments.address, arguments.tls_ca), threading.Event(), threading.Lock()
    requests, failures, certificates = [], [], set()

    def ask(what, request):
        while not closed.is_set():
            try:
                request()
                requests.append(what)
            except Exception as error:
                failures.append(f"{what}: {type(error).__name__}: {error}")
                time.sleep(0.05)
            with lock:
                said = {"requests": len(requests), "failures": failures[:10], "certificates": len(certificates)}
                print(json.dumps(said), flush=True)

    def by_new_channel():
        with node.channel() as channel:
            assert healthy(channel)

    with node.channel() as kept:
        threads = [
            threading.Thread(target=ask, args=way)
            for way in [
                ("HTTP", lambda: certificates.add(node.get("/v1/topics")[2])),
                ("a new gRPC channel", by_new_channel),
                ("the same gRPC channel", lambda: healthy(kept)),
            ]
        ]
        for thread in threads:
            thread.start()
        sys.stdin.read()
        closed.set()
        for thread in threads:
            thread.join()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=["conform", "load"])
    parser.add_argument("--address", required=True)
    parser.add_argument("--admin")
    parser.add_argument("--tls-ca", required=True)
    arguments = parser.parse_args()
    conform(arguments) if arguments.what == "conform" else load(arguments)


main()
