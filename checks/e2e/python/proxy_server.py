"""An HTTP server that sends exactly the bytes that a test requests. Prints its port, then serves until stdin closes.

A POST to /unusual/respond gets its body as the whole response. Any other request gets its own head and body as the response body.
"""

import socketserver
import sys
import threading
import time


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        head = [self.rfile.readline()]
        while head[-1].strip():
            head.append(self.rfile.readline())
        if len(head) == 1:
            return
        lengths = [int(line.split(b":")[1]) for line in head if line.lower().startswith(b"content-length:")]
        body = self.rfile.read(sum(lengths))
        if b" /unusual/respond " in head[0]:
            self.wfile.write(body)
            return
        if b" /unusual/slow " in head[0]:
            time.sleep(0.3)
        echo = b"".join(head) + body
        self.wfile.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(echo), echo))


def main():
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_address[1], flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
