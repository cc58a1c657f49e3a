"""Sends unusual requests through proxies to proxy_server.py and proxy_gunicorn.py: proxy_client.py PROXY...

The first three cases also pass with nginx 1.22. To repeat that, pass the address of an nginx that proxies to proxy_server.py.
"""

import socket
import sys
import time

from cases import run_cases

TIMEOUT_S = 180
MANY_HEADERS = b"".join(b"x-header-%d: value\r\n" % number for number in range(900))
TARGETS = [
    b'/unusual?q={"a":1}',
    b"/unusual/<a>`b`?c=<d>&e=%22\"",
    b'/unusual/{"a"}|^\\[]?{}|^\\[]`',
    b"/unusual/caf\xe9?name=\xff\xfe",
    "/unusual/café?name=東京".encode(),
    b"/unusual?percent=%&bad=%zz",
    b"/unusual//a/./b;c?d?e#fragment",
    b"/unusual?" + b"a" * 7_000,
]
ACCEPTED_HEADS = [
    b"GET  /unusual  HTTP/1.1 \r\nhost: n\r\n",
    b"\r\nGET /unusual HTTP/1.1\r\nhost: n\r\n",
    b"GET /unusual HTTP/1.1\nhost: n\n",
    b"GET /unusual HTTP/1.2\r\nhost: n\r\n",
    b"GET /unusual HTTP/1.0\r\n",
    b'GET http://n/unusual?q=" HTTP/1.1\r\nhost: n\r\n',
    b"GET /unusual HTTP/1.1\r\nhost: n\r\nx[0]: a\r\nx-\xe9: b\r\nno-colon\r\n",
    b"GET /unusual HTTP/1.1\r\nhost:n\r\nx-empty:\r\nx-latin: caf\xe9\r\nx-tab: a\tb\r\n",
    b"GET /unusual HTTP/1.1\r\nhost: n\r\ncookie: " + b"a" * 8_000 + b"\r\n",
    b"GET /unusual HTTP/1.1\r\nhost: n\r\n" + MANY_HEADERS,
]
AMBIGUOUS_HEADERS = [
    b"content-length : 5",
    b"transfer-encoding : chunked",
    b"transfer-encoding\x0b: chunked",
    b"x: a\r\n content-length: 5",
    b"x[0]: a\rcontent-length: 5",
    b"content-length: +5",
    b"content-length: 5\r\ncontent-length: 6",
]
# The server closes the connection after each response. One with a length must say so, or the proxy may reuse the connection.
ACCEPTED_RESPONSES = [
    b"HTTP/1.1 200 OK\r\n" + b"".join(b"x-%d: v\r\n" % number for number in range(300)) + b"\r\nok",
    b"HTTP/1.1 200\r\n\r\nok",
    b"HTTP/1.0 200 Fine\n\nok",
    b"HTTP/1.1 200 tr\xe8s bien\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nx[0]: a\r\nno-colon\r\nx-latin: caf\xe9\r\nx-empty:\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nx-control: a\x01b\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length:  2 \r\n\r\nok and more",
    b"HTTP/1.1 200 OK\r\nconnection: close\r\ntransfer-encoding: Chunked\r\n\r\n2;a=b\r\nok\r\n0\r\nx-trailer: 1\r\n\r\n",
]
CLOSE = b"connection: close\r\n\r\n"


def exchange(proxy, request, half_close=False):
    """Returns all bytes that the proxy sends until it closes the connection."""
    host, port = proxy.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=TIMEOUT_S) as connection:
        connection.sendall(request)
        if half_close:
            connection.shutdown(socket.SHUT_WR)
        return connection.makefile("rb").read()


def request_for(response, version=b"1.0"):
    """Returns a request that makes the server send `response`. HTTP/1.0 keeps the proxy from using chunks."""
    head = b"POST /unusual/respond HTTP/%s\r\nhost: n\r\ncontent-length: %d\r\n" % (version, len(response))
    return head + CLOSE + response


def status_of(response):
    return response[9:12]


def assert_all(proxies, inputs, holds):
    failed = [(proxy, sent[:60]) for proxy in proxies for sent in inputs if not holds(proxy, sent)]
    assert not failed, failed


def proxy_passes_targets_unchanged(proxies):
    def holds(proxy, target):
        return b"\r\n\r\nGET %s HTTP/1." % target in exchange(proxy, b"GET %s HTTP/1.1\r\nhost: n\r\n" % target + CLOSE)

    assert_all(proxies, TARGETS, holds)


def proxy_accepts_unusual_requests_but_not_ambiguous_ones(proxies):
    def is_rejected(proxy, header):
        hidden = b"GET /unusual/hidden HTTP/1.1\r\nhost: n\r\n" + CLOSE
        response = exchange(proxy, b"POST /unusual HTTP/1.1\r\nhost: n\r\n%s\r\n\r\n%s" % (header, hidden))
        return status_of(response) == b"400" and b"/hidden" not in response

    assert_all(proxies, AMBIGUOUS_HEADERS, is_rejected)
    assert_all(proxies, ACCEPTED_HEADS, lambda proxy, head: status_of(exchange(proxy, head + CLOSE)) == b"200")


def proxy_accepts_unusual_responses(proxies):
    def holds(proxy, sent):
        response = exchange(proxy, request_for(sent))
        return status_of(response) == b"200" and response.endswith(b"\r\n\r\nok")

    assert_all(proxies, ACCEPTED_RESPONSES, holds)


def proxy_responds_to_a_half_closed_client(proxies):
    for proxy in proxies:
        response = exchange(proxy, b"POST /unusual/slow HTTP/1.1\r\nhost: n\r\ncontent-length: 3\r\n\r\ntea", half_close=True)
        assert response.startswith(b"HTTP/1.1 200 OK\r\n") and response.endswith(b"tea"), response


def proxy_forwards_interim_responses(proxies):
    interim = b"HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n"
    sent = interim + b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok"
    for proxy in proxies:
        for half_close in (False, True):
            response = exchange(proxy, request_for(sent, b"1.1"), half_close)
            assert response.startswith(interim + b"HTTP/1.1 200 OK\r\n") and response.endswith(b"ok"), response
        assert status_of(exchange(proxy, request_for(sent))) == b"200", "HTTP/1.0 has no interim responses"


def proxy_does_not_reuse_a_connection_that_gunicorn_is_about_to_close(proxies):
    def post():
        response = exchange(proxies[0], b"POST /gunicorn HTTP/1.0\r\ncontent-length: 1\r\n\r\nx")
        assert status_of(response) == b"200", response
        return response.partition(b"\r\n\r\n")[2]

    first_connection = post()
    time.sleep(1.5)
    assert post() != first_connection


CASES = [
    proxy_passes_targets_unchanged,
    proxy_accepts_unusual_requests_but_not_ambiguous_ones,
    proxy_accepts_unusual_responses,
    proxy_responds_to_a_half_closed_client,
    proxy_forwards_interim_responses,
    proxy_does_not_reuse_a_connection_that_gunicorn_is_about_to_close,
]

if __name__ == "__main__":
    run_cases(CASES, sys.argv[1:])
