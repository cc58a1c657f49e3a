//! `weft pre-stop`: the preStop hook of the Helm chart's pods.
//!
//! Every way of scaling down a StatefulSet (`helm upgrade`, `helm rollback`, `kubectl scale`, Argo CD) terminates its
//! last pods. Their replicas must move to other nodes first, and this hook is the only point at which there is time for
//! that. A pod that only restarts waits here while the cluster needs it, because a rolling update does not look at the other pods.

mod stateful_set;

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cli_client::safe_to_stop::wait_for_replicas;
use weft_cli_client::scaling::assignment_count;
use weft_sdk::{Client, Cluster};

use self::stateful_set::{PodFate, StatefulSetPod};

/// Interval between checks of the drain's progress and of the StatefulSet's size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long reading the StatefulSet is retried. After that, the pod is assumed to be restarting and is not drained.
///
/// `helm uninstall` deletes the pod's role and service account. The API server caches a token for 10 s, so until then the
/// uninstall looks like a missing permission.
const FATE_WAIT_MAX: Duration = Duration::from_secs(12);
/// Consecutive failed checks after which the pod stops without knowing whether that is safe.
const ATTEMPTS_MAX: u32 = 3;

pub async fn run(
    pod: &str,
    pause: Duration,
    wait: Duration,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let balanced = Instant::now() + pause;
    let set = StatefulSetPod::of(pod).await.map_err(|error| Failure::failed(error.to_string()))?;
    let deadline = Instant::now() + FATE_WAIT_MAX;
    let mut fate = set.fate().await;
    while fate.is_err() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        fate = set.fate().await;
    }

    if let Ok(PodFate::ScaledAway) = fate {
        let client = target.lazy_client(POLL_INTERVAL)?;
        let removed = drain_and_remove(&set, pod, &client).await;
        let text = if removed { "was drained and removed" } else { "remains in the cluster" };
        output
            .print_result(&serde_json::json!({"node": pod, "removed": removed}), format_args!("node {pod} {text}"))?;
    } else if !wait.is_zero() && !matches!(fate, Ok(PodFate::StopsWithAll)) {
        wait_until_safe(&set, pod, &target.lazy_client(POLL_INTERVAL)?.cluster(), Instant::now() + wait).await;
    }
    sleep_until(balanced).await;
    fate.map(drop).map_err(|why| {
        Failure::failed(format!("cannot determine whether the StatefulSet will recreate pod {pod}: {why}"))
    })
}

/// Waits while the cluster needs a restarting node until other replicas are back. A cluster that does not respond cannot be protected,
/// and must not delay the restart that may repair it.
async fn wait_until_safe(set: &StatefulSetPod, node: &str, cluster: &Cluster, deadline: Instant) {
    let mut failures = 0;
    while failures < ATTEMPTS_MAX && Instant::now() < deadline {
        match wait_for_replicas(cluster, node, deadline.min(Instant::now() + POLL_INTERVAL)).await {
            Ok(check) if !check.is_temporary => return,
            Ok(_) => failures = 0,
            Err(error) => {
                eprintln!("weft: cannot check whether node {node} is safe to stop: {error}");
                failures += 1;
                sleep(POLL_INTERVAL).await;
            }
        }
        if let Ok(PodFate::StopsWithAll) = set.fate().await {
            return;
        }
    }
}

/// Drains and removes a node. Returns false if the StatefulSet was scaled back up in the meantime.
///
/// Errors are retried indefinitely. The pod's grace period bounds the wait, and if it expires, the data is still on the
/// pod's volume.
async fn drain_and_remove(set: &StatefulSetPod, node: &str, client: &Client) -> bool {
    let cluster = client.cluster();
    loop {
        if let Ok(PodFate::Restarts | PodFate::StopsWithAll) = set.fate().await {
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
