"""Four load-balancing policies over three instances with the weights 1, 2 and 3."""


def tell(story):
    story.say("Start three instances of the service Cart, each named after its weight.")
    for weight in [1, 2, 3]:
        port = story.port + 90 + weight
        story.serve(f"python3 server.py {port} cart-{weight}")
        pooled = "--metadata thrift-connections=pooled"
        story.run(f"weft service register thrift:Cart --address 127.0.0.1:{port} --weight {weight} {pooled}", "it is healthy")

    story.say("Round-robin ignores the weights.")
    story.run("weft service configure thrift:Cart --balance round-robin")
    story.promise("Each instance gets the same number of calls.", calls(story, 1) == [200, 200, 200])

    story.say("Random balancing also ignores the weights.")
    story.run("weft service configure thrift:Cart --balance random")
    story.promise("Each instance gets about a third of the calls.", is_near(calls(story, 1), [200, 200, 200]))

    story.say("Weighted balancing picks at random, in proportion to the weights.")
    story.run("weft service configure thrift:Cart --balance weighted")
    story.promise("The calls are split roughly 1:2:3.", is_near(calls(story, 1), [100, 200, 300]))

    story.say("Keyed balancing routes by user. The key is argument 1 of `get` in cart.thrift, and the client is unchanged.")
    story.run("weft service configure thrift:Cart --balance keyed --key thrift:Cart/get=1")
    *shared, same = calls(story, 3)
    story.promise("Every node routes a user to the same instance.", same == 600)
    story.promise("The users are split roughly 1:2:3.", is_near(shared, [300, 600, 900]))


def calls(story, nodes):
    """Runs the client through so many nodes. Returns its figures."""
    ports = " ".join(str(port) for port in story.nodes[:nodes])
    return [int(line.split()[-1]) for line in story.run(f"python3 client.py {ports}").splitlines()]


def is_near(found, expected):
    """Chance makes a difference; one of more than an eighth of all calls comes less than once in a million runs."""
    most = sum(expected) / 8
    return len(found) == len(expected) and all(abs(count - other) < most for count, other in zip(found, expected))
