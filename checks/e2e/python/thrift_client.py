"""Ordinary Thrift clients, of the `thrift` library and of `thriftpy2`; they know nothing of Weft.

conform: each way to speak, each of --service; a line {"case", "passed", "why"} for each.
limits: a string of 16 MiB, and one that no node takes; a line as those.
load: calls without a pause until stdin closes; a line {"id", "status", "detail", "at_ms", "took_ms"} for each.
"""

import argparse
import json
import pathlib
import ssl
import sys
import threading
import time

import thriftpy2
from thrift.protocol import TBinaryProtocol, TCompactProtocol, THeaderProtocol, TJSONProtocol, TMultiplexedProtocol
from thrift.Thrift import TApplicationException
from thrift.transport import THeaderTransport, THttpClient, TSocket, TSSLSocket, TTransport
from thriftpy2.protocol import TBinaryProtocolFactory, TCompactProtocolFactory
from thriftpy2.protocol import TMultiplexedProtocolFactory
from thriftpy2.rpc import make_client
from thriftpy2.thrift import TApplicationException as OtherException
from thriftpy2.transport import TBufferedTransportFactory, TFramedTransportFactory

import hello

IDL = thriftpy2.load(str(pathlib.Path(__file__).parent / "hello.thrift"), module_name="hello_thrift")
PROTOCOLS = {
    "binary": TBinaryProtocol.TBinaryProtocol,
    "old-binary": lambda wire: TBinaryProtocol.TBinaryProtocol(wire, strictRead=False, strictWrite=False),
    "compact": TCompactProtocol.TCompactProtocol,
    "json": TJSONProtocol.TJSONProtocol,
}
# A string of 256 KiB goes through links in many pieces.
LARGE = "tea " * (64 << 10)


class Headed(hello.Client):
    """Names the service in THeader: those headers hold for one message."""

    def __init__(self, protocol, service):
        super().__init__(protocol)
        self.service = service

    def _send(self, name, kind, arguments):
        self.protocol.trans.set_header(b"service", self.service.encode())
        super()._send(name, kind, arguments)


def connect(address, library, protocol, transport, service, tls_ca=None):
    """A client of `service`, and what closes it. `tls_ca`: the door speaks TLS, with a certificate of this authority."""
    host, port = address.rsplit(":", 1)
    if library == "thriftpy2":
        factory = {"binary": TBinaryProtocolFactory, "compact": TCompactProtocolFactory}[protocol]()
        transports = {"framed": TFramedTransportFactory, "unframed": TBufferedTransportFactory}
        client = make_client(
            IDL.Hello,
            host,
            int(port),
            proto_factory=TMultiplexedProtocolFactory(factory, service),
            trans_factory=transports[transport](),
            timeout=120_000,
            cafile=tls_ca,
        )
        return client, client.close
    if transport == "http":
        context = ssl.create_default_context(cafile=tls_ca) if tls_ca else None
        wire = THttpClient.THttpClient(f"http{'s' if tls_ca else ''}://{address}/{service}", ssl_context=context)
        written = PROTOCOLS[protocol](wire)
    else:
        if tls_ca:
            socket = TSSLSocket.TSSLSocket(host, int(port), ca_certs=tls_ca, cert_reqs=ssl.CERT_REQUIRED)
        else:
            socket = TSocket.TSocket(host, int(port))
        socket.setTimeout(120_000)
        if transport.startswith("header"):
            within = getattr(THeaderTransport.THeaderSubprotocolID, protocol.upper())
            written = THeaderProtocol.THeaderProtocol(socket, [0], within)
            wire = written.trans
            if transport == "header-zlib":
                wire.add_transform(THeaderTransport.THeaderTransformID.ZLIB)
            wire.open()
            return Headed(written, service), wire.close
        else:
            wrap = TTransport.TFramedTransport if transport == "framed" else TTransport.TBufferedTransport
            wire = wrap(socket)
            written = TMultiplexedProtocol.TMultiplexedProtocol(PROTOCOLS[protocol](wire), service)
    wire.open()
    return hello.Client(written), wire.close


def ways(json_too):
    for protocol in ["binary", "compact"] + (["json"] if json_too else []):
        for transport in ["framed", "unframed", "http"]:
            yield "thrift", protocol, transport
    yield "thrift", "binary", "header"
    yield "thrift", "compact", "header"
    yield "thrift", "binary", "header-zlib"
    yield "thrift", "old-binary", "framed"
    yield "thrift", "old-binary", "unframed"
    for protocol in ["binary", "compact"]:
        for transport in ["framed", "unframed"]:
            yield "thriftpy2", protocol, transport


def conform(address, service, way, tls_ca):
    client, close = connect(address, *way, service, tls_ca)
    for data in ["", "tea", "Grüße", LARGE]:
        assert client.say("conform", data) == data, f"{len(data)} characters came back as others"
    try:
        client.say("conform", "refuse")
        raise AssertionError("the exception of the IDL did not come")
    except (hello.Refusal, IDL.Refusal) as refusal:
        assert (refusal.code, refusal.why) == (7, "asked to refuse"), refusal
    id = f"note-{service}-{'-'.join(way)}"
    client.note(id)
    client.note(id + "-again")
    assert client.say("conform", "after") == "after", "a oneway call holds up the next"
    close()
    unknown, close = connect(address, *way, "Nobody", tls_ca)
    try:
        unknown.say("conform", "tea")
        raise AssertionError("a service that is not there answers")
    except (TApplicationException, OtherException) as exception:
        assert exception.type == 1 and "UNKNOWN_SERVICE" in exception.message, exception
    close()


def limits(address, service):
    # `thrift` itself takes no frames of 16 MiB.
    client, close = connect(address, "thriftpy2", "binary", "framed", service)
    large = "tea " * (4 << 20)
    assert client.say("limits", large) == large, "16 MiB came back as others"
    try:
        client.say("limits", large + large)
        raise AssertionError("32 MiB were taken")
    except OtherException as exception:
        told = exception.message.startswith("TOO_LARGE") and "thrift.message_bytes_max" in exception.message
        assert told, exception
    assert client.say("limits", "tea") == "tea", "the connection did not live on"
    close()


def report(case, check, *args):
    line = {"case": case, "passed": True, "why": ""}
    try:
        check(*args)
    except Exception as error:  # noqa: BLE001
        line["passed"], line["why"] = False, repr(error)[:300]
    print(json.dumps(line), flush=True)


def worker(args, number, closed, print_lock):
    """Calls without a pause; connects again when its connection has ended."""
    client, close, count = None, None, 0
    while not closed.is_set():
        count += 1
        call = {"id": f"{args.prefix}-{number}-{count}", "status": "OK", "detail": ""}
        start = time.monotonic()
        try:
            if client is None:
                client, close = connect(args.address, "thrift", "binary", "framed", args.service[0])
            assert client.say(call["id"], "tea") == "tea", "another answer"
        except TApplicationException as exception:
            code = exception.message.split(":", 1)[0]
            call["status"], call["detail"] = "UNKNOWN" if code == "OUTCOME_UNKNOWN" else "EXCEPTION", code
        except Exception as error:  # noqa: BLE001
            call["status"], call["detail"], client = "BROKEN", repr(error), None
        call["at_ms"], call["took_ms"] = int(time.time() * 1000), (time.monotonic() - start) * 1000
        with print_lock:
            print(json.dumps(call), flush=True)
    if client:
        close()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=["conform", "limits", "load"])
    parser.add_argument("--address", required=True)
    parser.add_argument("--service", action="append")
    parser.add_argument("--json", action="store_true", help="the services speak JSON")
    parser.add_argument("--tls-ca", help="the door speaks TLS, with a certificate of this authority")
    parser.add_argument("--prefix", default="load")
    args = parser.parse_args()
    if args.what == "load":
        closed, lock = threading.Event(), threading.Lock()
        threads = [threading.Thread(target=worker, args=(args, number, closed, lock)) for number in range(8)]
        for thread in threads:
            thread.start()
        sys.stdin.read()
        closed.set()
        for thread in threads:
            thread.join()
        return
    if args.what == "limits":
        return report(f"limits at {args.service[0]}", limits, args.address, args.service[0])
    for service in args.service:
        for way in ways(args.json):
            if args.json and way[1] != "json":
                continue
            report(f"{' '.join(way)} to {service}", conform, args.address, service, way, args.tls_ca)


main()
