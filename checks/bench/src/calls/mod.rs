//! Call benchmarks: an echo server is called directly, through one node, through two nodes, and through other proxies.

pub(crate) mod agents;
mod databases;
mod envoy;
mod grpc;
mod load;
mod proxies;
mod routes;
mod thrift;

use std::time::Duration;

use anyhow::Result;

use self::load::Load;
use self::routes::{DIRECT, HAPROXY, ONE_HOP, OTHER_NODE, Route, Routes, SESSION, TWO_ENVOYS, TWO_HOPS};
use crate::figure::Figure;
use crate::parts::{Parts, waits_for, with_timeout};
use crate::process::Cpu;
use crate::rounds::Rounds;
use crate::time::Time;
use crate::{http1, table, targets};

pub(crate) use self::grpc::SERVICE;
pub(crate) use self::load::{callers, callers_over};
pub(crate) use self::proxies::{Process, free_address, installed, start_echo, start_haproxy, start_proxy};
pub(crate) use self::routes::{start_behind, start_echo_behind};
pub(crate) use self::thrift::{Wire, connect as thrift_caller};

/// How long a route may take to finish its last calls after the measured time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The table's columns, as (heading, measure).
const COLUMNS: [(&str, &str); 4] = [
    ("per second", "calls_per_s"),
    ("p50 us", "p50_us"),
    ("p99 us", "p99_us"),
    ("proxy's CPU s per million", "proxy_cpu_s_per_million"),
];

/// The echo server's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Protocol {
    Grpc,
    Thrift,
    /// HTTP/1.1.
    Http,
}

impl Protocol {
    /// Returns the protocol's name on the command line.
    fn name(self) -> &'static str {
        match self {
            Protocol::Grpc => "grpc",
            Protocol::Thrift => "thrift",
            Protocol::Http => "http",
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Number of rounds. Each round measures every route, so that noise affects all alike. The median is printed.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Run only the loads whose name starts with this prefix.
    #[arg(long, default_value = "")]
    only: String,
    /// Measure only the routes whose name starts with this prefix.
    #[arg(long, default_value = "")]
    way: String,
}

const GRPC: [(&str, Load); 6] = [
    ("unary 100 B, 64 in flight", Load::Unary { connections: 4, in_flight: 64, bytes: 100 }),
    ("unary 1 KiB, 64 in flight", Load::Unary { connections: 4, in_flight: 64, bytes: 1 << 10 }),
    ("one call at a time", Load::Unary { connections: 1, in_flight: 1, bytes: 100 }),
    ("2,000 calls/s", Load::Rate(2_000)),
    ("64 streams", Load::Chat { streams: 64 }),
    ("unary 64 KiB, 16 in flight", Load::Unary { connections: 4, in_flight: 16, bytes: 64 << 10 }),
];

const THRIFT: [(&str, Load); 7] = [
    ("framed binary 100 B, 1 connection", framed(1, 100)),
    ("framed binary 100 B, 4 connections", framed(4, 100)),
    ("framed binary 100 B, 64 connections", framed(64, 100)),
    ("framed binary 1 KiB, 1 connection", framed(1, 1 << 10)),
    ("framed binary 1 KiB, 4 connections", framed(4, 1 << 10)),
    ("framed binary 1 KiB, 64 connections", framed(64, 1 << 10)),
    (
        "unframed compact 100 B, 64 connections",
        Load::Thrift { wire: Wire::UnframedCompact, connections: 64, bytes: 100 },
    ),
];

const HTTP: [(&str, Load); 4] = [
    ("proxy 100 B, 1 connection", Load::Http { connections: 1, bytes: 100 }),
    ("proxy 100 B, 64 connections", Load::Http { connections: 64, bytes: 100 }),
    ("proxy 1 KiB, 64 connections", Load::Http { connections: 64, bytes: 1 << 10 }),
    ("proxy 64 KiB, 16 connections", Load::Http { connections: 16, bytes: 64 << 10 }),
];

const fn framed(connections: usize, bytes: usize) -> Load {
    Load::Thrift { wire: Wire::FramedBinary, connections, bytes }
}

/// Runs the echo server. The benchmarks start it as a separate process.
pub(crate) async fn echo(protocol: Protocol) -> Result<()> {
    match protocol {
        Protocol::Grpc => grpc::serve().await,
        Protocol::Thrift => thrift::serve().await,
        Protocol::Http => http1::serve().await,
    }
}

/// Runs every load. Prints one JSON line per load and route, then a table.
pub(crate) async fn run(args: Args, protocol: Protocol) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    let time = args.time.each(3, 1);
    let is_thrift = protocol == Protocol::Thrift;
    if is_thrift {
        parts.run(thrift::HEADS, time, || async { thrift::heads(time / 10) }).await;
    }
    let outcome = measured(&mut parts, protocol, &args.way, args.rounds, time).await;
    let print = |figures: &[Figure]| {
        let heads = figures.iter().take_while(|figure| figure.name.starts_with(thrift::HEADS)).count();
        table::print(&figures[heads..], &COLUMNS);
        if heads > 0 {
            eprintln!();
            table::print(&figures[..heads], &[("ns", "ns")]);
        }
        targets::print(figures);
    };
    outcome.and(parts.end(print))
}

/// Returns whether `--only` selects any gRPC load.
pub(crate) fn is_wanted(parts: &Parts) -> bool {
    GRPC.iter().any(|(name, _)| parts.wants(name))
}

/// Runs each load as one part, with a figure for each route whose name starts with `route_prefix`.
pub(crate) async fn measured(
    parts: &mut Parts,
    protocol: Protocol,
    route_prefix: &str,
    rounds: u32,
    time: Duration,
) -> Result<()> {
    let mut routes = Routes::open(protocol).await?;
    routes.all.retain(|it| it.name.starts_with(route_prefix));
    let loads = match protocol {
        Protocol::Grpc => &GRPC[..],
        Protocol::Thrift => &THRIFT,
        Protocol::Http => &HTTP,
    };
    for (name, load) in loads {
        let all = time * rounds * routes.all.len() as u32;
        parts.run(name, all, || compare(name, *load, &routes.all, rounds, time)).await;
    }
    Ok(())
}

/// Measures every route under one load, in alternating rounds. A route that never responds gets no figure.
async fn compare(name: &str, load: Load, routes: &[Route], rounds: u32, time: Duration) -> Result<Vec<Figure>> {
    let mut measured: Vec<Rounds> = routes.iter().map(|route| Rounds::new(name, route.name)).collect();
    for _ in 0..rounds.max(1) {
        for (route, measured) in routes.iter().zip(&mut measured) {
            waits_for("responses from the echo server");
            measured.push(with_timeout(time + RESPONSE_TIMEOUT, Box::pin(measure(route, load, time))).await);
        }
    }
    let rounds_of = |name: &str| routes.iter().position(|route| route.name == name).map(|index| &measured[index]);
    let summary = |name: &str| {
        let weft = match name {
            ONE_HOP | OTHER_NODE | TWO_HOPS | SESSION => None,
            TWO_ENVOYS => rounds_of(TWO_HOPS),
            _ => rounds_of(ONE_HOP),
        };
        rounds_of(name)?.summary(weft)
    };
    let mut figures: Vec<Figure> = routes.iter().filter_map(|route| summary(route.name)).collect();
    if let Some(haproxy) = summary(HAPROXY) {
        let direct_us = summary(DIRECT).and_then(|direct| direct.get("p50_us"));
        for figure in figures.iter_mut().skip_while(|figure| figure.name != haproxy.name).skip(1) {
            compare_with_haproxy(figure, &haproxy, direct_us);
        }
    }
    Ok(figures)
}

fn compare_with_haproxy(figure: &mut Figure, haproxy: &Figure, direct_us: Option<f64>) {
    let cpu = |figure: &Figure| figure.get("proxy_cpu_s_per_million");
    let added_us = |figure: &Figure| Some(figure.get("p50_us")? - direct_us?);
    let pairs = [
        ("rate_to_haproxy", figure.get("calls_per_s").zip(haproxy.get("calls_per_s"))),
        ("cpu_to_haproxy", cpu(figure).zip(cpu(haproxy))),
        ("added_p50_to_haproxy", added_us(figure).zip(added_us(haproxy))),
    ];
    for (measure, pair) in pairs {
        if let Some((own, haproxy)) = pair.filter(|(_, haproxy)| *haproxy > 0.0) {
            figure.set(measure, own / haproxy);
        }
    }
}

async fn measure(route: &Route, load: Load, time: Duration) -> Result<Figure> {
    let before = Cpu::of(&route.processes)?;
    let started = std::time::Instant::now();
    let micros = load::run(load, &route.address, time).await?;
    let seconds = started.elapsed().as_secs_f64();
    let cpu = Cpu::of(&route.processes)?.since(&before).total();
    let mut figure = Figure::new(route.name);
    figure.set("calls_per_s", (micros.len() as f64 / seconds).round());
    figure.set("p50_us", micros.value_at_quantile(0.5) as f64);
    figure.set("p99_us", micros.value_at_quantile(0.99) as f64);
    if !route.processes.is_empty() {
        figure.set("proxy_cpu_s_per_million", cpu / (micros.len().max(1) as f64 / 1e6));
    }
    Ok(figure)
}
