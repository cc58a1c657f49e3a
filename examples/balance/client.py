"""Gets the carts of 600 users, each once through every node that is named: python3 client.py PORT...

Prints how many calls each instance has answered; with several nodes also how many users had one instance at all of them.
"""

import collections
import sys

import thriftpy2
from thriftpy2.protocol import TBinaryProtocolFactory, TMultiplexedProtocolFactory
from thriftpy2.rpc import make_client

cart = thriftpy2.load("cart.thrift", module_name="cart_thrift")
protocol = TMultiplexedProtocolFactory(TBinaryProtocolFactory(), "Cart")
nodes = [make_client(cart.Cart, "127.0.0.1", int(port), proto_factory=protocol, timeout=30_000) for port in sys.argv[1:]]
answers = [[node.get(f"user-{number}") for node in nodes] for number in range(600)]
for instance, calls in sorted(collections.Counter(sum(answers, [])).items()):
    print(f"{instance}: {calls}")
if len(nodes) > 1:
    print("users routed to a single instance:", sum(len(set(instances)) == 1 for instances in answers))
