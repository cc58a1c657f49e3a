"""A transactional producer that sends its requests in any order, and sometimes with a wrong identity."""

from broker_client import Broker, error_codes, symbol
from group_operations import Groups
from kafka_codec import Message
from record_batches import TRANSACTIONAL, Record, encode_batch
from record_operations import BASE_TIME_MS
from topic_operations import TIMEOUT_MS

STEPS = 40
PARTITIONS = 2
TRANSACTION_TIMEOUT_MS = 600_000
# The versions before KIP-890, and those with it.
VERSIONS = {"Produce": ([9, 11], [12]), "TxnOffsetCommit": ([3, 4], [5]), "EndTxn": ([1, 3, 4], [5])}


class Transactions:
    """One transactional ID with its own topic and group. Markers take offsets only in Kafka, so none are compared."""

    def __init__(self, groups: Groups, has_kip_890: bool) -> None:
        self.topics = groups.topics
        self.run = groups.run
        self.has_kip_890 = has_kip_890
        self.name = f"{self.run.prefix}transactions{int(has_kip_890)}"
        self.sequences = [0] * PARTITIONS
        self.state = "Empty"

    def play(self) -> None:
        topic = {"Name": self.name, "NumPartitions": PARTITIONS, "ReplicationFactor": 1}
        for broker in self.run.brokers:
            broker.call("CreateTopics", 4, {"Topics": [topic], "timeoutMs": TIMEOUT_MS})
            # Kafka creates its transaction log at the first lookup.
            broker.call("FindCoordinator", 3, {"Key": self.name, "KeyType": 1})
        self.topics.settle()

        steps = [self.init, self.delete_group, *[self.produce, self.commit_offset, self.end] * 3]
        if not self.has_kip_890:
            steps += [self.add_partition, self.add_group] * 3
        # Three sessions leave an epoch that is neither the current nor the previous one.
        for step in [self.init] * 3 + self.run.random.choices(steps, k=STEPS) + [self.init]:
            step()
            self._compare_state()

    def init(self) -> None:
        request = {"TransactionalId": self.name, "TransactionTimeoutMs": TRANSACTION_TIMEOUT_MS}
        self._call("InitProducerId", "new session", request)

    def add_partition(self) -> None:
        case, session = self._session()
        topics = [{"Name": self.name, "Partitions": [self.run.random.randrange(PARTITIONS)]}]
        request = {f"V3AndBelow{field}": value for field, value in {**session, "Topics": topics}.items()}
        self._call("AddPartitionsToTxn", case, request)

    def add_group(self) -> None:
        case, session = self._session()
        self._call("AddOffsetsToTxn", case, {**session, "GroupId": self.name})

    def produce(self) -> None:
        case, session = self._session()
        index = self.run.random.randrange(PARTITIONS)

        def batch(broker: Broker) -> bytes:
            sequence = self.sequences[index] if case == "current" else 0
            producer = (session["ProducerId"](broker), session["ProducerEpoch"](broker), sequence)
            return encode_batch([Record(BASE_TIME_MS, b"key", b"value")], TRANSACTIONAL, producer)

        data = [{"Name": self.name, "PartitionData": [{"Index": index, "Records": batch}]}]
        request = {"TransactionalId": self.name, "Acks": -1, "TimeoutMs": TIMEOUT_MS, "TopicData": data}
        if not self._call("Produce", case, request):
            self.sequences[index] += 1

    def commit_offset(self) -> None:
        case, session = self._session()
        partition = {"PartitionIndex": 0, "CommittedOffset": self.run.random.randint(0, 100)}
        topics = [{"Name": self.name, "Partitions": [partition]}]
        member = self.run.random.choice(["", "assigned"])
        self._call("TxnOffsetCommit", case, {**session, "GroupId": self.name, "MemberId": member, "Topics": topics})

    def end(self) -> None:
        case, session = self._session()
        commits = self.run.chance(0.6)
        self._call("EndTxn", f"{case}, {'commit' if commits else 'abort'}", {**session, "Committed": commits})

    def delete_group(self) -> None:
        self.run.call("DeleteGroups", "transactional", {"GroupsNames": [self.name]})

    def _session(self) -> tuple[str, Message]:
        producer_id = symbol(f"{self.name}-producer")
        epoch = symbol(f"{self.name}-epoch")
        faults: dict[str, Message] = {
            "current": {},
            "old epoch": {"ProducerEpoch": lambda _: 0},
            "other producer": {"ProducerId": lambda broker: producer_id(broker) + 1_000_000},
        }
        case = self.run.random.choices(list(faults), [8, 1, 1])[0]
        return case, {"TransactionalId": self.name, "ProducerId": producer_id, "ProducerEpoch": epoch, **faults[case]}

    def _call(self, api: str, case: str, request: Message) -> int:
        """Compares the error codes, adopts any new epoch, and returns Kafka's code."""
        version = self.run.random.choice(VERSIONS[api][self.has_kip_890]) if api in VERSIONS else self.run.version(api)
        codes = []
        for broker in self.run.brokers:
            response = broker.call(api, version, request)
            codes.append(max(error_codes(response)))
            if not codes[-1] and "ProducerEpoch" in response:
                broker.symbols[f"{self.name}-producer"] = response["ProducerId"]
                broker.symbols[f"{self.name}-epoch"] = response["ProducerEpoch"]
                self.sequences = [0] * PARTITIONS
        self.run.compare(f"{api} v{version} ({case}, {self.state})", [{"ErrorCode": code} for code in codes])
        return codes[0]

    def _compare_state(self) -> None:
        def is_settled(response: Message) -> bool:
            return not response["TransactionStates"][0]["TransactionState"].startswith("Prepare")

        states = []
        for broker in self.run.brokers:
            described = broker.poll("DescribeTransactions", 0, {"TransactionalIds": [self.name]}, is_settled)
            states.append({"State": described["TransactionStates"][0]["TransactionState"]})
        self.state = self.run.compare(f"DescribeTransactions v0 (after {self.state})", states)["State"]

        query = {"GroupId": self.name, "Topics": [{"Name": self.name, "PartitionIndexes": [0]}]}
        request = {**query, "Groups": [query], "RequireStable": self.run.chance(0.5)}
        self.run.call("OffsetFetch", f"transactional, {self.state}", request, 7)
