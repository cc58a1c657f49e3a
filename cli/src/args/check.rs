//! `weft check`, `weft top` and `weft support-bundle`, and how commands name the nodes whose machines they look at.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{ConfigSource, parse_listen, parse_time};

#[derive(Debug, Args)]
#[command(
    after_help = "The exit code is 1 if something is bad. `warn` is what works, but not for ever, or not if something else fails.

Examples:
  weft check                  on the machine of a node: the cluster, and this machine
  weft check --json           a list of {\"verdict\", \"about\", \"node\", \"found\", \"mend\"}

Of other machines only that is known which their nodes tell each other: run it on each of them."
)]
pub(crate) struct Check {
    #[command(flatten)]
    pub(crate) nodes: Nodes,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft support-bundle --config /etc/weft/weft.toml
  weft support-bundle --log node.log --out fault.tar.gz

What cannot be had is named in missing.txt. Look into the archive before you give it away: names of topics, services and nodes are
in it.")]
pub(crate) struct SupportBundle {
    /// The archive; weft-support-TIME.tar.gz if not given.
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    /// A log to take the end of; the journal of systemd if none is given.
    #[arg(long, value_name = "FILE")]
    pub(crate) log: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) source: ConfigSource,
    #[command(flatten)]
    pub(crate) nodes: Nodes,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Calls are counted by the nodes that clients are connected to: those of --admin-listen are asked.

On a terminal it takes the whole screen: Tab goes to the next table, the arrows scroll, q ends it.

Examples:
  weft top
  weft top --once --json      one picture for a script"
)]
pub(crate) struct Top {
    /// Print one picture and end.
    #[arg(long)]
    pub(crate) once: bool,
    /// The time between two pictures, over which rates are taken.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_time)]
    pub(crate) interval: Duration,
    #[command(flatten)]
    pub(crate) nodes: Nodes,
}

#[derive(Debug, Args)]
pub(crate) struct Nodes {
    /// Where nodes on this machine listen for operators, as it was given to `weft start`; several with commas.
    #[arg(
        long,
        value_name = "ADDR",
        env = "WEFT_NODE__ADMIN_LISTEN",
        value_delimiter = ',',
        value_parser = parse_listen,
        default_value = "127.0.0.1:7403"
    )]
    pub(crate) admin_listen: Vec<SocketAddr>,
}
