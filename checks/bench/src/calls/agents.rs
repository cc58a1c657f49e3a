//! Compares two ways to secure plaintext calls: two agents with TLS and roles, through a node if the protocol is declared, and two Envoys with mutual TLS.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;
use tempfile::TempDir;
use weft_common::instance_metadata::{AGENT_DOMAIN, GRANTS_KEY};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, binary, weft};
use weft_sdk::{Client, InstanceBuilder, Token};

use super::load::Load;
use super::proxies::{Process, Proxy, free_address, start_echo};
use super::routes::{Route, TWO_ENVOYS, wait_until_ready};
use super::{Protocol, SERVICE, envoy, measure};
use crate::figure::Figure;
use crate::parts::Parts;
use crate::rounds::Rounds;
use crate::targets;
use crate::time::Time;

const GRPC: [(&str, Load); 2] = [
    ("100 B, 64 in flight", Load::Unary { connections: 4, in_flight: 64, bytes: 100 }),
    ("one call at a time", Load::Unary { connections: 1, in_flight: 1, bytes: 100 }),
];
const HTTP: [(&str, Load); 2] = [
    ("1 KiB, 64 connections", Load::Http { connections: 64, bytes: 1 << 10 }),
    ("one call at a time", Load::Http { connections: 1, bytes: 100 }),
];

const LARGE_TABLE: &str = "secured, 2,000 instances, idle agent";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Number of rounds. Each round measures both systems, so that noise affects them alike. The median is printed.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Run only the loads whose name starts with this prefix.
    #[arg(long, default_value = "")]
    only: String,
}

/// Runs every load. Prints one JSON line per load and system, then a table.
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    let time = args.time.each(2, 1);
    for (prefix, protocol, service, loads) in [
        ("secured gRPC", Protocol::Grpc, SERVICE, GRPC),
        ("secured HTTP/1.1", Protocol::Http, "http:echo", HTTP),
        ("secured undeclared HTTP/1.1", Protocol::Http, "tcp:echo", HTTP),
    ] {
        if !parts.wants(prefix) {
            continue;
        }
        let directory = TempDir::with_prefix("weft-bench-agents-").context("create a directory for certificates")?;
        let (_echo, echo) = start_echo(protocol)?;
        let (cluster, agents) = start_weft(&directory.path().join("weft"), &echo, service).await?;
        let mut own = ready_route("Weft", &agents, protocol).await?;
        let idle = format!("{prefix}, idle agent");
        parts.run(&idle, Duration::ZERO, || async { private_memory(&idle, &own.processes) }).await;
        own.processes.extend(cluster.pids());

        let mut routes = vec![own];
        let envoys = envoy::start_two(directory.path(), &echo, protocol);
        match &envoys {
            Ok(envoys) => routes.push(ready_route(TWO_ENVOYS, envoys, protocol).await?),
            Err(error) => eprintln!("skipping {TWO_ENVOYS}: {error:#}"),
        }
        for (name, load) in loads {
            let name = format!("{prefix}, {name}");
            parts.run(&name, time * args.rounds * 2, || compare(&name, load, &routes, args.rounds, time)).await;
        }
    }
    parts.run(LARGE_TABLE, Duration::from_secs(120), memory_with_large_table).await;
    super::databases::run(&mut parts, args.rounds, time).await?;
    parts.end(targets::print_measures)
}

/// Starts a node with TLS and access control, the echo server's agent, and the client's.
pub(super) async fn start_weft(directory: &Path, echo: &str, service: &str) -> Result<(Cluster, Proxy)> {
    let directory = directory.to_str().context("the directory name is not UTF-8")?;
    let [admin_token, token, ca, cert, key] =
        ["admin.token", "bench.token", "ca.pem", "node.pem", "node.key"].map(|it| format!("{directory}/{it}"));
    weft(&["ca", "init", "--dir", directory, "--for-clients"])?;
    weft(&["ca", "issue", "node", "--dir", directory, "--ip", "127.0.0.1"])?;
    fs::write(&admin_token, weft(&["token", "generate"])?)?;
    let settings = [
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", &admin_token),
        ("WEFT_API__TLS__CERT", &cert),
        ("WEFT_API__TLS__KEY", &key),
        // The harness checks node health in plaintext.
        ("WEFT_API__TLS__PLAIN", "true"),
    ];
    let cluster = Cluster::start_with(1, &[&SMALL_DATA_DIRS[..], &settings[..]].concat()).await?;

    let server = format!("https://{}", cluster.addresses()[0]);
    let connection = ["--server", &server, "--tls-ca", &ca, "--token-file"];
    let admin = |command: &[&str]| weft(&[&connection[..], &[admin_token.as_str()], command].concat());
    admin(&["service", "configure", service, "--create", "--alias", "echo:80"])?;
    admin(&["role", "set", "bench", "--allow", "call", "--allow", "serve", "--service", &format!("{service}*")])?;
    fs::write(&token, admin(&["token", "create", "bench", "--role", "bench"])?)?;

    let agent = |flags: &[&str]| {
        let mut command = Command::new(binary()?);
        Process::start(command.args(connection).arg(&token).arg("agent").args(flags).env("WEFT_LOG__FILTER", "warn"))
    };
    let address = free_address()?;
    let processes = vec![
        agent(&["--listen", "127.0.0.1:0", "--serve", &format!("{service}={echo}")])?,
        agent(&["--upstream", &format!("{address}=echo:80")])?,
    ];
    Ok((cluster, Proxy { address, processes }))
}

/// Measures agents that may call 100 services of 20 instances each. The instances are down, which does not change their entries.
async fn memory_with_large_table() -> Result<Vec<Figure>> {
    let directory = TempDir::with_prefix("weft-bench-agents-").context("create a directory for certificates")?;
    let files = directory.path().join("weft");
    let (_echo, echo) = start_echo(Protocol::Http)?;
    let (cluster, agents) = start_weft(&files, &echo, "tcp:echo").await?;
    let route = ready_route("Weft", &agents, Protocol::Http).await?;

    let token = Token::follow(files.join("admin.token"))?;
    let client = Client::builder().servers(cluster.addresses()).token(token).connect().await?;
    let ca = fs::read_to_string(files.join("ca.pem"))?;
    let closed_port = free_address()?.rsplit(':').next().unwrap_or_default().to_owned();
    for service in 0..100 {
        let instances = Vec::from_iter((1..=20).map(|host| {
            let instance = client
                .services()
                .instance(&format!("tcp:echo-{service}"), &format!("127.1.{service}.{host}:{closed_port}"));
            let instance =
                instance.metadata(GRANTS_KEY, "true").metadata("weft.addresses", format!("10.1.{service}.{host}:80"));
            instance.tls(&ca, format!("echo{AGENT_DOMAIN}")).ttl(Duration::ZERO)
        }));
        try_join_all(instances.iter().map(InstanceBuilder::register_once)).await?;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    private_memory(LARGE_TABLE, &route.processes)
}

async fn ready_route(name: &'static str, proxy: &Proxy, protocol: Protocol) -> Result<Route> {
    wait_until_ready(&proxy.address, protocol).await.context(name)?;
    Ok(Route {
        name,
        address: proxy.address.clone(),
        processes: proxy.processes.iter().flat_map(Process::tree).collect(),
    })
}

/// Returns the largest anonymous memory among `pids`: heap, stacks and relocated data, which no other process shares.
pub(super) fn private_memory(name: &str, pids: &[u32]) -> Result<Vec<Figure>> {
    let mut kib_max = 0.0;
    for pid in pids {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
        kib_max = kib.context("no RssAnon")?.trim().parse::<f64>()?.max(kib_max);
    }
    let mut figure = Figure::new(name);
    figure.set("private_mib", kib_max / 1_024.0);
    Ok(vec![figure])
}

/// Measures the routes in alternating rounds. The first is Weft's.
async fn compare(name: &str, load: Load, routes: &[Route], rounds: u32, time: Duration) -> Result<Vec<Figure>> {
    let mut measured: Vec<Rounds> = routes.iter().map(|route| Rounds::new(name, route.name)).collect();
    for _ in 0..rounds.max(1) {
        for (route, measured) in routes.iter().zip(&mut measured) {
            measured.push(Ok(Box::pin(measure(route, load, time)).await.context(route.name)?));
        }
    }
    let summaries = measured.iter().enumerate().map(|(index, it)| it.summary(measured.first().filter(|_| index > 0)));
    Ok(summaries.flatten().collect())
}
