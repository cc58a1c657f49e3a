//! The end-to-end checks: the load of each, and the faults that `proof --all` injects to show that it can fail.

use super::stage::Load::{self, Exclusive, Heavy, Light};

/// One invocation of `weft-e2e`.
pub(super) struct Check {
    /// The subcommand and its options, separated by spaces.
    pub(super) args: &'static str,
    /// The module in `checks/e2e/src` that implements the check.
    pub(super) module: &'static str,
    pub(super) load: Load,
    /// Values of `--break`, each with a part of the failure message that it must cause.
    pub(super) faults: &'static [(&'static str, &'static str)],
}

impl Check {
    /// A check whose module is named after its subcommand.
    const fn new(args: &'static str, load: Load, faults: &'static [(&'static str, &'static str)]) -> Check {
        Check { args, module: args, load, faults }
    }

    const fn in_module(self, module: &'static str) -> Check {
        Check { module, ..self }
    }
}

/// Returns the load of an invocation of `weft-e2e`, which may run only a part of a check.
pub(super) fn load_of(args: &str) -> Option<Load> {
    let exact = CHECKS.iter().find(|check| check.args == args);
    exact
        .or_else(|| CHECKS.iter().chain([&LIMITS]).find(|check| subcommand(check.args) == subcommand(args)))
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
pub(super) const CHECKS: [Check; 29] = [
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
    .in_module("examples"),
    Check::new("command-line", Light, &[]).in_module("command_line"),
    Check::new("faults --group concurrent", Heavy, &[]).in_module("faults"),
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
    Check::new("agents", Heavy, &[("permissive", "a direct connection was accepted")]),
    Check::new("transparency", Heavy, &[("loopback", "the results differ")]),
    Check::new("access", Light, &[("open", "an unauthenticated publish: None")]),
    Check::new("observe", Light, &[("silent", "there is no span")]),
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
    Check::new("chart", Light, &[]).in_module("kubernetes"),
    Check::new(
        "console",
        Heavy,
        &[
            ("live", "case an event is published and seen"),
            ("foreign", "case a form of another site"),
            ("label", "wide, light: accessibility"),
        ],
    ),
    Check::new("console-faults", Heavy, &[]).in_module("console_faults"),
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
    ),
    Check::new("backup", Heavy, &[("flip", "weft backup verify")]),
    Check::new("backup-round-trip", Heavy, &[("retention", "settings: was ")]).in_module("backup"),
    Check::new("backup-s3", Light, &[]).in_module("backup"),
    Check::new("backup-minio", Light, &[]).in_module("backup"),
    Check::new("mirror", Heavy, &[]).in_module("backup"),
    Check::new("grpc", Heavy, &[("twice", RAN_TWICE), ("metadata", "case metadata"), ("data", "case unary")]),
    Check::new("web", Heavy, &[("twice", RAN_TWICE), ("data", "case carries_bodies")]),
    Check::new("json", Light, &[("data", "case unary_call")]),
    Check::new(
        "sdk",
        Exclusive,
        &[("resequence", "duplicate"), ("no-watchdog", "python, pause: "), ("no-extend", "was not extended")],
    ),
    Check::new("faults --group exclusive", Exclusive, &[]).in_module("faults"),
];

/// The checks that take minutes, or need third-party suites, the container image or released binaries.
pub(super) const LONG_CHECKS: [Check; 6] = [
    Check::new("broken-link", Exclusive, &[]).in_module("sdk"),
    Check::new(
        "deployment",
        Exclusive,
        &[("abrupt", "requests failed: "), ("unplanned", "acknowledged orders are lost")],
    ),
    Check::new("interop", Exclusive, &[("unregistered", "interop one hop")]),
    Check::new("kubernetes", Exclusive, &[("volumes", "volume: "), ("permissive", "a direct connection was accepted")]),
    Check::new("containers", Exclusive, &[("abrupt", CALLS_FAILED)]),
    Check::new("upgrade", Exclusive, &[("abrupt", CALLS_FAILED)]),
];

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

/// The comparison with Apache Kafka.
pub(super) const KAFKA_DIFFERENTIAL: Check =
    Check::new("kafka --only differential", Heavy, &[("stray", "has an undocumented difference")]).in_module("kafka");

/// The cheapest family of `weft-e2e limits`, which also runs with a fault.
pub(super) const LIMITS: Check =
    Check::new("limits --only roles", Exclusive, &[("early", "after the restore, n1 reports 0")]).in_module("limits");

/// The other families of `weft-e2e limits`, separated by spaces.
pub(super) const LIMIT_FAMILIES: &str = "tokens schemas schedules services slots handlers groups cursors topics partitions instances \
                                         registry-bytes delayed producers shards replicas";

/// The long parts of `weft-e2e faults`, which belong to no group.
pub(super) const LONG_FAULTS: [&str; 5] =
    ["damaged-folder-all", "flood-long", "neighbours-many", "silent-observers-many", "zone-loss"];
