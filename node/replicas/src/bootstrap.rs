//! Bootstraps a cluster with the expected number of empty nodes, or joins an existing one.
//!
//! The bootstrapping node writes the registry's first membership to its journal before it stores a cluster ID, and
//! stores the ID before it contacts other nodes. After a crash at any point, it either abandons a cluster that no other
//! node knows of, or resumes the bootstrap. `Found` is resent until the registry is initialized, and is idempotent.
//!
//! A joining node stores the cluster ID before it asks to be registered, because a request that times out can still succeed. So only a
//! bootstrapping node ever has a registry replica but no cluster ID.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_registry::registry::{self, State};
use weft_link::{LinkError, Verdict, Verdicts};
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{Bootstrap, Found, NodeRecord, Probe, ProbeAnswer, RegisterNode};
use weft_proto::v1;
use weft_proto::v1::ErrorCode;
use weft_registry::unsupported_level_message;

use super::{Context, edges, migration, old_copy, second_cluster};
use crate::gossip::seeds::ADDRESSES_MAX;

/// How long a restarted member looks for another node of its cluster before it continues alone.
const ALONE_AFTER: Duration = Duration::from_secs(5);
/// How long a node that would bootstrap alone waits to be dialled. It may have lost the disk with which it founded a cluster, whose
/// other nodes redial its address within this time.
const REDIAL_WAIT: Duration = Duration::from_secs(3);
/// The pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of one registration attempt.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Startup delays are logged as warnings only after this long, because the other nodes may be starting too.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// The maximum number of voters of a new registry.
const VOTERS_MAX: u64 = 5;

/// Makes this node a registered member, however long it takes, and stops it if the cluster rejects it.
pub(super) async fn run(context: Arc<Context>) {
    // The rejection is saved outside the `select!`, so that the other branches make no progress meanwhile.
    let exit = tokio::select! {
        biased;
        reason = context.links.wait_until_outdated() => Exit::OldCopy(reason),
        exit = async { exit_for(&context, &become_member(&context).await).await } => exit,
        never = participate_when_accepted(&context) => match never {},
        never = second_cluster::detect(&context) => match never {},
        reason = detect_unsupported_level(&context) => Exit::TooOld(reason),
        reason = migration::run(&context) => Exit::Other(reason),
        reason = detect_wrong_cluster(&context) => Exit::Other(reason),
        reason = context.links.wait_until_duplicate() => Exit::Other(format!(
            "another running node has the name or the data directory of `{}` ({reason}); stop one of the two, or give this one its own \
             node.name, a certificate for that name and an empty data directory",
            context.record.name
        )),
    };
    context.tasks.fail(match exit {
        Exit::OldCopy(reason) => old_copy::reject(&context, reason).await,
        // An earlier start may have stored the cluster ID without receiving the rejection.
        Exit::TooOld(error) => {
            abandon_join(&context).await;
            error
        }
        Exit::Other(error) => error,
    });
}

/// Classifies the registry's rejection of this node.
async fn exit_for(context: &Context, rejection: &v1::Error) -> Exit {
    if rejection.code() == ErrorCode::FeatureLevel {
        Exit::TooOld(exit_message(rejection))
    } else if old_copy::has_later_start(context).await {
        Exit::OldCopy("the registry records a later start".into())
    } else {
        Exit::Other(exit_message(rejection))
    }
}

/// Makes the data directory count as empty again, unless it has a replica.
async fn abandon_join(context: &Context) {
    if let Err(error) = context.storage.abandon_join().await {
        tracing::warn!(%error, "cannot remove the cluster ID from the data directory");
    }
}

/// Why the node cannot be a member.
enum Exit {
    OldCopy(String),
    /// This version does not support the cluster's feature level.
    TooOld(String),
    Other(String),
}

/// Lets the replicas participate in Raft once each of their peers has accepted this start, or has had time to reject
/// it. A peer that was down cannot recognize an old copy of this node's data directory. Together with that peer alone,
/// this node could elect leaders that lack committed entries.
async fn participate_when_accepted(context: &Context) -> Infallible {
    let accepts = |peer: NodeId| async move {
        let mut verdicts = context.links.verdicts();
        let is_up = |verdicts: &Arc<Verdicts>| matches!(verdicts.get(&peer), Some((_, Verdict::Up)));
        // A link may be up here before the peer has decided. A response proves that the peer has accepted it.
        loop {
            let _ = verdicts.wait_for(is_up).await;
            if context.request(peer, Request::Probe(Probe {}), PROBE_TIMEOUT).await.is_ok() {
                return;
            }
            sleep(PROBE_INTERVAL).await;
        }
    };
    let timed_out = async {
        let _ = context.links.verdicts().wait_for(|verdicts| !verdicts.is_empty()).await;
        sleep(context.config.accept_timeout).await;
    };
    let accepts_or_is_replaced = |peer: NodeId| async move {
        tokio::select! {
            biased;
            () = accepts(peer) => {}
            () = wait_until_replaced(context, peer) => {}
        }
    };
    let all_accept =
        async { futures::future::join_all(context.groups.peers().await.into_iter().map(accepts_or_is_replaced)).await };
    tokio::select! {
        biased;
        _ = all_accept => {}
        () = timed_out => {
            tracing::info!("not all peers responded within raft.accept_timeout; starting the replicas without them");
            context.groups.metrics().accept_timeouts.inc();
        }
    }
    context.groups.start_participating();
    std::future::pending().await
}

/// Resolves when a node with another data directory has taken a peer's name. The peer will then never respond.
async fn wait_until_replaced(context: &Context, peer: NodeId) {
    loop {
        let state = context.registry.state();
        let name = state.node(peer).map(|node| node.name.as_str());
        if context.links.peers().iter().any(|other| other.id != peer && Some(other.name.as_str()) == name) {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Resolves if this node's data directory belongs to one cluster and its seeds to another. If the directory held a
/// single-voter registry, the node would otherwise serve clients meant for the other cluster. The node is not ready
/// until this check has passed.
async fn detect_wrong_cluster(context: &Arc<Context>) -> String {
    let deadline = Instant::now() + ALONE_AFTER;
    let cluster = context.storage.identity().cluster.unwrap_or_default();
    while !context.registry.is_cluster_verified() {
        let ProbeResults { answers, others, .. } = probe(context).await;
        let met = answers.values().any(|answer| answer.cluster_id == cluster);
        // The other members may be starting too, while one that has lost its disk has founded a cluster of its own.
        let is_last_round = others == 0 || Instant::now() >= deadline;
        if let Some(other) = context.links.foreign_peer()
            && !met
            && is_last_round
        {
            let name = &context.record.name;
            return format!(
                "NODE_REFUSED: the data directory of `{name}` belongs to cluster {cluster:016x}, but only a node of another cluster \
                 responds ({other}). If that node has lost its disk and founded a new cluster, stop it, and keep this directory. \
                 Otherwise correct node.seeds, or start `{name}` with its own data directory, or with an empty one to join that cluster"
            );
        }
        if met || is_last_round {
            context.registry.mark_cluster_verified();
        } else {
            sleep(PROBE_INTERVAL).await;
        }
    }
    std::future::pending().await
}

/// Resolves if the cluster runs at a feature level that this node does not support.
async fn detect_unsupported_level(context: &Context) -> String {
    let known = context.record.level_max;
    let mut states = context.registry.states();
    let level = states.wait_for(|state| state.level() > known).await.map(|state| state.level());
    match level {
        Ok(level) => unsupported_level_message(level, known),
        Err(_) => std::future::pending().await,
    }
}

/// Joins the cluster and registers this start. Resolves only if the registry rejects the node. If the node is removed
/// while it runs, shuts it down.
async fn become_member(context: &Arc<Context>) -> v1::Error {
    if registers_alone(context).await {
        // A data directory of another cluster must not record this start.
        context.registry.wait_cluster_verified().await;
        // Peers learn of the start from the registry's log.
        context.links.announce_start().await;
    }
    let is_new = context.storage.identity().cluster.is_none();
    let mut since = None;
    while let Err(problem) = begin(context).await {
        log_delay(
            *since.get_or_insert_with(Instant::now),
            "cannot join or bootstrap a cluster yet",
            &problem.to_string(),
        );
        context.registry.set_not_ready_reason(format!("this node cannot join or bootstrap a cluster yet: {problem}"));
        sleep(PROBE_INTERVAL * 4).await;
    }
    if let Err(refused) = register(context).await {
        if is_new {
            abandon_join(context).await;
        }
        return refused;
    }
    let cluster = format!("{:016x}", context.registry.state().cluster_id());
    tracing::info!(cluster, name = context.record.name, "is part of the cluster");
    let name = &context.record.name;
    let is_edge = context.record.edge;
    // Another data directory with this node's name does not mean removal, because the links decide which of the two
    // stays. An edge node may have no link to a node that knows both, so for edge nodes the newer one stays.
    let removed =
        |state: &Arc<State>| state.is_superseded(context.me) && (is_edge || state.node_by_name(name).is_none());
    let removal = async { context.registry.states().wait_for(removed).await.is_ok() };
    let is_removed = tokio::select! {
        biased;
        is_removed = removal => is_removed,
        () = edges::maintain_record(context), if is_edge => false,
    };
    if is_removed && is_edge && context.registry.state().node_by_name(name).is_some() {
        let message = format!("another node has joined with the name `{name}`; this node is shutting down");
        return error(ErrorCode::NodeRefused, message);
    }
    if is_removed {
        tracing::info!(name, "this node was removed from the cluster; shutting down");
        context.tasks.retire();
    }
    std::future::pending().await
}

/// Returns whether this start can be registered without a link to another node.
async fn registers_alone(context: &Context) -> bool {
    match context.groups.get(RaftGroup::REGISTRY) {
        Some(group) => group.initialized().await && group.voters().values().all(|node| *node == context.me),
        None => context.storage.identity().cluster.is_none(),
    }
}

/// Returns the error with which a node exits if the registry rejects it.
fn exit_message(rejection: &v1::Error) -> String {
    format!("{}: {}", weft_cluster_base::errors::reason(rejection.code()), rejection.message)
}

/// Logs a startup delay: at info level during the first `WARN_AFTER`, and as a warning afterwards.
fn log_delay(since: Instant, problem: &str, reason: &str) {
    if since.elapsed() < WARN_AFTER {
        tracing::info!("{problem}: {reason}");
    } else {
        tracing::warn!("{problem}: {reason}");
    }
}

async fn begin(context: &Arc<Context>) -> io::Result<()> {
    if context.storage.identity().cluster.is_some() {
        if let Some(cluster) = context.storage.identity().cluster {
            context.links.join(cluster);
        }
        resume(context).await;
        return Ok(());
    }
    if let Some(group) = context.groups.get(RaftGroup::REGISTRY).filter(|group| !group.replicas().is_empty()) {
        // The bootstrap was interrupted before any other node was contacted.
        let voters = group.replicas();
        tracing::info!(voters = voters.len(), "resuming an interrupted bootstrap");
        return finish_bootstrap(context, context.host.random_id()).await;
    }
    let mut last = 0;
    let mut since = Some(Instant::now());
    let is_dialled_remotely = !context.links.me().peer_address.ip().is_loopback();
    let alone_from = Instant::now() + if is_dialled_remotely { REDIAL_WAIT } else { Duration::ZERO };
    loop {
        let ProbeResults { answers, problem, .. } = probe(context).await;
        if let Some((node, cluster)) = answers.iter().find(|(_, a)| a.cluster_id != 0).map(|(n, a)| (*n, a.cluster_id))
        {
            return join(context, node, cluster).await;
        }
        if context.storage.identity().cluster.is_some() {
            // Another node has included this one in its bootstrap.
            return Ok(());
        }
        let empty: BTreeMap<NodeId, NodeRecord> = answers
            .iter()
            .filter(|(_, answer)| answer.empty)
            .filter_map(|(node, answer)| Some((*node, answer.node.clone()?)))
            .chain([(context.me, context.record.clone())])
            .collect();
        // An edge node never bootstraps. It waits to join a cluster.
        let expected = if context.record.edge { 0 } else { context.config.bootstrap_expect as usize };
        if empty.len() != last {
            last = empty.len();
            tracing::info!(met = last, expected, "discovered empty nodes");
        }
        let awaited =
            bootstrap_status(last, expected) + &problem.map(|problem| format!("; {problem}")).unwrap_or_default();
        if since.take_if(|since| since.elapsed() > WARN_AFTER).is_some() {
            tracing::warn!("still waiting: {awaited}");
        }
        context.registry.set_not_ready_reason(awaited);
        if expected > 0 && empty.len() > expected {
            tracing::error!(
                met = last,
                expected,
                "found more empty nodes than raft.bootstrap_expect; none will bootstrap the cluster"
            );
        }
        let has_waited = expected > 1 || Instant::now() >= alone_from;
        if empty.len() == expected && empty.keys().next() == Some(&context.me) && has_waited {
            return start_bootstrap(context, empty.into_values().collect()).await;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Describes why an empty node is still waiting, given the number of empty nodes found, including itself.
fn bootstrap_status(met: usize, expected: usize) -> String {
    match (met, expected) {
        (_, 0) => "this node is not in a cluster, and neither is any reachable node in node.seeds".into(),
        _ if met > expected => {
            format!("the cluster is not bootstrapped: found {met} empty nodes, but raft.bootstrap_expect is {expected}")
        }
        _ => format!("the cluster is not bootstrapped: found {met} of {expected} nodes"),
    }
}

/// The results of one round of probes.
pub(super) struct ProbeResults {
    /// The responses by node, excluding this node.
    answers: BTreeMap<NodeId, ProbeAnswer>,
    /// The number of addresses and members that were probed.
    others: usize,
    /// Why a seed has no link: either node rejects the other, or the seed's name does not resolve.
    problem: Option<String>,
}

/// Queries all seeds, members and linked peers for their identity and cluster.
pub(super) async fn probe(context: &Arc<Context>) -> ProbeResults {
    let mut addresses = Vec::<SocketAddr>::new();
    let mut problem = None;
    for seed in &context.seeds {
        match context.host.resolve(seed).await {
            Ok(resolved) => addresses.extend(resolved.into_iter().take(ADDRESSES_MAX)),
            Err(error) => problem = Some(format!("node.seeds: {seed}: {error}")),
        }
    }
    let known = context.members.borrow().clone();
    let mut nodes: Vec<NodeId> = known.keys().copied().filter(|node| *node != context.me).collect();
    nodes.extend(context.links.peers().iter().filter(|peer| !peer.edge).map(|peer| peer.id));
    // All nodes may share one list of seeds, so it may include this node.
    addresses.retain(|at| *at != context.links.me().peer_address);
    let others = addresses.len() + nodes.len();
    let dialled = addresses.into_iter().map(|at| async move {
        match timeout(PROBE_TIMEOUT, context.links.dial(at)).await {
            Ok(Ok(peer)) => Some(Ok(peer.id)),
            Ok(Err(LinkError::Refused(_, reason))) => Some(Err(format!("{at}: {reason}"))),
            _ => None,
        }
    });
    for dialled in futures::future::join_all(dialled).await.into_iter().flatten() {
        match dialled {
            Ok(node) => nodes.push(node),
            Err(reason) => problem = Some(reason),
        }
    }
    nodes.sort_unstable();
    nodes.dedup();
    let probes = nodes.into_iter().filter(|node| *node != context.me).map(|node| async move {
        match context.request(node, Request::Probe(Probe {}), PROBE_TIMEOUT).await {
            Ok(Response::Probe(answer)) => Some((node, answer)),
            _ => None,
        }
    });
    ProbeResults { answers: futures::future::join_all(probes).await.into_iter().flatten().collect(), others, problem }
}

/// Chooses an odd number of voters for a new registry, spread over the zones, lowest node IDs first.
fn choose_voters(nodes: &mut [NodeRecord]) {
    let wanted = match nodes.len() {
        0..=2 => 1,
        3..=4 => 3,
        _ => VOTERS_MAX,
    };
    nodes.sort_by_key(|node| node.id);
    let mut by_zone: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, node) in nodes.iter_mut().enumerate() {
        node.registry_replica_id = 0;
        by_zone.entry(node.zone.clone()).or_default().push(index);
    }
    let mut zones: Vec<Vec<usize>> = by_zone.into_values().collect();
    let mut next = 1;
    while next <= wanted {
        for zone in zones.iter_mut().filter(|zone| !zone.is_empty()) {
            if next <= wanted {
                nodes[zone.remove(0)].registry_replica_id = next;
                next += 1;
            }
        }
    }
}

async fn start_bootstrap(context: &Arc<Context>, mut nodes: Vec<NodeRecord>) -> io::Result<()> {
    if context.storage.has_lost_frames() {
        return Err(io::Error::other(
            "part of the journal in this data directory is lost; start with an empty data directory",
        ));
    }
    choose_voters(&mut nodes);
    // The bootstrapping node must be a voter, because its journal holds the first membership. If it was not chosen, it
    // replaces voter 1.
    if let Some(mine) = nodes.iter().position(|node| node.id == context.me.0 && node.registry_replica_id == 0)
        && let Some(other) = nodes.iter().position(|node| node.registry_replica_id == 1)
    {
        nodes[mine].registry_replica_id = 1;
        nodes[other].registry_replica_id = 0;
    }
    let voters: BTreeMap<u64, NodeId> = nodes
        .iter()
        .filter(|node| node.registry_replica_id != 0)
        .map(|node| (node.registry_replica_id, NodeId(node.id)))
        .collect();
    let mine = voters.iter().find(|(_, node)| **node == context.me).map(|(replica, _)| *replica);
    let mine = mine.ok_or_else(|| io::Error::other("the bootstrapping node is not a voter"))?;
    let group = context.groups.create(RaftGroup::REGISTRY, mine).await?;
    group.initialize(&voters).await?;
    let cluster = context.host.random_id();
    tracing::info!(nodes = nodes.len(), voters = voters.len(), "bootstrapping the cluster");
    finish_bootstrap(context, cluster).await
}

async fn finish_bootstrap(context: &Arc<Context>, cluster: u64) -> io::Result<()> {
    context.storage.join_cluster(cluster).await?;
    context.links.join(cluster);
    resume(context).await;
    Ok(())
}

/// Completes the bootstrap if this node has a registry replica and the registry is not yet initialized. Otherwise does
/// nothing.
async fn resume(context: &Arc<Context>) {
    let Some(cluster) = context.storage.identity().cluster else { return };
    let Some(group) = context.groups.get(RaftGroup::REGISTRY) else { return };
    let since = Instant::now();
    while context.registry.state().cluster_id() == 0 {
        let voters = group.replicas();
        if voters.is_empty() {
            // This node was included in the bootstrap, but has not yet received the registry's log.
            sleep(PROBE_INTERVAL).await;
            continue;
        }
        let nodes = bootstrap_nodes(context, &voters).await;
        context
            .registry
            .set_not_ready_reason(bootstrap_status(nodes.len(), context.config.bootstrap_expect.max(1) as usize));
        let found = Found {
            cluster_id: cluster,
            shards: context.config.shards,
            replication: context.config.replication,
            nodes: nodes.clone(),
        };
        let notices = nodes.iter().filter(|node| node.id != context.me.0).map(|node| {
            let to = NodeId(node.id);
            let name = node.name.clone();
            let request = Request::Found(found.clone());
            async move {
                if let Err(refused) = context.request(to, request, PROBE_TIMEOUT).await {
                    log_delay(since, &format!("{name} has not joined the bootstrap yet"), &refused.message);
                }
            }
        });
        futures::future::join_all(notices).await;
        if context.registry.acting() && nodes.len() >= context.config.bootstrap_expect as usize {
            // The nodes may run different versions, so the cluster starts at the highest feature level that all
            // support.
            let level = nodes.iter().map(|node| node.level_max).min().unwrap_or(0);
            let bootstrap =
                Bootstrap { cluster_id: cluster, shards: found.shards, replication: found.replication, nodes, level };
            let command = registry::command(Command::Bootstrap(bootstrap));
            if let Err(refused) =
                context.registry.propose(&context.registry.node_caller(), command, REGISTER_TIMEOUT).await
            {
                log_delay(since, "the registry did not commit its first entry", &refused.message);
            }
        }
        sleep(PROBE_INTERVAL / 5).await;
    }
}

/// Returns the records of the bootstrap's nodes that respond, with their replica IDs from the first membership.
async fn bootstrap_nodes(context: &Arc<Context>, voters: &BTreeMap<u64, NodeId>) -> Vec<NodeRecord> {
    let ProbeResults { answers, .. } = probe(context).await;
    let others = answers.into_iter().filter_map(|(node, answer)| {
        let ours = answer.empty || Some(answer.cluster_id) == context.storage.identity().cluster;
        answer.node.filter(|_| ours).map(|record| (node, record))
    });
    let mut nodes: BTreeMap<NodeId, NodeRecord> = others.collect();
    nodes.insert(context.me, context.record.clone());
    for record in nodes.values_mut() {
        let replica_id = voters.iter().find(|(_, node)| node.0 == record.id).map(|(replica, _)| *replica);
        record.registry_replica_id = replica_id.unwrap_or(0);
    }
    nodes.into_values().collect()
}

/// Handles a `Found` request, which includes this node in the cluster that `from` bootstraps. Idempotent.
pub(super) async fn found(context: &Arc<Context>, from: NodeId, found: &Found) -> Result<(), v1::Error> {
    let refuse = |why: String| error(ErrorCode::FailedPrecondition, why);
    let failed = |failure: io::Error| error(ErrorCode::Internal, failure.to_string());
    let mine = found.nodes.iter().find(|node| node.id == context.me.0);
    let mine = mine.ok_or_else(|| refuse(format!("{from} did not include this node in the bootstrap")))?;
    match context.storage.identity().cluster {
        Some(cluster) if cluster != found.cluster_id => {
            return Err(refuse(format!("this node's data directory belongs to cluster {cluster:016x}")));
        }
        Some(_) => {}
        None => {
            context.storage.join_cluster(found.cluster_id).await.map_err(failed)?;
            context.links.join(found.cluster_id);
            tracing::info!(founder = %from, "taking part in the cluster bootstrap");
        }
    }
    if mine.registry_replica_id != 0
        && context.groups.get(RaftGroup::REGISTRY).is_none()
        && context.groups.fenced(RaftGroup::REGISTRY).is_none()
        && context.registry.state().cluster_id() == 0
        && !context.storage.has_lost_frames()
    {
        context.groups.create(RaftGroup::REGISTRY, mine.registry_replica_id).await.map_err(failed)?;
    }
    Ok(())
}

async fn join(context: &Arc<Context>, through: NodeId, cluster: u64) -> io::Result<()> {
    tracing::info!(%through, cluster = format!("{cluster:016x}"), "joining the cluster");
    context.registry.hint(Some(through));
    context.storage.join_cluster(cluster).await?;
    context.links.join(cluster);
    Ok(())
}

/// Whether a rejection is permanent: the data directory is rejected, or this version is too old.
fn is_final(refused: &v1::Error) -> bool {
    matches!(refused.code(), ErrorCode::NodeRefused | ErrorCode::FeatureLevel)
}

/// This node as the registry should know it now.
fn record(context: &Context) -> NodeRecord {
    NodeRecord { follows: edges::follows(context).map_or(0, |node| node.0), ..context.record.clone() }
}

/// Proposes this node's current record to the registry.
///
/// # Errors
/// The registry's rejection, or a timeout.
pub(super) async fn register_once(context: &Context) -> Result<(), v1::Error> {
    let register = Command::RegisterNode(RegisterNode { node: Some(record(context)) });
    let command = registry::command(register);
    context.registry.propose(&context.registry.node_caller(), command, REGISTER_TIMEOUT).await.map(drop)
}

/// Registers this start, retrying until the registry has its record.
///
/// # Errors
/// Fails if the registry rejects the node permanently, for example because another node has its data directory or name.
async fn register(context: &Arc<Context>) -> Result<(), v1::Error> {
    let since = Instant::now();
    loop {
        let state = context.registry.state();
        let known = state.node(context.me).is_some_and(|known| registry::own_record(known.clone()) == record(context));
        if known {
            return Ok(());
        }
        if let Err(refused) = register_once(context).await {
            if is_final(&refused) {
                return Err(refused);
            }
            // Dial the seeds, so that peers can report another node with this node's name or data directory.
            drop(probe(context).await);
            log_delay(since, "this node is not registered yet", &refused.message);
            context.registry.set_not_ready_reason(registration_status(context, &refused.message));
            // If the bootstrapping node has failed, this node may have become the leader that must complete the bootstrap.
            resume(context).await;
            sleep(PROBE_INTERVAL * 4).await;
        } else {
            // Wait until the local copy of the registry has the record.
            let mut states = context.registry.states();
            let mine = |state: &Arc<State>| {
                state.node(context.me).is_some_and(|node| node.generation >= context.record.generation)
            };
            let _ = timeout(REGISTER_TIMEOUT, states.wait_for(mine)).await;
            return Ok(());
        }
    }
}

/// Describes why a member is not yet registered.
fn registration_status(context: &Context, why: &str) -> String {
    let view = context.registry.view().borrow().clone();
    let silent = view.registry.nodes().filter(|node| !view.usable(NodeId(node.id))).map(|node| node.name.as_str());
    let silent: Vec<&str> = silent.collect();
    let met = if silent.is_empty() { String::new() } else { format!("; not reached yet: {}", silent.join(", ")) };
    format!("this node has not caught up with its cluster since it started: {why}{met}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, zone: &str) -> NodeRecord {
        NodeRecord { id, zone: zone.into(), ..NodeRecord::default() }
    }

    #[test]
    fn bootstrap_status_names_missing_nodes() {
        assert_eq!(bootstrap_status(1, 3), "the cluster is not bootstrapped: found 1 of 3 nodes");
        assert!(bootstrap_status(4, 3).ends_with("found 4 empty nodes, but raft.bootstrap_expect is 3"));
        assert!(bootstrap_status(1, 0).contains("neither is any reachable node in node.seeds"));
    }

    #[test]
    fn voters_are_odd_in_number_and_spread_over_zones() {
        let cases = [
            (vec![node(1, "a")], vec![1]),
            (vec![node(2, "a"), node(1, "a")], vec![1]),
            (vec![node(1, "a"), node(2, "a"), node(3, "a"), node(4, "b")], vec![1, 2, 4]),
            (
                vec![node(1, "a"), node(2, "a"), node(3, "b"), node(4, "b"), node(5, "c"), node(6, "c")],
                vec![1, 2, 3, 4, 5],
            ),
        ];
        for (mut nodes, expected) in cases {
            choose_voters(&mut nodes);
            let mut voters: Vec<_> = nodes.iter().filter(|n| n.registry_replica_id > 0).collect();
            voters.sort_by_key(|n| n.registry_replica_id);
            let replicas: Vec<u64> = voters.iter().map(|n| n.registry_replica_id).collect();
            assert_eq!(replicas, (1..=expected.len() as u64).collect::<Vec<_>>());
            let mut ids: Vec<u64> = voters.iter().map(|n| n.id).collect();
            ids.sort_unstable();
            assert_eq!(ids, expected);
        }
    }
}
