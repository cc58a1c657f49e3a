"""Celery tasks with a module-level client, which the worker creates and uses before it forks its pool."""

import os

from celery import Celery

import weft.blocking

TOPIC = os.environ["TOPIC"]
SPOOL = os.environ["SPOOL"]

app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": SPOOL,
    "data_folder_out": SPOOL,
    "control_folder": f"{SPOOL}-control",
}

client = weft.blocking.connect(timeout=60)
client.create_topic(TOPIC, partitions=1, exist_ok=True)


@app.task(name="send")
def send(text: str) -> None:
    client.send(TOPIC, text)
