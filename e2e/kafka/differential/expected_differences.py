"""The differences that the manual lists. Each key is the first cell of a row in its table."""

import re
from pathlib import Path

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "kafka.md"
HEADING = "## Responses that differ"

# A pattern matches a whole report: "API vVERSION (CASE) PATH: Kafka VALUE, Weft VALUE".
EXPECTED = {
    "Leader epochs": [r"(Metadata|DescribeTopicPartitions|ListOffsets) .*\.LeaderEpoch: Kafka \d+, Weft -1"],
    "Recreated topics": [r"ListOffsets v5 \(recreated topic\) StartsAtZero: Kafka True, Weft False"],
}


def row_of(difference: str) -> str | None:
    """Returns the row that explains a difference."""
    matches = (row for row, patterns in EXPECTED.items() if any(re.fullmatch(each, difference) for each in patterns))
    return next(matches, None)


def documented_rows() -> set[str]:
    section = MANUAL.read_text(encoding="utf-8").split(HEADING)[1].split("\n## ")[0]
    rows = [line.split("|")[1].strip() for line in section.splitlines() if line.startswith("|")]
    return set(rows[2:])
