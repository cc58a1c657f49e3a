"""Weft detects a server that hangs or dies, and a client that dies. Error codes tell callers what failed."""


def tell(story):
    port, node = story.port + 90, story.nodes[1]
    describe, work = "weft service describe thrift:Worker", f"python3 client.py {node} Worker"

    story.say("Weft calls the server's `ping` method twice a second.")
    server = story.serve(f"python3 server.py {port}")
    check = "--check thrift:ping --check-interval 500ms"
    story.run(f"weft service register thrift:Worker --address 127.0.0.1:{port} {check}", "it is healthy")
    story.promise("A healthy server receives calls.", story.run(f"{work} 10") == "worked for 10 ms")

    story.say("The server hangs: it accepts connections but does not respond.")
    server.signal("STOP")
    story.promise("Weft marks the server unhealthy and reports the reason.", "out: no response within 500 ms" in story.run(describe, "out: no response within 500 ms"))
    story.promise("Calls fail immediately with NO_INSTANCE.", "NO_INSTANCE" in story.run(f"{work} 10"))

    story.say("The server resumes.")
    server.signal("CONT")
    story.promise("The server is healthy again once it responds.", "healthy" in story.run(describe, "healthy"))

    story.say("Calls can fail for other reasons.")
    story.promise("The server's exceptions reach the client unchanged.", story.run(f"{work} -1").startswith("Refusal: "))
    unknown = story.run(f"python3 client.py {node} Wroker 10")
    story.promise("A call to an unregistered service fails with UNKNOWN_SERVICE.", "UNKNOWN_SERVICE" in unknown)
    late = "weft thrift call Worker work --idl worker.thrift --json '{\"ms\": 5000}' --timeout 500ms"
    story.promise("A slow call fails with DEADLINE.", "DEADLINE" in story.run(late))

    story.say("Kill the server.")
    server.signal("KILL")
    story.promise("Weft marks the server unhealthy and reports the reason.", "Connection refused" in story.run(describe, "Connection refused"))

    story.say("A client takes a job, and pings its node over the same connection.")
    story.run("weft topic create jobs")
    story.run("weft publish jobs --data 'wash up'")
    taker = story.start(f"python3 taker.py {node}")
    story.promise("The client receives the job, and its ping succeeds.", "wash up" in taker.line() and taker.line() == "ping succeeded")

    story.say("Start a second client and kill the first.")
    other = story.start(f"python3 taker.py {story.nodes[2]}")
    taker.signal("KILL")
    story.promise("When the connection closes, the job is redelivered to the second client.", "wash up" in other.line())
