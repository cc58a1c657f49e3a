"""Forks, `multiprocessing` and gevent. Each test is a program, because it changes its whole process."""

import subprocess
import sys
import textwrap

import pytest

GEVENT = "from gevent import monkey; monkey.patch_all()\n"
PRELUDE = """
import asyncio, multiprocessing, os, sys, threading, time, weft, weft.blocking
fork = multiprocessing.get_context("fork")
topic = sys.argv[1]

def in_child(function):
    child = fork.Process(target=function)
    child.start()
    child.join(60)
    assert child.exitcode == 0
"""


@pytest.fixture
def run(blocking_client, request):
    """Runs a program with a new topic, and returns the texts that the topic then has."""
    topic = "".join(filter(str.isalnum, request.node.name)).lower()[-60:]
    blocking_client.create_topic(topic, partitions=1)

    def run_program(program, patch=""):
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", patch + PRELUDE + textwrap.dedent(program)]
        ended = subprocess.run([*command, topic], capture_output=True, text=True, timeout=120, check=False)
        assert (ended.returncode, ended.stderr) == (0, "")
        return [event.text for event in blocking_client.observe(topic, start="earliest", until_end=True)]

    return run_program


@pytest.mark.parametrize("patch", ["", GEVENT], ids=["threads", "gevent"])
def test_child_uses_inherited_client_and_leaves_the_parent_alone(run, patch):
    program = """
        changes = []
        client = weft.blocking.connect(timeout=60, on_state_change=lambda state, _: changes.append(state))
        producer = client.producer(topic)
        producer.publish("before")
        with client.consume(topic, "billing") as consumer:
            held = consumer.receive(60)
            if (child := os.fork()) == 0:
                producer.publish("inherited producer")
                client.send(topic, "flushed at exit")
                sys.exit(0)
            assert os.waitpid(child, 0)[1] == 0
            held.ack(wait=True)
        producer.publish("after")
        assert changes == ["connected"], changes
        assert asyncio._get_running_loop() is None
    """
    assert run(program, patch) == ["before", "inherited producer", "flushed at exit", "after"]


def test_child_of_a_running_asyncio_client_connects(run):
    program = """
        async def publish(inherited):
            try:
                await inherited.publish(topic, "inherited")
            except RuntimeError:
                async with weft.connect(timeout=60) as client:
                    await client.publish(topic, "child")

        async def main():
            async with weft.connect(timeout=60) as client:
                await client.publish(topic, "before")
                in_child(lambda: asyncio.run(publish(client)))
                await client.publish(topic, "after")

        asyncio.run(main())
    """
    assert run(program) == ["before", "child", "after"]


def test_multiprocessing_children_flush_without_close(run):
    program = """
        client = weft.blocking.connect(timeout=60)

        def send(text):
            client.send(topic, text)

        def send_after_the_main_thread():
            client.flush()
            threading.Thread(target=lambda: (threading.main_thread().join(), send("thread"))).start()

        in_child(lambda: weft.blocking.connect(timeout=60).send(topic, "process"))
        in_child(send_after_the_main_thread)
        with fork.Pool(1) as pool:
            pool.apply(send, ["pool"])
    """
    assert run(program) == ["process", "thread", "pool"]


def test_handlers_run_as_greenlets(run):
    program = """
        client = weft.blocking.connect(timeout=60)
        for key in "ab":
            client.publish(topic, key, key=key)
        consumer = client.consume(topic, "billing", concurrency=2)
        both = threading.Barrier(2)
        consumer.run(lambda delivery: (both.wait(60), consumer.close()))
    """
    assert run(program, GEVENT) == ["a", "b"]
