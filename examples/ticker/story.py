"""A schedule sends a request to two services every second. One replies immediately, and the other replies later."""

import os

NODES_APART = True
# A setting of the nodes. Without it a schedule may fire every 10 seconds at most.
os.environ["WEFT_EVENTS__SCHEDULE_INTERVAL_MIN"] = "1s"


def tell(story):
    story.say("The price list is an HTTP handler that replies immediately. The forecast is a Thrift handler that replies later.")
    story.run("weft topic create questions")
    story.run("weft topic create answers --partitions 1")
    price, forecast = story.port + 90, story.port + 91
    story.serve(f"python3 price.py {price}")
    story.run(f"weft handler bind questions price http://127.0.0.1:{price}/")
    story.serve(f"python3 forecast.py {forecast} {story.nodes[1]}")
    story.run(f"weft service register thrift:Forecast --address 127.0.0.1:{forecast}", "it is healthy")
    story.run("weft handler bind questions forecast thrift:Forecast/handle")

    story.say("A schedule publishes a request every second, and the replies go to a topic.")
    story.run(f"python3 clock.py {story.port}")
    answers = story.run("weft subscribe answers --from earliest --count 8 --format '{data}'").splitlines()
    for service, word in [("price list", "costs"), ("forecast", "will cost")]:
        ticks = [answer.split(":")[0] for answer in answers if word in answer]
        expected = [f"clock/{number}" for number in range(1, len(ticks) + 1)]
        story.promise(f"The {service} replies to each tick once.", ticks and sorted(ticks) == expected)
    in_between = answers[: answers.index("clock/1: tea will cost more")]
    story.promise("The schedule does not wait for the forecast.", len(in_between) > 1)

    story.say("A manual request receives both replies.")
    first, second = story.run("weft request questions --data now --replies 2").splitlines()
    story.promise("The price arrives before the forecast.", "costs" in first and "will cost" in second)
