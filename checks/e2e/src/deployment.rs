//! The reference deployment goes through routine operations and failures under one load. The steps are in `deployment.py`.

use crate::harness;
use crate::namespaced::NamespacedCheck;
use crate::report::Report;

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The rolling restart kills the nodes.
    Abrupt,
    /// A promotion replaces the planned switch.
    Unplanned,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check. With a fault, it runs only the steps that must detect it.
pub(crate) fn run(args: &Args) -> Report {
    let cases = match args.how {
        None => 16,
        Some(Break::Abrupt) => 2,
        Some(Break::Unplanned) => 4,
    };
    let check = NamespacedCheck {
        name: "deployment",
        script: "deployment.py",
        cases,
        probe: "which ip curl haproxy strace redis-server psql && ls /usr/lib/postgresql/*/bin/initdb && nft list tables",
        packages: "iproute2, nftables, curl, haproxy, strace, redis-server and postgresql",
    };
    check.run(args)
}
