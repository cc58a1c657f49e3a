//! The rows of the CLI. Each includes the start of its process.

use std::fmt::Write;

use anyhow::Result;
use serde_json::json;
use weft_e2e::cluster::weft;

use super::native::{GROUP, parked_topic};
use super::rows::{Cost, Rows, Site};
use crate::events::unique_name;

const TOPICS: usize = 20;

pub(super) async fn measure(rows: &mut Rows, site: &Site) {
    let count = site.input.count * 5;
    let publishing = async |is_on| {
        let mut lines = String::new();
        for (key, text) in (0..count).map(|number| site.input.record(number)) {
            if is_on { writeln!(lines, "{}", json!({ "key": key, "data": text })) } else { writeln!(lines, "{text}") }?;
        }
        let format = if is_on { "--json-lines" } else { "--lines" };
        with_file(site, count, &["publish", &site.new_topic().await?, format], &lines).await
    };
    rows.compare("publish JSON lines", "plain lines", publishing).await;

    let subscribing = async |is_on| {
        let topic = site.filled_topic(count, |_, _| {}).await?;
        let mode = if is_on { ["--group", GROUP] } else { ["--from", "earliest"] };
        cost(site, count, &[&["subscribe", &topic, "--count", &count.to_string()], &mode[..]].concat()).await
    };
    rows.compare("subscribe as a group", "observer", subscribing).await;

    let showing = async |is_on| {
        let topic = parked_topic(site, if is_on { count } else { count / 10 }).await?;
        cost(site, 1, &["group", "parked", "show", &topic, GROUP, "0/0"]).await
    };
    rows.compare("show a dead letter", "a tenth stored", showing).await;

    let applying = async |is_on: bool| {
        if !is_on {
            return site.cost_of_each(async |_| site.new_topic().await.map(drop)).await;
        }
        let file =
            String::from_iter((0..TOPICS).map(|_| format!("[[topics]]\nname = \"{}\"\n", unique_name("applied"))));
        with_file(site, TOPICS, &["apply", "--file"], &file).await
    };
    rows.compare("apply topics", "single creations", applying).await;
}

async fn cost(site: &Site, operations: usize, args: &[&str]) -> Result<Cost> {
    let server = &site.cluster.addresses()[0];
    site.cost(operations, async { weft(&[&["--server", server], args].concat()).map(drop) }).await
}

/// Adds a file with `text` as the last argument.
async fn with_file(site: &Site, operations: usize, args: &[&str], text: &str) -> Result<Cost> {
    let file = tempfile::Builder::new().suffix(".toml").tempfile()?;
    std::fs::write(&file, text)?;
    cost(site, operations, &[args, &[&*file.path().to_string_lossy()]].concat()).await
}
