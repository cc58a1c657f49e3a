//! Builds the cluster status for clients from one node's view.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::Feature;
use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_proto::internal::v1::ShardRecord;
use weft_proto::v1;

use super::tolerance::Redundancy;
use super::zones::ZoneTolerance;
use super::{homes, moves, reports};
use crate::placement::VOTERS_MIN;
use crate::registry::{State, holds_replicas, involved_replicas};
use crate::view::{ClusterView, MemberState};

/// Live members without the counts, which change with every failover.
pub fn live(view: &ClusterView) -> Vec<v1::Member> {
    let alive = |member: &v1::Member| member.state() == v1::MemberState::Alive;
    let bare = |member| v1::Member { shards_owned: 0, replicas: 0, instances: 0, ..member };
    members(view).into_iter().filter(alive).map(bare).collect()
}

/// Returns every node that the registry or gossip knows, by ID. Omits removed nodes, and those whose name another node
/// has taken over.
pub fn members(view: &ClusterView) -> Vec<v1::Member> {
    let mut owned: BTreeMap<NodeId, u32> = BTreeMap::new();
    view.owners.values().for_each(|owner| *owned.entry(owner.node).or_default() += 1);
    let mut replicas: BTreeMap<u64, u32> = BTreeMap::new();
    for row in view.registry.shards() {
        // A drain is not complete while a replica that was moving to the node may vote.
        let draining = involved_replicas(row).filter(|replica| view.registry.drains(NodeId(replica.node)));
        for node in row.replicas.iter().chain(draining).map(|replica| replica.node).collect::<BTreeSet<_>>() {
            *replicas.entry(node).or_default() += 1;
        }
    }

    let registered = view.registry.nodes().map(|node| NodeId(node.id));
    let ids: BTreeSet<NodeId> = registered.chain(view.members.keys().copied()).collect();
    let taken = |id: &NodeId| {
        let named = view.members.get(id).and_then(|member| view.registry.node_by_name(&member.name));
        named.is_some_and(|node| node.id != id.0)
    };
    // Gossip remembers removed nodes for a while.
    let removed =
        |id: &NodeId| view.registry.node(*id).is_none() && !view.usable(*id) && view.registry.cluster_id() != 0;
    let homes = homes(view);
    let present = ids.into_iter().filter(|id| !taken(id) && !removed(id));
    present
        .map(|id| v1::Member {
            shards_owned: owned.get(&id).copied().unwrap_or(0),
            replicas: replicas.get(&id.0).copied().unwrap_or(0),
            instances: homes.get(&id).copied().unwrap_or(0),
            ..member(view, id)
        })
        .collect()
}

/// Prefers gossip, whose addresses are newer, and falls back to the registry for nodes that gossip has not seen.
fn member(view: &ClusterView, id: NodeId) -> v1::Member {
    let record = view.registry.node(id);
    let registered = v1::Member {
        voter: record.is_some_and(|record| record.registry_votes),
        draining: record.is_some_and(|record| record.draining),
        edge: record.is_some_and(|record| record.edge),
        successor: record.map(|record| record.successor.clone()).unwrap_or_default(),
        feature_level_max: record.map_or(0, |record| record.level_max),
        ..Default::default()
    };
    if let Some(member) = view.members.get(&id) {
        let state = match member.state {
            MemberState::Alive => v1::MemberState::Alive,
            MemberState::Suspect => v1::MemberState::Suspect,
            MemberState::Down => v1::MemberState::Down,
            MemberState::Left => v1::MemberState::Left,
        };
        return v1::Member {
            id: id.0,
            name: member.name.clone(),
            zone: member.zone.clone(),
            state: state.into(),
            generation: member.generation.0,
            client_address: member.client_address.clone(),
            peer_address: member.peer_address.clone(),
            version: member.version.clone(),
            disk_full: member.disk_full,
            ..registered
        };
    }
    let record = record.cloned().unwrap_or_default();
    let state = if id == view.me { v1::MemberState::Alive } else { v1::MemberState::Down };
    v1::Member {
        id: id.0,
        name: record.name,
        zone: record.zone,
        state: state.into(),
        generation: record.generation,
        client_address: record.client_address,
        peer_address: record.peer_address,
        version: record.version,
        ..registered
    }
}

/// A shard's leader according to the replica on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// No replica of the shard runs here.
    NotHere,
    /// The replica knows no leader.
    Unknown,
    /// The replica follows this node, or is the leader itself.
    Known(NodeId),
}

/// Summarizes the cluster's health and problems. `missing_links` lists the nodes to which this one has had no link for
/// a while, with the reason. `leader_of` queries the local replicas.
pub fn summary(
    view: &ClusterView,
    missing_links: &[(NodeId, String)],
    leader_of: &dyn Fn(ShardId) -> Leader,
) -> v1::ClusterStatus {
    let members = members(view);
    let nodes = view.registry.nodes().filter(|node| holds_replicas(node)).count();
    let shards_total = view.registry.shards_total();
    let shards = || (0..shards_total).map(ShardId);
    let redundancies: Vec<_> = shards().map(|shard| Redundancy::of_shard(view, shard)).collect();
    // A leader without a quorum may still consider itself the leader, but cannot commit. The last announced leader may
    // also have transferred the shard to a node that has since died, which the local replica learns sooner.
    let is_led = |shard: ShardId| match leader_of(shard) {
        Leader::NotHere => true,
        // A replica knows no leader during a transfer, or while it joins or leaves. A voter for which that lasts is not in sync.
        Leader::Unknown => {
            redundancies[shard.0 as usize].ineffective().all(|node| view.usable(node) && view.is_stopping(node))
        }
        Leader::Known(leader) => view.usable(leader),
    };
    let is_owned = |shard: &ShardId| {
        view.owner_of_shard(*shard).is_some() && has_majority(replicas_alive(view, *shard)) && is_led(*shard)
    };
    let owned = count(shards().filter(is_owned).count());
    let wanted = (view.registry.replication() as usize).min(nodes);
    // A draining node is not among `nodes`, but a shard needs its replica until that has moved.
    let needed = |shard: ShardId| wanted.max(view.replicas_of(shard).count().min(view.registry.replication() as usize));
    let underreplicated =
        count(shards().zip(&redundancies).filter(|(id, shard)| shard.effective() < needed(*id)).count());
    let voters: Vec<NodeId> = view.registry.registry_voters().collect();
    let leads = |leader: &NodeId| view.usable(*leader) && has_majority(alive(view, voters.iter().copied()));
    let leader = view.registry_leader.filter(leads);
    // A group that accepts no writes now tolerates nothing.
    let registry_tolerates = leader.map_or(0, |_| Redundancy::of_registry(view).failures_tolerated());
    let shards_tolerate = redundancies.iter().map(Redundancy::failures_tolerated).min();
    let shards_tolerate = shards_tolerate.filter(|_| owned == shards_total).unwrap_or(0);

    let mut problems = Vec::new();
    let mut problem = |holds: bool, describe: &dyn Fn() -> String| {
        if holds {
            problems.push(describe());
        }
    };
    problem(shards_total == 0, &|| "the cluster is not bootstrapped".into());
    problem(leader.is_none(), &|| "the registry has no leader: topics, groups and services cannot be created".into());
    problem(owned < shards_total, &|| {
        let ownerless = shards_total - owned;
        let verb = if ownerless == 1 { "has" } else { "have" };
        format!("{ownerless} of {} {verb} no owner", counted(shards_total, "shard"))
    });
    problem(underreplicated > 0, &|| {
        let verb = if underreplicated == 1 { "is" } else { "are" };
        format!("{} {verb} underreplicated", counted(underreplicated, "shard"))
    });
    // Three nodes should tolerate a failure, even if fewer of them vote yet.
    let assigned = || view.registry.registry_members().map(|(node, _)| node);
    problem(nodes.max(assigned().count()) >= VOTERS_MIN && registry_tolerates == 0, &|| {
        let away = names(assigned().filter(|node| !view.usable(*node)).map(|node| view.name_of(node)));
        let has_caught_up = |node: &NodeId| voters.contains(node) && view.is_in_sync(RaftGroup::REGISTRY, *node);
        let filled = assigned().filter(|node| view.usable(*node) && !has_caught_up(node));
        let filled = names(filled.map(|node| view.name_of(node)));
        format!(
            "the registry cannot tolerate another failure: {} of {} {}; voters not responding: {away}; \
             voters catching up: {filled}",
            voters.len(),
            counted(count(nodes), "node"),
            if voters.len() == 1 { "votes" } else { "vote" }
        )
    });
    for member in view.members.values().filter(|member| view.usable(member.id) && member.disk_full) {
        problem(true, &|| format!("the disk of {} is full: it accepts no events until space is freed", member.name));
    }
    for member in view.members.values().filter(|member| view.usable(member.id) && member.replicas_fenced > 0) {
        let name = &member.name;
        let fenced = member.replicas_fenced;
        problem(true, &|| format!("replicas on {name} failed an integrity check and must be rebuilt ({fenced})"));
    }
    // A dead node is reported as down instead.
    for (node, reason) in missing_links.iter().filter(|(node, _)| view.present(*node)) {
        let me = view.name_of(view.me);
        let node = view.name_of(*node);
        problem(true, &|| format!("{me} has no link with {node}, although other nodes do: {reason}"));
    }
    problems.extend(reports::problems(view));
    let zones = ZoneTolerance::of(view, wanted);
    let mut warnings = Vec::from_iter(replication_shortfall(view.registry.replication(), nodes));
    // A choice cannot be recorded before the upgrade is finalized.
    match view.registry.supports(Feature::WantedReplication) {
        true => problems.extend(unchosen_replication(&view.registry)),
        false => warnings.extend(unchosen_replication(&view.registry)),
    }
    match zones.problem() {
        Some(problem) => problems.push(problem),
        None => warnings.extend(zones.outage()),
    }
    // A blocked repair explains the missing tolerance. A blocked drain leaves every shard as it is.
    let blockage = view.move_progress().and_then(moves::blockage);
    if underreplicated + zones.dependent_shards > 0 {
        problems.extend(blockage);
    } else {
        warnings.extend(blockage);
    }
    // No shard runs before the migration, so it is the cause of all other problems.
    if let Some(problem) = super::migration_problem(&view.registry) {
        problems = vec![problem];
    }
    // A node that is down explains other problems. Once its replicas have moved, it does not make the cluster unhealthy.
    if !problems.is_empty() {
        let absent = members.iter().filter(|member| !member.edge && !view.present(NodeId(member.id)));
        let mut absences: Vec<String> = absent.filter_map(absence).collect();
        let stopping = view.members.values().filter(|member| view.usable(member.id) && view.is_stopping(member.id));
        absences.extend(stopping.map(|member| format!("node {} is shutting down", member.name)));
        absences.sort();
        problems.splice(..0, absences);
    }
    v1::ClusterStatus {
        cluster_id: view.registry.cluster_id(),
        node: view.name_of(view.me),
        members_alive: count(members.iter().filter(|member| member.state() == v1::MemberState::Alive).count()),
        members_total: count(members.len()),
        registry_leader: leader.map(|leader| view.name_of(leader)).unwrap_or_default(),
        registry_index: view.registry.applied().map_or(0, |applied| applied.index),
        shards_total,
        shards_owned: owned,
        shards_underreplicated: underreplicated,
        topics: count(view.registry.topics_count()),
        feature_level: view.registry.level(),
        healthy: problems.is_empty(),
        problems,
        registry_voters: count(voters.len()),
        registry_failures_max: registry_tolerates,
        shards_failures_max: shards_tolerate,
        replicas_behind: reports::replicas_behind(view),
        limits_reached: reports::limits_reached(view),
        blocked_queues: Vec::new(),
        mirrors: view.registry.mirrors().cloned().collect(),
        write_mode: view.registry.write_mode().mode,
        redirect: view.registry.redirect().cloned(),
        moves: view.move_progress(),
        placement: Some(view.registry.placement_settings()),
        warnings,
        shards_zone_dependent: zones.dependent_shards,
        last_backup_ms: view.registry.last_backup().0,
        audit_topic: view.audit_topic.to_string(),
    }
}

/// Warns if fewer `nodes` can hold replicas than the replication factor requires.
pub fn replication_shortfall(replication: u32, nodes: usize) -> Option<String> {
    let nodes = count(nodes);
    (1..replication).contains(&nodes).then(|| {
        format!(
            "the replication factor is {replication}, but only {} can hold replicas, so each shard has {}; add nodes, or \
             lower the factor",
            counted(nodes, "node"),
            counted(nodes, "replica")
        )
    })
}

/// Describes a cluster that has outgrown a replication factor below 3, which an earlier release may have chosen for it.
pub fn unchosen_replication(state: &State) -> Option<String> {
    let replication = state.replication();
    let nodes = count(state.nodes().filter(|node| holds_replicas(node)).count());
    if state.is_replication_chosen() || replication >= nodes || replication as usize >= VOTERS_MIN {
        return None;
    }
    let when = if state.supports(Feature::WantedReplication) { "" } else { " once the upgrade is finalized" };
    Some(format!(
        "each shard has only {}, although {nodes} nodes can hold replicas; run `weft cluster configure --replication 3`, or \
         accept the risk with `--replication 1`{when}",
        counted(replication, "replica")
    ))
}

/// Describes a member that is not alive, such as "node n3 is down".
pub fn absence(member: &v1::Member) -> Option<String> {
    let state = match member.state() {
        v1::MemberState::Alive => return None,
        v1::MemberState::Suspect => "is not responding",
        v1::MemberState::Left => "is down (it was shut down)",
        v1::MemberState::Down | v1::MemberState::Unspecified => "is down",
    };
    Some(format!("node {} {state}", member.name))
}

/// Formats a count with a regular noun: "1 shard", "3 shards".
pub(super) fn counted(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub(super) fn names(names: impl Iterator<Item = String>) -> String {
    let names: Vec<String> = names.collect();
    if names.is_empty() { "none".into() } else { names.join(", ") }
}

/// Whether a majority of these voters is alive. True if no voters are known.
fn has_majority((all, alive): (usize, usize)) -> bool {
    all == 0 || alive > all / 2
}

/// Returns the number of voters, and the number that are usable.
fn alive(view: &ClusterView, voters: impl Iterator<Item = NodeId>) -> (usize, usize) {
    voters.fold((0, 0), |(all, alive), node| (all + 1, alive + usize::from(view.usable(node))))
}

/// Like `alive`, for a shard's replicas. A failed replica does not count, even if its node is healthy.
fn replicas_alive(view: &ClusterView, shard: ShardId) -> (usize, usize) {
    let (all, alive) = alive(view, view.replicas_of(shard));
    (all, alive - usize::from(view.rebuilding_node(shard).is_some_and(|node| view.usable(node))))
}

/// Describes a shard's replicas, leader and move.
pub fn shard(view: &ClusterView, shard: ShardId) -> v1::Shard {
    let owner = view.owner_of_shard(shard);
    v1::Shard {
        shard: shard.0,
        owner: owner.map(|owner| view.name_of(owner.node)).unwrap_or_default(),
        epoch: owner.map_or(0, |owner| owner.epoch.0),
        replicas: view.replicas_of(shard).map(|node| view.name_of(node)).collect(),
        moving: view.registry.shard(shard).map(|row| moving(view, row)).unwrap_or_default(),
        preferred: view.registry.shard(shard).map(|row| view.name_of(NodeId(row.preferred))).unwrap_or_default(),
        pinned: view.registry.shard(shard).map(|row| pinned(view, row)).unwrap_or_default(),
        ..v1::Shard::default()
    }
}

fn pinned(view: &ClusterView, row: &ShardRecord) -> Vec<String> {
    let leader = view.registry.leader_pins()(row).then_some(row.preferred);
    let nodes: BTreeSet<u64> = row.pins.iter().map(|pin| pin.node).chain(leader).collect();
    nodes.into_iter().map(|node| view.name_of(NodeId(node))).collect()
}

/// Returns the nodes that gain or lose a replica in the current move.
fn moving(view: &ClusterView, row: &ShardRecord) -> Vec<String> {
    if row.target.is_empty() {
        return Vec::new();
    }
    let nodes = |replicas: &[weft_proto::internal::v1::ReplicaRecord]| -> BTreeSet<u64> {
        replicas.iter().map(|replica| replica.node).collect()
    };
    let now = nodes(&row.replicas);
    let then = nodes(&row.target);
    now.symmetric_difference(&then)
        .chain(nodes(&row.abandoned).difference(&now))
        .map(|node| view.name_of(NodeId(*node)))
        .collect()
}
