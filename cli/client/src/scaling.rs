//! `weft cluster drain`, `remove`, `replace`, `configure`, `rebalance` and `upgrade`.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use tokio::time::Instant;
use weft_cli_base::args::Upgrade;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cluster_registry::operate::{describe_moves, replication_shortfall};
use weft_sdk::{Cluster, Member, PlacementSettings, Shard};

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Rebalancing is considered complete after this long without a move. The cluster plans moves twice a second.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// A drain that makes no progress for this long prints the cluster's problems.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// `weft cluster drain`.
pub(super) async fn drain(
    cluster: &Cluster,
    node: &str,
    (undo, detach): (bool, bool),
    timeout: Option<Duration>,
    output: &mut Output,
) -> Result<(), Failure> {
    if undo {
        cluster.undrain(node).await?;
        let text = format_args!("cancelled the drain of node {node}; it will be assigned replicas again");
        return output.print_result(&json!({"node": node, "draining": false}), text);
    }
    let warnings = cluster.drain(node).await?;
    if !output.json {
        warnings.iter().for_each(|warning| eprintln!("weft: {warning}"));
    }
    if detach {
        let text = format_args!("draining node {node}; follow the progress with `weft cluster members`");
        return output
            .print_result(&json!({"node": node, "draining": true, "drained": false, "warnings": warnings}), text);
    }
    let moved = wait_until_drained(cluster, node, timeout, output.json).await?;
    let object = json!({"node": node, "draining": true, "drained": true, "moved": moved, "warnings": warnings});
    output.print_result(
        &object,
        format_args!("drained node {node}: moved {} to other nodes", plural(moved, "assignment")),
    )
}

/// `weft cluster remove`.
pub(super) async fn remove(
    cluster: &Cluster,
    node: &str,
    timeout: Option<Duration>,
    output: &mut Output,
) -> Result<(), Failure> {
    let is_alive = member(cluster, node).await?.is_some_and(|member| is_up(&member));
    let mut moved = 0;
    if is_alive {
        let warnings = cluster.drain(node).await?;
        if !output.json {
            warnings.iter().for_each(|warning| eprintln!("weft: {warning}"));
        }
        moved = wait_until_drained(cluster, node, timeout, output.json).await?;
    }
    cluster.remove(node).await?;
    let stops = if is_alive { ", which is shutting down" } else { "" };
    let text = format_args!("removed node {node}{stops}; its data directory can no longer be used");
    output.print_result(&json!({"node": node, "removed": true, "moved": moved}), text)
}

/// `weft cluster replace`.
pub(super) async fn replace(
    cluster: &Cluster,
    (old, new): (&str, &str),
    timeout: Option<Duration>,
    output: &mut Output,
) -> Result<(), Failure> {
    cluster.replace(old, new).await?;
    let moved = wait_until_drained(cluster, old, timeout, output.json).await?;
    cluster.remove(old).await?;
    let text = format_args!("replaced node {old} with {new}; the data directory of {old} can no longer be used");
    output.print_result(&json!({"node": old, "successor": new, "removed": true, "moved": moved}), text)
}

/// `weft cluster configure`.
pub(super) async fn configure(
    cluster: &Cluster,
    change: PlacementSettings,
    output: &mut Output,
) -> Result<(), Failure> {
    let settings = if change == PlacementSettings::default() {
        cluster
            .status()
            .await?
            .placement
            .ok_or_else(|| Failure::failed("the node's version has no placement settings; upgrade it"))?
    } else {
        cluster.configure_placement(change).await?
    };
    let nodes = cluster.members().await?.iter().filter(|member| !member.edge && !member.draining).count();
    let warnings = Vec::from_iter(replication_shortfall(settings.replication(), nodes));
    if !output.json {
        warnings.iter().for_each(|warning| eprintln!("weft: {warning}"));
    }
    let rate = match settings.move_bytes_per_second() {
        0 => "no limit".to_owned(),
        rate => format!("{}/s", bytesize::ByteSize(rate)),
    };
    let object = json!({
        "replication": settings.replication, "move_bytes_per_second": settings.move_bytes_per_second,
        "moves_per_node_max": settings.moves_per_node_max, "warnings": warnings,
    });
    let lines = [
        format!("replication      {}", settings.replication()),
        format!("move rate        {rate}"),
        format!("moves per node   {}", settings.moves_per_node_max()),
    ];
    output.print_result_lines(&object, &lines)
}

/// `weft cluster rebalance`.
pub(super) async fn rebalance(cluster: &Cluster, watch: bool, output: &mut Output) -> Result<(), Failure> {
    let leaders = cluster.rebalance().await?;
    if !watch {
        let text = format!("transferring the leadership of {}", plural(leaders, "shard"));
        return output.print_result(&json!({"leaders_moved": leaders}), text);
    }
    let mut previous: BTreeMap<u32, Shard> = BTreeMap::new();
    let mut last_move = Instant::now();
    let bar = progress_bar(output.json);
    let mut total = 0;
    while last_move.elapsed() < SETTLE_TIME {
        let members = cluster.members().await?;
        let up = |name: &str| members.iter().any(|member| member.name == name && is_up(member));
        let moves =
            |shard: &&Shard| !shard.moving.is_empty() || (shard.owner != shard.preferred && up(&shard.preferred));
        let shards = cluster.shards().await?;
        let progress = cluster.status().await?.moves;
        let left = shards.iter().filter(moves).count() as u64 + u64::from(progress.unwrap_or_default().waiting);
        if left > 0 {
            last_move = Instant::now();
        }
        total = total.max(left);
        bar.set_length(total);
        bar.set_position(total - left);
        bar.set_message(match progress {
            Some(progress) => describe_moves(&progress),
            None => format!("{} still moving or changing leader", plural(left, "shard")),
        });
        bar.suspend(|| {
            for shard in shards {
                if let Some(before) = previous.get(&shard.shard) {
                    print_shard_changes(before, &shard, output)?;
                } else if !shard.moving.is_empty() {
                    print_shard_changes(&Shard { moving: Vec::new(), ..shard.clone() }, &shard, output)?;
                }
                previous.insert(shard.shard, shard);
            }
            output.flush()
        })?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bar.finish_and_clear();
    output.print_result(&json!({"event": "done"}), "rebalancing is complete")
}

/// Prints the changes to a shard's replicas and leader between two polls.
fn print_shard_changes(before: &Shard, now: &Shard, output: &mut Output) -> Result<(), Failure> {
    let shard = now.shard;
    if now.moving != before.moving && !now.moving.is_empty() {
        let (go, come): (Vec<_>, Vec<_>) = now.moving.iter().cloned().partition(|node| now.replicas.contains(node));
        let text = match (come.is_empty(), go.is_empty()) {
            (false, false) => format!("adding a replica on {}, removing it from {}", come.join(", "), go.join(", ")),
            (false, true) => format!("adding a replica on {}", come.join(", ")),
            _ => format!("removing a replica from {}", go.join(", ")),
        };
        let object = json!({"event": "moving", "shard": shard, "come": come, "go": go});
        output.print_result(&object, format_args!("shard {shard}: {text}"))?;
    } else if now.replicas != before.replicas {
        let object = json!({"event": "moved", "shard": shard, "replicas": now.replicas});
        output.print_result(&object, format_args!("shard {shard}: replicas are now on {}", now.replicas.join(", ")))?;
    }
    if now.owner != before.owner && !now.owner.is_empty() {
        let object = json!({"event": "leader", "shard": shard, "owner": now.owner, "before": before.owner});
        output
            .print_result(&object, format_args!("shard {shard}: leader is now {} (was {})", now.owner, before.owner))?;
    }
    Ok(())
}

/// `weft cluster upgrade status` and `finalize`.
pub(super) async fn upgrade(command: Upgrade, cluster: &Cluster, output: &mut Output) -> Result<(), Failure> {
    let mut members = cluster.members().await?;
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let level = cluster.status().await?.feature_level;
    if let Upgrade::Finalize = command {
        let now = cluster.finalize_upgrade().await?;
        let text = match now == level {
            true => format!("the cluster runs at feature level {now}, the highest that its nodes support"),
            false => format!("the cluster now runs at feature level {now}; older versions can no longer join"),
        };
        return output.print_result(&json!({"feature_level": now, "before": level}), text);
    }
    let next = members.iter().map(|member| member.feature_level_max).min().unwrap_or(level).max(level);
    if output.json {
        let nodes = members.iter().map(|member| {
            json!({"name": member.name, "version": member.version, "feature_level_max": member.feature_level_max})
        });
        let object = json!({"feature_level": level, "next": next, "nodes": Value::from_iter(nodes)});
        return output.line(object);
    }
    let rows =
        members.iter().map(|it| vec![it.name.clone(), it.version.clone(), it.feature_level_max.to_string()]).collect();
    output.table(&["node", "version", "max feature level"], rows)?;
    output.line("")?;
    let newest = members.iter().map(|member| member.feature_level_max).max().unwrap_or(level);
    output.line(match (next > level, newest > next) {
        (true, _) => format!(
            "the cluster runs at feature level {level}; `weft cluster upgrade finalize` raises it to \
             {next}, after which you cannot downgrade"
        ),
        (false, true) => format!("the cluster runs at feature level {level} until all nodes are upgraded"),
        (false, false) => format!("the cluster runs at feature level {level}, the highest that its nodes support"),
    })
}

fn is_up(member: &Member) -> bool {
    matches!(member.state().as_str_name(), "MEMBER_STATE_ALIVE" | "MEMBER_STATE_SUSPECT")
}

async fn member(cluster: &Cluster, name: &str) -> Result<Option<Member>, Failure> {
    Ok(cluster.members().await?.into_iter().find(|member| member.name == name))
}

/// Counts a member's assignments: shard replicas, service instances and its registry vote.
pub fn assignment_count(member: &Member) -> u64 {
    u64::from(member.replicas) + u64::from(member.instances) + u64::from(member.voter)
}

/// Waits until a node has no assignments, showing a progress bar. Returns the highest number of assignments seen.
///
/// # Errors
/// Fails with `DEADLINE` after `timeout`. The drain continues in the cluster.
async fn wait_until_drained(
    cluster: &Cluster,
    node: &str,
    timeout: Option<Duration>,
    json: bool,
) -> Result<u64, Failure> {
    let bar = progress_bar(json);
    let started = Instant::now();
    let mut moved_last = Instant::now();
    let mut reported = String::new();
    let mut total = 0;
    let mut last = u64::MAX;
    loop {
        // Another client removed the node, so all of its assignments have moved.
        let Some(member) = member(cluster, node).await? else { return Ok(total) };
        if !member.draining && member.successor.is_empty() {
            return Err(Failure::failed(format!("the drain of node {node} was cancelled by another client")));
        }
        let left = assignment_count(&member);
        total = total.max(left);
        if member.draining && left == 0 {
            bar.finish_and_clear();
            return Ok(total);
        }
        bar.set_length(total);
        bar.set_position(total - left);
        let progress = cluster.status().await.ok().and_then(|status| status.moves);
        bar.set_message(match member.draining {
            true => format!(
                "{} and {} left on {node}{}",
                plural(member.replicas, "replica"),
                plural(member.instances, "instance"),
                progress.map(|progress| format!("; {}", describe_moves(&progress))).unwrap_or_default()
            ),
            false => format!("{node} is waiting for {} to join the cluster", member.successor),
        });
        if left != std::mem::replace(&mut last, left) {
            moved_last = Instant::now();
        }
        if moved_last.elapsed() > STUCK_AFTER && !json {
            let reason = match member.draining {
                true => {
                    let status = cluster.status().await?;
                    [status.problems, status.warnings].concat().join("; ")
                }
                false => format!("node {} has not joined the cluster yet; start it", member.successor),
            };
            if !reason.is_empty() && reason != reported {
                bar.suspend(|| eprintln!("weft: waiting: {reason}"));
                reported = reason;
                moved_last = Instant::now();
            }
        }
        if timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            bar.finish_and_clear();
            let late = Failure::timed_out(&format!("node {node} was not drained"), timeout.unwrap_or_default());
            return Err(late.and(&format!("the drain continues, with {left} of {} left", plural(total, "assignment"))));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Creates a progress bar on stderr. It is hidden with `--json` or if stderr is not a terminal.
pub(super) fn progress_bar(json: bool) -> ProgressBar {
    if json || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("{bar:30} {pos} of {len}  {msg}  {elapsed}") {
        bar.set_style(style);
    }
    bar
}
