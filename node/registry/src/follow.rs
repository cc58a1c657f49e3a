//! The registry watch. Nodes without a replica follow the log, in order, from a node that has one. Edge nodes can follow any node, even
//! another follower, and also receive members and shard leaders.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_base::ids::{LogPosition, NodeId, RaftGroup};
use weft_cluster_control::edge;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_link::{Lane, LinkError, LinkStream};
use weft_proto::internal::v1::watch_response::Item;
use weft_proto::internal::v1::{LagCause, WatchRequest, WatchResponse};

use super::RegistryHandle;
use crate::owners::ShardOwners;

/// The delay between attempts to follow a node.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The longest delay between attempts that fail to get a first copy of the registry.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3);
/// How long this node's replica may be without a leader before the node follows a member instead. An election takes
/// less time.
const LEADERLESS_MAX: Duration = Duration::from_secs(2);

/// Serves one follower until the stream ends, the node shuts down, or this node's copy stops advancing. `first` is the `WatchRequest`.
///
/// # Errors
///
/// `TooLarge` if the follower's version cannot receive the state.
pub fn serve_watch(
    registry: &RegistryHandle,
    from: NodeId,
    first: Bytes,
    stream: LinkStream,
) -> BoxFuture<'_, Result<(), LinkError>> {
    Box::pin(async move {
        let Ok(request) = WatchRequest::decode(first) else { return Ok(()) };
        if registry.inner.links.me().edge {
            // Two edge nodes could follow each other, and neither would receive updates.
            return Ok(());
        }
        let is_edge = request.edge;
        let _guard = is_edge.then(|| FollowerGuard::take(registry, from));
        let silent =
            async { if is_edge { wait_until_stale(registry).await } else { wait_until_leaderless(registry).await } };
        let mut view = registry.view();
        tokio::select! {
            biased;
            () = silent => Ok(()),
            _ = view.wait_for(|view| view.is_registry_stale()) => Ok(()),
            served = serve(registry, request, stream) => served,
        }
    })
}

/// Lists an edge node as a follower until it is dropped.
struct FollowerGuard<'a> {
    registry: &'a RegistryHandle,
    node: NodeId,
}

impl<'a> FollowerGuard<'a> {
    fn take(registry: &'a RegistryHandle, node: NodeId) -> FollowerGuard<'a> {
        registry.inner.followers.lock().push(node);
        FollowerGuard { registry, node }
    }
}

impl Drop for FollowerGuard<'_> {
    fn drop(&mut self) {
        let mut followers = self.registry.inner.followers.lock();
        if let Some(index) = followers.iter().position(|node| *node == self.node) {
            followers.swap_remove(index);
        }
    }
}

async fn serve(registry: &RegistryHandle, request: WatchRequest, mut stream: LinkStream) -> Result<(), LinkError> {
    let mut states = registry.states();
    let mut view = registry.view();
    let mut next = request.from_index;
    let mut last_news = Bytes::new();
    loop {
        let state = states.borrow_and_update().clone();
        let now = view.borrow_and_update().clone();
        let (mut frames, after) = registry.inner.responses.lock().since(next, &state);
        next = after;
        if frames.is_empty() && request.edge {
            let news = registry.inner.responses.lock().news(&now);
            if news != last_news {
                frames.push(news.clone());
                last_news = news;
            }
        }
        if !frames.is_empty() {
            for frame in frames {
                match stream.send.send(vec![frame]).await {
                    Ok(()) => {}
                    Err(error @ LinkError::TooLarge { .. }) => return Err(error),
                    Err(_) => return Ok(()),
                }
            }
            // More entries may have been published during the send.
            continue;
        }
        tokio::select! {
            biased;
            // The follower sends nothing after its request, so any event here ends the stream.
            _ = stream.receive.next() => return Ok(()),
            changed = states.changed() => if changed.is_err() { return Ok(()) },
            changed = view.changed(), if request.edge => if changed.is_err() { return Ok(()) },
        }
    }
}

/// Follows a member while this node has no replica, or one without a leader or with a stalled disk. This is the only way for a replica
/// to learn that it was removed while its node was down. On an edge node, it also updates `owners`.
///
/// Calls `on_failure` with the reason whenever this node has no copy of a registry that has a leader, and fails to get one.
pub async fn follow(registry: RegistryHandle, owners: ShardOwners, on_failure: impl Fn(&str)) {
    let is_edge = registry.inner.links.me().edge;
    let mut failed = false;
    let mut turn = 0;
    let mut failed_copies = 0;
    loop {
        tokio::select! {
            biased;
            () = wait_until_leaderless(&registry) => {}
            () = wait_until_unassigned(&registry) => {}
            () = wait_until_stalled(&registry) => {}
        }
        let chosen = if is_edge { edge::source(&registry.view().borrow(), turn) } else { None };
        let leader = registry.leader().filter(|leader| !is_edge && !failed && *leader != registry.inner.me);
        failed = false;
        if let Some(source) = chosen.or(leader).or_else(|| registry.next_peer()) {
            let followed = async {
                let stream = registry.inner.links.open(source, Lane::Control).await?;
                if !is_edge {
                    registry.inner.source.send_replace((Some(source), Instant::now()));
                }
                tokio::select! {
                    biased;
                    ended = follow_stream(&registry, &owners, stream, chosen) => ended,
                    never = crate::leader::track(&registry, source) => match never {},
                }
            };
            tokio::select! {
                biased;
                () = wait_for_leadership(&registry, true) => {},
                () = wait_for_better_source(&registry, chosen), if is_edge => {},
                ended = followed => {
                    turn += 1;
                    if let Err(error) = ended {
                        failed = true;
                        tracing::debug!(%source, %error, "the registry watch ended");
                        if registry.state().applied().is_none() && registry.leader().is_some() {
                            failed_copies += 1;
                            on_failure(&format!("{error}; if the other nodes run an older version, upgrade them first"));
                        }
                    }
                }
            }
            registry.inner.source.send_if_modified(|source| {
                let followed = source.0.take().is_some();
                if followed {
                    source.1 = Instant::now();
                }
                followed
            });
        }
        if registry.state().applied().is_some() {
            failed_copies = 0;
        }
        sleep(RETRY_AFTER.saturating_mul(failed_copies).clamp(RETRY_AFTER, RETRY_AFTER_MAX)).await;
    }
}

/// Waits until an edge node should switch its source.
///
/// That is when the `chosen` node becomes unusable. If none was chosen because the members were unknown, it is as soon
/// as the current source has reported enough members to choose one.
async fn wait_for_better_source(registry: &RegistryHandle, chosen: Option<NodeId>) {
    let mut view = registry.view();
    let should_switch = |view: &Arc<ClusterView>| match chosen {
        Some(chosen) => !view.usable(chosen),
        None => edge::source(view, 0).is_some(),
    };
    // This cannot fail, because `registry` owns the sender.
    let _ = view.wait_for(should_switch).await;
}

/// Waits until this node receives no registry updates, neither through a replica nor from a source.
async fn wait_until_stale(registry: &RegistryHandle) {
    let mut source = registry.source();
    loop {
        wait_until_leaderless(registry).await;
        if timeout(LEADERLESS_MAX, source.wait_for(|source| source.0.is_some())).await.is_err() {
            return;
        }
        let _ = source.wait_for(|source| source.0.is_none()).await;
    }
}

/// Waits until this node has no replica, or one that has been without a leader for too long. Such a node must not be
/// followed, because two of them could follow each other and neither would receive updates.
async fn wait_until_leaderless(registry: &RegistryHandle) {
    loop {
        wait_for_leadership(registry, false).await;
        if registry.group().is_none() || timeout(LEADERLESS_MAX, wait_for_leadership(registry, true)).await.is_err() {
            return;
        }
    }
}

/// Waits until the registry assigns this node no replica. One that still runs is about to get no more entries, so waiting for an
/// election would only leave the node without new tokens, topics and instances.
async fn wait_until_unassigned(registry: &RegistryHandle) {
    let mut states = registry.states();
    let me = registry.inner.me;
    // This cannot fail, because `registry` owns the sender.
    let _ = states.wait_for(|state| state.node(me).is_some_and(|node| node.registry_replica_id == 0)).await;
}

/// Waits until this node's replica gets no more entries because its disk is stalled.
async fn wait_until_stalled(registry: &RegistryHandle) {
    // This cannot fail, because `registry` owns the sender.
    let _ = registry.view().wait_for(|view| is_stalled_follower(view)).await;
}

/// If `wanted`, waits until this node has a replica with a known leader. Otherwise waits until it has no such replica.
///
/// A replica that the registry no longer lists counts as absent. It still remembers its leader, but receives no more
/// entries, not even the one that removes it. For the same reason, so does a replica that is cut off from its leader's entries.
async fn wait_for_leadership(registry: &RegistryHandle, wanted: bool) {
    let mut group = registry.inner.group.subscribe();
    let mut states = registry.states();
    let mut view = registry.view();
    loop {
        let was_cut_off = is_cut_off(&view.borrow_and_update());
        let replica = group.borrow_and_update().clone();
        let known = states.borrow_and_update().node(registry.inner.me).map(|node| node.registry_replica_id);
        // A higher ID means that the node has lost its seat and was given a new one.
        let is_listed = |running: u64| known.is_none_or(|listed| (1..=running).contains(&listed));
        let replica = replica.filter(|replica| is_listed(replica.replica().0) && !was_cut_off);
        if replica.is_none() && !wanted {
            return;
        }
        let led = async {
            match &replica {
                Some(replica) => drop(replica.leadership().wait_for(|now| now.leader.is_some() == wanted).await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            // These cannot fail, because `registry` owns the senders.
            _ = group.changed() => {}
            _ = states.changed() => {}
            () = led => return,
            _ = view.wait_for(|view| is_cut_off(view) != was_cut_off) => {}
        }
    }
}

/// Whether this node's registry replica gets no entries, although it may know a leader.
fn is_cut_off(view: &ClusterView) -> bool {
    is_leader_silent(view) || is_stalled_follower(view)
}

/// Whether this node's disk is stalled while it does not lead. A leader applies entries that its followers have synced.
fn is_stalled_follower(view: &ClusterView) -> bool {
    view.registry_leader != Some(view.me) && view.report_of(view.me).is_some_and(|report| report.is_disk_stalled)
}

/// Whether this node reports that its registry replica has no recent message from a leader.
fn is_leader_silent(view: &ClusterView) -> bool {
    let mut lagging = view.report_of(view.me).into_iter().flat_map(|report| &report.lagging);
    lagging.any(|replica| replica.group == RaftGroup::REGISTRY.0 && replica.cause() == LagCause::NoLeader)
}

/// An edge node records its `chosen` source at the first response. A stream also opens on an idle link that no longer works, which
/// would delay the detection of isolation once for each such link.
async fn follow_stream(
    registry: &RegistryHandle,
    owners: &ShardOwners,
    mut stream: LinkStream,
    mut chosen: Option<NodeId>,
) -> Result<(), LinkError> {
    let mut state = State::clone(&registry.state());
    let has_replica_id = state.node(registry.inner.me).is_some_and(|node| node.registry_replica_id != 0);
    if has_replica_id && registry.group().is_none() {
        // The replica that produced this state is fenced, and its log may contradict the leader's.
        state = State::default();
    }
    let from_index = state.applied().map_or(0, |at| at.index + 1);
    let request = WatchRequest { from_index, edge: registry.inner.links.me().edge };
    stream.send.send(vec![request.encode_to_vec().into()]).await?;
    while let Some(frame) = stream.receive.next().await? {
        let Some(item) = WatchResponse::decode(frame).ok().and_then(|response| response.item) else { return Ok(()) };
        if chosen.is_some() {
            registry.inner.source.send_replace((chosen.take(), Instant::now()));
        }
        match item {
            Item::State(newer) => match State::from_proto(newer) {
                Ok(newer) if newer.applied() >= state.applied() => {
                    state = newer;
                    registry.publish(&state, Vec::new());
                }
                // An older state means that this member is behind, so try another.
                Ok(_) => return Ok(()),
                Err(error) => {
                    tracing::error!(%error, "a member sent an invalid registry state");
                    return Ok(());
                }
            },
            Item::Entry(entry) => {
                let at = LogPosition { term: entry.term, index: entry.index };
                if entry.index != state.applied().map_or(0, |applied| applied.index + 1) {
                    return Ok(());
                }
                match &entry.entry {
                    Some(command) => drop(state.apply(at, command)),
                    None => state.apply_raft_entry(at),
                }
                registry.publish(&state, vec![entry]);
            }
            Item::News(mut news) => {
                let reports = std::mem::take(&mut news.health).into_iter();
                registry.inner.relayed_health.send_replace(reports.map(|it| (NodeId(it.node), Arc::new(it))).collect());
                if news.registry_leader != 0 {
                    registry.hint(Some(NodeId(news.registry_leader)));
                }
                let (members, owned) = edge::parse_news(news);
                owners.learn(owned);
                registry.inner.reported_members.send_replace(Arc::new(members));
            }
        }
    }
    Ok(())
}
