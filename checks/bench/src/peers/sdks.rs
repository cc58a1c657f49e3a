//! Each SDK against NATS JetStream's client for the same language. Both clusters have three replicas and sync each write.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};

use super::nats::{self, Nats};
use crate::rounds::median;

/// The topic, and the stream, that the programs use.
pub(crate) const TOPIC: &str = "bench";
const MEASURES: [&str; 2] = ["publish_per_s", "consume_per_s"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The SDKs to measure.
    #[arg(long, value_delimiter = ',', default_value = "python,typescript,go,java")]
    language: Vec<String>,
    /// Number of 128-byte events to publish and consume in each round.
    #[arg(long, default_value_t = 300_000)]
    events: u32,
    /// Number of events for NATS, which is slower when it syncs each write.
    #[arg(long, default_value_t = 30_000)]
    nats_events: u32,
    /// Weft and NATS alternate for this many rounds. The median is printed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let (version, can_sync) = nats::find()?;
    ensure!(can_sync, "nats-server {version} cannot sync each write; install version 2.10 or later");
    for language in &args.language {
        let mut rounds = Vec::new();
        for _ in 0..args.rounds {
            rounds.push((on_weft(language, args.events).await?, on_nats(language, args.nats_events).await?));
        }
        for (index, measure) in MEASURES.into_iter().enumerate() {
            let figure = json!({
                "figure": format!("{language} {measure}"),
                "weft": median(rounds.iter().map(|(weft, _)| weft[index])).round(),
                "nats": median(rounds.iter().map(|(_, nats)| nats[index])).round(),
                "ratio": (median(rounds.iter().map(|(weft, nats)| weft[index] / nats[index])) * 100.0).round() / 100.0,
                "nats_version": version,
            });
            println!("{figure}");
        }
    }
    Ok(())
}

async fn on_weft(language: &str, events: u32) -> Result<[f64; 2]> {
    let cluster = Cluster::start_with(3, &[]).await?;
    let address = &cluster.addresses()[0];
    weft(&["--server", address, "topic", "create", TOPIC])?;
    measure(language, "weft", address, events)
}

async fn on_nats(language: &str, events: u32) -> Result<[f64; 2]> {
    let cluster = Nats::start(true)?;
    measure(language, "nats", cluster.stream(TOPIC).await?, events)
}

/// Runs a language's benchmark program, and returns its rates in the order of `MEASURES`.
pub(crate) fn measure(language: &str, system: &str, address: &str, events: u32) -> Result<[f64; 2]> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../sdk/{language}/ci.sh"));
    let mut command = Command::new(script);
    command.args(["bench", system, address, &events.to_string()]).stderr(Stdio::inherit());
    let output = command.output().with_context(|| format!("start sdk/{language}/ci.sh"))?;
    ensure!(output.status.success(), "the {language} benchmark of {system} failed with {}", output.status);
    let printed = String::from_utf8_lossy(&output.stdout);
    let rates: Value = serde_json::from_str(printed.lines().last().unwrap_or_default()).context("parse its result")?;
    let rate = |name: &str| rates[name].as_f64().with_context(|| format!("{rates} has no {name}"));
    Ok([rate(MEASURES[0])?, rate(MEASURES[1])?])
}
