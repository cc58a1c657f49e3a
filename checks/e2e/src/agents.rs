//! An application that knows nothing of Weft, secured with agents in network namespaces. The cases are in `agents.py`.

use crate::harness;
use crate::namespaced::NamespacedCheck;
use crate::report::Report;

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The applications' ports stay open for direct connections.
    Permissive,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) fn run(args: &Args) -> Report {
    let check = NamespacedCheck {
        name: "agents",
        script: "agents.py",
        cases: 17,
        probe: "which ip curl tcpdump redis-server psql && ls /usr/lib/postgresql/*/bin/initdb && nft list tables",
        packages: "iproute2, nftables, curl, tcpdump, redis-server and postgresql",
    };
    check.run(args)
}
