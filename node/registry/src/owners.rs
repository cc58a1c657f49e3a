//! The latest known leader of each shard, from the announcements of the leaders.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use weft_cluster_base::ids::{Epoch, NodeId, ShardId};
use weft_cluster_registry::view::Owner;
use weft_proto::internal::v1::OwnedNotice;

/// The leader of each shard.
pub type OwnerMap = BTreeMap<ShardId, Owner>;

/// The newest owner announced for each shard. Cheap to clone.
#[derive(Clone, Default)]
pub struct ShardOwners {
    map: watch::Sender<Arc<OwnerMap>>,
}

impl ShardOwners {
    /// The map, published on change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<OwnerMap>> {
        self.map.subscribe()
    }

    /// Records leader announcements, ignoring any with an older epoch than the known one.
    pub fn learn(&self, owned: impl IntoIterator<Item = (ShardId, Owner)>) {
        self.map.send_if_modified(|map| {
            let newer: OwnerMap = owned
                .into_iter()
                .filter(|(shard, owner)| map.get(shard).is_none_or(|known| known.epoch < owner.epoch))
                .collect();
            let changed = !newer.is_empty();
            if changed {
                Arc::make_mut(map).extend(newer);
            }
            changed
        });
    }

    /// Records a peer's announcement.
    pub fn notice(&self, from: NodeId, notice: &OwnedNotice) {
        // A node may announce only its own leadership.
        let announced = notice.owned.iter().filter(|owned| owned.owner == from.0);
        self.learn(announced.map(|owned| (ShardId(owned.shard), Owner { node: from, epoch: Epoch(owned.epoch) })));
    }
}
