"""An ordinary Thrift server, of the `thrift` library or of `thriftpy2`; it knows nothing of Weft.

Prints its port, then serves until stdin closes. Every call is two lines of --calls: {"id", "event": "came" | "began"}.
"""

import argparse
import json
import os
import pathlib
import socket
import sys
import threading

FOLDER = pathlib.Path(__file__).parent


class Handler:
    def __init__(self, calls, spoil, refusal):
        self.calls, self.spoil, self.refusal, self.lock = calls, spoil, refusal, threading.Lock()

    def write(self, id):
        events = ["came", "began"] + (["began"] if self.spoil == "twice" else [])
        with self.lock:
            self.calls.write("".join(json.dumps({"id": id, "event": event}) + "\n" for event in events))
            self.calls.flush()

    def say(self, id, data):
        self.write(id)
        if data == "refuse":
            raise self.refusal(7, "asked to refuse")
        return data[1:] if self.spoil == "data" else data

    def note(self, id):
        self.write(id)


def of_thrift(args, address, calls):
    from thrift import TMultiplexedProcessor
    from thrift.protocol import TBinaryProtocol, TCompactProtocol, TJSONProtocol
    from thrift.server import THttpServer, TServer
    from thrift.transport import TSocket, TTransport

    import hello

    processor = hello.Processor(Handler(calls, args.spoil, hello.Refusal))
    if args.multiplexed:
        one, processor = processor, TMultiplexedProcessor.TMultiplexedProcessor()
        processor.registerProcessor(args.multiplexed, one)
    protocol = {
        "binary": TBinaryProtocol.TBinaryProtocolFactory,
        "compact": TCompactProtocol.TCompactProtocolFactory,
        "json": TJSONProtocol.TJSONProtocolFactory,
    }[args.protocol]()
    if args.transport == "http":
        return THttpServer.THttpServer(processor, address, protocol)
    transport = {"framed": TTransport.TFramedTransportFactory, "unframed": TTransport.TBufferedTransportFactory}
    listener = TSocket.TServerSocket(*address)
    return TServer.TThreadedServer(processor, listener, transport[args.transport](), protocol, daemon=True)


def of_thriftpy2(args, address, calls):
    import thriftpy2
    from thriftpy2.protocol import TBinaryProtocolFactory, TCompactProtocolFactory
    from thriftpy2.rpc import make_server
    from thriftpy2.transport import TBufferedTransportFactory, TFramedTransportFactory

    idl = thriftpy2.load(str(FOLDER / "hello.thrift"), module_name="hello_thrift")
    protocol = {"binary": TBinaryProtocolFactory, "compact": TCompactProtocolFactory}[args.protocol]()
    transport = {"framed": TFramedTransportFactory, "unframed": TBufferedTransportFactory}[args.transport]()
    handler = Handler(calls, args.spoil, idl.Refusal)
    return make_server(
        idl.Hello, handler, *address, proto_factory=protocol, trans_factory=transport, client_timeout=None
    )


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--library", choices=["thrift", "thriftpy2"], default="thrift")
    parser.add_argument("--protocol", default="binary")
    parser.add_argument("--transport", default="framed")
    parser.add_argument("--multiplexed", default="")
    parser.add_argument("--calls", required=True)
    parser.add_argument("--name")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--spoil", default="")
    args = parser.parse_args()
    with socket.socket() as free:
        free.bind((args.host, 0))
        address = free.getsockname()
    make = of_thrift if args.library == "thrift" else of_thriftpy2
    server = make(args, address, open(args.calls, "a", encoding="utf-8"))
    threading.Thread(target=server.serve, daemon=True).start()
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(address) == 0:
                break
    print(address[1], flush=True)
    sys.stdin.read()
    os._exit(0)


main()
