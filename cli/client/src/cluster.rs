//! `weft cluster`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytesize::ByteSize;
use serde_json::{Value, json};
use tokio::time::Instant;
use weft_cli_base::args::{Cluster as Command, ConfigSource, Upgrade};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cli_base::server::Target;
use weft_cluster_registry::operate::{absence, describe_moves};
use weft_proto::v1::ReachedLimit;
use weft_sdk::{Cluster, ClusterStatus, Member, PlacementSettings, Shard};

use super::upgrade_check::{self, NodeConfig};
use super::{safe_to_stop, scaling, scrub};

/// Polling interval while the command waits for the cluster to become healthy.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Loads the configuration that the flags name, if any.
type LoadConfig = fn(&ConfigSource) -> Result<Option<NodeConfig>, Failure>;

pub async fn run(
    command: Command,
    load_config: LoadConfig,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let client = match &command {
        Command::Status { wait: Some(wait), .. } => target.lazy_client_of_any_release(*wait)?,
        Command::SafeToStop { wait: Some(wait), .. } => target.lazy_client(*wait)?,
        Command::Status { .. } | Command::Members | Command::Remove { .. } | Command::Upgrade(_) => {
            target.connect_to_any_release().await?
        }
        _ => target.connect().await?,
    };
    let cluster = client.cluster();
    match command {
        Command::Members => {
            let mut list = cluster.members().await?;
            list.sort_by(|a, b| a.name.cmp(&b.name));
            members(&list, output)
        }
        Command::Status { check, wait } => {
            let found = settled(&cluster, wait.unwrap_or_default()).await?;
            // The status is still worth printing if the members cannot be listed.
            status(&found, cluster.members().await.unwrap_or_default(), output)?;
            match found.healthy || !(check || wait.is_some()) {
                true => Ok(()),
                false => Err(Failure::failed(format!("not healthy: {}", found.problems.join("; ")))),
            }
        }
        Command::SafeToStop { node, wait } => {
            safe_to_stop::run(&cluster, &node, wait.unwrap_or_default(), output).await
        }
        Command::Access { mode } => crate::access::set_mode(&client, mode, output).await,
        Command::Scrub(command) => scrub::run(command, &cluster, output).await,
        Command::Drain { node, undo, detach, timeout } => {
            scaling::drain(&cluster, &node, (undo, detach), timeout, output).await
        }
        Command::Remove { node, timeout } => scaling::remove(&cluster, &node, timeout, output).await,
        Command::Replace { old, new, timeout } => scaling::replace(&cluster, (&old, &new), timeout, output).await,
        Command::Move { shard, from, to } => {
            cluster.move_replica(shard, &from, &to).await?;
            let text = format_args!(
                "moving shard {shard} from {from} to {to}; follow the progress with `weft cluster status`"
            );
            output.print_result(&json!({"shard": shard, "from": from, "to": to}), text)
        }
        Command::Configure { replication, move_rate, moves_per_node } => {
            let change =
                PlacementSettings { replication, move_bytes_per_second: move_rate, moves_per_node_max: moves_per_node };
            scaling::configure(&cluster, change, output).await
        }
        Command::Rebalance { watch } => scaling::rebalance(&cluster, watch, output).await,
        Command::Upgrade(Upgrade::Check(source)) => {
            upgrade_check::run(&client, load_config(&source)?, target, output).await
        }
        Command::Upgrade(command) => scaling::upgrade(command, &cluster, output).await,
        Command::Shards => shards(&cluster.shards().await?, output),
        Command::Transfer { shard, node } => {
            let owned = cluster.shards().await?.into_iter().any(|it| it.shard == shard && it.owner == node);
            // Request the transfer even if the node already leads the shard. That makes it the preferred leader; a
            // leadership gained only by failover would be moved back.
            let epoch = cluster.transfer(shard, &node).await?;
            let object = json!({"shard": shard, "node": node, "epoch": epoch, "changed": !owned});
            let since = if owned { "was already the owner" } else { "is now the owner" };
            output.print_result(&object, format_args!("shard {shard}: {node} {since} (epoch {epoch})"))
        }
    }
}

/// Returns the status as soon as the cluster is healthy, or the latest status after `wait`.
async fn settled(cluster: &Cluster, wait: Duration) -> Result<ClusterStatus, Failure> {
    let deadline = Instant::now() + wait;
    loop {
        let result = cluster.status().await;
        let left = deadline.saturating_duration_since(Instant::now());
        match result {
            Ok(found) if found.healthy || left.is_zero() => return Ok(found),
            Err(error) if left.is_zero() => return Err(error.into()),
            _ => tokio::time::sleep(left.min(POLL_INTERVAL)).await,
        }
    }
}

fn state_of(member: &Member) -> &'static str {
    match member.state().as_str_name() {
        "MEMBER_STATE_ALIVE" => "alive",
        "MEMBER_STATE_SUSPECT" => "suspect",
        "MEMBER_STATE_DOWN" => "down",
        "MEMBER_STATE_LEFT" => "left",
        _ => "unknown",
    }
}

/// Returns a member's state, followed by any unusual conditions.
pub(super) fn conditions(member: &Member) -> String {
    let waits = !member.draining && !member.successor.is_empty();
    let candidates = [
        (true, state_of(member).to_owned()),
        (member.disk_full, "disk full".to_owned()),
        (member.edge, "edge".to_owned()),
        (member.draining, "drained".to_owned()),
        (waits, format!("waiting for {}", member.successor)),
    ];
    candidates.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text).collect::<Vec<_>>().join(", ")
}

pub fn member_json(member: &Member) -> Value {
    json!({
        "id": format!("{:016x}", member.id), "name": member.name, "zone": member.zone,
        "state": state_of(member), "generation": member.generation,
        "client_address": member.client_address, "peer_address": member.peer_address,
        "version": member.version, "voter": member.voter, "shards_owned": member.shards_owned,
        "replicas": member.replicas, "instances": member.instances, "disk_full": member.disk_full,
        "draining": member.draining, "edge": member.edge, "successor": member.successor,
    })
}

fn members(members: &[Member], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(members.iter().map(member_json)));
    }
    let rows = members.iter().map(|member| {
        vec![
            member.name.clone(),
            member.zone.clone(),
            conditions(member),
            member.client_address.clone(),
            member.peer_address.clone(),
            if member.voter { "yes" } else { "no" }.to_owned(),
            member.shards_owned.to_string(),
            member.replicas.to_string(),
            member.generation.to_string(),
            member.version.clone(),
        ]
    });
    let columns = ["name", "zone", "state", "clients", "peers", "voter", "owned", "replicas", "generation", "version"];
    output.table(&columns, rows.collect())
}

pub fn status_json(status: &ClusterStatus) -> Value {
    let limit = |it: &ReachedLimit| json!({"limit": it.limit, "detail": it.detail, "nodes": it.nodes});
    json!({
        "cluster_id": format!("{:016x}", status.cluster_id), "node": status.node, "healthy": status.healthy,
        "members_alive": status.members_alive, "members_total": status.members_total,
        "registry_leader": status.registry_leader, "registry_index": status.registry_index,
        "shards_total": status.shards_total, "shards_owned": status.shards_owned,
        "shards_underreplicated": status.shards_underreplicated, "topics": status.topics,
        "feature_level": status.feature_level, "problems": status.problems, "warnings": status.warnings,
        "shards_zone_dependent": status.shards_zone_dependent,
        "registry_voters": status.registry_voters, "registry_failures_max": status.registry_failures_max,
        "shards_failures_max": status.shards_failures_max, "replicas_behind": status.replicas_behind,
        "moves": status.moves.map(|moves| json!({
            "active": moves.active, "waiting": moves.waiting, "blocked": moves.blocked,
            "bytes_left": moves.bytes_left, "seconds_left": moves.seconds_left,
        })),
        "limits_reached": Value::from_iter(status.limits_reached.iter().map(limit)),
    })
}

fn status(status: &ClusterStatus, mut members: Vec<Member>, output: &mut Output) -> Result<(), Failure> {
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let versions: BTreeSet<&str> = members.iter().map(|member| member.version.as_str()).collect();
    let versions: Vec<&str> = versions.into_iter().filter(|version| !version.is_empty()).collect();
    let absent = || members.iter().filter(|member| absence(member).is_some());
    if output.json {
        let mut object = status_json(status);
        object["members_down"] = absent().map(|member| member.name.as_str()).collect();
        object["versions"] = json!(versions);
        return output.line(object);
    }
    let absences: String = absent().filter_map(absence).flat_map(|text| ["; ".to_owned(), text]).collect();
    let leader = if status.registry_leader.is_empty() { "none" } else { &status.registry_leader };
    let voters = plural(status.registry_voters, "voter");
    let rows = [
        ("healthy", if status.healthy { "yes" } else { "no" }.to_owned()),
        ("members", format!("{} of {} alive{absences}", status.members_alive, status.members_total)),
        ("registry", format!("{voters}, led by {leader}, at index {}", status.registry_index)),
        ("shards", format!("{} of {} owned", status.shards_owned, status.shards_total)),
        ("underreplicated", status.shards_underreplicated.to_string()),
        (
            "tolerates",
            format!(
                "the loss of {} and {} of any shard",
                plural(status.registry_failures_max, "registry voter"),
                plural(status.shards_failures_max, "replica")
            ),
        ),
        ("topics", status.topics.to_string()),
        ("version", if versions.is_empty() { "unknown".to_owned() } else { versions.join(", ") }),
        ("feature level", status.feature_level.to_string()),
        ("cluster", format!("{:016x}, reported by {}", status.cluster_id, status.node)),
    ];
    for (name, value) in rows.into_iter().chain(status.moves.map(|moves| ("moves", describe_moves(&moves)))) {
        output.line(format_args!("{name:<16} {value}"))?;
    }
    for problem in &status.problems {
        output.line(format_args!("{:<16} {problem}", "problem"))?;
    }
    for warning in &status.warnings {
        output.line(format_args!("{:<16} {warning}", "warning"))?;
    }
    for ReachedLimit { limit, nodes, .. } in &status.limits_reached {
        output.line(format_args!("{:<16} {limit} on {}", "limit reached", nodes.join(", ")))?;
    }
    Ok(())
}

pub fn shard_json(shard: &Shard) -> Value {
    json!({
        "shard": shard.shard, "owner": shard.owner, "epoch": shard.epoch, "replicas": shard.replicas,
        "moving": shard.moving, "preferred": shard.preferred, "pinned": shard.pinned,
        "bytes": shard.bytes, "bytes_per_second": shard.bytes_per_second,
    })
}

fn shards(shards: &[Shard], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(shards.iter().map(shard_json)));
    }
    let rows = shards.iter().map(|shard| {
        let owner = if shard.owner.is_empty() { "none" } else { &shard.owner };
        let replicas = shard.replicas.join(",");
        let moving = shard.moving.join(",");
        vec![
            shard.shard.to_string(),
            owner.to_owned(),
            shard.epoch.to_string(),
            replicas,
            moving,
            ByteSize(shard.bytes).to_string(),
            format!("{}/s", ByteSize(shard.bytes_per_second)),
        ]
    });
    output.table(&["shard", "owner", "epoch", "replicas", "moving", "size", "writes"], rows.collect())
}
