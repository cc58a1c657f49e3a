"""Runs seeded sequences of operations against Apache Kafka and Weft, and fails on any undocumented difference."""

import argparse
import re
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from broker_client import Broker
from comparison import Comparison
from expected_differences import EXPECTED, MANUAL, documented_rows, row_of
from group_operations import Groups
from kafka_codec import Message, load_definitions
from membership_operations import ClassicGroup, ConsumerGroup
from record_batches import Record, encode_batch
from record_operations import BASE_TIME_MS, Records
from static_operations import play_static_groups
from topic_operations import TIMEOUT_MS, Topics
from transaction_operations import Transactions
from user_operations import play_users

OPERATIONS_PER_SEED = 200
REPORTS_PER_SEED_MAX = 10


class Findings:
    """Sorts differences into expected and unexpected ones."""

    def __init__(self) -> None:
        self.rows: Counter[str] = Counter()
        self.unexpected: list[str] = []

    def add(self, difference: str) -> None:
        if row := row_of(difference):
            self.rows[row] += 1
        else:
            self.unexpected.append(difference)


def write_stray_records(weft: Broker, topics: Topics) -> None:
    """Injects a fault: Weft gets records that Kafka does not."""
    partitions = [{"Index": 0, "Records": encode_batch([Record(BASE_TIME_MS, b"stray", b"")])}]
    data = [{"Name": name, "PartitionData": partitions} for name in topics.partitions]
    weft.call("Produce", 8, {"Acks": -1, "TimeoutMs": TIMEOUT_MS, "TopicData": data})


def run_seed(options: argparse.Namespace, definitions: dict[str, Message], seed: int, findings: Findings) -> int:
    """Returns the number of compared responses. Stops after an unexpected difference, which would cause more."""
    kafka = Broker(options.kafka, definitions)
    weft = Broker(options.weft, definitions)
    run = Comparison(kafka, weft, seed, findings.add)
    topics = Topics(run)
    records = Records(topics)
    groups = Groups(topics)
    weights: dict[Callable[[], None], float] = {
        topics.create: 5,
        topics.create_invalid: 3,
        topics.delete: 1.5,
        topics.grow: 2,
        topics.configure: 4,
        topics.describe_settings: 4,
        topics.describe: 10,
        records.produce: 14,
        records.produce_invalid: 4,
        records.produce_idempotently: 14,
        records.fetch: 12,
        records.list_offsets: 10,
        records.delete_records: 3,
        groups.any_operation: 14,
        lambda: ClassicGroup(groups).play(): 0.7,
        lambda: ConsumerGroup(groups).play(): 0.7,
    }
    operations = run.random.choices(list(weights), list(weights.values()), k=OPERATIONS_PER_SEED)
    operations += [Transactions(groups, has_kip_890).play for has_kip_890 in (False, True)]
    operations += [lambda: play_static_groups(groups), lambda: play_users(topics)]
    for number, operation in enumerate([topics.create, topics.create, *operations]):
        if options.stray_records and number == OPERATIONS_PER_SEED // 2:
            write_stray_records(weft, topics)
        operation()
        if findings.unexpected and not options.keep_going:
            break
    kafka.close()
    weft.close()
    return run.requests


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jars", type=Path, help="directory with Apache Kafka's jars")
    parser.add_argument("kafka", help="HOST:PORT of the only broker of a Kafka cluster")
    parser.add_argument("weft", help="HOST:PORT of the only node of a Weft cluster")
    parser.add_argument("--seeds", nargs=2, type=int, metavar=("FIRST", "END"), help="default: 0 20")
    parser.add_argument("--keep-going", action="store_true", help="continue a seed after an unexpected difference")
    parser.add_argument("--stray-records", action="store_true", help="inject a fault, so that the test must fail")
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    definitions = load_definitions(next(options.jars.glob("kafka-clients-*.jar")))
    mismatched = sorted(documented_rows() ^ set(EXPECTED))
    failures = [f"the row {row!r} is in only one of {MANUAL.name} and expected_differences.py" for row in mismatched]

    findings = Findings()
    responses = 0
    for seed in range(*options.seeds or (0, 20)):
        responses += run_seed(options, definitions, seed, findings)
        # One example of each kind is enough.
        kinds = {re.sub(r"v\d+ |\[.*?\]", "", difference): difference for difference in findings.unexpected}
        shown = list(kinds.values())[: None if options.keep_going else REPORTS_PER_SEED_MAX]
        failures += [f"seed {seed} has an undocumented difference: {difference}" for difference in shown]
        findings.unexpected.clear()
        if failures and options.stray_records:
            break

    if not failures and not options.seeds:
        failures = [f"the documented difference {row!r} did not occur" for row in EXPECTED if not findings.rows[row]]
    print(f"compared {responses} responses; documented differences: {dict(findings.rows)}")
    for failure in failures:
        print(failure, file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
