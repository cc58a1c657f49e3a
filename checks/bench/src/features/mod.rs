//! Times each feature through each interface that offers it.
//!
//! A row is the time of one operation, divided by that of a reference in the same round. The reference is a durable peer, the same
//! interface without the feature, or the same operation with a tenth of the stored data. SDKs run in their conformance drivers.

mod cli;
mod http;
mod input;
mod native;
mod peers;
mod rows;
mod sdk_events;
mod sdk_items;

use std::time::SystemTime;

use anyhow::{Context, Result};
use serde_json::json;
use weft_e2e::cluster::KAFKA_LISTENER;
use weft_e2e::driver::{Driver, Language};
use weft_sdk::Client;

use self::input::Input;
use self::rows::{Rows, Site};
use crate::events::settled_cluster;
use crate::peers::nats::{self, Nats};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The SDKs to measure.
    #[arg(long, value_delimiter = ',', default_value = "rust,python,typescript,go,java")]
    language: Vec<Language>,
    /// Measure only the rows whose names contain this text.
    #[arg(long, default_value = "")]
    only: String,
    /// The seed of the keys and payloads. Defaults to a new one.
    #[arg(long)]
    seed: Option<u64>,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let seed = args.seed.unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.as_secs());
    eprintln!("seed {seed}");
    let mut rows = Rows::new(&args.only);
    for (index, input) in Input::both(seed).into_iter().enumerate() {
        let cluster = settled_cluster(3, &[KAFKA_LISTENER]).await?;
        let client = Client::builder().servers(cluster.addresses()).connect().await?;
        let site = Site { cluster, client, nats: durable_nats()?, input };
        for language in &args.language {
            let driver =
                Driver::start(*language, None).await.with_context(|| format!("start the {language} driver"))?;
            let client = driver.connect("bench", json!({ "servers": site.cluster.addresses() })).await?;
            rows.interface = format!("{language}, {}", site.input);
            sdk_events::measure(&mut rows, &site, &client).await;
            sdk_items::measure(&mut rows, &site, &client).await;
        }
        rows.interface = format!("rust, {}", site.input);
        native::measure(&mut rows, &site).await;
        peers::measure_keys(&mut rows, &site).await?;
        // Its program has its own payload.
        if index == 0 && args.language.contains(&Language::Typescript) {
            rows.interface = "typescript, 128 B".to_owned();
            peers::measure_jobs(&mut rows, &site).await?;
        }
        rows.interface = format!("CLI, {}", site.input);
        cli::measure(&mut rows, &site).await;
        rows.interface = format!("HTTP, {}", site.input);
        http::measure(&mut rows, &site).await;
        peers::measure_calls(&mut rows, &site).await?;
        rows.interface = format!("Kafka, {}", site.input);
        native::measure_kafka(&mut rows, &site).await;
    }
    rows.end()
}

fn durable_nats() -> Result<Option<Nats>> {
    if nats::find().is_ok_and(|(_, can_sync)| can_sync) {
        return Nats::start(true).map(Some);
    }
    eprintln!("skipping the rows against NATS: install nats-server 2.10 or later");
    Ok(None)
}
