"""The server of transparency.py. Each line of a connection is a command."""

import contextlib
import ipaddress
import os
import queue
import socket
import struct
import threading
import time
from collections import defaultdict

PORT = 9000
# Its connections start with a header of the PROXY protocol.
PROXY_PORT = 9001
# Nothing listens there.
STOPPED_PORT = 9002
FLOOD_BYTES = 30 << 20
# How each connection with the command `hold NAME` has ended.
ENDS = defaultdict(queue.Queue)
# The connections of the commands `dial` and `send`.
DIALLED = []
# The addresses from which a connection has sent nothing. MySQL blocks those.
SILENT = set()
# The arguments of the command `note`, which has no response.
NOTES = []
# The open connections that have sent nothing yet. They count towards a server's limit.
UNUSED = set()


def read_caller(reader):
    header = reader.read(16)
    body = reader.read(int.from_bytes(header[14:], "big"))
    return f"{ipaddress.ip_address(body[:4])} {body[15:].decode()}" if body else ""


def hold(client, name):
    """Sends a line, and then a byte each second if the name is `lost`, until the connection ends."""
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 10_000)
    try:
        client.sendall(b"held\n")
        for _ in range(600 if name == "lost" else 0):
            time.sleep(1)
            client.sendall(b".")
        end = repr(client.recv(1))
    except OSError as error:
        end = type(error).__name__
    ENDS[name].put(end)


def serve(client, has_header):
    with contextlib.suppress(OSError), client, client.makefile("rb") as reader:
        caller = read_caller(reader) if has_header else ""
        peer = client.getpeername()[0].removeprefix("::ffff:")
        UNUSED.add(client)
        try:
            if not reader.peek(1):
                SILENT.add(peer)
        finally:
            UNUSED.remove(client)
        for line in reader:
            command, _, argument = line.decode().strip().partition(" ")
            response = command
            if command == "note":
                NOTES.append(argument)
                continue
            if command == "notes":
                response = " ".join(NOTES)
            elif command == "unused":
                response = str(len(UNUSED))
            elif command == "caller":
                response = caller
            elif command == "local":
                response = str(peer in ("::1", "127.0.0.1"))
            elif command == "peer":
                response = peer
            elif command == "addresses":
                response = f"{peer} {client.getsockname()[0]}"
            elif command == "port":
                response = str(client.getpeername()[1])
            elif command == "process":
                response = str(os.getpid())
            elif command == "silent":
                response = " ".join(sorted(SILENT))
            elif command == "count":
                response = str(len(reader.read()))
                time.sleep(1)
            elif command == "end":
                response = ENDS[argument].get(timeout=50)
            elif command == "dial":
                DIALLED.append(socket.create_connection((argument, PORT)))
                DIALLED[-1].sendall(b"hold lost\n")
                DIALLED[-1].recv(5)
                response = "dialled"
            elif command == "send":
                DIALLED.append(socket.create_connection((argument, PORT)))
                DIALLED[-1].sendall(b"hello")
            elif command == "reset":
                return client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            elif command == "flood":
                return client.sendall(bytes(FLOOD_BYTES))
            elif command == "hold":
                return hold(client, argument)
            client.sendall(f"{response}\n".encode())
    return None


def listen(port):
    server = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    for _ in range(1_000_000):
        threading.Thread(target=serve, args=(server.accept()[0], port == PROXY_PORT), daemon=True).start()


if __name__ == "__main__":
    threading.Thread(target=listen, args=(PROXY_PORT,), daemon=True).start()
    listen(PORT)
