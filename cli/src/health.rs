//! `weft health`: a health probe for environments that have neither a shell nor curl.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use super::admin_port::AdminPort;
use super::args::{parse_listen, parse_time};
use super::failure::Failure;
use super::output::Output;

/// Polling interval while the command waits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft health
  weft health --live
  weft health --wait 60s

As a container health check:
  HEALTHCHECK CMD [\"weft\", \"health\"]")]
pub(crate) struct Health {
    /// Address of the node's admin port.
    #[arg(
        long,
        value_name = "ADDR",
        env = "WEFT_NODE__ADMIN_LISTEN",
        value_parser = parse_listen,
        default_value = "127.0.0.1:7403"
    )]
    admin_listen: SocketAddr,
    /// Check liveness (the process responds) instead of readiness.
    #[arg(long)]
    live: bool,
    /// Wait up to this long for the check to pass, such as 60s. Default: check once.
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "0s", hide_default_value = true)]
    wait: Duration,
}

pub(crate) async fn run(health: Health, output: &mut Output) -> Result<(), Failure> {
    let kind = if health.live { ProbeKind::Live } else { ProbeKind::Ready };
    let deadline = Instant::now() + health.wait;
    loop {
        match probe(health.admin_listen, kind).await {
            Ok(()) => {
                let word = if health.live { "live" } else { "ready" };
                return output.print_result(&json!({word: true}), word);
            }
            Err(why) if Instant::now() + POLL_INTERVAL > deadline => return Err(Failure::not_ready(why)),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// The kind of health probe.
#[derive(Clone, Copy, Debug)]
pub(super) enum ProbeKind {
    /// Whether the process responds.
    Live,
    /// Whether the node serves clients.
    Ready,
}

/// Probes the node whose admin port listens on `listen`.
///
/// # Errors
/// Returns the reason why the node is not ready, or why it did not respond.
pub(super) async fn probe(listen: SocketAddr, kind: ProbeKind) -> Result<(), String> {
    let path = match kind {
        ProbeKind::Live => "/livez",
        ProbeKind::Ready => "/readyz",
    };
    AdminPort::plain(listen).page(path).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::admin_port::tests::stub_server;

    #[tokio::test]
    async fn probe_reports_nodes_response() {
        let ready = stub_server("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nready\n").await;
        assert_eq!(probe(ready, ProbeKind::Ready).await, Ok(()));
        let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), ready.port());
        assert_eq!(probe(any, ProbeKind::Live).await, Ok(()));
        let stops = stub_server("HTTP/1.1 503 x\r\ncontent-length: 21\r\n\r\nthe node is stopping\n").await;
        assert_eq!(probe(stops, ProbeKind::Ready).await, Err("the node is stopping".to_owned()));
        let other = stub_server("HTTP/1.1 404 x\r\ncontent-length: 2\r\n\r\n{}").await;
        assert_eq!(
            probe(other, ProbeKind::Ready).await,
            Err(format!("{other} is not a Weft admin port; check --admin-listen"))
        );
    }

    #[tokio::test]
    async fn error_names_unresponsive_node() {
        let gone = stub_server("").await;
        let unanswered = probe(gone, ProbeKind::Ready).await.expect_err("an empty response");
        assert!(unanswered.contains(&gone.to_string()), "{unanswered}");
    }
}
