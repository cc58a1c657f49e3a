"""Checks that a webhook's 429 with Retry-After stops deliveries and uses no delivery attempt: webhook_pauses.py NODE"""

import email.utils
import json
import math
import queue
import sys
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cases import run_cases

TIMEOUT_S = 180
PAUSE_S = 2


def send(node, method, path, body):
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(f"http://{node}/v1/{path}", json.dumps(body).encode(), headers, method=method)
    urllib.request.urlopen(request, timeout=TIMEOUT_S).close()


def start_webhook(retry_after, deliveries):
    """Starts a webhook that rejects its first delivery. `retry_after` formats the end of the pause."""
    is_first = threading.Semaphore(1)

    class Webhook(BaseHTTPRequestHandler):
        def respond(self, status, name, value):
            # Without a Date header, which a date in Retry-After must not depend on.
            self.send_response_only(status)
            self.send_header(name, value)
            self.send_header("content-length", "0")
            self.end_headers()

        def do_OPTIONS(self):
            self.respond(200, "webhook-allowed-origin", "*")

        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            now = time.time()
            deliveries.put((now, self.headers))
            self.respond(429 if is_first.acquire(blocking=False) else 200, "retry-after", retry_after(now + PAUSE_S))

    server = ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}/events"


def check_pause(node, topic, retry_after):
    deliveries = queue.Queue()
    send(node, "POST", "topics", {"name": topic, "partitions": 1})
    send(node, "POST", f"topics/{topic}/groups", {"group": "hook", "settings": {"maxDeliveries": 1, "maxInFlight": 1}})
    for number in range(3):
        send(node, "POST", f"topics/{topic}/events", number)
    send(node, "PUT", f"topics/{topic}/groups/hook/handler", {"service": start_webhook(retry_after, deliveries)})

    rejected_at, _ = deliveries.get(timeout=TIMEOUT_S)
    for offset in range(3):
        received_at, headers = deliveries.get(timeout=TIMEOUT_S)
        assert received_at >= rejected_at + PAUSE_S, f"a delivery came {received_at - rejected_at:.2f} s after the 429"
        found = [headers[name] for name in ("ce-weftoffset", "ce-weftattempt", "webhook-request-origin")]
        assert found == [str(offset), "1", "weft"], found


def webhook_pauses_for_seconds(node):
    check_pause(node, "paused-seconds", lambda _: str(PAUSE_S))


def webhook_pauses_until_a_date(node):
    check_pause(node, "paused-date", lambda until: email.utils.formatdate(math.ceil(until), usegmt=True))


if __name__ == "__main__":
    run_cases([webhook_pauses_for_seconds, webhook_pauses_until_a_date], sys.argv[1])
