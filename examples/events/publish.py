"""Publishes each line of stdin as one event: python publish.py SERVER[,SERVER...] TOPIC [KEY]"""

import sys
import uuid

import weft.blocking

if len(sys.argv) not in (3, 4):
    sys.exit(__doc__)
servers, topic = sys.argv[1:3]
key = sys.argv[3] if len(sys.argv) > 3 else None

try:
    with weft.blocking.connect(servers) as client:
        for line in sys.stdin:
            receipt = client.publish(topic, line.rstrip("\n"), key=key, id=str(uuid.uuid4()), type="line")
            print(f"partition {receipt.partition} offset {receipt.offset}", flush=True)
except weft.WeftError as error:
    sys.exit(f"not published: {error}")
