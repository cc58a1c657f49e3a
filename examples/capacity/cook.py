"""A cook: python3 cook.py PORT NAME

An order takes 60 milliseconds on average, by chance far more or less. Up to five that wait are served together.
"""

import http.client
import json
import random
import sys
import time

PORT, NAME = int(sys.argv[1]), sys.argv[2]
GROUP = "/v1/topics/orders/groups/kitchen"
MEAN_S = 0.06
node = http.client.HTTPConnection("127.0.0.1", PORT)
# The same luck each time: a few dozen orders are too few for averages otherwise.
chance = random.Random(29)


def ask(method, path, body=None):
    node.request(method, GROUP + path, json.dumps(body) if body else None)
    return node.getresponse().read()


print(f"{NAME} is cooking", flush=True)
while True:
    orders = json.loads(ask("GET", "/next?wait=60s&max=5"))["events"]
    time.sleep(sum(chance.expovariate(1 / MEAN_S) for _ in orders))
    if orders:
        ask("POST", "/ack", {"tokens": [order["token"] for order in orders]})
