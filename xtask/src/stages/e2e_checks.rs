//! The end-to-end checks: the load of each, and the faults that `proof` injects to show that it can fail.

use super::stage::Load::{self, Exclusive, Heavy, Light};

/// One invocation of `weft-e2e`.
pub(super) struct Check {
    pub(super) name: &'static str,
    pub(super) load: Load,
    pub(super) args: &'static [&'static str],
    /// Additional arguments that shorten the check in `cargo xtask test`.
    pub(super) short_args: &'static [&'static str],
    /// Whether `cargo xtask test` leaves the check out, to stay within its time limit.
    pub(super) proof_only: bool,
    /// Values of `--break`, each with a part of the failure message that it must cause.
    pub(super) faults: &'static [(&'static str, &'static str)],
}

impl Check {
    /// A check that is named after its subcommand, the first of `args`.
    const fn new(args: &'static [&'static str], load: Load, faults: &'static [(&'static str, &'static str)]) -> Check {
        Check { name: args[0], load, args, short_args: &[], proof_only: false, faults }
    }
}

const RAN_TWICE: &str = "ran 2 times";
const CALLS_FAILED: &str = "calls failed: ";
const WRONG_ROW_COUNT: &str = "the log holds ";

/// The checks of `test` and `proof`. Long ones come first, so that short ones fill the gaps at the end.
pub(super) const CHECKS: [Check; 27] = [
    Check::new(
        &["stories"],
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
    ),
    Check::new(&["command-line"], Light, &[]),
    Check { args: &["faults", "--group", "concurrent"], ..Check::new(&["faults"], Heavy, &[]) },
    Check::new(
        &["work"],
        Heavy,
        &[
            ("handle", "all that was given up is in the dead-letter topic"),
            ("double", "event 1 is there 2 times"),
            ("tick", "the schedule's ticks: tick "),
            ("ttl", "1 came in place of 2"),
            ("outcome", "handled: event "),
            ("ids", "has two receipts"),
            ("push", "events were handled"),
            ("filter", "filters: the group was given "),
            ("observe", "observers: an observer sees event "),
            ("reply", "0 was answered with "),
            ("schema", "fits: false, and is refused: false"),
            ("compress", "on the disks"),
        ],
    ),
    // The simulator covers key ownership in `test`.
    Check {
        short_args: &["--only", "failures,canary,rate-limits,routing"],
        ..Check::new(
            &["mesh"],
            Heavy,
            &[
                ("ejection", "of the calls failed with a broken instance"),
                ("split", "the canary got "),
                ("limit", "the rate limit does not hold"),
                ("hedge", "waited for the slow instance"),
            ],
        )
    },
    Check::new(
        &["kafka"],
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
    Check::new(&["access"], Light, &[("open", "a publish of nobody: None")]),
    Check::new(&["observe"], Light, &[("silent", "there is no span")]),
    Check::new(&["full"], Light, &[("stay", "no disk is full")]),
    Check::new(&["tls"], Light, &[("authority", "CERTIFICATE_VERIFY_FAILED")]),
    Check::new(
        &["http"],
        Light,
        &[
            ("data", "case JavaScript's SDK publishes"),
            ("resume", "case goes on at another node"),
            ("webhook", "case a webhook gets_again_what_it_refuses"),
        ],
    ),
    Check::new(&["behaviour"], Light, &[("id", "receipt of a retry"), ("crash", "still redelivered")]),
    Check::new(&["chart"], Light, &[]),
    Check::new(
        &["console"],
        Heavy,
        &[
            ("live", "case an event is published and seen"),
            ("foreign", "case a form of another site"),
            ("label", "wide, light: accessibility"),
        ],
    ),
    Check { proof_only: true, ..Check::new(&["grow"], Heavy, &[("abrupt", CALLS_FAILED)]) },
    Check::new(&["drain"], Heavy, &[("abrupt", CALLS_FAILED)]),
    Check::new(
        &["thrift"],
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
    // With a third of the rows, both nodes are still killed under load.
    Check {
        short_args: &["--rows", "120000"],
        ..Check::new(
            &["flights"],
            Heavy,
            &[("drop", WRONG_ROW_COUNT), ("swap", "of the same key"), ("duplicate", WRONG_ROW_COUNT)],
        )
    },
    Check::new(&["backup"], Heavy, &[("flip", "weft backup verify")]),
    Check {
        short_args: &["--seeds", "2"],
        ..Check::new(&["backup-round-trip"], Heavy, &[("retention", "settings: was ")])
    },
    Check::new(&["backup-s3"], Light, &[]),
    Check::new(&["retention"], Heavy, &[("keep", "each partition holds no more than it may")]),
    Check::new(&["grpc"], Heavy, &[("twice", RAN_TWICE), ("metadata", "case metadata"), ("data", "case unary")]),
    Check::new(&["web"], Heavy, &[("twice", RAN_TWICE), ("data", "case carries_bodies")]),
    Check::new(&["json"], Light, &[("data", "case unary_call")]),
    Check::new(
        &["sdk"],
        Exclusive,
        &[("resequence", "duplicate"), ("no-watchdog", "python, pause: "), ("no-extend", "was not extended")],
    ),
    Check { name: "overload", ..Check::new(&["faults", "--group", "exclusive"], Exclusive, &[]) },
];

/// The checks that only `proof` runs. They need Go programs, the container image or released binaries.
pub(super) const LONG_CHECKS: [Check; 4] = [
    Check::new(&["interop"], Exclusive, &[("unregistered", "interop one hop")]),
    Check::new(&["kubernetes"], Exclusive, &[("volumes", "volume: ")]),
    Check::new(&["containers"], Exclusive, &[("abrupt", CALLS_FAILED)]),
    Check::new(&["upgrade"], Exclusive, &[("abrupt", CALLS_FAILED)]),
];

/// The parts of `weft-e2e faults` that only `proof` runs.
pub(super) const LONG_FAULTS: [&str; 4] =
    ["damaged-folder-all", "flood-long", "neighbours-many", "silent-observers-many"];
