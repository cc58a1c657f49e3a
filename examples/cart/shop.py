"""Changes carts, by events and by calls in turn: python3 shop.py PORT,PORT,... CHANGES CART...

Then prints for each cart whether it is as it was meant, and which instances have changed it.
"""

import http.client
import itertools
import json
import random
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from cart import changed

ports, changes, carts = sys.argv[1].split(","), int(sys.argv[2]), sys.argv[3:]
EVENT, CALL = "/v1/topics/carts/events?ack=handled&timeout=5s", "/cart"


def ask(path, body=None, headers=None):
    """Asks one node after the other until one answers."""
    for port in itertools.cycle(ports):
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers or {})
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            # An event that is stored, but not handled yet, gets 504 and is sent again: its id makes sure that it is stored once.
            if error.code < 500:
                sys.exit(f"{error}: {error.read().decode()}")
        except (OSError, http.client.HTTPException):
            pass
        time.sleep(0.1)


def fill(cart):
    """Changes a cart, each time once the last change is in it."""
    items, ids = {}, []
    for number in range(1, changes + 1):
        change = random.choice(["add", "add", "update", "remove"]), random.choice(["tea", "milk", "sugar"]), number
        items = changed(items, *change)
        ids.append(f"{cart}/{number}")
        headers = {"ce-specversion": "1.0", "ce-source": "/shop", "ce-type": change[0], "ce-id": ids[-1], "ce-partitionkey": cart}
        headers["content-type"] = "application/json"
        ask(random.choice([EVENT, CALL]), json.dumps(change).encode(), headers)
        if number % 5 == 0:
            print(f"{cart}: {number} changes\n", end="", flush=True)
    return items, ids


with ThreadPoolExecutor(len(carts)) as threads:
    meant = dict(zip(carts, threads.map(fill, carts)))
for cart, (items, ids) in meant.items():
    found = ask(f"{CALL}/{cart}", headers={"ce-partitionkey": cart})
    verdict = "as expected" if (found["items"], found["changes"]) == (items, ids) else f"but expected {items} after {ids}"
    print(f"{cart} contains {found['items']}, {verdict}, updated by {found['instances']}")
