"""An instance of the service Cart: python3 server.py PORT NAME"""

import sys

import thriftpy2
from thriftpy2.rpc import make_server
from thriftpy2.transport import TFramedTransportFactory

PORT, NAME = int(sys.argv[1]), sys.argv[2]


class Handler:
    def get(self, user):
        return NAME


cart = thriftpy2.load("cart.thrift", module_name="cart_thrift")
framed = TFramedTransportFactory()
server = make_server(cart.Cart, Handler(), "127.0.0.1", PORT, trans_factory=framed, client_timeout=None)
print("serving", flush=True)
server.serve()
