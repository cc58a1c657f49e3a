//! `weft pre-stop`: what a pod of the Helm chart does before it ends.
//!
//! However a StatefulSet is made smaller (`helm upgrade`, `helm rollback`, `kubectl scale`, Argo CD), its last pods are told to
//! end. What they hold must be with others first, and only here is there the time for it.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_sdk::{Client, Cluster};

use super::failure::Failure;
use super::output::Output;
use super::scaling::held;
use super::server::Target;
use weft_node::StatefulSetPod;

/// Between two looks at what the node still holds, and whether it is to go at all.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often Kubernetes is asked whether the pod goes for good, before it is taken for one that comes back.
const TRIES: u32 = 3;

pub(super) async fn run(pod: &str, pause: Duration, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let balanced = Instant::now() + pause;
    let set = StatefulSetPod::of(pod).map_err(Failure::failed)?;
    let mut beyond = set.is_scaled_away().await;
    for _ in 1..TRIES {
        if beyond.is_err() {
            sleep(LOOK_EVERY).await;
            beyond = set.is_scaled_away().await;
        }
    }
    if let Ok(true) = beyond {
        let client = target.patient(LOOK_EVERY)?;
        let removed = leave(&set, pod, &client).await;
        let text = if removed { "was drained and removed" } else { "remains in the cluster" };
        output.say(&serde_json::json!({"node": pod, "removed": removed}), format_args!("node {pod} {text}"))?;
    }
    sleep_until(balanced).await;
    beyond.map(drop).map_err(|why| {
        Failure::failed(format!("cannot determine whether the StatefulSet will recreate pod {pod}: {why}"))
    })
}

/// Drains and removes a node; false if its StatefulSet has a place for it again. Whatever is in the way is waited for: the pod's
/// grace period ends it, and then its volume still has what it held.
async fn leave(set: &StatefulSetPod, node: &str, client: &Client) -> bool {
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
        sleep(LOOK_EVERY).await;
    }
}

/// Does what can be done now; true once the node is out of the cluster.
async fn step(set: &StatefulSetPod, node: &str, cluster: &Cluster) -> Result<bool, weft_sdk::Error> {
    let members = cluster.members().await?;
    // All that go at once, so that none of them gets what another gives away.
    for member in members.iter().filter(|member| !member.draining && set.is_removed_with(&member.name)) {
        cluster.drain(&member.name).await?;
    }
    match members.iter().find(|member| member.name == node) {
        None => return Ok(true),
        Some(member) if member.draining && held(member) == 0 => cluster.remove(node).await?,
        Some(_) => {}
    }
    Ok(false)
}
