"""A WSGI application with a module-level client, which `gunicorn --preload` creates and uses before it forks."""

import asyncio
import os

import weft.blocking
from weft.demo.v1 import greeter_pb2, greeter_pb2_grpc

TOPIC = os.environ["TOPIC"]

client = weft.blocking.connect(timeout=60)
client.create_topic(TOPIC, partitions=1, exist_ok=True)
# The long linger leaves events in the buffer when a worker stops.
producer = client.producer(TOPIC, linger=0.2)
producer.publish("started", type="startup")
greeter = greeter_pb2_grpc.GreeterStub(client.channel())


def application(environ: dict, start_response: object) -> list[bytes]:
    # Django rejects database calls while it sees a running event loop.
    assert asyncio._get_running_loop() is None
    action, _, text = environ["PATH_INFO"].strip("/").partition("/")
    if action == "publish":
        client.publish(TOPIC, text, timeout=60)
    elif action == "send":
        producer.send(text)
    elif action == "greet":
        assert text in str(greeter.Greet(greeter_pb2.GreetRequest(name=text), timeout=60))
    start_response("200 OK", [])
    return [str(os.getpid()).encode()]
