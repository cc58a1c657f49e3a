//! Arguments of `weft health`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;

use super::{parse_listen, parse_time};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft health
  weft health --live
  weft health --wait 60s

As a container health check:
  HEALTHCHECK CMD [\"weft\", \"health\"]")]
pub struct Health {
    /// Address of the node's admin port.
    #[arg(
        long,
        value_name = "ADDR",
        env = "WEFT_NODE__ADMIN_LISTEN",
        value_parser = parse_listen,
        default_value = "127.0.0.1:7403"
    )]
    pub admin_listen: SocketAddr,
    /// Check liveness (the process responds) instead of readiness.
    #[arg(long)]
    pub live: bool,
    /// Wait up to this long for the check to pass, such as 60s. Default: check once.
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "0s", hide_default_value = true)]
    pub wait: Duration,
}
