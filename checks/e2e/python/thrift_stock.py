"""Calls stock Apache Thrift servers, registered without their format, through two nodes.

Prints one line {"case", "passed", "why"} per case. Clients connect to one node, and the servers' home is another.
"""

import argparse
import contextlib
import functools
import json
import logging
import os
import pathlib
import socket
import subprocess
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor

import hello
from thrift.protocol import (
    TBinaryProtocol,
    TCompactProtocol,
    THeaderProtocol,
    TJSONProtocol,
    TMultiplexedProtocol,
)
from thrift.server import THttpServer, TNonblockingServer, TServer
from thrift.Thrift import TMessageType, TProcessor
from thrift.TMultiplexedProcessor import TMultiplexedProcessor
from thrift.transport import (
    THeaderTransport,
    THttpClient,
    TSocket,
    TTransport,
    TZlibTransport,
)

TIMEOUT_SECONDS = 20
NODE_SERVER = pathlib.Path(__file__).parent.parent / "node" / "thrift_stock_server.js"
PROTOCOLS = {
    "binary": TBinaryProtocol.TBinaryProtocol,
    "compact": TCompactProtocol.TCompactProtocol,
    "json": TJSONProtocol.TJSONProtocol,
}
TRANSPORTS = {
    "framed": TTransport.TFramedTransport,
    "unframed": TTransport.TBufferedTransport,
    "zlib": lambda io: TZlibTransport.TZlibTransport(TTransport.TBufferedTransport(io)),
    "framed,zlib": lambda io: TTransport.TFramedTransport(TRANSPORTS["zlib"](io)),
    "zlib-in-frames": lambda io: TZlibTransport.TZlibTransport(TTransport.TFramedTransport(io)),
}
POOLED = ("--metadata", "thrift-connections=pooled")
# The threads that each of two services at one server can use.
THREADS = {"TSimpleServer": ("--metadata", "thrift-threads=1"), "TThreadPoolServer": ("--metadata", "thrift-threads=5")}
HEADERS_ONLY = [THeaderTransport.THeaderClientType.HEADERS]
HEADERS_OR_FRAMED = [*HEADERS_ONLY, THeaderTransport.THeaderClientType.FRAMED_BINARY]


class Handler:
    """`note` is a slow oneway call. `say` returns its data, the notes so far, or the handler's name."""

    def __init__(self, name=""):
        self.name = name
        self.notes = []

    def note(self, id):
        time.sleep(0.005)
        self.notes.append(id)

    def say(self, id, data):
        return {"notes": ",".join(self.notes), "name": self.name}.get(id, data)


class HeaderEcho(TProcessor):
    """Copies the THeader header `trace` from the request to the response."""

    def process(self, iprot, oprot):
        def say(id, data):
            oprot.set_header(b"trace", iprot.get_headers().get(b"trace", b"missing"))
            return data

        handler = Handler()
        handler.say = say
        return hello.Processor(handler).process(iprot, oprot)

    def on_message_begin(self, func):
        pass


def wait_until(condition, what):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.02)


def start(kind, processor, protocol=None, transport="unframed"):
    """Starts a server in this process and returns its port."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = free.getsockname()
    protocol = protocol or TBinaryProtocol.TBinaryProtocolFactory()
    listener = TSocket.TServerSocket(*address)
    if kind == "THttpServer":
        server = THttpServer.THttpServer(processor, address, protocol)
        server.httpd.RequestHandlerClass.log_message = lambda *_: None
        server.httpd.handle_error = lambda *_: None
    elif kind == "TNonblockingServer":
        server = TNonblockingServer.TNonblockingServer(processor, listener)
    else:
        factory = types.SimpleNamespace(getTransport=TRANSPORTS[transport])
        server = getattr(TServer, kind)(processor, listener, factory, protocol)
    threading.Thread(target=server.serve, daemon=True).start()

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    wait_until(is_listening, "the server listens")
    return address[1]


class Cluster:
    def __init__(self, args):
        self.args = args
        host, port = args.address.rsplit(":", 1)
        self.address = (host, int(port))

    def weft(self, node, *arguments):
        command = [self.args.weft, "--server", node, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def register(self, service, port, *flags, node=None):
        home = node or self.args.home
        self.weft(home, "service", "register", f"thrift:{service}", "--address", f"127.0.0.1:{port}", *flags)
        self.wait_for(service, "healthy")

    def wait_for(self, service, text):
        """Waits until the clients' node describes the service with this text."""
        describe = functools.partial(self.weft, self.args.node, "service", "describe", f"thrift:{service}")
        wait_until(lambda: text in describe(), f"{service} is {text}")

    @contextlib.contextmanager
    def client(self, service, protocol="binary", transport="framed"):
        if transport == "http":
            connection = THttpClient.THttpClient("http://{}:{}/".format(*self.address))
        else:
            connection = TSocket.TSocket(*self.address)
        connection.setTimeout(TIMEOUT_SECONDS * 1000)
        connection.open()
        if protocol == "header":
            wire = THeaderProtocol.THeaderProtocol(connection, HEADERS_ONLY)
        else:
            wire = PROTOCOLS[protocol](TRANSPORTS[transport](connection))
        client = hello.Client(TMultiplexedProtocol.TMultiplexedProtocol(wire, service))
        client.wire = wire
        with contextlib.closing(connection):
            yield client


def check_notes(client, send):
    notes = []
    for count in (1, 1, 1, 30):
        for _ in range(count):
            notes.append(str(len(notes)))
            send(notes[-1])
        seen = client.say("notes", "")
        assert seen == ",".join(notes), f"after {len(notes)} oneway calls the server has {seen!r}"


def concurrent_clients(cluster, service, kind):
    """One server is registered as two services with different homes, so two nodes compete for its threads."""
    port = start(kind, hello.Processor(Handler()))
    flags = (*POOLED, *THREADS.get(kind, ()))
    cluster.register(service, port, *flags)
    cluster.register(f"{service}Local", port, *flags, node=cluster.args.node)

    def run(number):
        with cluster.client(service + "Local" * (number % 2)) as client:
            for _ in range(5):
                assert client.say("", str(number)) == str(number)

    with ThreadPoolExecutor(24) as pool:
        list(pool.map(run, range(24)))


def oneway_order(cluster, service, kind):
    cluster.register(service, start(kind, hello.Processor(Handler())), *POOLED)
    with cluster.client(service) as client:
        check_notes(client, client.note)


def oneway_as_go_sends_it(cluster, service):
    cluster.register(service, start("TSimpleServer", hello.Processor(Handler())), *POOLED)
    cluster.weft(cluster.args.home, "service", "configure", f"thrift:{service}", "--oneway", "note")
    cluster.wait_for(service, "oneway methods")
    with cluster.client(service) as client:
        check_notes(client, lambda id: client._send("note", TMessageType.CALL, hello.NoteArgs(id=id)))


def health_check_shares_the_only_thread(cluster, service):
    checked = threading.Event()

    def say(id, data):
        # A health check passes no arguments.
        if data is None:
            checked.set()
        return data or ""

    handler = Handler()
    handler.say = say
    cluster.register(service, start("TSimpleServer", hello.Processor(handler)), *POOLED, "--check", "thrift:say")
    with cluster.client(service) as client:
        client.say("", "tea")
        checked.clear()
        wait_until(lambda: client.say("", "tea") and checked.is_set(), "a health check is served between calls")


def named_processor(cluster, service):
    processor = TMultiplexedProcessor()
    processor.registerDefault(hello.Processor(Handler("A")))
    processor.registerProcessor(f"{service}B", hello.Processor(Handler("B")))
    port = start("TThreadedServer", processor)
    for name in "BA":
        cluster.register(service + name, port)
        with cluster.client(service + name) as client:
            responder = client.say("name", "")
            assert responder == name, f"{responder} responded to a call for {name}"


def theader(cluster, service, kind, client_types):
    cluster.register(service, start(kind, HeaderEcho(), THeaderProtocol.THeaderProtocolFactory(client_types)))
    with cluster.client(service) as client:
        assert client.say("", "tea") == "tea"
    for transport in ("socket", "http"):
        with cluster.client(service, "header", transport) as client:
            client.wire.set_header(b"trace", b"\xff\x00")
            assert client.say("", "tea") == "tea"
            assert client.wire.get_headers().get(b"trace") == b"\xff\x00", client.wire.get_headers()


def node_server(cluster, service, protocol, transport, multiplexed, client_formats):
    command = ["node", NODE_SERVER, protocol, transport, *([service] if multiplexed else [])]
    environment = {**os.environ, **json.loads(cluster.args.node_environment), "NODE_NO_WARNINGS": "1"}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as server:
        cluster.register(service, int(server.stdout.readline()))
        for client_format in client_formats:
            with cluster.client(service, *client_format) as client:
                assert client.say("", "tea") == "tea"
        assert server.poll() is None, "the server has crashed"


def zlib_server(cluster, service, transport, flags):
    cluster.register(service, start("TThreadedServer", hello.Processor(Handler()), transport=transport), *flags)
    for client_transport in (transport, "framed"):
        with cluster.client(service, transport=client_transport) as client:
            for data in ("tea", "tea" * 100_000):
                assert client.say("", data) == data


def session_state(cluster, service, kind):
    """Two multiplexed services share a login, which the server keeps on the connection's thread."""
    connection = threading.local()

    def say(id, data):
        if id == "login":
            connection.user = data
        return getattr(connection, "user", "nobody")

    handler = Handler()
    handler.say = say
    processor = TMultiplexedProcessor()
    for name in "AB":
        processor.registerProcessor(service + name, hello.Processor(handler))
    port = start(kind, processor)
    for name in "AB":
        cluster.register(service + name, port)
    with cluster.client(f"{service}A") as alice, cluster.client(f"{service}A") as guest:
        alice.say("login", "alice")
        # Longer than a pooled connection stays open.
        time.sleep(0.3)
        other_service = hello.Client(TMultiplexedProtocol.TMultiplexedProtocol(alice.wire, f"{service}B"))
        users = [client.say("whoami", "") for client in (alice, other_service, guest)]
        assert users == ["alice", "alice", "nobody"], users


def cases():
    yield session_state, "TThreadedServer"
    for transport in ("zlib", "framed,zlib", "zlib-in-frames"):
        yield zlib_server, transport, ()
        yield zlib_server, transport, POOLED
    for kind in ("TSimpleServer", "TThreadPoolServer", "TThreadedServer", "TNonblockingServer"):
        yield concurrent_clients, kind
        yield oneway_order, kind
    yield (oneway_as_go_sends_it,)
    yield (health_check_shares_the_only_thread,)
    yield (named_processor,)
    yield theader, "TThreadedServer", HEADERS_ONLY
    yield theader, "TThreadedServer", HEADERS_OR_FRAMED
    yield theader, "THttpServer", HEADERS_ONLY
    header = ("header", "socket")
    yield node_server, "binary", "framed", False, [("binary", "unframed"), header]
    yield node_server, "binary", "unframed", True, [("binary", "unframed"), header]
    yield node_server, "compact", "framed", True, [("compact", "framed"), header]
    yield node_server, "compact", "unframed", False, [("compact", "unframed"), header]
    yield node_server, "json", "framed", False, [("json", "framed")]
    yield node_server, "json", "unframed", False, [("json", "unframed")]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--weft", required=True, help="the weft binary")
    parser.add_argument("--address", required=True, help="the Thrift port of the clients' node")
    parser.add_argument("--node", required=True, help="the client port of that node")
    parser.add_argument("--home", required=True, help="the client port of another node")
    parser.add_argument("--node-environment", required=True, help="environment variables for Node.js, as JSON")
    cluster = Cluster(parser.parse_args())
    # The servers log every probe that they cannot parse.
    logging.disable(logging.CRITICAL)

    def run(number, case):
        check, *arguments = case
        try:
            check(cluster, f"Stock{number}", *arguments)
            why = ""
        except Exception as error:  # noqa: BLE001 - every failure is reported as its case's result
            why = repr(error)
        return {"case": f"stock {check.__name__} {arguments}", "passed": not why, "why": why}

    with ThreadPoolExecutor(3) as pool:
        for result in pool.map(lambda numbered: run(*numbered), enumerate(cases())):
            print(json.dumps(result), flush=True)
    # Stock servers cannot be stopped.
    os._exit(0)


main()
