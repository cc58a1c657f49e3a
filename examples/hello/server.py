"""Serves HelloService at a port: python3 server.py PORT"""

import sys

import thriftpy2
from thriftpy2.rpc import make_server
from thriftpy2.transport import TFramedTransportFactory

PORT = int(sys.argv[1])


class Handler:
    def sayHello(self, name):
        return f"Hello {name}, from the server at {PORT}"


hello = thriftpy2.load("hello.thrift", module_name="hello_thrift")
framed = TFramedTransportFactory()
server = make_server(hello.HelloService, Handler(), "127.0.0.1", PORT, trans_factory=framed, client_timeout=None)
print("serving", flush=True)
server.serve()
