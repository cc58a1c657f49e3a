//! `weft health`: a health probe for environments that have neither a shell nor curl.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use weft_cli_base::args::Health;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;

use super::admin_port::AdminPort;

/// Polling interval while the command waits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which a waiting command prints the node's progress, if that has changed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(health: Health, output: &mut Output) -> Result<(), Failure> {
    let kind = if health.live { ProbeKind::Live } else { ProbeKind::Ready };
    let deadline = Instant::now() + health.wait;
    let mut print_at = Instant::now() + PROGRESS_INTERVAL;
    let mut printed = String::new();
    loop {
        match probe(health.admin_listen, kind).await {
            Ok(()) => {
                let word = if health.live { "live" } else { "ready" };
                return output.print_result(&json!({word: true}), word);
            }
            Err(why) if Instant::now() + POLL_INTERVAL > deadline => return Err(Failure::not_ready(why)),
            Err(why) if Instant::now() >= print_at && why != printed && !output.json => {
                eprintln!("weft: waiting: {why}");
                print_at = Instant::now() + PROGRESS_INTERVAL;
                printed = why;
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The kind of health probe.
#[derive(Clone, Copy, Debug)]
pub enum ProbeKind {
    /// Whether the process responds.
    Live,
    /// Whether the node serves clients.
    Ready,
}

/// Probes the node whose admin port listens on `listen`.
///
/// # Errors
/// Returns the reason why the node is not ready, or why it did not respond.
pub async fn probe(listen: SocketAddr, kind: ProbeKind) -> Result<(), String> {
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
