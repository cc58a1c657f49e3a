"""A scoreboard and a log count the same events. Their node restarts and the log disconnects, but neither misses an event."""

import nodes

PACKAGES = ["cloudevents==2.2.0", "websockets==17.4", "eventsource@5.1.9"]
NODES_APART = True


def tell(story):
    first, second, third = story.http
    log = f"python3 log.py {story.room}/log {second} {third}"

    story.say("Two observers connect to the second node: a scoreboard in Node.js and a log in Python.")
    story.run("weft topic create goals")
    observers = [story.start(f"node board.js {second}"), story.start(log)]
    story.promise("Both observers are connected.", all("is connected" in observer.line() for observer in observers))
    listed = story.run("weft topic observers goals", "log")
    story.promise("Weft lists both observers by name.", "board" in listed and "log" in listed)

    story.say("Publish goals through another node.")
    story.run(f"python3 publish.py {first} 100")
    story.promise("Both observers count every goal.", have(observers, 100))

    story.say("Stop the second node, publish more goals, and restart the node.")
    story.cluster[1].signal("TERM")
    story.cluster[1].lines()
    story.run(f"python3 publish.py {first} 100")
    story.cluster[1] = nodes.start(story, 2)
    story.promise("Both observers resume without missing or repeating a goal.", have(observers, 200))

    story.say("Kill the log and publish more goals.")
    observers[1].signal("KILL")
    story.run(f"python3 publish.py {first} 100")
    story.promise("Weft lists the log as disconnected.", "last seen" in story.run("weft topic observers goals", "last seen"))
    observers[1] = story.start(log)
    story.promise("The restarted log receives the goals that it missed.", have(observers, 300))


def have(observers, count):
    """Whether each says in the end that it has counted so many."""
    return all(observer.until(f" {count} goals") for observer in observers)
