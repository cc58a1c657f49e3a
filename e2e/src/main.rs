//! End-to-end checks: real processes, real sockets, real disks, kill -9.
//!
//! Each check prints one JSON line at its end and exits with 1 if it failed. `--break NAME` spoils its input; a
//! check that passes then is itself broken.

mod access;
mod backup;
mod behaviour;
mod beside;
mod bytes_codec;
mod command_line;
mod console;
mod containers;
mod drain;
mod faults;
mod flights;
mod frame;
mod full;
mod go;
mod grow;
mod grpc;
mod http;
mod interop;
mod json;
mod kafka;
mod kubernetes;
mod mesh;
mod observe;
mod python;
mod quiet;
mod report;
mod retention;
mod sdk;
mod sdk_driver;
mod stories;
mod thrift;
mod tls;
mod tools;
mod upgrade;
mod web;
mod work;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about = "End-to-end checks of Weft")]
struct Args {
    #[command(subcommand)]
    check: Check,
}

#[derive(Subcommand)]
enum Check {
    /// 336,776 events through three nodes, two of which are killed on the way.
    Flights(flights::Args),
    /// Python's gRPC client and server through three nodes, while an instance and a node are killed.
    Grpc(grpc::Args),
    /// Suites of others: h2spec, gRPC's interoperability cases, also behind other proxies, and Connect's conformance suite.
    Interop(interop::Args),
    /// Weft's API and a gRPC service by JSON and gRPC-Web, over HTTP/1.1.
    Json(json::Args),
    /// Thrift clients and servers in Python, Node.js and Rust through three nodes, each speaking in its own way, while an
    /// instance is killed.
    Thrift(thrift::Args),
    /// Six Kafka clients and Kafka's own tools, with TLS and SASL, beside bad input, and while nodes are killed and restarted.
    Kafka(kafka::Args),
    /// Events over HTTP by a CloudEvents SDK, by fetch, and by clients that break the rules of HTTP.
    Http(http::Args),
    /// The same table of event behaviours over gRPC, HTTP, SSE, WebSocket, Thrift and Kafka.
    Behaviour(behaviour::Args),
    /// HTTP servers as instances of services, reached over HTTP/1.1 and HTTP/2 through another node, while one is killed.
    Web(web::Args),
    /// Failing instances, a canary, rate limits, routing and key ownership, with gRPC, HTTP and Thrift servers.
    Mesh(mesh::Args),
    /// The SDKs of all languages through the same faults, rejected events and slow handlers.
    Sdk(sdk::Args),
    /// The Rust SDK's driver, which `sdk` starts.
    #[command(hide = true)]
    SdkDriver,
    /// TLS on the ports for clients and operators, with certificates that are replaced under load.
    Tls(tls::Args),
    /// Access that is enforced at every door, and a token that is revoked.
    Access(access::Args),
    /// A cluster that burns down and comes back from its backup, while nodes are killed.
    Backup(backup::Args),
    /// Random cluster states are backed up and restored, and clients observe the same afterwards.
    BackupRoundTrip(backup::round_trip::Args),
    /// Backups to an S3 store whose responses stall, through proxies, and under unusual prefixes.
    BackupS3,
    /// The stories of `examples`: Thrift programs in three languages, and what Weft promises them.
    #[command(visible_alias = "examples")]
    Stories(stories::Args),
    /// Every page of the console in headless Chromium, and what a person does there.
    Console(console::Args),
    /// Metrics, dashboards, alerts, traces and `weft check`, before and after a node is killed.
    Observe(observe::Args),
    /// All three nodes restarted in turn under calls and events: no error.
    Drain(drain::Args),
    /// Three containers replaced in turn under calls and events: no error.
    Containers(containers::Args),
    /// Nodes join, are drained, removed and replaced under calls and events: no error.
    Grow(grow::Args),
    /// Three nodes of the previous version upgraded in turn, taken back, and upgraded again, under calls and events.
    Upgrade(upgrade::Args),
    /// Odd faults: old and damaged data folders, clients that take all descriptors.
    Faults(faults::Args),
    /// Disks that fill at once, one and then all: no node ends, nothing is lost, and all goes on when there is room.
    Full(full::Args),
    /// A topic that may hold little gets much: the disks stay small, and a group goes on, while nodes are killed.
    Retention(retention::Args),
    /// Events that are refused: tried again, given up, listed, and tried once more, while an owner is killed.
    Work(work::Args),
    /// The Helm chart on a real Kubernetes API: installed, killed, rolled, grown, shrunk, a volume lost.
    Kubernetes(kubernetes::Args),
    /// The Helm chart rendered without a cluster, with values that are right and wrong.
    Chart,
    /// The command line against a real node, and what signals do to its processes.
    CommandLine,
    /// Installs what the other checks need beside Weft.
    Tools {
        /// Installs only the tools of these checks.
        checks: Vec<String>,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    // What the SDK warns of, beside what the checks say.
    let levels = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "warn".into());
    tracing_subscriber::fmt().with_env_filter(levels).with_writer(std::io::stderr).init();
    match Args::parse().check {
        Check::Flights(args) => flights::run(args).await.print(),
        Check::Grpc(args) => grpc::run(args).await.print(),
        Check::Interop(args) => interop::run(args).await.print(),
        Check::Json(args) => json::run(args).await.print(),
        Check::Thrift(args) => thrift::run(args).await.print(),
        Check::Kafka(args) => kafka::run(args).await.print(),
        Check::Http(args) => http::run(args).await.print(),
        Check::Behaviour(args) => behaviour::run(args).await.print(),
        Check::Web(args) => web::run(args).await.print(),
        Check::Mesh(args) => mesh::run(args).await.print(),
        Check::Sdk(args) => sdk::run(args).await.print(),
        Check::SdkDriver => match sdk_driver::run().await {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{error:#}");
                ExitCode::FAILURE
            }
        },
        Check::Tls(args) => tls::run(args).await.print(),
        Check::Access(args) => access::run(args).await.print(),
        Check::Backup(args) => backup::run(args).await.print(),
        Check::BackupRoundTrip(args) => backup::round_trip::run(args).await.print(),
        Check::BackupS3 => backup::s3::run().await.print(),
        Check::Stories(args) => stories::run(args).print(),
        Check::Console(args) => console::run(args).await.print(),
        Check::Observe(args) => observe::run(args).await.print(),
        Check::Drain(args) => drain::run(args).await.print(),
        Check::Containers(args) => containers::run(args).await.print(),
        Check::Grow(args) => grow::run(args).await.print(),
        Check::Upgrade(args) => upgrade::run(args).await.print(),
        Check::Faults(args) => faults::run(args).await.print(),
        Check::Full(args) => full::run(args).await.print(),
        Check::Retention(args) => retention::run(args).await.print(),
        Check::Work(args) => work::run(args).await.print(),
        Check::Kubernetes(args) => kubernetes::run(args).await.print(),
        Check::Chart => kubernetes::chart::run().print(),
        Check::CommandLine => command_line::run().await.print(),
        Check::Tools { checks } => tools::run(&checks).print(),
    }
}
