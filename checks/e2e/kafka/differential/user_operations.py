"""Operations on the SCRAM credentials of users."""

from kafka_codec import Message
from topic_operations import Topics

STEPS = 8


def play_users(topics: Topics) -> None:
    run = topics.run
    name = f"{run.prefix}user"

    def credential(mechanism: int, user: str = name) -> Message:
        secrets = {"Salt": b"salt", "SaltedPassword": bytes(32 * mechanism)}
        return {"Name": user, "Mechanism": mechanism, "Iterations": run.random.choice([4_096, 16_384]), **secrets}

    for _ in range(STEPS):
        valid = credential(run.random.randint(1, 2))
        # The brokers disagree about this user, so it is never described.
        other = f"{name}-other"
        cases: dict[str, Message] = {
            "set": {"Upsertions": [valid]},
            "delete": {"Deletions": [valid]},
            "twice": {"Upsertions": [valid, valid]},
            "set and delete": {"Upsertions": [valid], "Deletions": [valid]},
            "iterations": {"Upsertions": [{**valid, "Iterations": run.random.choice([-1, 4_095, 16_385])}]},
            "unknown mechanism": {"Upsertions": [credential(3)]},
            "empty name": {"Upsertions": [credential(1, "")]},
            "both mechanisms": {"Upsertions": [credential(1, other), credential(2, other)]},
            "reserved name": {"Upsertions": [credential(1, "group:ops")]},
        }
        case = run.random.choice([*cases, "set", "set", "delete"])
        version = run.version("AlterUserScramCredentials")
        responses = [broker.call("AlterUserScramCredentials", version, cases[case]) for broker in run.brokers]
        # Kafka repeats a user's result for each of its credentials.
        run.compare(f"AlterUserScramCredentials v{version} ({case})", [response["Results"][0] for response in responses])
        topics.settle()
        run.call("DescribeUserScramCredentials", "by name", {"Users": [{"Name": name}] * run.random.choice([1, 1, 2])})
    run.call("DescribeClientQuotas", "user", {"Components": [{"EntityType": "user", "MatchType": 0, "Match": name}]})
