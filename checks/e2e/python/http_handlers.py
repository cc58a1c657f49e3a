"""Pushes events to a WSGI application, as an HTTP service and as a signed webhook: http_handlers.py NODE"""

import base64
import json
import os
import queue
import sys
import threading
import time
import urllib.request
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIEnvironment

from cases import run_cases
from standardwebhooks import Webhook, WebhookVerificationError

TIMEOUT_S = 180


@dataclass
class Job:
    """A request that the application has received."""

    port: int
    path: str
    headers: dict[str, str]
    body: bytes

    def is_signed_with(self, secret: str) -> bool:
        try:
            Webhook(secret).verify(self.body, self.headers)
        except WebhookVerificationError:
            return False
        return True


def send(node: str, method: str, path: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{node}/v1/{path}", data, {"content-type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def start_application(jobs: queue.Queue[Job]) -> str:
    """Starts an instance, and returns its address."""

    def application(environment: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if environment["REQUEST_METHOD"] == "POST":
            names = [name for name in environment if name.startswith("HTTP_")]
            headers = {name[5:].lower().replace("_", "-"): environment[name] for name in names}
            body = environment["wsgi.input"].read(int(environment["CONTENT_LENGTH"]))
            jobs.put(Job(int(environment["SERVER_PORT"]), environment["PATH_INFO"], headers, body))
        start_response("200 OK", [("webhook-allowed-origin", "*")])
        return [b""]

    server = make_server("127.0.0.1", 0, application)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


def http_service_gets_jobs_at_all_instances(node: str) -> None:
    jobs: queue.Queue[Job] = queue.Queue()
    send(node, "POST", "topics", {"name": "mails", "partitions": 1})
    send(node, "PUT", "topics/mails/groups/mailer/handler", {"service": "http:mailer", "method": "jobs/mail"})
    for _ in range(2):
        instance = {"address": start_application(jobs), "grpcServices": ["http://mailer.example"]}
        send(node, "POST", "services/http:mailer/instances", instance)

    ports: set[int] = set()
    deadline = time.monotonic() + TIMEOUT_S
    while len(ports) < 2:
        assert time.monotonic() < deadline, "only one instance gets jobs"
        send(node, "POST", "topics/mails/events", {"to": "ann"})
        job = jobs.get(timeout=TIMEOUT_S)
        assert (job.path, job.headers["host"], json.loads(job.body)) == ("/jobs/mail", "mailer.example", {"to": "ann"}), job
        assert job.headers["weft-principal"].startswith("node:"), job
        ports.add(job.port)


def standard_webhooks_verifies_through_a_rotation(node: str) -> None:
    jobs: queue.Queue[Job] = queue.Queue()
    url = f"http://{start_application(jobs)}/events"
    old, new = (base64.b64encode(os.urandom(size)).decode() for size in (32, 64))
    send(node, "POST", "topics", {"name": "signed", "partitions": 1})

    before = [False, False]
    for secrets, structured in [([old], False), ([new, old], False), ([new], True)]:
        binding = {"service": url, "structured": structured, "secrets": [f"whsec_{secret}" for secret in secrets]}
        bound = send(node, "PUT", "topics/signed/groups/hook/handler", binding)
        assert bound["secretCount"] == len(secrets), bound
        shown = json.dumps([bound, send(node, "GET", "handlers"), send(node, "GET", "topics/signed/groups/hook")])
        assert old not in shown and new not in shown, "the API returns a secret"

        # The shard's leader can learn of the change a moment after this node.
        expected = [old in secrets, new in secrets]
        deadline = time.monotonic() + TIMEOUT_S
        while before != expected:
            assert time.monotonic() < deadline, "the secrets do not change"
            send(node, "POST", "topics/signed/events", {"name": "Zoë"})
            job = jobs.get(timeout=TIMEOUT_S)
            found = [job.is_signed_with(f"whsec_{secret}") for secret in (old, new)]
            assert any(found) and found in (before, expected), (found, job)
            before = found


if __name__ == "__main__":
    run_cases([http_service_gets_jobs_at_all_instances, standard_webhooks_verifies_through_a_rotation], sys.argv[1])
