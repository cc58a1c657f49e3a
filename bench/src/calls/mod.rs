//! The figures of calls: an echo called directly, through one node, through two, and through other proxies beside them.

mod envoy;
mod grpc;
mod load;
mod proxies;
mod thrift;
mod ways;

use std::time::Duration;

use anyhow::Result;

use self::load::Load;
use self::ways::{HAPROXY, Way, Ways};
use crate::aims;
use crate::figure::Figure;
use crate::http1;
use crate::parts::{Parts, in_time, waits_for};
use crate::process::Cpu;
use crate::table;
use crate::time::Time;

pub(crate) use self::grpc::SERVICE;
pub(crate) use self::load::{callers, callers_over};
pub(crate) use self::proxies::{Process, installed, start_echo};
pub(crate) use self::thrift::{Wire, call as thrift_call, read_head};
pub(crate) use self::ways::{ONE_HOP, TWO_ENVOYS, TWO_HOPS, start_behind};

/// How long a way may leave its last calls without an answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Headings and measures of the table.
const COLUMNS: [(&str, &str); 4] = [
    ("per second", "calls_per_s"),
    ("p50 us", "p50_us"),
    ("p99 us", "p99_us"),
    ("proxy's CPU s per million", "proxy_cpu_s_per_million"),
];

/// What the echo speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Protocol {
    Grpc,
    Thrift,
    /// HTTP/1.1.
    Http,
}

impl Protocol {
    /// As the command line has it.
    fn name(self) -> &'static str {
        match self {
            Protocol::Grpc => "grpc",
            Protocol::Thrift => "thrift",
            Protocol::Http => "http",
        }
    }
}

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Rounds; all ways run in each, so that what disturbs one disturbs the others. The median is printed.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Only the loads whose name begins so.
    #[arg(long, default_value = "")]
    only: String,
    /// Only the ways whose name begins so.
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

/// The echo, as a process of its own.
pub(crate) async fn echo(protocol: Protocol) -> Result<()> {
    match protocol {
        Protocol::Grpc => grpc::serve().await,
        Protocol::Thrift => thrift::serve().await,
        Protocol::Http => http1::serve().await,
    }
}

/// One measurement of one way.
struct Measured {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    cpu_s_per_million: f64,
}

/// Runs all loads and prints one JSON line for each way, then a table.
pub(crate) async fn run(args: Args, protocol: Protocol) -> Result<()> {
    let mut parts = Parts::new(&args.only);
    let (time, is_thrift) = (args.time.each(3, 1), protocol == Protocol::Thrift);
    if is_thrift {
        parts.run(thrift::HEADS, time, || async { thrift::heads(time / 10) }).await;
    }
    let outcome = measured(&mut parts, protocol, &args.way, args.rounds, time).await;
    let print = |figures: &[Figure]| {
        let heads = figures.iter().take_while(|figure| figure.name.starts_with(thrift::HEADS)).count();
        table::print(&figures[heads..], &COLUMNS);
        eprintln!();
        aims::print_aimed(figures);
    };
    outcome.and(parts.end(print))
}

/// Whether any load of gRPC is.
pub(crate) fn is_wanted(parts: &Parts) -> bool {
    GRPC.iter().any(|(name, _)| parts.wants(name))
}

/// Runs all loads, each as a part with a figure for each way whose name begins with `way`.
pub(crate) async fn measured(
    parts: &mut Parts,
    protocol: Protocol,
    way: &str,
    rounds: u32,
    time: Duration,
) -> Result<()> {
    let mut ways = Ways::open(protocol).await?;
    ways.all.retain(|it| it.name.starts_with(way));
    let loads = match protocol {
        Protocol::Grpc => &GRPC[..],
        Protocol::Thrift => &THRIFT,
        Protocol::Http => &HTTP,
    };
    for (name, load) in loads {
        let all = time * rounds * ways.all.len() as u32;
        parts.run(name, all, || compare(name, *load, &ways.all, rounds, time)).await;
    }
    Ok(())
}

/// All ways side by side under one load. One that does not answer has no figure.
async fn compare(name: &str, load: Load, ways: &[Way], rounds: u32, time: Duration) -> Result<Vec<Figure>> {
    let mut measured: Vec<Vec<Measured>> = ways.iter().map(|_| Vec::new()).collect();
    for _ in 0..rounds.max(1) {
        for (way, measured) in ways.iter().zip(&mut measured) {
            waits_for("answers of the echo");
            match in_time(time + ANSWER_MAX, Box::pin(measure(way, load, time))).await {
                Ok(round) => measured.push(round),
                Err(error) => eprintln!("a round of {name}, {} is left out: {error:#}", way.name),
            }
        }
    }
    let (mut figures, mut haproxy_cpu, mut direct_us, mut haproxy_us) = (Vec::new(), None, None, None);
    for (way, measured) in ways.iter().zip(&measured).filter(|(_, measured)| !measured.is_empty()) {
        let median = |of: fn(&Measured) -> f64| median(measured.iter().map(of).collect());
        let mut figure = Figure::new(format!("{name}, {}", way.name));
        figure.set("calls_per_s", median(|it| it.per_second).round());
        let p50_us = median(|it| it.p50_us);
        figure.set("p50_us", p50_us);
        figure.set("p99_us", median(|it| it.p99_us));
        if way.processes.is_empty() {
            direct_us = Some(p50_us);
        } else {
            let added_us = direct_us.map(|direct_us| p50_us - direct_us);
            if let Some((added_us, haproxy_us)) = added_us.zip(haproxy_us).filter(|(_, haproxy_us)| *haproxy_us > 0.0) {
                figure.set("added_p50_to_haproxy", added_us / haproxy_us);
            }
            haproxy_us = haproxy_us.or(added_us.filter(|_| way.name == HAPROXY));
            let cpu = median(|it| it.cpu_s_per_million);
            figure.set("proxy_cpu_s_per_million", cpu);
            // Of the ways behind it, among which are Weft's.
            if let Some(haproxy) = haproxy_cpu.filter(|haproxy| *haproxy > 0.0) {
                figure.set("cpu_to_haproxy", cpu / haproxy);
            }
            haproxy_cpu = haproxy_cpu.or((way.name == HAPROXY).then_some(cpu));
        }
        figures.push(figure);
    }
    Ok(figures)
}

async fn measure(way: &Way, load: Load, time: Duration) -> Result<Measured> {
    let before = Cpu::of(&way.processes)?;
    let started = std::time::Instant::now();
    let micros = load::run(load, &way.address, time).await?;
    let seconds = started.elapsed().as_secs_f64();
    let cpu = Cpu::of(&way.processes)?.since(&before).total();
    Ok(Measured {
        per_second: micros.len() as f64 / seconds,
        p50_us: micros.value_at_quantile(0.5) as f64,
        p99_us: micros.value_at_quantile(0.99) as f64,
        cpu_s_per_million: cpu / (micros.len().max(1) as f64 / 1e6),
    })
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
