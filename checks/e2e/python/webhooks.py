"""A group's events are posted to an HTTP server of Python's own library, which reads them by the CloudEvents SDK. Prints a line
{"case", "passed", "why"} for each case."""

import argparse
import http.client
import itertools
import json
import queue
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cloudevents.v1.http import from_http

TIMEOUT_S = 180


class Webhook(BaseHTTPRequestHandler):
    """Each path is a webhook of its own, whose answers its case says."""

    protocol_version = "HTTP/1.1"
    hooks = {}

    def answer(self, status, body=b"", headers=None):
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_OPTIONS(self):
        hook = self.hooks[self.path]
        hook.asked.put(self.headers.get("webhook-request-origin"))
        if hook.agrees:
            self.answer(204, headers={"webhook-allowed-origin": "weft"})
        else:
            self.answer(405)

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        hook = self.hooks[self.path]
        event = from_http(dict(self.headers.items()), body)
        hook.posted.put((event, {name.lower(): value for name, value in self.headers.items()}))
        self.answer(*next(hook.answers))

    def log_message(self, *_):
        pass


class Hook:
    def __init__(self, case, *answers, agrees=True):
        """`answers`: the first ones; 204 from then on."""
        self.path, self.agrees = f"/{case}?key=secret", agrees
        self.answers = itertools.chain(answers, itertools.repeat((204,)))
        self.asked, self.posted = queue.Queue(), queue.Queue()
        Webhook.hooks[self.path] = self

    def next(self):
        try:
            return self.posted.get(timeout=TIMEOUT_S)
        except queue.Empty:
            raise AssertionError(f"nothing more is posted to it for {TIMEOUT_S} s") from None


class Topic:
    """A topic of one partition with a group, through all nodes in turn."""

    def __init__(self, world, name):
        self.world, self.path = world, f"/v1/topics/{name}"
        self.group = f"{self.path}/groups/hooked"
        self.ask("POST", "/v1/topics", {"name": name, "partitions": 1})
        settings = {"backoffFirstMs": 50, "backoffMaxMs": 200, "maxDeliveries": 5}
        self.ask("POST", f"{self.path}/groups", {"group": "hooked", "settings": settings})

    def ask(self, method, path, body=None, status=200):
        host, port = next(self.world.nodes).rsplit(":", 1)
        connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
        connection.request(method, path, body and json.dumps(body), {"content-type": "application/json"})
        answer = connection.getresponse()
        text = answer.read()
        assert answer.status == status, f"{method} {path}: {answer.status} {text}"
        return json.loads(text) if text else None

    def bind(self, hook, **more):
        self.ask("PUT", f"{self.group}/handler", {"service": f"http://{self.world.address}{hook.path}", **more})

    def publish(self, *numbers, query=""):
        return [self.ask("POST", f"{self.path}/events{query}", {"number": number}) for number in numbers][-1]

    def handler(self):
        """What `weft handler list` shows of the group; None if it is bound to nothing."""
        listed = self.ask("GET", f"/v1/handlers?topic={self.path.rsplit('/', 1)[1]}").get("handlers", [])
        return listed[0] if listed else None

    def lag(self):
        """The owner knows it, and may not answer in time."""
        end = time.monotonic() + TIMEOUT_S
        while not (cursors := self.ask("GET", self.group).get("cursors")):
            assert time.monotonic() < end, "nobody says where the group is"
        return sum(int(cursor["lag"]) for cursor in cursors)


def until(what, holds):
    end = time.monotonic() + TIMEOUT_S
    while not holds():
        assert time.monotonic() < end, f"it is never so that {what}"
        time.sleep(0.1)


def gets_binary_events(topic, spoil):
    gets_events(topic, structured=False)


def gets_structured_events(topic, spoil):
    gets_events(topic, structured=True)


def gets_events(topic, structured):
    hook = Hook(f"mode-{structured}")
    topic.bind(hook, structured=structured)
    topic.publish(1)
    event, headers = hook.next()
    assert event.data == {"number": 1}, event
    assert event["datacontenttype"] == "application/json" and event["weftattempt"] in (1, "1"), event
    kind = "application/cloudevents+json" if structured else "application/json"
    assert headers["content-type"].startswith(kind) and ("ce-id" in headers) != structured, headers
    until("it is acked", lambda: topic.lag() == 0)


def gets_the_format_of_its_group(topic, spoil):
    refusal = topic.ask("PATCH", topic.group, {"accept": "xml"}, status=400)
    assert "write application/json" in refusal["detail"], refusal
    assert topic.ask("PATCH", topic.group, {"accept": "application/xml"})["settings"]["accept"] == "application/xml"
    hook = Hook("format")
    topic.bind(hook)
    topic.publish(1)
    event, headers = hook.next()
    assert headers["content-type"] == "application/xml" and b'<number weft:type="number">1</number>' in event.data, event


def is_asked_whether_it_takes_events(topic, spoil):
    hook = Hook("consent", agrees=False)
    topic.bind(hook)
    topic.publish(1)
    assert hook.asked.get(timeout=TIMEOUT_S) == "weft"
    until("the group waits", lambda: topic.handler()["state"] == "HANDLER_STATE_WAITING")
    problem = topic.handler()["problem"]
    assert "WebHook-Allowed-Origin" in problem and "secret" not in problem, problem
    assert hook.posted.empty(), "it is sent an event that it does not take"
    hook.agrees = True
    assert hook.next()[0].data == {"number": 1}


def gets_again_what_it_refuses(topic, spoil):
    refusal = (204,) if spoil == "webhook" else (500, b"no stock")
    later = (503, b"", {"retry-after": "1"})
    hook = Hook("retries", refusal, later)
    topic.bind(hook)
    topic.publish(1, 2)
    got = [hook.next()[0] for _ in range(4)]
    # Events of one key wait for each other; these have none, and come as they like.
    numbers = sorted(event.data["number"] for event in got)
    assert numbers in ([1, 1, 1, 2], [1, 1, 2, 2], [1, 2, 2, 2]), numbers
    assert len({event["id"] for event in got}) == 2, "an event that comes again has another id"
    until("all is acked", lambda: topic.lag() == 0)
    assert hook.posted.empty(), "what it has handled comes again"


def has_what_always_fails_parked(topic, spoil):
    hook = Hook("parked", *[(500,)] * 5)
    topic.bind(hook)
    topic.publish(1)
    assert [hook.next()[0].data["number"] for _ in range(5)] == [1] * 5
    until("it is parked", lambda: topic.lag() == 0)
    parked = f"{topic.path}.hooked.parked"
    until("it has a topic", lambda: parked.rsplit("/", 1)[1] in json.dumps(topic.ask("GET", "/v1/topics")))
    until("it is there with its reason", lambda: "returned 500" in json.dumps(topic.ask("GET", f"{parked}/events?from=earliest")))
    topic.publish(2)
    assert hook.next()[0].data == {"number": 2}


def tells_publishers_what_came_of_it(topic, spoil):
    hook = Hook("result", (200, b"paid", {"content-type": "text/plain"}))
    topic.bind(hook)
    assert topic.lag() == 0, "the owner knows the group, which is to be waited for"
    receipt = topic.publish(1, query="?ack=handled&timeout=120s")
    assert receipt["handled"] == [{"group": "hooked", "outcome": "acked", "result": "paid"}], receipt


def says_later_what_came_of_it(topic, spoil):
    hook = Hook("later", (202, b"", {"weft-verdict": "accepted"}))
    topic.bind(hook)
    topic.publish(1)
    _, headers = hook.next()
    until("it waits for its end", lambda: topic.lag() == 1)
    finish = {"token": headers["weft-token"], "response": {"verdict": "VERDICT_HANDLED"}}
    topic.ask("POST", "/v1/handlers:finish", finish)
    until("it is acked", lambda: topic.lag() == 0)
    assert hook.posted.empty(), "what it has handled comes again"


def is_left_alone_when_it_is_gone(topic, spoil):
    gone = Hook("gone", *[(410,)] * 1_000)
    topic.bind(gone)
    topic.publish(1)
    gone.next()
    until("the handler reports it", lambda: "410" in topic.handler().get("problem", ""))
    assert topic.lag() == 1, "the group has lost its event"
    hook = Hook("next")
    topic.bind(hook)
    event, _ = hook.next()
    assert event.data == {"number": 1}, event
    # Until it was paused it may have been asked again. What comes now is not for it.
    gone.posted = queue.Queue()
    topic.publish(2)
    while hook.next()[0].data != {"number": 2}:
        pass
    assert gone.posted.empty(), "it is gone, and gets events"


CASES = [
    gets_binary_events,
    gets_structured_events,
    gets_the_format_of_its_group,
    is_asked_whether_it_takes_events,
    gets_again_what_it_refuses,
    has_what_always_fails_parked,
    tells_publishers_what_came_of_it,
    says_later_what_came_of_it,
    is_left_alone_when_it_is_gone,
]


class World:
    def __init__(self, nodes):
        server = ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.address, self.nodes = f"127.0.0.1:{server.server_port}", itertools.cycle(nodes)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--spoil", default="")
    parser.add_argument("nodes", nargs="+")
    arguments = parser.parse_args()
    world = World(arguments.nodes)
    for case in CASES:
        why = ""
        try:
            case(Topic(world, f"hooks-{case.__name__}"), arguments.spoil)
        except Exception as error:  # A case that ends in any way but well has failed.
            why = f"{type(error).__name__}: {error}"
        print(json.dumps({"case": f"a webhook {case.__name__}", "passed": not why, "why": why}), flush=True)


main()
