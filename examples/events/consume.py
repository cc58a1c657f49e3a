"""Prints a topic's events as a consumer of a group: python consume.py SERVER[,SERVER...] TOPIC GROUP [COUNT]"""

import itertools
import sys

import weft.blocking

if len(sys.argv) not in (4, 5):
    sys.exit(__doc__)
servers, topic, group = sys.argv[1:4]
count = int(sys.argv[4]) if len(sys.argv) > 4 else None

try:
    with weft.blocking.connect(servers) as client:
        for event in itertools.islice(client.consume(topic, group), count):
            # An event can be delivered more than once, so real work must be idempotent.
            print(event.key.decode(errors="replace"), event.data.decode(errors="replace"), sep="\t", flush=True)
            event.ack()
except weft.WeftError as error:
    sys.exit(f"not consumed: {error}")
except KeyboardInterrupt:
    pass
