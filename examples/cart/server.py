"""An instance of the service http:cart: python3 server.py PORT DATABASE

A change comes as an event or as a call. Both are a POST, with the change's id and its cart in the headers of a CloudEvent.
"""

import contextlib
import json
import sqlite3
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cart import changed

PORT, DATABASE = int(sys.argv[1]), sys.argv[2]
TABLE = "CREATE TABLE IF NOT EXISTS changes (id PRIMARY KEY, cart, change, port, epoch)"


@contextlib.contextmanager
def database():
    """One transaction: all of it happens, or nothing."""
    with contextlib.closing(sqlite3.connect(DATABASE, timeout=30)) as opened, opened:
        yield opened


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        """Notes a change. One that comes again, since its answer was lost, has the same id and counts once."""
        change = self.rfile.read(int(self.headers["content-length"])).decode()
        with database() as opened:
            cart, epoch = self.headers["ce-partitionkey"], int(self.headers.get("weft-epoch", 0))
            opened.execute("BEGIN IMMEDIATE")
            # If this process was paused and the cart has a new owner, the epoch keeps the late write out.
            stale = opened.execute("SELECT 1 FROM changes WHERE cart = ? AND epoch > ?", (cart, epoch)).fetchone()
            if not stale:
                row = (self.headers["ce-id"], cart, change, PORT, epoch)
                opened.execute("INSERT OR IGNORE INTO changes VALUES (?, ?, ?, ?, ?)", row)
        if stale:
            self.send_error(503, "the cart has a new owner")
        else:
            self.answer({})

    def do_GET(self):
        """Answers /cart/ada with what is in this cart, its changes in order, and which instances have noted them."""
        with database() as opened:
            read = "SELECT id, change, port FROM changes WHERE cart = ? ORDER BY rowid"
            rows = opened.execute(read, [self.path.split("/")[-1]]).fetchall()
        items = {}
        for _, change, _ in rows:
            items = changed(items, *json.loads(change))
        self.answer({"items": items, "changes": [id for id, _, _ in rows], "instances": sorted({port for *_, port in rows})})

    def do_OPTIONS(self):
        """Weft asks before it posts events."""
        self.answer({}, ("webhook-allowed-origin", "*"))

    def answer(self, body, *headers):
        body = json.dumps(body).encode()
        self.send_response(200)
        for name, value in [("content-type", "application/json"), ("content-length", len(body)), *headers]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    def handle_error(self, *_):
        """A node that dies takes its connections with it; who waits for an answer asks again."""


with database() as opened:
    opened.execute(TABLE)
server = Server(("127.0.0.1", PORT), Handler)
print("serving", flush=True)
server.serve_forever()
