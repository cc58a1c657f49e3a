"""A price list that answers each event at once: python3 price.py PORT

Weft posts events to it as CloudEvents; what it answers goes to whoever has asked.
"""

import random
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.answer(f"{self.headers['ce-id']}: tea costs {random.uniform(3, 4):.2f} now")

    def do_OPTIONS(self):
        """Weft asks before it posts events."""
        self.answer("", ("webhook-allowed-origin", "*"))

    def answer(self, text, *headers):
        self.send_response(200)
        for name, value in [("content-type", "text/plain"), ("content-length", len(text)), *headers]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print("serving", flush=True)
server.serve_forever()
