//! `weft bench`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Subcommand, value_parser};

use super::{parse_listen, parse_size, parse_time};

#[derive(Debug, Subcommand)]
pub enum Bench {
    /// Publish events, and measure the time until they are committed.
    #[command(after_help = "Examples:
  weft bench publish --size 1KiB                   # the highest rate
  weft bench publish --rate 5000 --duration 1m     # latency at a fixed rate")]
    Publish(BenchPublish),
    /// Publish events, and measure the time until a consumer group gets them.
    ///
    /// The consumers acknowledge every event. With --backlog, the command measures only how fast they read.
    #[command(after_help = "Examples:
  weft bench consume --rate 5000
  weft bench consume --backlog 1000000 --connections 4")]
    Consume(BenchConsume),
    /// Make unary gRPC calls through the mesh, and measure their latency.
    ///
    /// Without a method, the command registers an echo server of its own, which the nodes must be able to reach. Like
    /// that of a plain gRPC client, each connection stays with its node.
    #[command(after_help = "Examples:
  weft bench call --concurrency 64
  weft bench call shop.Cart/Get --data '{\"id\": \"c7\"}' --rate 500")]
    Call(BenchCall),
}

/// The flags of every benchmark.
#[derive(Debug, Args)]
pub struct LoadFlags {
    /// Time to measure, from 1s to 1 day. A warm-up of one second precedes it.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Events or calls to start per second. Latency then counts from when each was due. Default: as many as
    /// --concurrency allows.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=10_000_000))]
    pub rate: Option<u32>,
    /// Maximum number of events or calls in flight. Default: 4,096 events, or 64 calls.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=100_000))]
    pub concurrency: Option<u32>,
    /// Number of clients, each with its own connection. They take turns among the nodes of --server.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u32).range(1..=256))]
    pub connections: u32,
    /// Size of each event's data, or of each message to and from the echo server.
    #[arg(long, value_name = "SIZE", default_value = "128", value_parser = parse_size)]
    pub size: u32,
}

#[derive(Debug, Args)]
pub struct BenchPublish {
    #[command(flatten)]
    pub load: LoadFlags,
    /// Number of partitions of the temporary topic.
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = value_parser!(u32).range(1..))]
    pub partitions: u32,
}

#[derive(Debug, Args)]
pub struct BenchConsume {
    #[command(flatten)]
    pub publish: BenchPublish,
    /// Store this many events first, and measure the time to consume them all. Default: publish while consuming.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..), conflicts_with_all = ["rate", "duration"])]
    pub backlog: Option<u64>,
}

#[derive(Debug, Args)]
pub struct BenchCall {
    /// A method of one of your services, which needs gRPC reflection. Every call runs. Default: an echo server.
    #[arg(value_name = "SERVICE/METHOD", conflicts_with_all = ["size", "listen"])]
    pub method: Option<String>,
    /// The method's request message, as JSON. Default: {}.
    #[arg(long, value_name = "JSON", requires = "method")]
    pub data: Option<String>,
    /// Address of the echo server, which nodes connect to. Default: a free port at the address from which this host
    /// reaches the first node.
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    pub listen: Option<SocketAddr>,
    #[command(flatten)]
    pub load: LoadFlags,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_time(text)?;
    match (Duration::from_secs(1)..=Duration::from_secs(24 * 3_600)).contains(&duration) {
        true => Ok(duration),
        false => Err("expected a time from 1s to 1 day".to_owned()),
    }
}
