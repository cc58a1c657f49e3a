//! End-to-end checks with real processes, sockets and disks. `cargo xtask e2e` runs them.
//!
//! Each subcommand is one check, in the module of the same name. A typical check starts a `weft_e2e::cluster::Cluster`
//! on loopback, drives it with the Rust SDK, the CLI or third-party clients, and injects faults such as `kill -9`.
//! `harness` holds the common flags and runs a check against a cluster, and `python` starts the Python and Node.js
//! programs.
//!
//! A check collects failures and measurements in a `report::Report`. It prints the report as one line of JSON, and
//! exits with status 1 if it failed. A failed check keeps its nodes' directories and logs.
//!
//! `--break NAME` injects a fault that must make the check fail, which proves that it can.
//! `xtask/src/stages/e2e_checks.rs` lists each fault with a part of the failure message that it must cause, so keep the
//! two in step.
//!
//! Checks run concurrently on a loaded machine. Take ports from `weft_e2e::ports`, and wait for conditions instead of
//! fixed times.

mod access;
mod agents;
mod backup;
mod behaviour;
mod command_line;
mod console;
mod console_faults;
mod containers;
mod deployment;
mod durable_calls;
mod examples;
mod faults;
mod flights;
mod full;
mod go;
mod grpc;
mod harness;
mod http;
mod interop;
mod json;
mod kafka;
mod kubernetes;
mod limits;
mod mesh;
mod namespaced;
mod observe;
mod peer_network;
mod python;
mod python_harness;
mod report;
mod rolling_restart;
mod sdk;
mod steady_load;
mod thrift;
mod tls;
mod tools;
mod transparency;
mod upgrade;
mod web;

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
    /// 336,776 events through three nodes, two of which are killed meanwhile.
    Flights(flights::Args),
    /// Python's gRPC client and server through three nodes, while an instance and a node are killed.
    Grpc(grpc::Args),
    /// Third-party suites: h2spec, gRPC's interoperability cases (also behind other proxies), and Connect's conformance
    /// suite.
    Interop(interop::Args),
    /// Weft's API and a gRPC service by JSON and gRPC-Web, over HTTP/1.1.
    Json(json::Args),
    /// Thrift clients and servers in Python, Node.js and Rust, with different protocols and transports, through three
    /// nodes while an instance is killed.
    Thrift(thrift::Args),
    /// Six Kafka clients and Kafka's own tools, with TLS, SASL and bad input, while nodes are killed and restarted.
    Kafka(kafka::Args),
    /// Events over HTTP by a CloudEvents SDK, by fetch, and by clients that break the rules of HTTP.
    Http(http::Args),
    /// The same table of event behaviours over gRPC, HTTP, SSE, WebSocket, Thrift and Kafka.
    Behaviour(behaviour::Args),
    /// HTTP servers as instances of services, reached over HTTP/1.1 and HTTP/2 through another node, while one is killed.
    Web(web::Args),
    /// Failing instances, a canary, rate limits, routing and key ownership, with gRPC, HTTP and Thrift servers.
    Mesh(mesh::Args),
    /// An unmodified application with Redis and PostgreSQL, secured by agents in network namespaces. Needs root.
    Agents(agents::Args),
    /// One table of TCP cases without agents and with them, the packet rules, and pgbench while nodes are down. Needs root.
    Transparency(transparency::Args),
    /// The production checklist's deployment, through restarts, rotation, growth, a zone outage and a switch. Needs root.
    Deployment(deployment::Args),
    /// Idempotency keys and queued calls: their rules, a backup, and a bank whose totals stay exact through faults.
    DurableCalls(durable_calls::Args),
    /// The SDKs of all languages through the same faults, rejected events and slow handlers.
    Sdk(sdk::Args),
    /// Clients of all SDKs and of Kafka keep exact totals on two nodes whose link stays broken. Needs root.
    BrokenLink,
    /// The Rust SDK's driver, which `sdk` starts.
    #[command(hide = true)]
    SdkDriver,
    /// TLS on the client and admin ports, with certificate rotation under load.
    Tls(tls::Args),
    /// Access control on every listener, including token revocation.
    Access(access::Args),
    /// Backup of a cluster and restore into a new one, while nodes are killed.
    Backup(backup::Args),
    /// Random cluster states are backed up and restored, and clients observe the same afterwards.
    BackupRoundTrip(backup::round_trip::Args),
    /// Backups to an S3 store whose responses stall, through proxies, and under unusual prefixes.
    BackupS3,
    /// Backups to MinIO through a minute's outage, without the permission to delete, and into a full bucket. Needs micromamba.
    BackupMinio,
    /// A standby follows its source's access rules, and stops if the source's disk is rolled back.
    Mirror,
    /// The programs in `examples`: Thrift programs in three languages, and the guarantees that they rely on.
    #[command(visible_alias = "examples")]
    Stories(examples::Args),
    /// Every page of the console and its user actions, in headless Chromium.
    Console(console::Args),
    /// The console over TLS with access control: repeated and stale actions, long lists, audit records, and lost nodes.
    ConsoleFaults,
    /// Metrics, dashboards, alerts, traces and `weft check`, before and after a node is killed.
    Observe(observe::Args),
    /// A rolling replacement of three containers under load, without client errors.
    Containers(containers::Args),
    /// A cluster is filled to one family of its limits. Then nodes join, are rebuilt and restart, and a backup is restored.
    Limits(limits::Args),
    /// A rolling upgrade of three nodes from the previous version, a rollback and a second upgrade, under load.
    Upgrade(upgrade::Args),
    /// Unusual faults, such as old or corrupt data directories and exhausted file descriptors.
    Faults(faults::Args),
    /// One disk and then all disks fill suddenly. No node exits, nothing is lost, and the cluster resumes once space is
    /// free.
    Full(full::Args),
    /// A real Kubernetes cluster: the Helm chart under load, injected agents, and declared objects.
    Kubernetes(kubernetes::Args),
    /// The Helm chart rendered without a cluster, with valid and invalid values.
    Chart,
    /// The CLI against a real node, and the signal handling of its processes.
    CommandLine,
    /// Installs the tools that the other checks need.
    Tools {
        /// Installs only the tools of these checks.
        checks: Vec<String>,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    // Show the SDK's warnings alongside the checks' output.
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
        Check::Agents(args) => agents::run(&args).print(),
        Check::Transparency(args) => transparency::run(&args).print(),
        Check::Deployment(args) => deployment::run(&args).print(),
        Check::DurableCalls(args) => durable_calls::run(args).await.print(),
        Check::Sdk(args) => sdk::run(args).await.print(),
        Check::BrokenLink => sdk::broken_link::run().await.print(),
        Check::SdkDriver => match weft_e2e::sdk_driver::run().await {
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
        Check::Mirror => backup::mirror::run().await.print(),
        Check::BackupS3 => backup::s3::run().await.print(),
        Check::BackupMinio => backup::minio::run().await.print(),
        Check::Stories(args) => examples::run(args).print(),
        Check::Console(args) => console::run(args).await.print(),
        Check::ConsoleFaults => console_faults::run().await.print(),
        Check::Observe(args) => observe::run(args).await.print(),
        Check::Containers(args) => containers::run(args).await.print(),
        Check::Limits(args) => limits::run(args).await.print(),
        Check::Upgrade(args) => upgrade::run(args).await.print(),
        Check::Faults(args) => faults::run(args).await.print(),
        Check::Full(args) => full::run(args).await.print(),
        Check::Kubernetes(args) => kubernetes::run(args).await.print(),
        Check::Chart => kubernetes::chart::run().print(),
        Check::CommandLine => command_line::run().await.print(),
        Check::Tools { checks } => tools::run(&checks).print(),
    }
}
