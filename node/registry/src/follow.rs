//! The registry watch. Nodes without a replica follow the log, in order, from a node that has one. Edge nodes can follow any node, even
//! another follower, and also receive members and shard leaders.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_base::ids::{LogPosition, NodeId};
use weft_cluster_control::edge;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_link::{Lane, LinkError, LinkStream};
use weft_proto::internal::v1::watch_response::Item;
use weft_proto::internal::v1::{WatchRequest, WatchResponse};

use super::RegistryHandle;
use crate::owners::ShardOwners;

/// Between two tries to follow.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// How long this node's replica may know no leader before the node follows a member: elections are over sooner.
const UNLED_MAX: Duration = Duration::from_secs(2);

/// Serves one follower until the stream ends, the node shuts down, or this node's copy stops advancing. `first` is the `WatchRequest`.
pub async fn serve_watch(registry: &RegistryHandle, from: NodeId, first: Bytes, stream: LinkStream) {
    let Ok(request) = WatchRequest::decode(first) else { return };
    if registry.inner.links.me().edge {
        // Two edge nodes would follow each other and learn nothing.
        return;
    }
    let is_edge = request.edge;
    let _place = is_edge.then(|| FollowerGuard::take(registry, from));
    let silent = async { if is_edge { unfed(registry).await } else { unled(registry).await } };
    tokio::select! {
        biased;
        () = silent => {}
        () = serve(registry, request, stream) => {}
    }
}

/// An edge node that follows this one, for as long as it does.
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
        if let Some(place) = followers.iter().position(|node| *node == self.node) {
            followers.swap_remove(place);
        }
    }
}

async fn serve(registry: &RegistryHandle, request: WatchRequest, mut stream: LinkStream) {
    let mut states = registry.states();
    let mut view = registry.view();
    let mut next = request.from_index;
    let mut told = Bytes::new();
    loop {
        let state = states.borrow_and_update().clone();
        let now = view.borrow_and_update().clone();
        let (mut frames, after) = registry.inner.answers.lock().since(next, &state);
        next = after;
        if frames.is_empty() && request.edge {
            let news = registry.inner.answers.lock().news(&now);
            if news != told {
                frames.push(news.clone());
                told = news;
            }
        }
        if !frames.is_empty() {
            for frame in frames {
                if stream.send.send(vec![frame]).await.is_err() {
                    return;
                }
            }
            // There may be more by now.
            continue;
        }
        tokio::select! {
            biased;
            // The follower sends nothing more: anything here is its end.
            _ = stream.receive.next() => return,
            changed = states.changed() => if changed.is_err() { return },
            changed = view.changed(), if request.edge => if changed.is_err() { return },
        }
    }
}

/// Follows a member while this node has no replica, or one without a leader. This is the only way for a replica to learn that it was
/// removed while its node was down. On an edge node, it also updates `owners`.
pub async fn follow(registry: RegistryHandle, owners: ShardOwners) {
    let is_edge = registry.inner.links.me().edge;
    let mut failed = false;
    let mut turn = 0;
    loop {
        unled(&registry).await;
        let chosen = if is_edge { edge::source(&registry.view().borrow(), turn) } else { None };
        let leader = registry.leader().filter(|leader| !is_edge && !failed && *leader != registry.inner.me);
        failed = false;
        if let Some(source) = chosen.or(leader).or_else(|| registry.next_peer()) {
            let followed = async {
                let stream = registry.inner.links.open(source, Lane::Control).await?;
                if !is_edge || chosen.is_some() {
                    registry.inner.source.send_replace((Some(source), Instant::now()));
                }
                follow_stream(&registry, &owners, stream).await
            };
            tokio::select! {
                biased;
                () = until_led(&registry, true) => {},
                () = better_elsewhere(&registry, chosen), if is_edge => {},
                ended = followed => {
                    turn += 1;
                    if let Err(error) = ended {
                        failed = true;
                        tracing::debug!(%source, %error, "the registry's watch has ended");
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
        sleep(RETRY_AFTER).await;
    }
}

/// Waits until an edge node should follow another one: the one that it has `chosen` does not answer, or there is one to choose, now
/// that the first who has answered has told it of all.
async fn better_elsewhere(registry: &RegistryHandle, chosen: Option<NodeId>) {
    let mut view = registry.view();
    let is_over = |view: &Arc<ClusterView>| match chosen {
        Some(chosen) => !view.usable(chosen),
        None => edge::source(view, 0).is_some(),
    };
    // The registry's handle is held here, so its sender lives.
    let _ = view.wait_for(is_over).await;
}

/// Waits until this node hears nothing of the registry, neither by a replica nor from whom it follows.
async fn unfed(registry: &RegistryHandle) {
    let mut source = registry.source();
    loop {
        unled(registry).await;
        if timeout(UNLED_MAX, source.wait_for(|source| source.0.is_some())).await.is_err() {
            return;
        }
        let _ = source.wait_for(|source| source.0.is_none()).await;
    }
}

/// Waits until this node has no replica, or one that has known no leader for too long. Such a node must not be followed: two of
/// them would follow each other and learn nothing.
async fn unled(registry: &RegistryHandle) {
    loop {
        until_led(registry, false).await;
        if registry.group().is_none() || timeout(UNLED_MAX, until_led(registry, true)).await.is_err() {
            return;
        }
    }
}

/// Waits until this node has a replica that knows a leader, who sends it all, or, if not `wanted`, has none such.
///
/// A replica whose seat is taken knows its leader on, and is told nothing more, not even that it is out of the group.
async fn until_led(registry: &RegistryHandle, wanted: bool) {
    let mut group = registry.inner.group.subscribe();
    let mut states = registry.states();
    loop {
        let replica = group.borrow_and_update().clone();
        let known = states.borrow_and_update().node(registry.inner.me).map(|node| node.registry_replica_id);
        let replica = replica.filter(|_| known != Some(0));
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
            // The registry's handle is held here, so its sender lives.
            _ = group.changed() => {}
            _ = states.changed() => {}
            () = led => return,
        }
    }
}

async fn follow_stream(
    registry: &RegistryHandle,
    owners: &ShardOwners,
    mut stream: LinkStream,
) -> Result<(), LinkError> {
    let mut state = State::clone(&registry.state());
    let has_seat = state.node(registry.inner.me).is_some_and(|node| node.registry_replica_id != 0);
    if has_seat && registry.group().is_none() {
        // The replica that produced this state is fenced, and its log may contradict the leader's.
        state = State::default();
    }
    let from_index = state.applied().map_or(0, |at| at.index + 1);
    let request = WatchRequest { from_index, edge: registry.inner.links.me().edge };
    stream.send.send(vec![request.encode_to_vec().into()]).await?;
    while let Some(frame) = stream.receive.next().await? {
        let Some(item) = WatchResponse::decode(frame).ok().and_then(|response| response.item) else { return Ok(()) };
        match item {
            Item::State(newer) => match State::from_proto(newer) {
                Ok(newer) if newer.applied() >= state.applied() => {
                    state = newer;
                    registry.publish(&state, Vec::new());
                }
                // An older one is from a member that is behind: another will do better.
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
                    None => state.note(at),
                }
                registry.publish(&state, vec![entry]);
            }
            Item::News(news) => {
                if news.registry_leader != 0 {
                    registry.hint(Some(NodeId(news.registry_leader)));
                }
                let (members, owned) = edge::told(news);
                owners.learn(owned);
                registry.inner.told.send_replace(Arc::new(members));
            }
        }
    }
    Ok(())
}
