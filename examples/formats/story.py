"""An order is published as JSON, and read as JSON, MessagePack, CBOR and XML, in Python and in Node.js."""

import json

PACKAGES = [
    *["cloudevents==2.2.0", "msgpack==1.2.4", "cbor2==6.4.1"],
    *["cloudevents@10.0.0", "@msgpack/msgpack@3.1.5", "cbor-x@1.6.12", "fast-xml-parser@5.12.2"],
]
FORMATS = [f"application/{name}" for name in ["json", "msgpack", "cbor", "xml"]]
ORDER = {"item": "Käse", "count": 2, "price": 7.5, "paid": True}


def tell(story):
    publisher, reader, _ = story.http

    story.say("A shop publishes an order as JSON, and a faulty scale publishes a weight as MessagePack.")
    story.run("weft topic create orders")
    story.run(f"python3 publish.py {publisher}")

    story.say("Each reader requests the order in four formats.")
    for program in ["python3 read.py", "node read.js"]:
        said = story.run(f"{program} {reader} order {' '.join(FORMATS)}")
        came = dict(line.split(": ", 1) for line in said.splitlines() if ": " in line)
        story.promise("The reader receives each requested format.", list(came) == FORMATS)
        story.promise("All formats decode to the same order.", all(json.loads(data) == ORDER for data in came.values()))

    story.say("The scale reported NaN, which CBOR can represent but JSON cannot.")
    said = story.run(f"python3 read.py {reader} weight application/cbor application/json")
    story.promise("Data that cannot be converted is delivered as published, with the reason.", "application/msgpack: " in said and "\nnot application/json: " in said)
