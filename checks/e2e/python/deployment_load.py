"""The clients of the reference deployment: deployment_load.py callers|pipeline. Prints a JSON line for each operation.

Orders pass through three stages, of which the second uses Kafka transactions. SIGUSR1 stops new orders and jobs.
"""

import contextlib
import itertools
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import grpc
import weft.blocking
from agents_site import VIRTUAL, ip, run, urls
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer

TIMEOUT = 60
JOB_SECONDS = 10
RUN_SECONDS_MAX = 3_600


def record(client, **fields):
    os.write(1, json.dumps({"client": client, "time": time.strftime("%X"), **fields}).encode() + b"\n")


def repeat(client, operation, pause):
    """An operation returns None if it had nothing to do."""

    def loop():
        while True:
            began = time.monotonic()
            try:
                if (result := operation()) is not None:
                    record(client, result=result, seconds=time.monotonic() - began)
            except Exception as error:  # noqa: BLE001 - the check judges every failure
                record(client, error=repr(error)[:400])
                time.sleep(0.2)
            time.sleep(pause)

    threading.Thread(target=loop, daemon=True).start()


def post(connection, path, keeps_alive=False):
    with contextlib.ExitStack() as closer:
        closer.callback(connection.close)
        connection.request("POST", path, "tea", {"host": "shop.example"})
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, (response.status, body)
        if keeps_alive:
            closer.pop_all()
    return json.loads(body)["instance"]


def count_visit():
    return int(run("front", f"redis-cli -h {VIRTUAL} incr visits"))


class DatabaseSession:
    """One PostgreSQL connection, which is replaced only after it has failed."""

    def __init__(self):
        self.psql = None

    def backend(self):
        command = ["psql", "-h", VIRTUAL, "-U", "shop", "-XAtq", "-vON_ERROR_STOP=1", "postgres"]
        psql = self.psql or subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.psql = None
        print("select pg_backend_pid();", file=psql.stdin, flush=True)
        line = psql.stdout.readline()
        if not line.strip().isdigit():
            psql.kill()
            raise ConnectionError(line + psql.communicate()[0])
        self.psql = psql
        return int(line)


def start_callers():
    persistent = HTTPConnection(VIRTUAL, 8080, timeout=TIMEOUT)
    trust = ssl.create_default_context(cafile="ca.pem")
    cart = grpc.insecure_channel(f"{VIRTUAL}:8081").unary_unary("/shop.Cart/Get")
    repeat("http", lambda: post(persistent, "/", keeps_alive=True), 0.1)
    for _ in range(6):
        repeat("slow http", lambda: post(HTTPConnection(VIRTUAL, 8080, timeout=TIMEOUT), "/slow"), 0)
    repeat("browser", lambda: post(HTTPSConnection(ip("balancer"), 8443, timeout=TIMEOUT, context=trust), "/site"), 0.1)
    repeat("grpc", lambda: cart(b"tea", timeout=TIMEOUT).split()[0].decode(), 0.1)
    repeat("redis", count_visit, 0.5)
    repeat("database session", DatabaseSession().backend, 0.2)


def start_stage(client, source, destination):
    consumer = client.consume(source, group="stage")

    def forward():
        delivery = consumer.receive()
        delivery.ack(publish=[weft.Output(destination, delivery.data, key=delivery.key)])
        return delivery.text

    repeat(destination, forward, 0)


class KafkaStage:
    """Copies invoices to payments. It aborts a transaction if librdkafka asks for that, and starts again after any other error."""

    def __init__(self):
        self.consumer = None
        self.producer = None

    def connect(self):
        settings = {
            "bootstrap.servers": f"{ip('balancer')}:9092",
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": "ca.pem",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "namespace:shop",
            "sasl.password": Path("front.token").read_text().strip(),
        }
        self.producer = Producer({**settings, "transactional.id": "payments"})
        self.producer.init_transactions(TIMEOUT)
        group = {"group.id": "payments", "enable.auto.commit": False, "auto.offset.reset": "earliest", "client.rack": "zone2"}
        self.consumer = Consumer(settings | group)
        self.consumer.subscribe(["invoices"])

    def forward(self):
        if self.consumer is None:
            self.connect()
        try:
            return self.commit(self.consumer.consume(500, 0.5))
        except KafkaException as failure:
            if failure.args[0].txn_requires_abort():
                return self.abort()
            self.consumer.close()
            self.consumer = None
            raise

    def abort(self):
        consumer, self.consumer = self.consumer, None
        with contextlib.ExitStack() as closer:
            closer.callback(consumer.close)
            self.producer.abort_transaction(TIMEOUT)
            for position in consumer.committed(consumer.assignment(), TIMEOUT):
                position.offset = max(position.offset, OFFSET_BEGINNING)
                consumer.seek(position)
            closer.pop_all()
        self.consumer = consumer

    def commit(self, records):
        if not records:
            return None
        self.producer.begin_transaction()
        for invoice in records:
            if invoice.error():
                raise KafkaException(invoice.error())
            self.producer.produce("payments", invoice.value(), invoice.key())
        positions = self.consumer.position(self.consumer.assignment())
        self.producer.send_offsets_to_transaction(positions, self.consumer.consumer_group_metadata(), TIMEOUT)
        self.producer.commit_transaction(TIMEOUT)
        return len(records)


def start_jobs(client, closed):
    """About ten jobs are running at any time."""
    numbers = itertools.count(1)

    def enqueue():
        if closed.is_set():
            return None
        number = next(numbers)
        client.publish("jobs", str(number))
        return number

    def work(job):
        record("job start", result=int(job.text))
        time.sleep(JOB_SECONDS)

    def serve():
        client.consume("jobs", group="workers", concurrency=2 * JOB_SECONDS).run(work)
        raise ConnectionError("the worker has stopped")

    repeat("job queue", enqueue, 1)
    repeat("job start", serve, 0)


def start_pipeline():
    closed = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: closed.set())
    client = weft.blocking.connect(urls(["balancer"]), seeds_only=True, token_file="front.token", namespace="shop")
    amounts = itertools.count(1)

    def order():
        if closed.is_set():
            return None
        amount = next(amounts)
        client.publish("orders", str(amount), key=str(amount % 100))
        return amount

    repeat("orders", order, 0.05)
    start_stage(client, "orders", "invoices")
    repeat("payments", KafkaStage().forward, 0)
    start_stage(client, "payments", "ledger")
    start_jobs(client, closed)


if __name__ == "__main__":
    {"callers": start_callers, "pipeline": start_pipeline}[sys.argv[1]]()
    time.sleep(RUN_SECONDS_MAX)
