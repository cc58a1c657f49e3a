"""Has Weft ask a question every second: python3 clock.py PORT

It ends at once; the schedule is with the cluster, and goes on when a node dies.
"""

import json
import sys
import urllib.request

schedule = {
    "name": "clock",
    "topic": "questions",
    "everyMs": 1000,
    # Whoever handles the event answers to this topic.
    "event": {"type": "tick", "headers": {"weft-reply-to": "topic/default/answers"}},
}
body, headers = json.dumps(schedule).encode(), {"content-type": "application/json"}
request = urllib.request.Request(f"http://127.0.0.1:{sys.argv[1]}/v1/schedules", body, headers)
with urllib.request.urlopen(request) as answer:
    print("the schedule fires every", json.load(answer)["everyMs"], "ms")
