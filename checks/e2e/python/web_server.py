"""An ordinary HTTP server of Python's own library; it knows nothing of Weft.

Prints its port, then serves until stdin closes. Every request to /load/ID is two lines of --calls:
{"id", "event": "came" | "began"}.
"""

import argparse
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    # set by main
    name = spoil = calls = None
    lock = threading.Lock()

    def parts(self):
        """The request's body as it comes."""
        if self.headers.get("transfer-encoding") != "chunked":
            left = int(self.headers.get("content-length", 0))
            while left and (part := self.rfile.read1(min(left, 65536))):
                left -= len(part)
                yield part
            return
        while size := int(self.rfile.readline(), 16):
            yield self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()

    def answer(self, body, status=200):
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("served-by", self.name)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def stream(self, parts):
        self.send_response(200)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        for part in parts:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(part), part))
        self.wfile.write(b"0\r\n\r\n")

    def note(self, id):
        events = ["came", "began"] + (["began"] if self.spoil == "twice" else [])
        with self.lock:
            self.calls.write("".join(json.dumps({"id": id, "event": event}) + "\n" for event in events))
            self.calls.flush()

    def speak_echo(self):
        self.send_response(101)
        self.send_header("connection", "upgrade")
        self.send_header("upgrade", "echo")
        self.end_headers()
        while said := self.rfile.read1(65536):
            self.wfile.write(said)
        self.close_connection = True

    def serve(self):
        path = self.path.partition("?")[0]
        if self.headers.get("upgrade") == "echo":
            return self.speak_echo()
        if path.endswith("/chat"):
            return self.stream(self.parts())
        body = b"".join(self.parts())
        if path.endswith("/vanish"):
            self.close_connection = True
        elif path.endswith("/half"):
            self.send_response(200)
            self.send_header("content-length", "100")
            self.end_headers()
            self.wfile.write(b"half")
            self.close_connection = True
        elif path.endswith("/slow"):
            time.sleep(5)
            self.answer(b"late")
        elif path.endswith("/echo"):
            self.answer(body[1:] if self.spoil == "data" else body)
        elif path.startswith("/load/"):
            self.note(path.removeprefix("/load/"))
            self.answer(body)
        else:
            headers = {name.lower(): value for name, value in self.headers.items()}
            self.answer(json.dumps({"name": self.name, "path": self.path, "headers": headers}).encode())

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = serve

    def log_message(self, *_):
        pass


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--calls", required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--spoil", default="")
    args = parser.parse_args()
    Handler.name, Handler.spoil = args.name, args.spoil
    Handler.calls = open(args.calls, "a", encoding="utf-8")
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer((args.host, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    sys.stdin.read()


main()
