"""Events over HTTP by Python's CloudEvents SDK, and requests that break the rules of HTTP. Prints a line {"case", "passed", "why"} for
each case."""

import argparse
import http.client
import json
import socket

from cloudevents.v1.conversion import to_binary, to_json, to_structured
from cloudevents.v1.http import CloudEvent, from_http
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

TIMEOUT_S = 180
TOPIC = "/v1/topics/web/events"
GROUP = "/v1/topics/web/groups/python"


class Node:
    def __init__(self, address, spoil):
        self.address = address
        self.spoil = spoil

    def ask(self, method, path, body=None, headers=None):
        host, port = self.address.rsplit(":", 1)
        connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
        connection.request(method, path, body, headers or {})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()

    def say(self, data):
        """All that the node answers to these bytes, until it closes."""
        host, port = self.address.rsplit(":", 1)
        with socket.create_connection((host, int(port)), timeout=TIMEOUT_S) as connection:
            connection.sendall(data)
            answer = b""
            while part := connection.recv(65536):
                answer += part
            return answer


def event(number, data):
    attributes = {"type": "order.placed", "source": "/python", "id": str(number), "partitionkey": "customer-7"}
    return CloudEvent({**attributes, "datacontenttype": "application/json"}, data)


def publishes_in_each_mode(node):
    sent = [event(number, {"number": number}) for number in range(4)]
    for encode, one in ((to_binary, sent[0]), (to_structured, sent[1])):
        headers, body = encode(one)
        status, _, answer = node.ask("POST", TOPIC, body, headers)
        assert status == 200 and "offset" in json.loads(answer), answer
    batch = b"[" + b",".join(to_json(one) for one in sent[2:]) + b"]"
    status, _, answer = node.ask("POST", TOPIC, batch, {"content-type": "application/cloudevents-batch+json"})
    assert status == 200 and len(json.loads(answer)["results"]) == 2, answer
    status, _, page = node.ask("GET", f"{TOPIC}?from=earliest&limit=10")
    structured = {"content-type": "application/cloudevents+json"}
    read = [from_http(structured, json.dumps(one)) for one in json.loads(page)]
    expected = [one.data for one in sent] if node.spoil != "data" else [{"number": -1}]
    assert status == 200 and [one.data for one in read] == expected, page
    assert all(one["partitionkey"] == "customer-7" for one in read), page


def consumes_by_polls(node):
    left = 4
    while left:
        status, _, answer = node.ask("GET", f"{GROUP}/next?max=3&wait=30s")
        events = json.loads(answer)["events"]
        assert status == 200 and events, answer
        tokens = json.dumps({"tokens": [one["token"] for one in events]})
        status, _, answer = node.ask("POST", f"{GROUP}/ack", tokens)
        assert status == 204, answer
        left -= len(events)
    assert json.loads(node.ask("GET", f"{GROUP}/next?wait=100ms")[2]) == {"events": []}


def speaks_websocket(node):
    def hear(socket):
        return json.loads(socket.recv(TIMEOUT_S))

    base = f"ws://{node.address}/v1/topics/web"
    with connect(f"{base}/ws?from=earliest") as observer:
        assert [hear(observer)["event"]["data"]["number"] for _ in range(4)] == [0, 1, 2, 3]
    with connect(f"{base}/groups/sockets/ws?credit=1") as consumer:
        acked = 0
        while acked < 4:
            frame = hear(consumer)
            if frame["type"] == "event":
                consumer.send(json.dumps({"type": "ack", "tokens": [frame["token"]]}))
            else:
                acked += 1
                assert frame == {"type": "acked", "ack": acked, "refused": []}, frame
        consumer.send("nonsense")
        assert hear(consumer)["problem"]["code"] == "INVALID_ARGUMENT"
        try:
            hear(consumer)
            raise AssertionError("it goes on")
        except ConnectionClosed as closed:
            assert closed.rcvd.code == 1008 and "a frame is not" in closed.rcvd.reason, closed
    try:
        connect(f"{base}/ws", origin="https://evil.example").close()
        raise AssertionError("a foreign page may listen")
    except InvalidStatus as refused:
        assert refused.response.status_code == 403, refused


def post(headers, body=b""):
    return b"POST " + TOPIC.encode() + b" HTTP/1.1\r\nhost: weft\r\n" + headers + b"\r\n" + body


def is_one_answer(answer, *statuses):
    found = answer.startswith(tuple(b"HTTP/1.1 %d" % status for status in statuses))
    assert found and answer.count(b"HTTP/1.1 ") == 1, answer


def takes_no_request_for_a_body(node):
    hidden = b"GET / HTTP/1.1\r\nhost: weft\r\n\r\n"
    both = b"transfer-encoding: chunked\r\ncontent-length: %d\r\n" % (5 + len(hidden))
    is_one_answer(node.say(post(both, b"0\r\n\r\n" + hidden)), 200, 400)
    is_one_answer(node.say(post(b"content-length: 1\r\ncontent-length: 2\r\n", b"ab")), 400)
    is_one_answer(node.say(post(b"transfer-encoding: gzip\r\n", b"ab")), 400)


def refuses_what_is_too_large(node):
    is_one_answer(node.say(post(b"connection: close\r\nx: " + b"a" * 40_000 + b"\r\n")), 431)
    is_one_answer(node.say(post(b"connection: close\r\ncontent-length: 99999999999\r\n")), 413)


def gives_up_what_does_not_come(node):
    is_one_answer(node.say(b"POST / HTTP/1.1\r\nhost: we"), 408)
    is_one_answer(node.say(post(b"connection: close\r\ncontent-length: 10\r\n", b"abc")), 408)


def says_what_is_no_text(node):
    headers = b"connection: close\r\ncontent-type: application/cloudevents+json\r\ncontent-length: 4\r\n"
    answer = node.say(post(headers, b"\"\xff\xfe\""))
    is_one_answer(answer, 400)
    assert b"application/problem+json" in answer, answer


CASES = [
    publishes_in_each_mode,
    consumes_by_polls,
    speaks_websocket,
    takes_no_request_for_a_body,
    refuses_what_is_too_large,
    gives_up_what_does_not_come,
    says_what_is_no_text,
]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--address", required=True)
    parser.add_argument("--spoil", default="")
    arguments = parser.parse_args()
    node = Node(arguments.address, arguments.spoil)
    for case in CASES:
        why = ""
        try:
            case(node)
        except Exception as error:  # A case that ends in any way but well has failed.
            why = f"{type(error).__name__}: {error}"
        print(json.dumps({"case": case.__name__, "passed": not why, "why": why}), flush=True)


main()
