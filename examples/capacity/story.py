"""Capacity planning in a kitchen: the queue grows when one cook is overloaded, and shrinks when more cooks join."""

import time

NODES_APART = True


def tell(story):
    story.run("weft topic create orders --partitions 1")

    story.say("One cook serves five orders per second.")
    story.serve(f"python3 cook.py {story.port} Ada")
    story.start(f"python3 guests.py {story.port} 5")
    *_, calm = [busy_and_waiting(story) for _ in range(5)]
    story.promise("The cook keeps up.", 0 < calm[0] < 100)
    [response] = [line.split() for line in story.run("weft flow orders kitchen").splitlines() if "response time" in line]
    # Times of a few dozen orders are off by half from the mean of many, and this machine has other things to do.
    story.promise("Orders take about as long as queueing theory predicts.", -67 < float(response[-2]) < 200)

    story.say("Another 20 orders per second overload the cook.")
    story.start(f"python3 guests.py {story.port} 20")
    rush = [busy_and_waiting(story) for _ in range(3)]
    story.promise("The cook's utilisation rises.", rush[-1][0] > calm[0])
    story.promise("The queue grows.", rush[-1][1] > calm[1] + 5)

    story.say("Two assistants join while orders keep arriving.")
    for index in [1, 2]:
        story.start(f"python3 cook.py {story.port + 10 * index} assistant-{index}")
    longest = waiting = rush[-1][1]
    deadline = time.monotonic() + 60
    while waiting > longest / 2 and time.monotonic() < deadline:
        busy, waiting = busy_and_waiting(story)
        longest = max(longest, waiting)
    story.promise("The queue shrinks.", waiting <= longest / 2)
    story.promise("Utilisation falls with three cooks.", busy < rush[-1][0])


def busy_and_waiting(story):
    """A second later: which share of their time cooks work, in percent, and how many orders wait."""
    time.sleep(1)
    row = story.run("weft flow orders").splitlines()[-1].split()
    return float(row[5]), int(row[7])
