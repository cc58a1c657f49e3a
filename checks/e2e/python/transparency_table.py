"""The cases of transparency.py whose results must be the same with agents and without them."""

import contextlib
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor, wait

from agents_site import ip, run
from transparency_app import FLOOD_BYTES, PORT, STOPPED_PORT


def ip6(host):
    return "fd00::" + ip(host).rsplit(".", 1)[1]


def connect(address, port=PORT, timeout=60):
    return socket.create_connection((address, port), timeout)


def ask(address, command, port=PORT):
    with connect(address, port) as server, server.makefile("rb") as reader:
        server.sendall(command + b"\n")
        return reader.readline().strip()


def outcome(action):
    try:
        return action()
    except OSError as error:
        return type(error).__name__


def echoes(server):
    return outcome(lambda: server.sendall(b"echo\n") or server.recv(99)) == b"echo\n"


@contextlib.contextmanager
def unplugged(host):
    run("switch", f"ip link set to-{host} nomaster")
    try:
        yield
    finally:
        run("switch", f"ip link set to-{host} master hub")


def is_local(address):
    return ask(address, b"local")


def both_addresses(address):
    return ask(address, b"addresses")


def refused(address):
    return [outcome(lambda port=port: connect(address, port).close()) for port in (STOPPED_PORT, 9)]


def half_closed(address):
    with connect(address) as server, server.makefile("rb") as reader:
        server.sendall(b"count\n" + bytes(5 << 20))
        server.shutdown(socket.SHUT_WR)
        return reader.read()


def reset_by_server(address):
    return outcome(lambda: ask(address, b"reset"))


def reset_by_client(address):
    with connect(address) as server:
        server.sendall(f"hold {address}\n".encode())
        assert server.recv(99) == b"held\n"
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return ask(address, f"end {address}".encode())


def slow_reader(address):
    with connect(address) as server, server.makefile("rb") as reader:
        server.sendall(b"flood\n")
        time.sleep(30)
        return len(reader.read()) == FLOOD_BYTES


TABLE = [is_local, both_addresses, refused, half_closed, reset_by_server, reset_by_client, slow_reader]


def lost_host():
    """Returns whether a client, and a server with pending data, learn of it within 25 s. Both set a timeout, as drivers do."""
    with connect(ip("app0"), timeout=25) as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 10_000)
        server.sendall(f"dial {ip('db')}\n".encode())
        assert server.recv(99) == b"dialled\n"
        with unplugged("app0"):
            began = time.monotonic()
            server.sendall(b"echo\n")
            with contextlib.suppress(OSError):
                server.recv(99)
            client_learns = time.monotonic() - began < 25
            ask(ip("db"), b"end lost")
            return client_learns, time.monotonic() - began < 25


def outage():
    """Returns what each kind of client sees of 30 s without the network."""
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(address("app0"))) for address in (ip, ip, ip, ip, ip6)]
        idle, patient, probing, *impatient = clients
        assert all(map(echoes, clients))
        probing.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT:
            probing.setsockopt(socket.IPPROTO_TCP, option, 3)
        for client in impatient:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 5_000)

        with unplugged("app0"):
            time.sleep(10)
            for client in patient, *impatient:
                client.sendall(b"echo\n")
            time.sleep(20)
        return echoes(idle), *(outcome(lambda client=client: client.recv(99)) for client in clients[1:])


def run_table():
    addresses = [address(host) for host in ("db", "outside") for address in (ip, ip6)]
    with ThreadPoolExecutor(64) as pool:
        results = {f"{case.__name__} at {address}": pool.submit(outcome, lambda c=case, a=address: c(a)) for case in TABLE for address in addresses}
        # Both unplug the same host.
        for case in outage, lost_host:
            results[case.__name__] = pool.submit(case)
            wait([results[case.__name__]])
    return {name: result.result() for name, result in results.items()}
