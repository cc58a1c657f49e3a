//! A majority of the data directories is lost permanently, and `weft recover` restarts the cluster from the rest.
//! Nothing is lost if a surviving node had everything. Otherwise every loss is reported beforehand.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, StartAt};

use super::files::copy_directory;

const HEALTHY_MAX: Duration = Duration::from_secs(300);
const TOPIC: &str = "recovered";
const EVENTS: u32 = 500;

pub(super) async fn check() -> Result<Value> {
    let one = one_of_three().await.context("one of three data directories is left")?;
    let two = two_of_five().await.context("two of five data directories are left")?;
    damaged_journal().await.context("a single node has lost a block of its journal")?;
    Ok(json!({"one_of_three": one, "two_of_five": two}))
}

async fn one_of_three() -> Result<Value> {
    let mut cluster = Cluster::start(3).await?;
    let client = Client::connect(cluster.addresses()).await?;
    publish(&client, 0).await?;
    // Wait until all three nodes have all events.
    cluster.wait_healthy(HEALTHY_MAX).await?;
    let directory_of = |cluster: &Cluster, index| cluster.data_dir(index).display().to_string();
    let left = directory_of(&cluster, 0);
    let runs = weft(&["recover", "--dir", &left]).err().context("the data directory of a running node is accepted")?;
    ensure!(runs.to_string().contains("is in use by a running node"), "{runs:#}");
    (0..3).try_for_each(|index| cluster.kill(index))?;
    let old = cluster.data_dir(1).with_extension("old");
    copy_directory(&cluster.data_dir(1), &old)?;
    (1..3).try_for_each(|index| fs::remove_dir_all(cluster.data_dir(index)))?;

    let before = listed(&left)?;
    let output = weft(&["recover", "--dir", &left])?;
    for part in ["n1", "n2, n3", "may lose", "64 shards without quorum", "nothing was changed"] {
        ensure!(output.contains(part), "{part:?} is not printed: {output}");
    }
    ensure!(listed(&left)? == before, "a dry run changed the data directory");
    let began = Instant::now();
    let done = weft(&["recover", "--dir", &left, "--yes"])?;
    ensure!(done.contains("before-recovery"), "the location of the former state is not printed: {done}");
    cluster.start_node(0)?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("one node alone")?;
    let alone = began.elapsed();
    let client = Client::connect([&cluster.addresses()[0]]).await?;
    ensure!(read(&client).await? == EVENTS as usize, "the node that is left had all events");
    publish(&client, EVENTS).await?;

    // A node that recovery excluded must not rejoin with its old data.
    copy_directory(&old, &cluster.data_dir(1))?;
    cluster.start_node(1)?;
    let refused = Instant::now();
    while !cluster.log(1)?.contains("belongs to cluster") {
        ensure!(refused.elapsed() < HEALTHY_MAX, "an excluded node is not rejected");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.kill(1)?;
    fs::remove_dir_all(cluster.data_dir(1))?;
    (1..3).try_for_each(|index| cluster.start_node(index))?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("with two new nodes")?;
    cluster.kill(0)?;
    let client = Client::connect(cluster.addresses()[1..].to_vec()).await?;
    ensure!(read(&client).await? == 2 * EVENTS as usize, "the new nodes lack events of the first one");
    Ok(json!({"alone_s": alone.as_secs_f64()}))
}

async fn damaged_journal() -> Result<()> {
    const BLOCK_BYTES: usize = 4096;
    let mut cluster = Cluster::start_with(1, &[("WEFT_STORAGE__CHECKPOINT_INTERVAL", "10m")]).await?;
    let client = Client::connect(cluster.addresses()).await?;
    publish(&client, 0).await?;
    cluster.terminate(0, HEALTHY_MAX).await?;
    cluster.start_node(0)?;
    cluster.wait_healthy(HEALTHY_MAX).await?;
    client.topics().create("recent", 1).await?;
    for number in 0..20 {
        client.send("recent", weft_sdk::event("", format!("<event {number}>"))).await?.await?;
    }
    cluster.kill(0)?;

    for entry in fs::read_dir(cluster.data_dir(0).join("journal"))? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        if let Some(block) = bytes.chunks_mut(BLOCK_BYTES).find(|it| String::from_utf8_lossy(it).contains("<event 10>"))
        {
            block.fill(0);
            fs::write(path, bytes)?;
        }
    }
    let output = weft(&["recover", "--dir", &cluster.data_dir(0).display().to_string(), "--yes"])?;
    ensure!(output.contains("the registry lacks its damaged changes"), "the loss is not reported: {output}");
    cluster.start_node(0)?;
    cluster.wait_healthy(HEALTHY_MAX).await?;
    ensure!(read(&client).await? == EVENTS as usize, "checkpointed events are missing");
    Ok(())
}

async fn two_of_five() -> Result<Value> {
    let mut cluster = Cluster::start(5).await?;
    let client = Client::connect(cluster.addresses()).await?;
    publish(&client, 0).await?;
    cluster.wait_healthy(HEALTHY_MAX).await?;
    (0..5).try_for_each(|index| cluster.kill(index))?;
    (2..5).try_for_each(|index| fs::remove_dir_all(cluster.data_dir(index)))?;
    let directories = [0, 1].map(|index| cluster.data_dir(index).display().to_string());
    let files = [0, 1].map(|index| cluster.data_dir(index).with_extension("json").display().to_string());
    for (directory, file) in directories.iter().zip(&files) {
        weft(&["recover", "--dir", directory, "--survey", file])?;
    }
    let other = weft(&["recover", "--dir", &directories[0], "--with", &files[1]])
        .err()
        .context("recovery ran without the node's own survey")?;
    ensure!(other.to_string().contains("none of the surveys is from this data directory"), "{other:#}");
    let mut reports = Vec::new();
    for directory in &directories {
        let output =
            weft(&["--json", "recover", "--dir", directory, "--with", &files[0], "--with", &files[1], "--yes"])?;
        reports.push(serde_json::from_str::<Value>(output.lines().next().context("a report")?)?);
    }
    ensure!(reports[0]["new_cluster"] == reports[1]["new_cluster"], "the two make different clusters: {reports:?}");
    let report =
        reports.iter().find(|report| report["shards_lost"].is_array()).context("no node reports the lost shards")?;
    let lost = report["shards_lost"].as_array().map_or(0, Vec::len);
    let count = |field: &str| report[field].as_u64().unwrap_or(0) as usize;
    ensure!(count("shards_whole") + count("shards_alone") + lost == 64, "{report}");
    (0..5).try_for_each(|index| cluster.start_node(index))?;
    cluster.wait_healthy(HEALTHY_MAX).await.context("two nodes and three new ones")?;
    let client = Client::connect(cluster.addresses()).await?;
    let left = read(&client).await?;
    let partitions = report["partitions_lost"].as_array().map_or(0, Vec::len);
    ensure!(left < EVENTS as usize || partitions == 0, "{partitions} partitions are lost, and no event is");
    ensure!(left > 0, "nothing is left of {EVENTS} events");
    publish(&client, EVENTS).await?;
    ensure!(read(&client).await? == left + EVENTS as usize, "events published after the recovery are missing");
    Ok(json!({"shards_lost": lost, "shards_alone": count("shards_alone"), "events_left": left}))
}

/// Returns the names and sizes of a directory's entries.
fn listed(directory: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        found.push(format!("{} {}", entry.file_name().display(), entry.metadata()?.len()));
    }
    found.sort();
    Ok(found)
}

async fn publish(client: &Client, from: u32) -> Result<()> {
    if from == 0 {
        client.topics().create(TOPIC, 32).await.context("create the topic")?;
    }
    let producer = client.producer(TOPIC).open().await.context("open a producer")?;
    for number in from..from + EVENTS {
        producer.push(weft_sdk::event(number.to_string(), number.to_string())).await.context("publish")?;
    }
    let published = producer.close().await?;
    ensure!(published.events == u64::from(EVENTS), "{} of {EVENTS} events were accepted", published.events);
    Ok(())
}

/// Returns the number of events, and fails on a duplicate.
async fn read(client: &Client) -> Result<usize> {
    let mut reader = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut seen = std::collections::BTreeSet::new();
    let mut count = 0;
    while let Some(event) = reader.next().await? {
        seen.insert(event.event()?.data.to_vec());
        count += 1;
    }
    ensure!(seen.len() == count, "{} events are there twice", count - seen.len());
    Ok(count)
}
