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
const ASK_AGAIN/*=>POLL_INTERVAL*/: Duration = Duration::from_millis(250);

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
    let kind = if health.live { Question::Live } else { Question::Ready };
    let deadline = Instant::now() + health.wait;
    loop {
        match ask(health.admin_listen, kind).await {
            Ok(()) => {
                let word = if health.live { "live" } else { "ready" };
                return output.say(&json!({word: true}), word);
            }
            Err(why) if Instant::now() + ASK_AGAIN > deadline => return Err(Failure::not_ready(why)),
            Err(_) => tokio::time::sleep(ASK_AGAIN).await,
        }
    }
}

/// The kind of health probe.
#[derive(Clone, Copy, Debug)]
pub(super) enum Question/*=>ProbeKind*/ {
    /// Whether the process responds.
    Live,
    /// Whether the node serves clients.
    Ready,
}

/// Probes the node whose admin port listens on `listen`.
///
/// # Errors
/// Returns the reason why the node is not ready, or why it did not respond.
pub(super) async fn ask/*=>probe*/(listen: SocketAddr, kind: Question) -> Result<(), String> {
    let path = match kind {
        Question::Live => "/livez",
        Question::Ready => "/readyz",
    };
    AdminPort::plain(listen).page(path).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::admin_port::tests::door;

    #[tokio::test]
    async fn probe_reports_nodes_response() {
        let ready = door("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nready\n").await;
        assert_eq!(ask(ready, Question::Ready).await, Ok(()));
        let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), ready.port());
        assert_eq!(ask(any, Question::Live).await, Ok(()));
        let stops = door("HTTP/1.1 503 x\r\ncontent-length: 21\r\n\r\nthe node is stopping\n").await;
        assert_eq!(ask(stops, Question::Ready).await, Err("the node is stopping".to_owned()));
        let other = door("HTTP/1.1 404 x\r\ncontent-length: 2\r\n\r\n{}").await;
        assert_eq!(
            ask(other, Question::Ready).await,
            Err(format!("{other} is not a Weft admin port; check --admin-listen"))
        );
    }

    #[tokio::test]
    async fn error_names_unresponsive_node() {
        let gone = door("").await;
        let unanswered = ask(gone, Question::Ready).await.expect_err("an empty response");
        assert!(unanswered.contains(&gone.to_string()), "{unanswered}");
    }
}
