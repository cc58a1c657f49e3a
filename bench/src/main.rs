//! Load generators. Each figure is one line of JSON, so that two runs can be compared by a program.

mod access;
mod aims;
mod backup;
mod budget;
mod calls;
mod check;
mod events;
mod figure;
mod growth;
mod http;
mod http1;
mod kafka;
mod parts;
mod peers;
mod process;
mod race;
mod rounds;
mod spine;
mod table;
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
    /// Three nodes on this machine: publish, consume, idle and kill.
    Spine(spine::Args),
    /// Events that do work: handlers, requests, receipts of handled events, delays, retries, and a thousand observers.
    Work(work::Args),
    /// An echo called directly, through one node, through two, and through nginx, HAProxy and Envoy where they are installed.
    Calls(calls::Args),
    /// The same for Thrift, with HAProxy passing on its bytes.
    Thrift(calls::Args),
    /// Events, calls and files over HTTP beside gRPC, what conversions cost, and an echo of HTTP/1.1 through proxies.
    Http(http::Args),
    /// What one publish, and one call, costs the nodes: processor time by stage and by kind of thread, memory, and what they ask of the kernel.
    Budget(budget::Args),
    /// What access control, TLS and traces cost calls and publishes, beside a node without them.
    Access(access::Args),
    /// Throughput and cost with more nodes, topics, connections and shards; or what many topics cost that nobody uses.
    Growth(growth::Args),
    /// How fast a backup is made, verified and restored.
    Backup(backup::Args),
    /// Weft beside NATS, Kafka, nginx, HAProxy and Envoy, each where it is installed.
    Peers(peers::Args),
    /// Kafka's own performance tools against Weft and against Kafka: produce, fetch and failover.
    Kafka(kafka::Args),
    /// The Python, TypeScript, Go and Java SDKs against the NATS client of the same language.
    Sdk(peers::sdks::Args),
    /// Instructions of the pure hot pieces against their baseline, counted by valgrind.
    Check(check::Args),
    /// So many turns of each piece that is counted.
    #[command(hide = true)]
    Pieces { turns: u64 },
    /// The echo that is called.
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
        Bench::Http(args) => http::run(args).await,
        Bench::Budget(args) => budget::run(args).await,
        Bench::Access(args) => access::run(args).await,
        Bench::Growth(args) => growth::run(args).await,
        Bench::Backup(args) => backup::run(args).await,
        Bench::Peers(args) => peers::run(args).await,
        Bench::Kafka(args) => kafka::run(args).await,
        Bench::Sdk(args) => peers::sdks::run(args).await,
        Bench::Check(args) => return check::run(&args),
        Bench::Pieces { turns } => check::pieces::run(turns),
        Bench::Echo { protocol } => calls::echo(protocol).await,
    }?;
    Ok(ExitCode::SUCCESS)
}
