//! P10: nodes join and are drained, removed and replaced under calls and events. No client may see an error.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};

use crate::python_harness;
use crate::report::Report;
use crate::steady_load::under_load;

/// How long a removed node may take to exit.
const ENDED_MAX: Duration = Duration::from_secs(180);

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// A node is killed and removed, not drained.
    Abrupt,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let start = || Cluster::start_with(3, &python_harness::LONG_STOP_TIMEOUT);
    python_harness::python_on(start, "grow", args.how, args.keep, async |python, directory, cluster, report| {
        let nodes = cluster.addresses();
        let changes = async |report: &mut Report| change(args.how.is_some(), cluster, report).await;
        under_load(python, directory, "127.0.0.1", &nodes, report, changes).await
    })
    .await
}

async fn change(abrupt: bool, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let mut took = serde_json::Map::new();
    let mut timed = |what: &str, began: Instant| {
        took.insert(what.to_owned(), json!((began.elapsed().as_secs_f64() * 10.0).round() / 10.0));
    };
    let began = Instant::now();
    cluster.grow(1).await.context("a fourth node joins")?;
    timed("join", began);
    // Send all commands to a node that is never removed.
    let stays = cluster.addresses().swap_remove(2);
    let cli = |args: &[&str]| -> Result<Value> {
        let output = weft(&[&["--server", &stays, "--json", "cluster"], args].concat())?;
        serde_json::from_str(output.lines().last().context("no output")?).context("JSON")
    };

    // The first node bootstrapped the cluster, leads shards, votes, and is the home of an instance.
    let began = Instant::now();
    if abrupt {
        cluster.kill(0)?;
    }
    let drained = if abrupt { Value::Null } else { cli(&["drain", "n1"])? };
    timed("drain", began);
    let member = cli(&["members"])?;
    let held = |name: &str, field: &str| {
        let members = member.as_array().into_iter().flatten();
        members.filter(|member| member["name"] == name).map(|member| member[field].as_u64().unwrap_or(0)).sum::<u64>()
    };
    ensure!(abrupt || drained["moved"].as_u64() > Some(0), "nothing moved: {drained}");
    ensure!(
        abrupt || held("n1", "replicas") + held("n1", "instances") == 0,
        "n1 is drained and holds something: {member}"
    );
    cli(&["remove", "n1"])?;
    if !abrupt {
        let code = cluster.wait_for_exit(0, ENDED_MAX).await.context("a node that is removed stops")?;
        ensure!(code == 0, "a node that was removed ended with code {code}");
    }
    cluster.wait_healthy(ENDED_MAX).await.context("after the removal")?;
    let twice = cli(&["remove", "n1"]).err().context("a node was removed twice")?;
    ensure!(twice.to_string().contains("there is no node"), "{twice:#}");

    // Replace n2 with n5. Start the replacement before n5 joins, so that each replica moves only once.
    let began = Instant::now();
    let replacing = tokio::task::spawn_blocking({
        let stays = stays.clone();
        move || weft(&["--server", &stays, "--json", "cluster", "replace", "n2", "n5"])
    });
    cluster.add(1)?;
    replacing.await?.context("n5 takes the place of n2")?;
    let code = cluster.wait_for_exit(1, ENDED_MAX).await.context("a node that was replaced stops")?;
    ensure!(code == 0, "a node that was replaced ended with code {code}");
    timed("replace", began);
    cluster.wait_healthy(ENDED_MAX).await.context("after the replacement")?;

    let shards = cli(&["shards"])?;
    let first = shards[0]["replicas"][0].as_str().context("a replica")?.to_owned();
    let mut transferred = 0;
    for shard in shards.as_array().into_iter().flatten().take(8) {
        let number = shard["shard"].to_string();
        if shard["replicas"].as_array().is_some_and(|held| held.iter().any(|name| *name == first.as_str())) {
            // A transfer may time out if the successor is busy with its new replicas. The old leader then stays.
            transferred += usize::from(cli(&["transfer", &number, &first]).is_ok());
        }
    }
    ensure!(transferred > 0, "no shard was transferred to {first}");
    let began = Instant::now();
    let done = cli(&["rebalance", "--watch"])?;
    ensure!(done["event"] == "done", "the last line of --watch is {done}");
    timed("rebalance", began);
    cluster.wait_healthy(ENDED_MAX).await.context("after the rebalancing")?;
    report.figure("took_s", took);
    Ok(())
}
