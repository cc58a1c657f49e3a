"""Node.js and Rust clients call a Python service through any node. One of its servers is killed, and no call fails."""


def tell(story):
    story.say("Start two Python servers and register them with one node.")
    ports = [story.port + 90, story.port + 91]
    servers = [story.serve(f"python3 server.py {port}") for port in ports]
    for port in ports:
        pooled = "--metadata thrift-connections=pooled"
        story.run(f"weft service register thrift:HelloService --address 127.0.0.1:{port} {pooled}", "it is healthy")

    story.say("Both clients can call the service through any node.")
    for node in story.nodes:
        said = [story.run(f"node client.js {node}"), story.run(f"hello {node}")]
        answered = said[0].startswith("Hello Node.js, from") and said[1].startswith("Hello Rust, from")
        story.promise(f"The node on port {node} routes both calls.", answered)

    story.say("Kill a server under load. The method is marked idempotent, so Weft can retry calls that were in flight.")
    story.run("weft service configure thrift:HelloService --balance round-robin --idempotent thrift:HelloService/sayHello")
    client = story.start(f"node client.js {story.nodes[0]} 20")
    before = [client.line() for _ in range(4)]
    servers[0].signal("KILL")
    after = client.lines()
    story.promise("Both servers respond before the kill.", all(any(str(port) in line for line in before) for port in ports))
    story.promise("All 20 calls succeed.", all(line.startswith("Hello") for line in before + after) and len(after) == 16)
    story.promise("The remaining server handles the later calls.", all(str(ports[1]) in line for line in after[-8:]))
