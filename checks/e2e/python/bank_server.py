"""An HTTP bank without Weft code and without deduplication: it applies every transfer that it receives.

POST /bank/transfers takes a JSON object with `id`, `from`, `to` and `amount`. For tests of the proxy, `seconds` delays
the response, `status` sets its status and `padding` adds bytes to it. GET /bank/ledger returns all state.

Prints its port, and exits when stdin is closed.
"""

import json
import sys
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

LOCK = threading.Lock()
BALANCES: defaultdict[str, int] = defaultdict(int)
APPLIED: list[str] = []


class Bank(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        with LOCK:
            ledger = {"balances": dict(BALANCES), "applied": list(APPLIED)}
        self.reply(200, ledger)

    def do_PUT(self) -> None:
        self.do_POST()

    def do_POST(self) -> None:
        transfer = json.loads(self.rfile.read(int(self.headers["content-length"])))
        with LOCK:
            BALANCES[transfer["from"]] -= transfer["amount"]
            BALANCES[transfer["to"]] += transfer["amount"]
            APPLIED.append(transfer["id"])
            entry = len(APPLIED)
        time.sleep(transfer.get("seconds", 0))
        headers = {name.lower(): value for name, value in self.headers.items()}
        receipt = {"entry": entry, "path": self.path, "headers": headers, "padding": "x" * transfer.get("padding", 0)}
        self.reply(transfer.get("status", 201), receipt)

    def reply(self, status: int, document: object) -> None:
        text = json.dumps(document)
        head = f"HTTP/1.1 {status} -\r\nlocation: /bank/ledger\r\ncontent-length: {len(text)}\r\n\r\n"
        self.wfile.write((head + text).encode())


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        # Nodes are killed while they have connections open.
        if not isinstance(sys.exc_info()[1], ConnectionError):
            sys.excepthook(*sys.exc_info())


if __name__ == "__main__":
    server = Server(("127.0.0.1", 0), Bank)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    sys.stdin.read()
