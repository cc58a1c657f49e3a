//! Load generators that benchmark Weft and comparable systems.
//!
//! Each subcommand starts its own cluster on loopback through `weft-e2e`, so nodes and clients share one machine. It
//! prints one JSON line per result to stdout, for comparing runs. Most also print a Markdown table to stderr.
//!
//! - `Figure` is one named result. It holds measures such as `events_per_s` or `p99_ms`.
//! - `Parts` runs the parts of a benchmark one at a time, applies `--only`, and gives each part a timeout. A failed
//!   part does not stop the others, but it fails the run.
//! - `LoadClient` is a client with one request in flight at a time.
//! - `Rounds` compares systems that were measured in alternating rounds.
//!
//! Load runs on a multi-threaded Tokio runtime, and CPU and memory use come from `/proc`. The `counts`
//! subcommand counts instructions under Valgrind instead, which gives stable results on a busy machine.

mod access;
mod backup;
mod budget;
mod calls;
mod closed_loop;
mod counts;
mod events;
mod features;
mod figure;
mod growth;
mod http;
mod http1;
mod kafka;
mod parts;
mod peers;
mod process;
mod rounds;
mod spine;
mod storage;
mod table;
mod targets;
mod threads;
mod time;
mod work;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use calls::Protocol;

#[derive(Parser)]
#[command(about = "Benchmarks of Weft")]
struct Args {
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Subcommand)]
enum Bench {
    /// Measure publishing, consuming, idle cost and failover on three local nodes.
    Spine(spine::Args),
    /// Measure handlers, requests, handled receipts, delayed events, retries and many observers.
    Work(work::Args),
    /// Call a gRPC echo server directly, through one and two nodes, and through nginx, HAProxy and Envoy if installed.
    Calls(calls::Args),
    /// Call a Thrift echo server directly, through one and two nodes, and through HAProxy in TCP mode.
    Thrift(calls::Args),
    /// Compare calls through agent, node and agent with two Envoys, and database connections with two HAProxies, and measure an idle agent's memory.
    Agents(calls::agents::Args),
    /// Measure events, calls and files over HTTP, format conversion, and HTTP/1.1 proxying.
    Http(http::Args),
    /// Break down the cost of one publish or call: CPU by stage and thread, memory, and system calls.
    Budget(budget::Args),
    /// Configure nodes for 16 cores, and measure the share of their CPU time on the busiest thread and task.
    Threads(threads::Args),
    /// Measure the overhead of access control, TLS and tracing on calls and publishes.
    Access(access::Args),
    /// Measure scaling with nodes, topics, connections and shards, or the cost of many unused topics.
    Growth(growth::Args),
    /// Measure the speed of creating, verifying and restoring a backup.
    Backup(backup::Args),
    /// Count the bytes that restarts, first lookups, transfers and compaction read or send, and the peak memory.
    Storage(storage::Args),
    /// Compare Weft with NATS, Kafka, nginx, HAProxy and Envoy, if installed.
    Peers(peers::Args),
    /// Run Kafka's performance tools against Weft and Kafka: produce, fetch and failover.
    Kafka(kafka::Args),
    /// Compare `weft mirror` with MirrorMaker 2, and measure its memory and the age of its last cut.
    Mirror(kafka::mirror::Args),
    /// Compare the Python, TypeScript, Go and Java SDKs with the NATS client for each language.
    Sdk(peers::sdks::Args),
    /// Time each feature through each interface, as a ratio to a peer or to the plain path. Prints the worst rows first.
    Features(features::Args),
    /// Run the Rust SDK's driver, which `features` starts.
    #[command(hide = true)]
    SdkDriver,
    /// Count instructions, task polls, allocations, system calls and disk bytes per operation, on real nodes under Valgrind.
    Counts(counts::Args),
    /// Run the echo server that the call benchmarks use.
    #[command(hide = true)]
    Echo { protocol: Protocol },
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    match Args::parse().bench {
        Bench::Spine(args) => spine::run(args).await,
        Bench::Work(args) => work::run(args).await,
        Bench::Calls(args) => calls::run(args, Protocol::Grpc).await,
        Bench::Thrift(args) => calls::run(args, Protocol::Thrift).await,
        Bench::Agents(args) => calls::agents::run(args).await,
        Bench::Http(args) => http::run(args).await,
        Bench::Budget(args) => budget::run(args).await,
        Bench::Threads(args) => threads::run(args).await,
        Bench::Access(args) => access::run(args).await,
        Bench::Growth(args) => growth::run(args).await,
        Bench::Backup(args) => backup::run(args).await,
        Bench::Storage(args) => storage::run(args).await,
        Bench::Peers(args) => peers::run(args).await,
        Bench::Kafka(args) => kafka::run(args).await,
        Bench::Mirror(args) => kafka::mirror::run(args).await,
        Bench::Sdk(args) => peers::sdks::run(args).await,
        Bench::Features(args) => features::run(args).await,
        Bench::SdkDriver => weft_e2e::sdk_driver::run().await,
        Bench::Counts(args) => return counts::run(args).await,
        Bench::Echo { protocol } => calls::echo(protocol).await,
    }?;
    Ok(ExitCode::SUCCESS)
}
