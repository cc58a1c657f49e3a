"""Runs the recipes of docs/events/background-jobs.md, which it reads from that page. Needs PostgreSQL's programs.

sdk/python/ci.sh proof -k jobs_guide
"""

import json
import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
from postgres import Postgres

from weft import StoredEvent
from weft.blocking import Client

HERE = Path(__file__).parent
GUIDE = HERE.parents[2] / "docs/events/background-jobs.md"
TIMEOUT_S = 40
# Longer than five deliveries take with the default backoff.
OUTAGE_S = 4


def code_blocks(language: str, heading: str | None = None) -> list[str]:
    """Returns the code blocks of the guide, or of one of its sections."""
    text = GUIDE.read_text()
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def run_commands(heading: str) -> None:
    for line in "".join(code_blocks("sh", heading)).splitlines():
        program, *arguments = shlex.split(line)
        assert program == "weft"
        subprocess.run([os.environ.get("WEFT_BIN", program), *arguments], check=True, timeout=TIMEOUT_S)


def run_python(*arguments: str) -> None:
    subprocess.run([sys.executable, *arguments], check=True, timeout=TIMEOUT_S)


@contextmanager
def running(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs Python in the background, with its output in the file `log`. Kills it at the end."""
    with open("log", "a") as log:
        process = subprocess.Popen([sys.executable, "-u", *arguments], stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        print(output())


def output() -> str:
    return Path("log").read_text()


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def stored(client: Client, topic: str) -> list[StoredEvent]:
    return list(client.observe(topic, start="earliest", until_end=True))


def lag(client: Client, topic: str, group: str) -> int:
    return sum(cursor.lag for cursor in client.describe_group(topic, group).cursors)


def query(statement: str) -> list[tuple[Any, ...]]:
    with psycopg.connect() as database:
        return database.execute(statement).fetchall()


@pytest.fixture(autouse=True)
def recipes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enters a directory with a Django project, and each Python block as the file that its first line names."""
    shutil.copytree(HERE / "django_project", tmp_path, dirs_exist_ok=True)
    for block in code_blocks("python"):
        path = tmp_path / block.splitlines()[0].removeprefix("# ")
        assert path.suffix == ".py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")


@pytest.fixture
def postgres(monkeypatch: pytest.MonkeyPatch) -> Iterator[Postgres]:
    # Other users cannot enter pytest's own temporary directories.
    with tempfile.TemporaryDirectory() as directory:
        server = Postgres(Path(directory))
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        try:
            server.start()
            yield server
        finally:
            server.stop()


def test_recipes_pass_the_linter_and_the_type_checker() -> None:
    run_python("-m", "ruff", "check", "--no-cache", "--config", str(HERE.parent / "pyproject.toml"), ".")
    run_python("-m", "mypy", "--strict", "--explicit-package-bases", ".")


def test_worker_retries_a_failing_job_and_finishes_the_others(client: Client) -> None:
    run_commands("Worker")
    client.publish("emails", "{}")
    with running("worker.py") as worker:
        wait_for(lambda: "attempt 2" in output() and lag(client, "emails", "mailer") == 1)
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == -signal.SIGTERM
    assert output().count("ada@example.com") == output().count("bob@example.com") == 1

    with running("worker.py"):
        client.configure_group("emails", "mailer", max_deliveries=1)
        client.create_topic("emails.mailer.parked", exist_ok=True)
        parked = client.observe("emails.mailer.parked", start="earliest").receive(TIMEOUT_S)
    assert re.fullmatch(r"KeyError: 'to' \(worker.py:\d+ in send\)", parked.headers["weft-reason"])


def test_retry_settings_last_as_long_as_stated(client: Client) -> None:
    [flags] = re.findall(r"weft group create emails mailer (.*)", GUIDE.read_text())
    assert flags in code_blocks("sh", "Django")[0]
    client.create_topic("retried")
    binary = os.environ.get("WEFT_BIN", "weft")
    subprocess.run([binary, "group", "create", "retried", "work", *flags.split()], check=True, timeout=TIMEOUT_S)

    settings = client.describe_group("retried", "work").group.settings
    delays_ms = [
        min(settings.backoff_first_ms * settings.backoff_factor**failure, settings.backoff_max_ms)
        for failure in range(settings.max_deliveries - 1)
    ]
    minutes = sum(delays_ms) / 60_000
    assert f"retried for {minutes * (1 - settings.backoff_jitter):.0f} to {minutes:.0f} minutes" in GUIDE.read_text()


def test_chain_passes_its_result_to_the_next_step(client: Client) -> None:
    run_commands("Chain")
    with running("chain.py"):
        wait_for(lambda: "\n" in output())
        wait_for(lambda: lag(client, "resize", "photos") + lag(client, "upload", "photos") == 0)
    assert output() == "uploading small-cat.jpg\n"


def test_fan_in_counts_each_page_once_although_a_worker_is_killed(client: Client) -> None:
    run_commands("Fan-in")
    client.publish("documents", json.dumps(["only one page"]), key="note")
    client.publish("documents", json.dumps(["word " * number for number in range(200)]), key="book")
    subtotals = client.key_value("subtotals")
    with running("fan_in.py"), subtotals.watch("book") as changes:
        changes.receive(TIMEOUT_S)
    assert b"book" not in [total.key for total in stored(client, "totals")]

    with running("fan_in.py"), running("fan_in.py"):
        wait_for(lambda: len(stored(client, "totals")) >= 3 and lag(client, "counts", "counter") == 0)
    totals = sorted((total.key, int(total.text)) for total in stored(client, "totals"))
    assert totals == [(b"book", sum(range(200))), (b"note", 3), (b"report-7", 3)]
    wait_for(lambda: not any(subtotals.get(key) for key, _ in totals))


def test_saga_ships_or_compensates(client: Client) -> None:
    def commands(order: str) -> list[str]:
        return [command.text for command in stored(client, "commands") if command.key == order.encode()]

    run_commands("Saga")
    client.publish("checkouts", '{"pay_within_s": 900}', key="declined", type="placed")
    client.publish("checkouts", '{"pay_within_s": 1}', key="late", type="placed")
    for order, event in [("order-7", "paid"), ("order-7", "timeout"), ("order-7", "paid"), ("declined", "declined")]:
        client.publish("checkouts", "", key=order, type=event)
    with running("saga.py"):
        wait_for(lambda: commands("late") == ["charge", "restock"])
        client.publish("checkouts", "", key="late", type="paid")
        wait_for(lambda: lag(client, "checkouts", "saga") == 0 and len(stored(client, "commands")) >= 7)
    assert commands("order-7") == ["charge", "ship"]
    assert commands("declined") == ["charge", "restock"]
    assert commands("late") == ["charge", "restock", "refund"]


def test_reminder_can_be_rescheduled_and_cancelled_until_it_is_delivered(client: Client) -> None:
    run_commands("Reminder")
    recipe = runpy.run_path("reminder.py")
    remind, cancel = recipe["remind"], recipe["cancel"]
    for booking in ["cancelled", "earlier", "immediate", "later", "renewed"]:
        remind(client, booking, 3600)
    assert cancel(client, "cancelled")
    assert cancel(client, "renewed")
    for booking, delay in [("earlier", 1), ("immediate", 0), ("later", 7200), ("renewed", 1)]:
        remind(client, booking, delay)

    wait_for(lambda: len(stored(client, "reminders")) >= 3)
    assert not cancel(client, "earlier")
    assert sorted(reminder.text for reminder in stored(client, "reminders")) == ["earlier", "immediate", "renewed"]
    assert [waiting.id for waiting in client.list_delayed("reminders").events] == ["later"]


def test_outbox_publishes_committed_rows_once_although_the_relay_is_killed(client: Client, postgres: Postgres) -> None:
    run_commands("Outbox from PostgreSQL")
    [schema] = code_blocks("sql", "Outbox from PostgreSQL")
    with psycopg.connect() as database:
        database.execute(schema)
        database.execute("INSERT INTO outbox (topic, key, data) SELECT 'signups', 'bulk', generate_series(1, 120)")
        database.execute("INSERT INTO outbox (topic, data) VALUES ('signups', 'without a key')")
        database.commit()
        database.execute("INSERT INTO outbox (topic, data) VALUES ('signups', 'rolled back')")
        database.rollback()

        # This lock lets the relay read and publish, but not delete.
        database.execute("LOCK TABLE outbox IN SHARE MODE")
        with running("relay.py"):
            wait_for(lambda: len(stored(client, "signups")) == 100)
    assert query("SELECT count(*) FROM outbox") == [(122,)]

    with running("relay.py"), running("relay.py"):
        wait_for(lambda: query("SELECT count(*) FROM outbox") == [(0,)])
    signups = stored(client, "signups")
    assert [int(signup.text) for signup in signups if signup.key == b"bulk"] == list(range(1, 121))
    assert sorted(signup.text for signup in signups if signup.key != b"bulk") == ["ada@example.com", "without a key"]


def test_django_worker_outlasts_a_restart_of_postgresql(client: Client, postgres: Postgres) -> None:
    def is_idle() -> bool:
        return lag(client, "charges", "billing") == 0

    run_commands("Django")
    # A second group keeps the finished jobs from being deleted.
    client.create_group("charges", "audit")
    run_python("-m", "django", "migrate", "--run-syncdb")
    run_python("place_orders.py", "20")
    with running("-m", "django", "work"):
        wait_for(is_idle)
        assert query("SELECT status, count(*) FROM shop_order GROUP BY status") == [("charged", 20)]

        client.configure_group("charges", "billing", paused=True)
        run_python("place_orders.py", "6")
        postgres.stop()
        client.configure_group("charges", "billing", paused=False)
        wait_for(lambda: "OperationalError" in output())
        time.sleep(OUTAGE_S)
        postgres.start()
        wait_for(is_idle)
    assert query("SELECT status, count(*) FROM shop_order GROUP BY status") == [("charged", 26)]
    assert len(stored(client, "charges")) == 26
