//! The owner of a partition is killed, and `weft why` tells a person what has happened: the death, the election, and the new owner
//! with its epoch, in this order.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};

/// How long the survivors may take to elect another owner and to tell of it.
const TOLD_MAX: Duration = Duration::from_secs(120);

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start(3).await?;
    let names = cluster.names();
    let nodes = cluster.addresses();
    for made in [
        &["topic", "create", "orders", "--partitions", "1"][..],
        &["group", "create", "orders", "billing"],
        &["publish", "orders", "--data", "tea"],
    ] {
        weft(&[&["--server", &nodes[0]], made].concat())?;
    }
    let owner = owner(&ask(&nodes[0], "orders/0")?).context("the partition has no owner")?.0;
    let killed = names.iter().position(|name| *name == owner).context("the owner is none of the nodes")?;
    let survivor = &nodes[(killed + 1) % nodes.len()];
    cluster.kill(killed)?;

    let began = Instant::now();
    let (told, next, epoch) = loop {
        let told = ask(survivor, "orders/0")?;
        // Another node that does not answer in time is only busy.
        if let Some((next, epoch)) = owner_but(&told, &owner)
            && place(&told, &next, "becomes the owner").is_some()
            && told["silent"] == json!([owner])
        {
            break (told, next, epoch);
        }
        ensure!(began.elapsed() < TOLD_MAX, "it is not told who owns the partition, and who is silent: {told}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let dead = place(&told, &next, &format!("declares {owner} dead"));
    let stands = place(&told, &next, "stands for election");
    let owns = place(&told, &next, "becomes the owner");
    ensure!(dead.is_some() && dead < stands && stands < owns, "{next} does not tell it in order: {told}");
    let at = owns.context("it was there")?;
    ensure!(told["decisions"][at]["epoch"] == epoch, "it owns it in epoch {epoch}, and tells of another: {told}");

    let text = weft(&["--server", survivor, "why", "orders/0", "--since", "10m"])?;
    ensure!(text.contains(&format!("is owned by {next} since epoch {epoch}")), "a person is not told: {text}");
    let began = Instant::now();
    let of_event = ["orders/0/0 is stored", "group billing has not handled it: the group has no consumers"];
    loop {
        let text = weft(&["--server", survivor, "why", "orders/0/0"])?;
        if of_event.iter().all(|said| text.contains(said)) {
            break;
        }
        // An owner that does not answer in time leaves it open.
        ensure!(began.elapsed() < TOLD_MAX, "it is not said what has become of an event: {text}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    weft(&["--server", survivor, "service", "register", "shop.Cart", "--address", "127.0.0.1:9"])?;
    let text = weft(&["--server", survivor, "why", "shop.Cart"])?;
    ensure!(text.contains("127.0.0.1:9 receives no calls"), "it is not said why nobody can call it: {text}");
    Ok(json!({"decisions": told["decisions"].as_array().map(Vec::len)}))
}

fn ask(node: &str, about: &str) -> Result<Value> {
    serde_json::from_str(&weft(&["--server", node, "--json", "why", about])?).context("weft why prints JSON")
}

/// Who owns the shard, and since which epoch, by the sentence that says so.
fn owner(told: &Value) -> Option<(String, u64)> {
    let mut sentences = told["now"].as_array()?.iter().filter_map(Value::as_str);
    let (name, epoch) =
        sentences.find_map(|sentence| sentence.split_once(" is owned by "))?.1.split_once(" since epoch ")?;
    Some((name.to_owned(), epoch.parse().ok()?))
}

fn owner_but(told: &Value, last: &str) -> Option<(String, u64)> {
    owner(told).filter(|(name, _)| name != last)
}

/// Where a node tells, for the last time, something that begins so.
fn place(told: &Value, node: &str, begins: &str) -> Option<usize> {
    let is_it = |it: &Value| it["node"] == node && it["text"].as_str().is_some_and(|text| text.starts_with(begins));
    told["decisions"].as_array()?.iter().rposition(is_it)
}
