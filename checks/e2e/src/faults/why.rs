//! A partition's leader is killed. `weft why` must report the death, the election, and the new leader with its epoch,
//! in this order.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};

/// How long the survivors may take to elect a leader and report it.
const REPORTED_MAX: Duration = Duration::from_secs(120);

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
    let owner = owner(&query_why(&nodes[0], "orders/0")?).context("the partition has no owner")?.0;
    let killed = names.iter().position(|name| *name == owner).context("the owner is none of the nodes")?;
    let survivor = &nodes[(killed + 1) % nodes.len()];
    cluster.kill(killed)?;

    let began = Instant::now();
    let (why, next, epoch) = loop {
        let why = query_why(survivor, "orders/0")?;
        // A live node that misses the query's timeout is only busy, so try again.
        if let Some((next, epoch)) = owner_but(&why, &owner)
            && decision_index(&why, &next, "becomes the owner").is_some()
            && why["silent"] == json!([owner])
        {
            break (why, next, epoch);
        }
        ensure!(began.elapsed() < REPORTED_MAX, "the new leader or the silent node is not reported: {why}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let dead = decision_index(&why, &next, &format!("declares {owner} dead"));
    let stands = decision_index(&why, &next, "stands for election");
    let owns = decision_index(&why, &next, "becomes the owner");
    ensure!(dead.is_some() && dead < stands && stands < owns, "{next} does not report the steps in order: {why}");
    let at = owns.context("it was there")?;
    ensure!(why["decisions"][at]["epoch"] == epoch, "it leads in epoch {epoch}, but its decision has another: {why}");

    let text = weft(&["--server", survivor, "why", "orders/0", "--since", "10m"])?;
    ensure!(
        text.contains(&format!("is owned by {next} since epoch {epoch}")),
        "the text output lacks the leader: {text}"
    );
    let began = Instant::now();
    let of_event = ["orders/0/0 is stored", "group billing has not handled it: the group has no consumers"];
    loop {
        let text = weft(&["--server", survivor, "why", "orders/0/0"])?;
        if of_event.iter().all(|sentence| text.contains(sentence)) {
            break;
        }
        // If the leader misses the query's timeout, the event's state is unknown, so try again.
        ensure!(began.elapsed() < REPORTED_MAX, "the event's state is not reported: {text}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    weft(&["--server", survivor, "service", "register", "shop.Cart", "--address", "127.0.0.1:9"])?;
    let text = weft(&["--server", survivor, "why", "shop.Cart"])?;
    ensure!(
        text.contains("127.0.0.1:9 receives no calls"),
        "the reason why it receives no calls is not reported: {text}"
    );
    Ok(json!({"decisions": why["decisions"].as_array().map(Vec::len)}))
}

fn query_why(node: &str, about: &str) -> Result<Value> {
    serde_json::from_str(&weft(&["--server", node, "--json", "why", about])?).context("weft why prints JSON")
}

/// Parses the shard's leader and its epoch from the output's summary.
fn owner(why: &Value) -> Option<(String, u64)> {
    let mut sentences = why["now"].as_array()?.iter().filter_map(Value::as_str);
    let (name, epoch) =
        sentences.find_map(|sentence| sentence.split_once(" is owned by "))?.1.split_once(" since epoch ")?;
    Some((name.to_owned(), epoch.parse().ok()?))
}

fn owner_but(why: &Value, last: &str) -> Option<(String, u64)> {
    owner(why).filter(|(name, _)| name != last)
}

/// Returns the index of a node's last decision whose text starts with `begins`.
fn decision_index(why: &Value, node: &str, begins: &str) -> Option<usize> {
    let is_it = |it: &Value| it["node"] == node && it["text"].as_str().is_some_and(|text| text.starts_with(begins));
    why["decisions"].as_array()?.iter().rposition(is_it)
}
