"""Events and calls change the same carts, in order, while the node dies that the events are at."""

NODES_APART = True


def tell(story):
    story.say("Three instances of the service http:cart have one database. Each cart has one owning instance.")
    for port in [story.port + 90, story.port + 91, story.port + 92]:
        story.serve(f"python3 server.py {port} {story.room}/carts.db")
        story.run(f"weft service register http:cart --address 127.0.0.1:{port}", "it is healthy")
    story.run("weft service configure http:cart --balance owned --serial --key http:cart=header:ce-partitionkey")

    story.say("Events come to the same service: through a node that they are not at.")
    story.run("weft topic create carts --partitions 1 --dedup-window 10m")
    owner = owner_of_carts(story, story.http[0])
    other = story.http[owner - 1]
    story.run(f"weft handler bind carts shop http://127.0.0.1:{other}/cart")

    story.say("A shop changes carts: some changes are events, the others calls.")
    ports = ",".join(str(port) for port in story.http)
    said = story.run(f"python3 shop.py {ports} 10 ada ben cleo").splitlines()[-3:]
    story.promise("Each cart is as it was meant.", all("as meant" in line for line in said))
    story.promise("Events and calls of a cart have come to one instance.", all("," not in line.split("by")[-1] for line in said))

    story.say("The node that the events are at dies, with changes on their way.")
    shop = story.start(f"python3 shop.py {ports} 20 dora emil fay")
    shop.line()
    story.cluster[owner].signal("KILL")
    said = shop.lines()[-3:]
    story.promise("No change is lost, none counts twice, and all are in order.", all("as meant" in line for line in said))
    story.promise("Another node has taken over.", owner_of_carts(story, other) != owner)


def owner_of_carts(story, port):
    """The index of the node that has the events, as the one at this port says."""
    said = story.run(f"weft --server 127.0.0.1:{port} topic describe carts")
    [partition] = [line for line in said.splitlines() if line.startswith("0 ")]
    return ["n1", "n2", "n3"].index(partition.split()[2])
