"""Serves the page, and counts the lines of each file that Weft tells it of: python3 server.py PORT NODE"""

import hashlib
import http.server
import sys
import urllib.request

from cloudevents.v1.http import from_http

PORT, NODE = int(sys.argv[1]), sys.argv[2]
READ_BYTES = 1 << 20


class Handler(http.server.SimpleHTTPRequestHandler):
    def do_OPTIONS(self):
        """Weft asks whether events may be posted here."""
        self.answer({"webhook-allowed-origin": "weft"})

    def do_POST(self):
        """A file is there."""
        file = from_http(dict(self.headers), self.rfile.read(int(self.headers["content-length"]))).data
        print(f"processing {file['name']}", flush=True)
        lines, sha256 = 0, hashlib.sha256()
        with urllib.request.urlopen(f"{NODE}/v1/files/{file['id']}") as content:
            while part := content.read(READ_BYTES):
                lines += part.count(b"\n")
                sha256.update(part)
        self.answer({"content-type": "text/plain"}, f"{lines} lines, SHA-256 {sha256.hexdigest()}".encode())

    def answer(self, headers, body=b""):
        self.send_response(200)
        for name, value in {**headers, "content-length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Nothing: the story reads what is printed."""


server = http.server.ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
print("serving", flush=True)
server.serve_forever()
