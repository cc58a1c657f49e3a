//! The end-to-end checks: the load of each, and the faults that `proof` injects to show that it can fail.

use super::stage::Load::{self, Exclusive, Heavy, Light};

/// One invocation of `weft-e2e`.
pub(super) struct Check {
    /// The subcommand and its options, separated by spaces.
    pub(super) args: &'static str,
    /// The module in `checks/e2e/src` that implements the check.
    pub(super) module: &'static str,
    pub(super) load: Load,
    /// The files and directories outside all crates that the check reads.
    pub(super) reads: &'static [&'static str],
    /// The product's files that the check covers, besides the areas that list it.
    pub(super) covers: &'static [&'static str],
    /// Values of `--break`, each with a part of the failure message that it must cause.
    pub(super) faults: &'static [(&'static str, &'static str)],
}

impl Check {
    /// A check whose module is named after its subcommand.
    const fn new(args: &'static str, load: Load, faults: &'static [(&'static str, &'static str)]) -> Check {
        Check { args, module: args, load, reads: &[], covers: &[], faults }
    }

    const fn in_module(self, module: &'static str) -> Check {
        Check { module, ..self }
    }

    const fn covering(self, covers: &'static [&'static str]) -> Check {
        Check { covers, ..self }
    }

    const fn reading(self, reads: &'static [&'static str]) -> Check {
        Check { reads, ..self }
    }
}

/// Returns the load of an invocation of `weft-e2e`, which may run only a part of a check.
pub(super) fn load_of(args: &str) -> Option<Load> {
    let exact = CHECKS.iter().find(|check| check.args == args);
    exact
        .or_else(|| {
            CHECKS.iter().chain([&LIMITS, &PIPELINE, &MIRROR]).find(|check| subcommand(check.args) == subcommand(args))
        })
        .map(|check| check.load)
}

/// Returns the first word of the arguments for `weft-e2e`.
pub(super) fn subcommand(args: &str) -> &str {
    args.split_once(' ').map_or(args, |(first, _)| first)
}

const RAN_TWICE: &str = "ran 2 times";
const CALLS_FAILED: &str = "calls failed: ";
const WRONG_ROW_COUNT: &str = "the log holds ";

/// The checks that need only the dev build. Long ones come first, so that short ones fill the gaps at the end.
pub(super) const CHECKS: [Check; 28] = [
    Check::new(
        "stories",
        Light,
        &[
            ("hello", "hello: a guarantee does not hold"),
            ("ping", "ping: a guarantee does not hold"),
            ("balance", "balance: a guarantee does not hold"),
            ("upload", "upload: a guarantee does not hold"),
            ("observers", "observers: a guarantee does not hold"),
            ("formats", "formats: a guarantee does not hold"),
            ("cart", "cart: a guarantee does not hold"),
            ("ticker", "ticker: a guarantee does not hold"),
            ("capacity", "capacity: a guarantee does not hold"),
        ],
    )
    .in_module("examples")
    .reading(&["examples"]),
    Check::new("command-line", Light, &[]).in_module("command_line").reading(&["docs", "deploy"]),
    Check::new("faults --group concurrent", Heavy, &[]).in_module("faults"),
    Check::new(
        "work",
        Heavy,
        &[
            ("handle", "all bad events are in the dead-letter topic"),
            ("double", "event 1 is there 2 times"),
            ("tick", "the schedule's ticks: tick "),
            ("ttl", "1 was delivered instead of 2"),
            ("outcome", "handled: event "),
            ("ids", "has two receipts"),
            ("push", "events were handled"),
            ("filter", "filters: the group received "),
            ("observe", "observers: an observer sees event "),
            ("reply", "0 was answered with "),
            ("schema", "fits: false, and was rejected: false"),
            ("compress", "on the disks"),
        ],
    ),
    Check::new(
        "mesh",
        Heavy,
        &[
            ("ejection", "of the calls failed with a broken instance"),
            ("split", "the canary got "),
            ("limit", "the rate limit does not hold"),
            ("hedge", "waited for the slow instance"),
        ],
    ),
    Check::new(
        "kafka",
        Heavy,
        &[
            ("commit", "did not receive exactly the records"),
            ("partitioner", "the node chose the partitions"),
            ("schema", "an invalid and a valid record had the results"),
            ("loss", "lost the acknowledged record"),
            ("idempotence", "a retried batch was stored again"),
            ("rebalance", "the group rebalanced"),
        ],
    ),
    Check::new("durable-calls", Heavy, &[("key", "was applied twice")]).in_module("durable_calls"),
    Check::new("agents", Heavy, &[("permissive", "a direct connection was accepted")])
        .reading(&["checks/e2e/kafka/ci.sh"]),
    Check::new("access", Light, &[("open", "an unauthenticated publish: None")]),
    Check::new("observe", Light, &[("silent", "there is no span")]).reading(&["deploy"]),
    Check::new("full", Light, &[("stay", "no disk is full")]),
    Check::new("tls", Light, &[("authority", "CERTIFICATE_VERIFY_FAILED")]),
    Check::new(
        "http",
        Light,
        &[
            ("data", "case JavaScript's SDK publishes"),
            ("resume", "case goes on at another node"),
            ("webhook", "case a webhook gets_again_what_it_refuses"),
        ],
    ),
    Check::new("behaviour", Light, &[("id", "receipt of a retry"), ("crash", "still redelivered")]),
    Check::new("chart", Light, &[]).in_module("kubernetes").reading(&["deploy", "docs/deploy/kubernetes.md"]),
    Check::new(
        "console",
        Heavy,
        &[
            ("live", "case an event is published and seen"),
            ("foreign", "case a form of another site"),
            ("label", "wide, light: accessibility"),
        ],
    ),
    Check::new("grow", Heavy, &[("abrupt", CALLS_FAILED)]),
    Check::new(
        "thrift",
        Heavy,
        &[
            ("twice", RAN_TWICE),
            ("data", "3 characters came back as others"),
            ("others", "case rust "),
            ("tls", "case thrift binary framed to "),
            ("limits", "32 MiB were taken"),
            ("api", "case api consumes"),
        ],
    ),
    Check::new(
        "flights",
        Heavy,
        &[("drop", WRONG_ROW_COUNT), ("swap", "of the same key"), ("duplicate", WRONG_ROW_COUNT)],
    )
    .reading(&["examples/flights"]),
    Check::new("backup", Heavy, &[("flip", "weft backup verify")]),
    Check::new("backup-round-trip", Heavy, &[("retention", "settings: was ")]).in_module("backup"),
    Check::new("backup-s3", Light, &[]).in_module("backup"),
    Check::new("retention", Heavy, &[("keep", "each partition is within its retention limit")]),
    Check::new("grpc", Heavy, &[("twice", RAN_TWICE), ("metadata", "case metadata"), ("data", "case unary")]),
    Check::new("web", Heavy, &[("twice", RAN_TWICE), ("data", "case carries_bodies")]),
    Check::new("json", Light, &[("data", "case unary_call")]),
    Check::new(
        "sdk",
        Exclusive,
        &[("resequence", "duplicate"), ("no-watchdog", "python, pause: "), ("no-extend", "was not extended")],
    )
    .reading(&["sdk"]),
    Check::new("faults --group exclusive", Exclusive, &[]).in_module("faults"),
];

/// The checks that need third-party suites, the container image or released binaries.
pub(super) const LONG_CHECKS: [Check; 5] = [
    Check::new(
        "deployment",
        Exclusive,
        &[("abrupt", "requests failed: "), ("unplanned", "acknowledged orders are lost")],
    )
    .reading(&["checks/e2e/kafka/ci.sh", "checks/e2e/kafka/python", "sdk/python/src"])
    .covering(&["agent", "backup", "cluster", "node"]),
    Check::new("interop", Exclusive, &[("unregistered", "interop one hop")]).covering(&[
        "node/frontends/grpc",
        "node/listener",
        "node/mesh/src/http2",
        "node/net",
    ]),
    Check::new("kubernetes", Exclusive, &[("volumes", "volume: "), ("permissive", "a direct connection was accepted")])
        .reading(&["deploy"])
        .covering(&["node/src", "node/auth", "cli/node", "cli/kubernetes", "agent"]),
    Check::new("containers", Exclusive, &[("abrupt", CALLS_FAILED)]).reading(&["deploy"]).covering(&["cli/node"]),
    UPGRADE,
];

/// The rolling upgrade from the last release.
pub(super) const UPGRADE: Check =
    Check::new("upgrade", Exclusive, &[("abrupt", CALLS_FAILED)]).reading(&["checks/compat/releases"]).covering(&[
        "proto/proto",
        "proto/common",
        "cluster/registry",
        "node/link",
        "node/raft",
        "node/replicas",
        "node/storage",
    ]);

/// Kafka applications, most of them through a node kill.
pub(super) const KAFKA_APPLICATIONS: [Check; 11] = [
    Check::new("kafka --group-protocol consumer", Heavy, &[]).in_module("kafka"),
    Check::new("kafka --only protocol-change,scram", Heavy, &[]).in_module("kafka"),
    Check::new("kafka --only migration", Heavy, &[("changelog", "the counts did not continue")]).in_module("kafka"),
    Check::new("kafka --only mirror-faults", Heavy, &[]).in_module("kafka"),
    Check::new("kafka --restored", Heavy, &[]).in_module("kafka"),
    Check::new("kafka --only exactly-once-streams", Heavy, &[("guarantee", "was not counted exactly once per line")])
        .in_module("kafka"),
    Check::new("kafka --only spring-transactions", Heavy, &[("rollback", "has an entry twice")]).in_module("kafka"),
    Check::new("kafka --only consumer-protocol", Heavy, &[("subscription", "partitions have moved")])
        .in_module("kafka"),
    Check::new("kafka --only streams", Heavy, &[("purge", "the repartition topic was not purged")]).in_module("kafka"),
    Check::new("kafka --only spring", Heavy, &[("dead-letter", "did not reach their topics")]).in_module("kafka"),
    Check::new("kafka --only sarama", Heavy, &[("skip", "sarama did not consume")]).in_module("kafka"),
];

/// Exactly-once processing with acks that publish.
pub(super) const PIPELINE: Check = Check::new("pipeline", Heavy, &[("separate", "the ledger's total is ")])
    .covering(&["cluster/events", "node/broker", "node/shard"]);

/// Switches to a standby cluster.
pub(super) const MIRROR: Check = Check::new("mirror", Heavy, &[("unplanned", "acknowledged orders are lost")])
    .in_module("backup")
    .covering(&["backup", "cluster/events", "node/shard"]);

/// The comparison with Apache Kafka.
pub(super) const KAFKA_DIFFERENTIAL: Check =
    Check::new("kafka --only differential", Heavy, &[("stray", "has an undocumented difference")])
        .in_module("kafka")
        .reading(&["docs/reference/kafka.md", "checks/bench/kafka"]);

/// The cheapest family of `weft-e2e limits`, which also runs with a fault.
pub(super) const LIMITS: Check =
    Check::new("limits --only roles", Exclusive, &[("early", "after the restore, n1 reports 0")])
        .in_module("limits")
        .reading(&["docs/reference/limits.md"])
        .covering(&["cluster/registry", "node/registry"]);

/// The other families of `weft-e2e limits`, separated by spaces.
pub(super) const LIMIT_FAMILIES: &str = "tokens schemas schedules services slots handlers groups cursors topics partitions instances \
                                         registry-bytes delayed producers shards replicas";

/// The long parts of `weft-e2e faults`, which belong to no group.
pub(super) const LONG_FAULTS: [&str; 5] =
    ["damaged-folder-all", "flood-long", "neighbours-many", "silent-observers-many", "zone-loss"];
