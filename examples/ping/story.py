"""Heartbeats both ways: a server that hangs or dies is noticed, and a client that dies. Exceptions say what has gone wrong."""


def tell(story):
    port, node = story.port + 90, story.nodes[1]
    describe, work = "weft service describe thrift:Worker", f"python3 client.py {node} Worker"

    story.say("Weft calls the method `ping` of a server, twice a second.")
    server = story.serve(f"python3 server.py {port}")
    check = "--check thrift:ping --check-interval 500ms"
    story.run(f"weft service register thrift:Worker --address 127.0.0.1:{port} {check}", "it is healthy")
    story.promise("A worker that answers gets calls.", story.run(f"{work} 10") == "worked for 10 ms")

    story.say("It hangs: it still accepts connections, but answers nothing.")
    server.signal("STOP")
    story.promise("It is taken out, and Weft says why.", "out: no response within 500 ms" in story.run(describe, "out: no response within 500 ms"))
    story.promise("A client is told so at once.", "NO_INSTANCE" in story.run(f"{work} 10"))

    story.say("It goes on.")
    server.signal("CONT")
    story.promise("It is back once it answers.", "healthy" in story.run(describe, "healthy"))

    story.say("Other things that go wrong.")
    story.promise("The server's own exceptions come as they are.", story.run(f"{work} -1").startswith("Refusal: "))
    unknown = story.run(f"python3 client.py {node} Wroker 10")
    story.promise("A service that nobody has registered is named.", "UNKNOWN_SERVICE" in unknown)
    late = "weft thrift call Worker work --idl worker.thrift --json '{\"ms\": 5000}' --timeout 500ms"
    story.promise("A call ends at its deadline.", "DEADLINE" in story.run(late))

    story.say("It dies.")
    server.signal("KILL")
    story.promise("It is taken out, and Weft says why.", "Connection refused" in story.run(describe, "Connection refused"))

    story.say("Clients ping Weft, over a connection that they hold. This one has taken a job.")
    story.run("weft topic create jobs")
    story.run("weft publish jobs --data 'wash up'")
    taker = story.start(f"python3 taker.py {node}")
    story.promise("Its node answers.", "wash up" in taker.line() and taker.line() == "the node answers")

    story.say("It dies, and there is another.")
    other = story.start(f"python3 taker.py {story.nodes[2]}")
    taker.signal("KILL")
    story.promise("Its connection has ended: the job goes to the other at once.", "wash up" in other.line())
