"""An HTTP counter service without locks or Weft code. It fences its writes with the weft-epoch header.

Usage: counter_server.py NAME STORE_PORT. Prints its port, and exits when stdin is closed.
"""

import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

NAME = sys.argv[1]
STORE = ("127.0.0.1", int(sys.argv[2]))
# The time between a read and its write, in which an overlapping call would cause a lost update.
WORK_SECONDS = 0.002


class Counter(BaseHTTPRequestHandler):
    """Increments the counter of a request's key. Each connection has its own connection to the store."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def setup(self) -> None:
        super().setup()
        self.store = socket.create_connection(STORE).makefile("rw")

    def query(self, line: str) -> str:
        self.store.write(line + "\n")
        self.store.flush()
        return self.store.readline().strip()

    def do_GET(self) -> None:
        self.reply(200, "healthy")

    def do_POST(self) -> None:
        key, slot, epoch = (self.headers.get(name, "0") for name in ("weft-key", "weft-slot", "weft-epoch"))
        value = self.query(f"read {NAME} {key} {slot} {epoch}")
        if value != "stale":
            time.sleep(WORK_SECONDS)
            value = self.query(f"write {int(value) + 1}")
        self.reply(409 if value == "stale" else 200, value)

    def reply(self, status: int, text: str) -> None:
        self.wfile.write(f"HTTP/1.1 {status} -\r\ncontent-length: {len(text)}\r\n\r\n{text}".encode())


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        # Nodes are killed while they have connections open.
        if not isinstance(sys.exc_info()[1], ConnectionError):
            sys.excepthook(*sys.exc_info())


if __name__ == "__main__":
    server = Server(("127.0.0.1", 0), Counter)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    sys.stdin.read()
