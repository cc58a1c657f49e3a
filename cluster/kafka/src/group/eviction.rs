//! Removes abandoned groups from a shard that is nearly full, so that they cannot block the groups that are in use.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use weft_proto::internal::v1::KafkaIdleGroup;

use super::GroupStore;
use super::limits::{RETAINED_BYTES_MAX, RETAINED_GROUPS_MAX};

/// The percentage of the retained maximum that an eviction leaves, so that evictions are rare.
const TARGET_PERCENT: usize = 90;
/// The percentage of the retained maximum that groups without members may always use. Some applications commit without joining,
/// and would lose their offsets at once in a shard that is full of groups with members.
const PROTECTED_PERCENT: usize = 25;

#[derive(Clone, Copy)]
struct Usage {
    groups: usize,
    bytes: usize,
}

impl Usage {
    fn exceeds(self, percent: usize) -> bool {
        self.groups * 100 > RETAINED_GROUPS_MAX * percent || self.bytes * 100 > RETAINED_BYTES_MAX * percent
    }

    fn without(self, bytes: usize) -> Usage {
        Usage { groups: self.groups - 1, bytes: self.bytes - bytes }
    }
}

impl GroupStore {
    /// Returns the groups to evict: those of the namespace whose groups without members use the most, and the longest idle first.
    pub(super) fn evictions(&self) -> Vec<KafkaIdleGroup> {
        let mut total = Usage { groups: self.len(), bytes: self.offsets_bytes() };
        if !total.exceeds(100) {
            return Vec::new();
        }
        let mut groups: Vec<_> = self.idle_groups().collect();
        let mut idle = Usage { groups: groups.len(), bytes: groups.iter().map(|(_, _, bytes)| bytes).sum() };

        // A group's rank is the size of all groups of its namespace that were active after it, and its own.
        groups.sort_by_key(|(_, active, _)| Reverse(*active));
        let mut ranks = BTreeMap::<&str, usize>::new();
        let mut ranked = Vec::with_capacity(groups.len());
        for (key, active, bytes) in groups {
            let rank = ranks.entry(&key.namespace).or_default();
            *rank += bytes.max(RETAINED_BYTES_MAX / RETAINED_GROUPS_MAX);
            ranked.push((*rank, key, active, bytes));
        }
        ranked.sort_by_key(|(rank, ..)| Reverse(*rank));

        let mut evicted = Vec::new();
        for (_, key, active, bytes) in ranked {
            if !total.exceeds(TARGET_PERCENT) || !idle.exceeds(PROTECTED_PERCENT) {
                break;
            }
            total = total.without(bytes);
            idle = idle.without(bytes);
            evicted.push(KafkaIdleGroup {
                namespace: key.namespace.clone(),
                group: key.group.clone(),
                active_ms: active.0,
            });
        }
        evicted
    }
}
