//! The arguments of `weft check`, `weft top` and `weft support-bundle`, and the flag that names the nodes on this
//! machine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{ConfigSource, parse_listen, parse_time};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft check
  weft check --json   # a list of {\"verdict\", \"about\", \"node\", \"found\", \"mend\"}")]
pub struct Check {
    #[command(flatten)]
    pub nodes: Nodes,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft support-bundle --config /etc/weft/weft.toml
  weft support-bundle --log node.log --out bundle.tar.gz")]
pub struct SupportBundle {
    /// Archive to create. Default: weft-support-TIME.tar.gz.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Log file whose last 16 MiB are included. Repeatable. Default: the systemd journal of the `weft` unit.
    #[arg(long, value_name = "FILE")]
    pub log: Vec<PathBuf>,
    #[command(flatten)]
    pub source: ConfigSource,
    #[command(flatten)]
    pub nodes: Nodes,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft top
  weft top --once --json")]
pub struct Top {
    /// Print one sample and exit.
    #[arg(long)]
    pub once: bool,
    /// Refresh interval, at least 200ms. Event rates are averaged over it, and calls over the last 10s.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_time)]
    pub interval: Duration,
}

#[derive(Debug, Args)]
pub struct Nodes {
    /// Admin port addresses of the nodes on this machine, separated by commas.
    #[arg(
        long,
        value_name = "ADDR",
        env = "WEFT_NODE__ADMIN_LISTEN",
        value_delimiter = ',',
        value_parser = parse_listen,
        default_value = "127.0.0.1:7403"
    )]
    pub admin_listen: Vec<SocketAddr>,
}
