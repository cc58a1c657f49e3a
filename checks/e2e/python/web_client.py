"""Python's own HTTP client and plain sockets, through a node, to the servers of web_server.py.

conform: every kind of request; prints a line {"case", "passed", "why"} for each case.
load: POST and GET without a pause until stdin closes; a line {"id", "status", "detail", "at_ms", "took_ms"} for each.
"""

import argparse
import http.client
import json
import socket
import sys
import threading
import time

TIMEOUT_S = 180
SHOP = {"host": "shop.example"}


class Node:
    def __init__(self, address):
        self.address = address

    def socket(self):
        host, port = self.address.rsplit(":", 1)
        return socket.create_connection((host, int(port)), timeout=TIMEOUT_S)

    def connection(self):
        host, port = self.address.rsplit(":", 1)
        return http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)

    def ask(self, method, path, body=None, headers=None):
        connection = self.connection()
        connection.request(method, path, body, headers or {})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()

    def say(self, data):
        """All that the node answers to these bytes, until it closes."""
        with self.socket() as connection:
            connection.sendall(data)
            answer = b""
            while part := connection.recv(65536):
                answer += part
            return answer

    def problem(self, method, path, headers=None):
        """Weft's own answer: its status, its headers and its code."""
        status, answered, body = self.ask(method, path, None, headers)
        assert answered["content-type"] == "application/problem+json", (status, body)
        return status, answered, json.loads(body)["code"]


def finds_services_by_host_and_path(node):
    for path, headers in [("/v1/topics?x=%20y", SHOP), ("/", {"host": "SHOP.example:7400"}), ("/cart/7", {})]:
        status, _, body = node.ask("GET", path, None, headers)
        assert status == 200 and json.loads(body)["path"] == path, body
    status, answered, body = node.ask("GET", "/v1/topics")
    assert status == 200 and "served-by" not in answered, f"the node's own paths stay its own: {body}"
    assert node.problem("GET", "/carts")[::2] == (404, "NOT_FOUND")


def passes_heads_on(node):
    sent = {**SHOP, "connection": "x-own", "x-own": "1", "x-mine": "2", "te": "trailers", "x-forwarded-for": "192.0.2.7"}
    status, answered, body = node.ask("GET", "/", None, sent)
    seen = json.loads(body)["headers"]
    assert status == 200 and answered["served-by"] in ("first", "second"), answered
    wanted = {
        "host": "shop.example",
        "x-mine": "2",
        "x-forwarded-for": "192.0.2.7, 127.0.0.1",
        "x-forwarded-host": "shop.example",
        "x-forwarded-proto": "http",
        "via": "1.1 weft",
    }
    assert {name: seen.get(name) for name in wanted} == wanted, seen
    assert not {"connection", "x-own", "te"} & set(seen), seen


def carries_bodies(node):
    for size in (0, 1, 100_000, 20_000_000):
        data = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
        for method in ("POST", "PUT"):
            status, _, answer = node.ask(method, "/echo", data, SHOP)
            assert status == 200 and answer == data, f"{size} bytes came back as {len(answer)}"
    status, headers, answer = node.ask("HEAD", "/", None, SHOP)
    assert status == 200 and int(headers["content-length"]) > 0 and not answer, headers


def streams_both_ways(node):
    """Each part is sent once the one before it has come back."""
    with node.socket() as connection:
        lines = connection.makefile("rb")
        connection.sendall(b"POST /chat HTTP/1.1\r\nhost: shop.example\r\ntransfer-encoding: chunked\r\n\r\n")
        for number in range(20):
            part = b"part %d" % number
            connection.sendall(b"%x\r\n%s\r\n" % (len(part), part))
            if number == 0:
                assert lines.readline().startswith(b"HTTP/1.1 200 ")
                while lines.readline() != b"\r\n":
                    pass
            size = int(lines.readline(), 16)
            assert lines.read(size + 2) == part + b"\r\n"
        connection.sendall(b"0\r\n\r\n")
        assert lines.readline() == b"0\r\n"


def speaks_other_protocols(node):
    with node.socket() as connection:
        lines = connection.makefile("rb")
        connection.sendall(b"GET /x HTTP/1.1\r\nhost: shop.example\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n")
        assert lines.readline().startswith(b"HTTP/1.1 101 ")
        head = b"".join(iter(lines.readline, b"\r\n")).lower()
        assert b"upgrade: echo" in head, head
        for said in (b"hello", b"x" * 300_000, b"GET / HTTP/1.1\r\n\r\n"):
            threading.Thread(target=connection.sendall, args=(said,)).start()
            assert lines.read(len(said)) == said
        connection.shutdown(socket.SHUT_WR)
        assert lines.read() == b"", "the server's end comes, too"


def balances_and_keeps_keys_together(node):
    def served_by(path, headers):
        return {node.ask("GET", path, None, headers)[1]["served-by"] for _ in range(40)}

    # One that has just been much slower gets nothing for a while.
    until, names = time.monotonic() + TIMEOUT_S, set()
    while len(names) < 2 and time.monotonic() < until:
        names |= served_by("/", SHOP)
    assert names == {"first", "second"}, names
    by_user = [served_by("/cart/7", {"x-user": f"user {number}"}) for number in range(20)]
    assert all(len(names) == 1 for names in by_user), by_user
    assert set.union(*by_user) == {"first", "second"}, by_user


def takes_no_request_for_a_body(node):
    hidden = b"GET /hidden HTTP/1.1\r\nhost: shop.example\r\n\r\n"
    start = b"POST /echo HTTP/1.1\r\nhost: shop.example\r\n"
    chunked, length = b"transfer-encoding: chunked\r\n", b"content-length: %d\r\n" % (5 + len(hidden))
    for headers, statuses in [
        (length + chunked, (200, 400)),
        (chunked + length, (200, 400)),
        (b"content-length: 1\r\ncontent-length: 2\r\n", (400,)),
        (b"host: other.example\r\ncontent-length: 0\r\nconnection: close\r\n", (400,)),
    ]:
        answer = node.say(start + headers + b"\r\n0\r\n\r\n" + hidden)
        assert answer.startswith(tuple(b"HTTP/1.1 %d" % status for status in statuses)), answer
        assert answer.count(b"HTTP/1.1 ") == 1 and b"/hidden" not in answer, answer


def takes_every_method(node):
    for method in (b"M-SEARCH", b"VERSION-CONTROL", b"FOO!BAR", b"get", b"A-METHOD-THAT-IS-LONGER-THAN-OTHERS"):
        answer = node.say(method + b" /x HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 501 ") and method in answer, f"the server does not refuse it itself: {answer}"


def refuses_what_is_malformed(node):
    for request in (
        b"GET /cart/7 HTTP/1.1\r\nconnection: close\r\n\r\n",
        b"POST /echo HTTP/1.1\r\nhost: shop.example\r\ntransfer-encoding: chunked\r\n\r\nno number\r\n",
    ):
        answer = node.say(request)
        assert answer.startswith(b"HTTP/1.1 400 "), answer


def says_what_went_wrong(node):
    assert node.problem("GET", "/nothing")[::2] == (404, "NOT_FOUND")
    status, headers, code = node.problem("GET", "/gone/x")
    assert (status, code, headers["retry-after"]) == (503, "NO_INSTANCE", "1")
    assert node.problem("GET", "/slow", {**SHOP, "weft-timeout": "200ms"})[::2] == (504, "DEADLINE")
    assert node.problem("POST", "/vanish", SHOP)[::2] == (502, "OUTCOME_UNKNOWN")
    try:
        status, _, body = node.ask("GET", "/half", None, SHOP)
        assert status == 502, f"half an answer looks whole: {status} {body}"
    except http.client.IncompleteRead as error:
        # Its beginning had gone out already.
        assert error.partial == b"half", error
    except http.client.RemoteDisconnected:
        # Its beginning was about to go out. That is no whole answer either.
        pass


CASES = [
    finds_services_by_host_and_path,
    passes_heads_on,
    carries_bodies,
    streams_both_ways,
    speaks_other_protocols,
    balances_and_keeps_keys_together,
    takes_no_request_for_a_body,
    takes_every_method,
    refuses_what_is_malformed,
    says_what_went_wrong,
]


def conform(node):
    for case in CASES:
        why = ""
        try:
            case(node)
        except Exception as error:  # A case that ends in any way but well has failed.
            why = f"{type(error).__name__}: {error}"
        print(json.dumps({"case": case.__name__, "passed": not why, "why": why}), flush=True)


def load(node):
    closed, lock = threading.Event(), threading.Lock()

    def work(worker):
        connection, number = node.connection(), 0
        while not closed.is_set():
            sent = time.monotonic()
            method = "GET" if number % 2 else "POST"
            id = f"{method}-{worker}-{number}"
            number += 1
            try:
                connection.request(method, f"/load/{id}", id, SHOP)
                answer = connection.getresponse()
                body = answer.read()
                status = "OK" if answer.status == 200 and body == id.encode() else str(answer.status)
                detail = "" if status == "OK" else json.loads(body)["code"]
            except Exception as error:  # An outcome as others.
                status, detail = type(error).__name__, str(error)
                connection = node.connection()
            # As gRPC's programs call it.
            status = "UNKNOWN" if status == "502" else status
            line = {"id": id, "status": status, "detail": detail, "at_ms": int(time.time() * 1000)}
            with lock:
                print(json.dumps({**line, "took_ms": (time.monotonic() - sent) * 1000}), flush=True)

    workers = [threading.Thread(target=work, args=(worker,)) for worker in range(8)]
    for worker in workers:
        worker.start()
    sys.stdin.read()
    closed.set()
    for worker in workers:
        worker.join()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=["conform", "load"])
    parser.add_argument("--address", required=True)
    args = parser.parse_args()
    if args.what == "load":
        load(Node(args.address))
    else:
        conform(Node(args.address))


main()
