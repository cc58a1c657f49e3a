"""The cases of transparency.py with clients that only write, and so take a successful `connect` for delivery."""

import contextlib
import itertools
import socket
import time

import agents_site as site
from agents_site import admin, healthy, ip, run, stop, until
from transparency_app import PORT
from transparency_table import ask, connect, outcome, unplugged

UPSTREAM = ("127.0.0.1", 9100)
SERVER = (ip("app0"), PORT)


@contextlib.contextmanager
def upstream(alias):
    admin("role set writer --allow call --service tcp:lost")
    site.issue_token("writer")
    agent = site.start_agent("front", "writer", f"--upstream {UPSTREAM[1]}={alias}")
    try:
        until(lambda: f":{UPSTREAM[1]} " in run("front", "ss -ltn"))
        yield
    finally:
        stop(agent)


def responds(address):
    return outcome(lambda: ask(address[0], b"echo", address[1])) == b"echo"


def stays_refused(address):
    assert not responds(address)
    for _ in range(12):
        assert outcome(lambda: connect(*address).close()) == "ConnectionRefusedError"
        time.sleep(0.25)


def write_during_outage(address):
    """Opens a connection every 0.25 s, and closes every other one. Each that opens must deliver its note."""
    until(lambda: responds(address))
    sent = {}
    # A blocked path makes a node open its channel for grants.
    run("app0", "nft -f -", f"table ip cut {{ chain in {{ type filter hook input priority 0; ip saddr {ip('front')} tcp dport 7410 reject with tcp reset; }}; }}")
    assert responds(address)
    run("app0", "nft delete table ip cut")
    time.sleep(6)
    # An earlier case can leave a connection whose end an outage has delayed.
    until(lambda: ask(ip("app0"), b"unused") == b"0")
    with contextlib.ExitStack() as stack:
        with unplugged("app0"):
            began = time.monotonic()
            for number in range(40):
                with contextlib.suppress(TimeoutError, ConnectionRefusedError):
                    client = stack.enter_context(connect(*address, timeout=0.25))
                    note = f"{address[1]}-{number}"
                    sent[note] = time.monotonic() - began
                    client.sendall(f"note {note}\n".encode())
                    if number % 2:
                        client.close()
                time.sleep(0.25)
        until(lambda: responds(address))
        until(lambda: set(sent) <= set(ask(ip("app0"), b"notes").decode().split()), 30)
    unused = []
    for _ in range(10):
        unused.append(int(ask(ip("app0"), b"unused")))
        time.sleep(1)
    assert not any(map(all, itertools.pairwise(unused))), f"the outage has left connections at the server: {unused}"
    # An outage can outlast the agent's patience, so it must accept few.
    assert 1 <= len(sent) <= 12, sent


def writers_lose_nothing_while_a_host_is_silent(_):
    write_during_outage(SERVER)


def writers_to_an_upstream_lose_nothing_while_a_host_is_silent(_):
    with upstream("{}:{}".format(*SERVER)):
        write_during_outage(UPSTREAM)


def an_upstream_refuses_connections_while_they_would_fail(_):
    with upstream("notes:1"):
        stays_refused(UPSTREAM)
        admin("service configure tcp:lost --alias notes:1")
        until(lambda: responds(UPSTREAM))

        admin("role set writer --allow call --service tcp:pg")
        until(lambda: not responds(UPSTREAM))
        stays_refused(UPSTREAM)
        admin("role set writer --allow call --service tcp:lost")
        until(lambda: responds(UPSTREAM))


def a_note_that_meets_a_stopped_server_arrives_after_its_restart(_):
    flags = f"--serve tcp:notes=127.0.0.1:{PORT + 7} --listen {ip('front')}:7420 --ephemeral --upstream {UPSTREAM[1]}=notes:2"
    agent = site.start_agent("front", "workload", flags)
    try:
        with socket.create_server(("127.0.0.1", PORT + 7)):
            until(lambda: healthy("tcp:notes"))
            admin("service configure tcp:notes --alias notes:2")
            time.sleep(1)
        with connect(*UPSTREAM) as client:
            client.sendall(b"note")
        time.sleep(4)
        with socket.create_server(("127.0.0.1", PORT + 7)) as server:
            server.settimeout(20)
            # Health checks connect too.
            until(lambda: server.accept()[0].recv(9) == b"note", 20)
    finally:
        stop(agent)


CASES = [
    writers_lose_nothing_while_a_host_is_silent,
    writers_to_an_upstream_lose_nothing_while_a_host_is_silent,
    an_upstream_refuses_connections_while_they_would_fail,
    a_note_that_meets_a_stopped_server_arrives_after_its_restart,
]
