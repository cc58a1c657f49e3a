//! `weft health`: the question of a probe, for places that have neither a shell nor curl.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::args::{parse_listen, parse_time};
use super::failure::Failure;
use super::output::Output;

/// How long one answer may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two questions while the command waits.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// The longest answer that is read: pages of metrics have some hundred KiB.
const ANSWER_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft health                 exit code 0 if the node on this machine serves clients, else 1 and why
  weft health --live          0 if its process answers at all
  weft health --wait 60s      waits for it first

As the health check of a container:
  HEALTHCHECK CMD [\"weft\", \"health\"]")]
pub(crate) struct Health {
    /// Where the node's operators connect, as it was given to `weft start`.
    #[arg(
        long,
        value_name = "ADDR",
        env = "WEFT_NODE__ADMIN_LISTEN",
        value_parser = parse_listen,
        default_value = "127.0.0.1:7403"
    )]
    admin_listen: SocketAddr,
    /// Ask whether the process answers, not whether it is ready for clients.
    #[arg(long)]
    live: bool,
    /// Wait for so long until it does.
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "0s", hide_default_value = true)]
    wait: Duration,
}

pub(crate) async fn run(health: Health, output: &mut Output) -> Result<(), Failure> {
    let question = if health.live { Question::Live } else { Question::Ready };
    let deadline = Instant::now() + health.wait;
    loop {
        match ask(health.admin_listen, question).await {
            Ok(()) => {
                let word = if health.live { "live" } else { "ready" };
                return output.say(&json!({word: true}), word);
            }
            Err(why) if Instant::now() + ASK_AGAIN > deadline => return Err(Failure::not_ready(why)),
            Err(_) => tokio::time::sleep(ASK_AGAIN).await,
        }
    }
}

/// What a node is asked.
#[derive(Clone, Copy, Debug)]
pub(super) enum Question {
    /// Whether its process answers.
    Live,
    /// Whether it serves clients.
    Ready,
}

/// Asks a node at the address where it listens for operators.
///
/// # Errors
/// One sentence: what it lacks, or why it does not answer.
pub(super) async fn ask(listen: SocketAddr, question: Question) -> Result<(), String> {
    let path = match question {
        Question::Live => "/livez",
        Question::Ready => "/readyz",
    };
    page(listen, path).await.map(drop)
}

/// A page of a node for operators, by the address where it listens for them.
///
/// # Errors
/// One sentence: what the node says instead, or why it does not answer.
pub(super) async fn page(listen: SocketAddr, path: &str) -> Result<String, String> {
    let address = reachable(listen);
    match tokio::time::timeout(ANSWER_TIMEOUT, answer(address, path)).await {
        Ok(Ok((StatusCode::OK, page))) => Ok(page),
        Ok(Ok((StatusCode::NOT_FOUND, _))) => Err(format!("{address} is no port for operators")),
        Ok(Ok((StatusCode::BAD_REQUEST, why))) if why.contains("admin.tls") => {
            Err(format!("{address} shows {path} only with TLS (admin.tls), which this command does not speak there"))
        }
        Ok(Ok((_, why))) => Err(why),
        Ok(Err(error)) => Err(format!("no node answers operators on {address}: {error}")),
        Err(_) => Err(format!("{address} does not answer in {ANSWER_TIMEOUT:?}")),
    }
}

/// The metrics of a node, if it is of this cluster: a node of another one may run on the same machine.
///
/// # Errors
/// As of [`page`], or that it is of another cluster.
pub(super) async fn metrics_of(cluster_id: u64, listen: SocketAddr) -> Result<String, String> {
    let metrics = page(listen, "/metrics").await?;
    let view: Value = serde_json::from_str(&page(listen, "/debug/view").await?).unwrap_or_default();
    if view["cluster"] == format!("{cluster_id:016x}") {
        Ok(metrics)
    } else {
        Err(format!("the node on {} is not of this cluster", reachable(listen)))
    }
}

/// A node that listens on all addresses is asked through loopback.
fn reachable(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

type Fault = Box<dyn std::error::Error + Send + Sync>;

async fn answer(address: SocketAddr, path: &str) -> Result<(StatusCode, String), Fault> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut node, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);
    let request = Request::get(path).header(header::HOST, address.to_string()).body(Empty::<Bytes>::new())?;
    let answer = node.send_request(request).await?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await?.to_bytes();
    Ok((status, String::from_utf8_lossy(&body).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// A door that gives every question the same answer.
    async fn door(answer: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut question = [0; 256];
                let _ = stream.read(&mut question).await;
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn a_probe_is_told_what_the_node_says() {
        let ready = door("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nready\n").await;
        assert_eq!(ask(ready, Question::Ready).await, Ok(()));
        let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), ready.port());
        assert_eq!(ask(any, Question::Live).await, Ok(()));
        let stops = door("HTTP/1.1 503 x\r\ncontent-length: 21\r\n\r\nthe node is stopping\n").await;
        assert_eq!(ask(stops, Question::Ready).await, Err("the node is stopping".to_owned()));
        let other = door("HTTP/1.1 404 x\r\ncontent-length: 2\r\n\r\n{}").await;
        assert_eq!(ask(other, Question::Ready).await, Err(format!("{other} is no port for operators")));
    }

    #[tokio::test]
    async fn metrics_are_of_the_cluster_that_is_asked_about_or_it_is_said_why_there_are_none() {
        let node = door("HTTP/1.1 200 OK\r\ncontent-length: 30\r\n\r\n{\"cluster\":\"0000000000c0ffee\"}").await;
        assert!(metrics_of(0x00c0_ffee, node).await.is_ok());
        assert_eq!(metrics_of(7, node).await, Err(format!("the node on {node} is not of this cluster")));
        let tls = door("HTTP/1.1 400 x\r\ncontent-length: 25\r\n\r\n(admin.tls): use https://").await;
        let why = metrics_of(7, tls).await.expect_err("it wants TLS");
        assert!(why.contains("only with TLS") && !why.contains("https://"), "{why}");
    }

    #[tokio::test]
    async fn a_node_that_is_not_there_is_named() {
        let gone = door("").await;
        let unanswered = ask(gone, Question::Ready).await.expect_err("an empty answer");
        assert!(unanswered.contains(&gone.to_string()), "{unanswered}");
    }
}
