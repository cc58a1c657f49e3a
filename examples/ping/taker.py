"""Takes a job from the topic `jobs`, and pings its node for as long as it lives: python3 taker.py PORT"""

import sys
import time

import thriftpy2
from thriftpy2.rpc import make_client

weft = thriftpy2.load("../../proto/thrift/weft.thrift", module_name="weft_thrift")
node = make_client(weft.Weft, "127.0.0.1", int(sys.argv[1]), timeout=60_000)
[job] = node.poll(weft.PollRequest(topic="jobs", group="takers", events_max=1, wait_ms=30_000))
print(f"received {job.event.data.decode()!r}, attempt {job.attempt}", flush=True)
while True:
    node.ping()
    print("ping succeeded", flush=True)
    time.sleep(0.5)
