//! `weft pre-stop`: the preStop hook of the Helm chart's pods.
//!
//! Every way of scaling down a StatefulSet (`helm upgrade`, `helm rollback`, `kubectl scale`, Argo CD) terminates its
//! last pods. Their replicas must move to other nodes first, and this hook is the only point at which there is time for
//! that.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cli_client::scaling::assignment_count;
use weft_node::StatefulSetPod;
use weft_sdk::{Client, Cluster};

/// Interval between checks of the drain's progress and of the StatefulSet's size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Attempts to read the StatefulSet's size. If all fail, the pod is assumed to be restarting and is not drained.
const ATTEMPTS_MAX: u32 = 3;

pub async fn run(pod: &str, pause: Duration, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let balanced = Instant::now() + pause;
    let set = StatefulSetPod::of(pod).map_err(|error| Failure::failed(error.to_string()))?;
    let mut beyond = set.is_scaled_away().await;
    for _ in 1..ATTEMPTS_MAX {
        if beyond.is_err() {
            sleep(POLL_INTERVAL).await;
            beyond = set.is_scaled_away().await;
        }
    }
    if let Ok(true) = beyond {
        let client = target.lazy_client(POLL_INTERVAL)?;
        let removed = drain_and_remove(&set, pod, &client).await;
        let text = if removed { "was drained and removed" } else { "remains in the cluster" };
        output
            .print_result(&serde_json::json!({"node": pod, "removed": removed}), format_args!("node {pod} {text}"))?;
    }
    sleep_until(balanced).await;
    beyond.map(drop).map_err(|why| {
        Failure::failed(format!("cannot determine whether the StatefulSet will recreate pod {pod}: {why}"))
    })
}

/// Drains and removes a node. Returns false if the StatefulSet was scaled back up in the meantime.
///
/// Errors are retried indefinitely. The pod's grace period bounds the wait, and if it expires, the data is still on the
/// pod's volume.
async fn drain_and_remove(set: &StatefulSetPod, node: &str, client: &Client) -> bool {
    let cluster = client.cluster();
    loop {
        if let Ok(false) = set.is_scaled_away().await {
            let undone = cluster.undrain(node).await;
            if undone.is_ok() {
                return false;
            }
        }
        match step(set, node, &cluster).await {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) => eprintln!("weft: waiting: {error}"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Takes the next step toward removing the node. Returns true once it has left the cluster.
async fn step(set: &StatefulSetPod, node: &str, cluster: &Cluster) -> Result<bool, weft_sdk::Error> {
    let members = cluster.members().await?;
    // Drain all departing nodes together, so that replicas do not move from one of them to another.
    for member in members.iter().filter(|member| !member.draining && set.is_removed_with(&member.name)) {
        cluster.drain(&member.name).await?;
    }
    match members.iter().find(|member| member.name == node) {
        None => return Ok(true),
        Some(member) if member.draining && assignment_count(member) == 0 => cluster.remove(node).await?,
        Some(_) => {}
    }
    Ok(false)
}
