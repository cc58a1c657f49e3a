"""A worker that answers pings: python3 server.py PORT"""

import sys
import time

import thriftpy2
from thriftpy2.rpc import make_server
from thriftpy2.transport import TFramedTransportFactory

worker = thriftpy2.load("worker.thrift", module_name="worker_thrift")


class Handler:
    def ping(self):
        pass

    def work(self, ms):
        if ms < 0:
            raise worker.Refusal(why="the duration must not be negative")
        time.sleep(ms / 1000)
        return f"worked for {ms} ms"


framed = TFramedTransportFactory()
port = int(sys.argv[1])
server = make_server(worker.Worker, Handler(), "127.0.0.1", port, trans_factory=framed, client_timeout=None)
print("serving", flush=True)
server.serve()
