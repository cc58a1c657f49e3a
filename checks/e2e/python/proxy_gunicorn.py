"""gunicorn with its default keep-alive timeout of 2 s, which it does not announce. Prints its port, then serves until killed.

Each response body is the client's port, which identifies the connection.
"""

import socket

from gunicorn.app.base import BaseApplication


def application(environment, start_response):
    environment["wsgi.input"].read()
    body = environment["REMOTE_PORT"].encode()
    start_response("200 OK", [("content-length", str(len(body)))])
    return [body]


class Server(BaseApplication):
    def __init__(self, listener):
        self.listener = listener
        super().__init__()

    def load_config(self):
        self.cfg.set("bind", f"fd://{self.listener.fileno()}")
        # The default worker does not keep connections open.
        self.cfg.set("worker_class", "gthread")
        self.cfg.set("control_socket_disable", True)

    def load(self):
        return application


def main():
    listener = socket.create_server(("127.0.0.1", 0))
    print(listener.getsockname()[1], flush=True)
    Server(listener).run()


if __name__ == "__main__":
    main()
