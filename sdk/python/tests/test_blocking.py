"""The blocking API against `weft dev`."""

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import weft.blocking
from weft.demo.v1 import greeter_pb2, greeter_pb2_grpc

STUCK_CONSUMER = """
import signal, threading, weft.blocking, weft._producer
signal.signal(signal.SIGINT, signal.default_int_handler)
weft._producer.INTERRUPTED_CLOSE_TIMEOUT_S = 0.1

def handle(delivery):
    print("started", flush=True)
    threading.Event().wait()

with weft.blocking.connect(timeout=60) as client:
    client.consume("stuck", "billing").run(handle)
"""

TRACED_HANDLER = """
import weft.blocking
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
trace.set_tracer_provider(TracerProvider())

def handle(delivery):
    span = trace.get_current_span()
    print(span.name, span.parent.span_id == publishing.context.span_id)
    consumer.close()

with weft.blocking.connect(timeout=60) as client:
    client.create_topic("traced", partitions=1)
    with trace.get_tracer("test").start_as_current_span("publish") as publishing:
        client.publish("traced", "")
    consumer = client.consume("traced", "billing")
    consumer.run(handle)
"""

TELEMETRY = """
import weft.blocking
from opentelemetry import baggage, context, metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
reader = InMemoryMetricReader()
metrics.set_meter_provider(MeterProvider([reader]))

def handle(delivery):
    print(baggage.get_baggage("tenant"))
    if delivery.offset == 1:
        consumer.close()

with weft.blocking.connect(timeout=60) as client:
    client.create_topic("telemetry", partitions=1)
    context.attach(baggage.set_baggage("tenant", "acme"))
    client.publish("telemetry", "")
    client.publish("telemetry", "", headers={"large": "x" * (16384 - 10)})
    client.send("missing", "").exception()
    consumer = client.consume("telemetry", "billing")
    consumer.run(handle)
    lines = [
        [metric.name, str(getattr(point, "count", None) or point.value)]
        + [value for _, value in sorted(point.attributes.items())]
        for metric in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
        for point in metric.data.data_points
    ]
    print("\\n".join(sorted(map(" ".join, lines))))
"""


@pytest.fixture
def client(blocking_client):
    return blocking_client


def test_threads_share_a_client(client):
    client.create_topic("threads", partitions=2)

    def publish(key):
        return [client.send("threads", str(number), key=key) for number in range(50)][-1].result(60)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(publish, "abcd"))

    seen = {key.encode(): [] for key in "abcd"}
    threads = set()
    consumer = client.consume("threads", "billing", concurrency=4)

    def handle(delivery):
        threads.add(threading.current_thread().name)
        seen[delivery.key].append(int(delivery.text))
        if sum(map(len, seen.values())) == 200:
            consumer.close()

    consumer.run(handle)
    assert threads == {"weft-handler"}
    assert all(numbers == list(range(50)) for numbers in seen.values())
    assert len(list(client.observe("threads", start="earliest", until_end=True))) == 200


def test_iterator_settles_and_times_out(client):
    client.create_topic("iterated", partitions=1)
    client.publish("iterated", "one")
    with client.consume("iterated", "billing") as consumer:
        consumer.receive(60).nack(delay=0.01)
        again = consumer.receive(60)
        assert again.attempt == 2
        again.ack(wait=True)
        with pytest.raises(TimeoutError):
            consumer.receive(0.01)
    with pytest.raises(weft.WeftError, match="UNKNOWN_TOPIC"):
        next(iter(client.consume("missing", "billing")))


def test_channel_authenticates_calls(client):
    assert "tests" in str(greeter_pb2_grpc.GreeterStub(client.channel()).Greet(greeter_pb2.GreetRequest(name="tests")))


def test_ctrl_c_ends_a_program_with_a_stuck_handler(client):
    client.create_topic("stuck", partitions=1)
    client.publish("stuck", "")
    with subprocess.Popen([sys.executable, "-c", STUCK_CONSUMER], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "started\n"
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == -signal.SIGINT
        finally:
            process.kill()


@pytest.mark.usefixtures("client")
def test_handler_span_is_a_child_of_the_publishing_span():
    output = subprocess.check_output([sys.executable, "-c", TRACED_HANDLER], text=True, timeout=120)
    assert output == "process traced True\n"


def test_handler_that_does_not_run_acks_nothing(client):
    client.create_topic("unhandled", partitions=1)
    client.publish("unhandled", "one")
    consumer = client.consume("unhandled", "billing")

    def generator(delivery):
        yield delivery

    def wrapper(delivery):
        consumer.close()
        return generator(delivery)

    for handler in (None, generator):
        with pytest.raises(TypeError, match="must be a function"):
            consumer.run(handler)
    consumer.run(wrapper)
    assert client.consume("unhandled", "billing").receive(60).text == "one"


def test_failure_of_a_discarded_send_is_logged_once(client, caplog):
    for _ in range(3):
        client.send("missing", "one")
    with pytest.raises(weft.WeftError, match="UNKNOWN_TOPIC"):
        client.flush()
    assert caplog.text.count("sending to 'missing' has failed: UNKNOWN_TOPIC") == 1


def test_invalid_arguments_leave_the_client_usable(client):
    with pytest.raises(TypeError, match="timeout must be a number of seconds"):
        client.close(None)
    with pytest.raises(weft.WeftError, match="offsets is empty"):
        client.observe("usable", offsets={})
    assert client.create_topic("usable", partitions=1).name == "usable"


def test_unusable_client_key_is_rejected(cluster):
    authority = Path(cluster.options["tls_ca"])
    with pytest.raises(weft.WeftError, match=r"INVALID_ARGUMENT.*tls_key"):
        weft.blocking.connect(cluster.servers, **cluster.options, tls_cert=authority, tls_key=authority)


def test_batch_handler_pauses_and_resumes(client):
    client.create_topic("blocking-batches", partitions=1)
    for number in range(4):
        client.publish("blocking-batches", weft.Event.encode(weft.JsonSerializer(), number), timeout=60)
    consumer = client.consume("blocking-batches", "billing")
    batches = []

    def handle(batch):
        batches.append([(delivery.decode(weft.JsonSerializer()), consumer.paused) for delivery in batch])
        if len(batches) == 1:
            consumer.pause()
            threading.Timer(0.2, consumer.resume).start()
        else:
            consumer.close()

    consumer.run_batch(handle, max_events=2, max_wait=60)
    assert batches == [[(0, False), (1, False)], [(2, False), (3, False)]]


def test_propagators_and_metrics_are_the_applications(client):
    output = subprocess.check_output([sys.executable, "-c", TELEMETRY], text=True, timeout=120)
    assert output.splitlines() == [
        "acme",
        "None",
        "messaging.client.consumed.messages 2 billing telemetry weft",
        "messaging.client.operation.duration 2 telemetry send weft",
        "messaging.client.sent.messages 1 UNKNOWN_TOPIC missing weft",
        "messaging.client.sent.messages 2 telemetry weft",
        "messaging.process.duration 2 billing telemetry weft",
        "weft.client.connections 1 weft",
    ]


def test_locks_and_acks_with_outputs(blocking_client):
    blocking_client.create_topic("blocking-locks", partitions=1, compacted=True)
    store = blocking_client.key_value("blocking-locks")
    with store.lock("leader", ttl=600, holder="first") as lock:
        assert (lock.is_held, lock.wait_lost(0.01), store.try_lock("leader")) == (True, False, None)
        assert store.get("leader").text == "first"
    assert (lock.wait_lost(), store.get("leader")) == (True, None)

    blocking_client.create_topic("blocking-inputs", partitions=1)
    blocking_client.publish("blocking-inputs", "espresso")
    with blocking_client.consume("blocking-inputs", "billing") as consumer, store.watch("invoice") as changes:
        order = consumer.receive(60)
        order.ack(publish=[weft.Output("blocking-locks", order.data, key="invoice")], wait=True)
        assert changes.receive(60).text == "espresso"
    assert blocking_client.truncate_topic("blocking-inputs", datetime.now(UTC) + timedelta(hours=1)) == {0: 1}
    with pytest.raises(weft.WeftError, match=r"FAILED_PRECONDITION|UNKNOWN_SERVICE"):
        blocking_client.calls.submit("shop.Missing", "Add")
