"""Events and calls update the same carts in order, while the leader of the events' partition is killed."""

NODES_APART = True


def tell(story):
    story.say("Three instances of the service http:cart share one database. Each cart has one owning instance.")
    for port in [story.port + 90, story.port + 91, story.port + 92]:
        story.serve(f"python3 server.py {port} {story.room}/carts.db")
        story.run(f"weft service register http:cart --address 127.0.0.1:{port}", "it is healthy")
    story.run("weft service configure http:cart --balance owned --serial --key http:cart=header:ce-partitionkey")

    story.say("Deliver events to the same service, through a node that does not lead their partition.")
    story.run("weft topic create carts --partitions 1 --dedup-window 10m")
    owner = owner_of_carts(story, story.http[0])
    other = story.http[owner - 1]
    story.run(f"weft handler bind carts shop http://127.0.0.1:{other}/cart")

    story.say("A shop updates carts. Some changes are sent as events and others as calls.")
    ports = ",".join(str(port) for port in story.http)
    said = story.run(f"python3 shop.py {ports} 10 ada ben cleo").splitlines()[-3:]
    story.promise("Each cart has the expected contents.", all("as expected" in line for line in said))
    story.promise("All events and calls for a cart reached one instance.", all("," not in line.split("by")[-1] for line in said))

    story.say("Kill the partition's leader while changes are in flight.")
    shop = story.start(f"python3 shop.py {ports} 20 dora emil fay")
    shop.line()
    story.cluster[owner].signal("KILL")
    said = shop.lines()[-3:]
    story.promise("Every change is applied once and in order.", all("as expected" in line for line in said))
    story.promise("Another node leads the partition.", owner_of_carts(story, other) != owner)


def owner_of_carts(story, port):
    """The index of the node that has the events, as the one at this port says."""
    said = story.run(f"weft --server 127.0.0.1:{port} topic describe carts")
    [partition] = [line for line in said.splitlines() if line.startswith("0 ")]
    return ["n1", "n2", "n3"].index(partition.split()[2])
