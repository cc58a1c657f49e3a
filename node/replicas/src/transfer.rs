//! Transfers leadership to preferred leaders, and away from this node before a graceful shutdown or while its disk is stalled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use weft_cluster_base::ids::{Epoch, NodeId, RaftGroup};
use weft_cluster_control::reconcile::{Successions, Voter, next_transfer_target, successor, wanted};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, Owner};
use weft_raft::RaftReplica;

use super::Context;
use super::stalled_disks::is_stalled;

/// The pause between two transfer attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a new leader may take to announce itself.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the last announced leader of a shard's group.
pub(super) fn known_owner(context: &Context, group: RaftGroup) -> Option<Owner> {
    context.owners.subscribe().borrow().get(&group.shard()?).copied()
}

/// Waits briefly for `node` to announce that it has succeeded `previous` as the leader of a shard's group. Returns its epoch.
pub(super) async fn announced(
    context: &Context,
    group: RaftGroup,
    previous: Option<Owner>,
    node: NodeId,
) -> Option<Epoch> {
    let shard = group.shard()?;
    let has_succeeded = |owner: &Owner| owner.node == node && Some(*owner) != previous;
    let mut owners = context.owners.subscribe();
    let announced = owners.wait_for(|owners| owners.get(&shard).is_some_and(has_succeeded));
    let owners = timeout(ANNOUNCE_TIMEOUT, announced).await.ok()?.ok()?;
    owners.get(&shard).map(|owner| owner.epoch)
}

/// The group's voters on other nodes.
fn others(context: &Context, view: &ClusterView, group: &RaftReplica) -> Vec<Voter> {
    let wanted = wanted(&view.registry, group.id()).unwrap_or_default();
    let others = group.voters().into_iter().filter(|(_, node)| *node != context.me);
    others
        .map(|(replica, node)| Voter {
            node,
            is_ready: context.may_lead(view, node) && group.caught_up(replica),
            is_fit: view.has_disk_space(node) && !view.registry.drains(node) && !context.stalls.contains(node),
            is_leaving: !wanted.contains_key(&replica),
        })
        .collect()
}

/// Transfers groups to their preferred leaders, a few at a time, or away from this node if it is drained or its disk is
/// full.
pub(super) fn balance(context: &Arc<Context>, state: &State, view: &ClusterView, successions: &mut Successions) {
    if is_stalled(view, context.me) {
        // `step_down` takes over, which first checks the successor's disk.
        return;
    }
    let now = Instant::now().into_std();
    successions.begin(now);
    let full = context.storage.full();
    let drains = state.drains(context.me);
    let must_step_down = full || drains;
    let why = match (full, drains) {
        (true, _) => "this node's disk is full",
        (_, true) => "this node is drained",
        _ => "that node is the preferred leader",
    };
    for group in context.groups.all().into_iter().filter(|group| group.leadership().borrow().acting) {
        let id = group.id();
        let row = id.shard().and_then(|shard| state.shard(shard)).filter(|row| row.target.is_empty());
        let preferred = row.map(|row| NodeId(row.preferred));
        if let Some(preferred) = preferred {
            successions.observe_preferred(id, preferred);
        }
        if !successions.may(id) || preferred == Some(context.me) && !must_step_down {
            continue;
        }
        let Some(successor) = successor(preferred, must_step_down, &others(context, view, &group)) else { continue };
        successions.handed(now, id);
        context.decisions.record_for_group(id, format!("transfers leadership to {}: {why}", view.name_of(successor)));
        context.tasks.spawn("leadership transfer", async move {
            if let Err(error) = group.transfer(successor).await {
                tracing::info!(group = %id, to = %successor, %error, "leadership transfer failed");
            }
        });
    }
}

/// Makes one attempt to transfer a group from this node, whose disk is stalled, to one whose disk works.
pub(super) async fn step_down(context: &Context, group: RaftReplica) {
    let _turn = context.transfers.acquire().await;
    let view = context.registry.view().borrow().clone();
    if !is_stalled(&view, context.me) {
        return;
    }
    let id = group.id();
    let preferred = id.shard().and_then(|shard| view.registry.shard(shard)).map(|row| NodeId(row.preferred));
    let Some(successor) = successor(preferred, true, &others(context, &view, &group)) else { return };
    let text = format!("transfers leadership to {}: this node's disk is stalled", view.name_of(successor));
    context.decisions.record_for_group(id, text);
    if let Err(error) = group.transfer_from_stalled_disk(successor).await {
        tracing::info!(group = %id, to = %successor, %error, "leadership is not transferred yet");
    }
}

/// Transfers a group's leadership to a live, caught-up peer, retrying until `deadline`. A peer that failed to take over
/// is tried again only after the others. `why` is recorded in the decision log.
pub(super) async fn transfer_away(context: &Arc<Context>, group: RaftReplica, deadline: Instant, why: &str) {
    let mut attempts: BTreeMap<NodeId, u32> = BTreeMap::new();
    while group.leadership().borrow().leader == Some(context.me) && Instant::now() < deadline {
        let view = context.registry.view().borrow().clone();
        let row = group.id().shard().and_then(|shard| view.registry.shard(shard));
        let preferred = row.map(|row| NodeId(row.preferred));
        let Some(successor) = next_transfer_target(preferred, &others(context, &view, &group), &attempts) else {
            return;
        };
        *attempts.entry(successor).or_default() += 1;
        context
            .decisions
            .record_for_group(group.id(), format!("transfers leadership to {}: {why}", view.name_of(successor)));
        let transfer = async {
            let _turn = context.transfers.acquire().await;
            group.transfer(successor).await
        };
        match timeout_at(deadline, transfer).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => {
                tracing::info!(group = %group.id(), to = %successor, %error, "leadership is not transferred yet")
            }
            Err(_) => return,
        }
        sleep(RETRY_PAUSE).await;
    }
}
