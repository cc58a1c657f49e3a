//! An undetectable old copy forms a majority with a node that was down. The third node's replicas then contradict their
//! leaders, and must be fenced and rebuilt.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};

use super::eventually;
use super::files::copy_directory;

const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start_with(3, &[&SMALL_DATA_DIRS[..], &[("WEFT_RAFT__SHARDS", "2")]].concat()).await?;
    let nodes = cluster.addresses();
    let run = |node: usize, line: &str| weft(&[vec!["--server", &nodes[node]], line.split(' ').collect()].concat());
    run(0, "topic create orders --partitions 1")?;
    cluster.terminate(0, TIMEOUT).await?;
    cluster.terminate(2, TIMEOUT).await?;
    let directory = cluster.data_dir(2);
    let copy = directory.with_extension("copy");
    copy_directory(&directory, &copy)?;

    // The history that is lost is the longer one.
    cluster.start_node(2)?;
    eventually(async || run(1, "publish orders --data lost")).await?;
    for number in 0..12 {
        run(1, &format!("topic create lost-{number} --partitions 1"))?;
    }
    cluster.kill(1)?;
    cluster.kill(2)?;

    // With the current identity files, the copy looks as if it had been taken after the node's last start.
    for file in ["FORMAT", "FORMAT.copy"] {
        fs::copy(directory.join(file), copy.join(file))?;
    }
    fs::remove_dir_all(&directory)?;
    fs::rename(&copy, &directory)?;
    cluster.start_node(0)?;
    cluster.start_node(2)?;
    eventually(async || run(0, "publish orders --data kept")).await?;
    run(0, "topic create kept --partitions 1")?;

    cluster.start_node(1)?;
    eventually(async || {
        let log = cluster.log(1)?;
        ensure!(log.contains("contradicts"), "n2 has found no contradiction");
        ensure!(
            log.matches("replacing a failed replica").count() >= 2,
            "n2 has not rebuilt the registry and the shard"
        );
        Ok(())
    })
    .await?;
    cluster.wait_healthy(TIMEOUT).await?;

    // Without n3, nothing commits unless n2 replicates again.
    cluster.terminate(2, TIMEOUT).await?;
    eventually(async || run(1, "publish orders --data later")).await?;
    run(1, "topic create later --partitions 1")?;
    let topics = run(1, "topic list")?;
    ensure!(topics.contains("kept") && !topics.contains("lost"), "n2 lists other topics than the leader: {topics}");
    Ok(json!({}))
}
