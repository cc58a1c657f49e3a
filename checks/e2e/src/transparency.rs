//! Connections behave with agents as they do without, also while nodes are down. The cases are in `transparency.py`.

use crate::harness;
use crate::namespaced::NamespacedCheck;
use crate::report::Report;

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The server's agent connects from loopback.
    Loopback,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) fn run(args: &Args) -> Report {
    let check = NamespacedCheck {
        name: "transparency",
        script: "transparency.py",
        cases: if args.how.is_some() { 1 } else { 43 },
        probe: "which ip psql pgbench && ls /usr/lib/postgresql/*/bin/initdb && nft list tables",
        packages: "iproute2, nftables and postgresql",
    };
    check.run(args)
}
