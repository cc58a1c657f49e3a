"""The differences that the manual lists. Each key is the first cell of a row in its table."""

import re
from pathlib import Path

MANUAL = Path(__file__).parents[4] / "docs" / "clients" / "kafka.md"
HEADING = "## Responses that differ"

# A pattern matches a whole report: "API vVERSION (CASE) PATH: Kafka VALUE, Weft VALUE".
EXPECTED = {
    "Leader epochs": [r"(Metadata|DescribeTopicPartitions|ListOffsets) .*\.LeaderEpoch: Kafka \d+, Weft \d+"],
    "Committed leader epochs": [r"OffsetFetch .*\.CommittedLeaderEpoch: Kafka 7, Weft -1"],
    "Timestamp type": [r"Fetch .*\(timestamp type changed, .*\.timestamp: Kafka (None, Weft \d+|\d+, Weft None)"],
    "Largest timestamp": [r"ListOffsets .*\(largest timestamp, truncated\) .*\.(Offset|Timestamp): .*"],
    "Default retention": [
        r".*Configs\[retention\.ms\]\.Value: Kafka 604800000, Weft -1",
        r".*Configs\[retention\.ms\]\.ConfigSource: Kafka 5, Weft 3",
    ],
    "Other defaults": [
        r".*Configs\[flush\.messages\]\.Value: Kafka 9223372036854775807, Weft 1",
        r".*Configs\[max\.message\.bytes\]\.Value: Kafka 1048588, Weft 1048576",
        r".*Configs\[message\.timestamp\.after\.max\.ms\]\.Value: Kafka 3600000, Weft 9223372036854775807",
        r".*Configs\[min\.insync\.replicas\]\.ConfigSource: Kafka 3, Weft 5",
        r".*Configs\[weft\.partitioner\]\.\w+: Kafka \(absent\), .*",
    ],
    "Replication factor": [r"CreateTopics .*\(more replicas than brokers\) .*ErrorCode: Kafka 38, Weft 0"],
    "Validating a new topic": [r"CreateTopics .*\(validate only\) .*TopicId: Kafka \S+, Weft b'(\\x00)+.*"],
    "Lists of replicas": [r"CreateTopics .*\(unknown broker\) .*ErrorCode: Kafka 39, Weft 0"],
    "Offsets of added partitions": [
        r"OffsetFetch .*grown:[^)]* (\S+)[^)]*\) .*\[\1\].*CommittedOffset: Kafka (-1|\(absent\)), Weft 0",
        r"OffsetFetch .*all topics; grown:[^)]* (\S+)[^)]*\) .*\[\1\].*: Kafka \(absent\), .*",
    ],
    "Produce responses": [
        r"Produce .*\.LogStartOffset: Kafka \d+, Weft -1",
        r"Produce .*\(duplicate\) .*\.LogAppendTimeMs: Kafka set, Weft -1",
        r"Produce .*\(too large\) .*\.RecordErrors\[0\]\.BatchIndex: Kafka \(absent\), Weft 0",
    ],
    "Old record formats": [r"Produce .*\(format 1\) .*ErrorCode: Kafka 87, Weft 43"],
    "Several errors at once": [
        r"Produce .*\(acks=2\) .*ErrorCode: Kafka (3|100), Weft 21",
        r"\w*AlterConfigs .*ErrorCode: Kafka 40, Weft 3",
        r"DeleteRecords .*ErrorCode: Kafka 3, Weft 44",
        r"OffsetCommit .*ErrorCode: Kafka (22|25|82|113), Weft 12",
        r"AlterUserScramCredentials .*\(set and delete\) ErrorCode: Kafka 91, Weft 92",
    ],
    "Groups without members and offsets": [
        r"(OffsetDelete|DeleteGroups|DescribeGroups|ConsumerGroupDescribe) .*\(vacant\) .*, Weft (69|Dead|)",
        r"ListGroups .*\(vacant:[^)]* (\S+)[^)]*\) Groups\[\1\].*, Weft \(absent\)",
    ],
    "Assignments during a rebalance": [r"DescribeGroups .*\(rebalancing\) .*MemberAssignment: .*, Weft b''"],
    "Confirmed assignments": [
        r"ConsumerGroupHeartbeat .*\(confirm\) Assignment: Kafka None, Weft \(absent\)",
        r"ConsumerGroupHeartbeat .*\(confirm\) Assignment\..*: Kafka \(absent\), .*",
    ],
    "Joining without a rebalance timeout": [r"ConsumerGroupHeartbeat .*\(no rebalance timeout\) ErrorCode: Kafka 42, Weft 0"],
    "Restarted static leaders": [r"Heartbeat .*\(late topic\) ErrorCode: Kafka 0, Weft 27"],
    "Returning to the classic protocol": [r"Heartbeat .*\(downgrade\) ErrorCode: Kafka 0, Weft 27"],
    "Two mechanisms in one request": [r"AlterUserScramCredentials .*\(both mechanisms\) ErrorCode: Kafka 92, Weft 0"],
    "Reserved user names": [r"AlterUserScramCredentials .*\(reserved name\) ErrorCode: Kafka 0, Weft 93"],
    "Abort without a transaction": [r"EndTxn v[0-4] \(current, abort, Empty\) ErrorCode: Kafka 48, Weft 0"],
    "Commit of an unknown producer": [r"EndTxn v\d \(other producer, commit, \w+\) ErrorCode: Kafka 49, Weft 59"],
    "State after fencing": [r"DescribeTransactions .*\(after (Ongoing|Empty)\) State: Kafka Empty, Weft CompleteAbort"],
    "Cluster operations": [r".* ClusterAuthorizedOperations: Kafka 8096, Weft 5408"],
    "Disk sizes": [r"DescribeLogDirs .*\.(Total|Usable)Bytes: Kafka \d+, Weft -1"],
}


def row_of(difference: str) -> str | None:
    """Returns the row that explains a difference."""
    matches = (row for row, patterns in EXPECTED.items() if any(re.fullmatch(each, difference) for each in patterns))
    return next(matches, None)


def documented_rows() -> set[str]:
    section = MANUAL.read_text(encoding="utf-8").split(HEADING)[1].split("\n## ")[0]
    rows = [line.split("|")[1].strip() for line in section.splitlines() if line.startswith("|")]
    return set(rows[2:])
