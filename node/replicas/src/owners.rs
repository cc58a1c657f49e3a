//! Announces the shards that this node leads to its peers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::Owner;
use weft_host::instants::interval;
use weft_link::Verdict;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::{Owned, OwnedNotice};
use weft_raft::RaftReplica;
use weft_registry::owners::OwnerMap;

use super::Context;
use super::scans::LeadershipChanges;

/// How often a leader repeats its full announcement, for peers that missed it.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
/// How long one notice waits for its peer.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the shards of which this node is the acting leader.
fn led_shards(context: &Context, groups: &[RaftReplica]) -> OwnerMap {
    let mut mine = OwnerMap::new();
    for group in groups {
        let leadership = group.leadership().borrow().clone();
        if let Some(shard) = group.id().shard().filter(|_| leadership.acting) {
            mine.insert(shard, Owner { node: context.me, epoch: leadership.epoch });
        }
    }
    mine
}

/// Announces the shards that this node leads: changes to all peers, and the full list to new peers. Edge nodes get the
/// announcements from the node that they follow.
pub(super) async fn announce(context: Arc<Context>) {
    let mut leaderships = LeadershipChanges::new(&context.groups);
    let mut verdicts = context.links.verdicts();
    let mut repeat = interval(REPEAT_AFTER);
    let mut announced = OwnerMap::new();
    let mut notified: BTreeSet<NodeId> = BTreeSet::new();
    loop {
        let again = tokio::select! {
            biased;
            changed = leaderships.changed() => if changed.is_err() { return } else { false },
            changed = verdicts.changed() => if changed.is_err() { return } else { false },
            _ = repeat.tick() => true,
        };
        let now = led_shards(&context, &leaderships.begin_scan(&context.groups));
        context.owners.learn(now.clone());
        let fresh: OwnerMap =
            now.iter().filter(|(shard, owner)| announced.get(shard) != Some(owner)).map(|(s, o)| (*s, *o)).collect();
        let state = context.registry.state();
        let up: BTreeSet<NodeId> = {
            let verdicts = verdicts.borrow_and_update();
            let up = verdicts.iter().filter(|(_, (_, verdict))| *verdict == Verdict::Up).map(|(node, _)| *node);
            up.filter(|node| !state.is_outside_gossip(*node)).collect()
        };
        for peer in &up {
            let all = again || !notified.contains(peer);
            let owned = if all { &now } else { &fresh };
            if !owned.is_empty() {
                send_notice(&context, *peer, owned);
            }
        }
        (announced, notified) = (now, up);
    }
}

fn send_notice(context: &Arc<Context>, peer: NodeId, owned: &OwnerMap) {
    let owned = owned.iter().map(|(shard, owner)| Owned { shard: shard.0, epoch: owner.epoch.0, owner: owner.node.0 });
    let request = Request::Owned(OwnedNotice { owned: owned.collect() });
    let context = context.clone();
    context.tasks.clone().spawn("owned notice", async move {
        if let Err(error) = context.request(peer, request, NOTICE_TIMEOUT).await {
            tracing::debug!(%peer, error = error.message, "cannot announce shard leadership to a peer");
        }
    });
}
