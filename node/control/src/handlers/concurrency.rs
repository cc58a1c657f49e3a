//! Limits concurrent handler calls and bytes per webhook host or service instance, and shares them among consumer groups.
//!
//! A group gets more only while it holds less than is free. One group with an unresponsive handler therefore leaves half to the
//! others, two leave a third, and so on. The same rule applies to the shards within a group, so that a busy shard does not
//! starve the others. Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches".

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use weft_cluster_base::ids::GroupId;
use weft_cluster_registry::registry::Webhook;

use super::pacing::GroupPacers;
use super::{HandlersConfig, PushSpec};

/// The concurrency limits of all webhook hosts and services that this node calls.
pub(super) struct ConcurrencyLimiter {
    max: Share,
    callees: Mutex<BTreeMap<String, Arc<Callee>>>,
}

#[derive(Clone, Copy, Default)]
struct Share {
    calls: u32,
    bytes: u64,
}

/// Identifies a group on a shard, by the group and its first partition on that shard.
type GroupShard = (GroupId, u32);

/// A webhook host or a service, with the calls in flight to it.
pub(super) struct Callee {
    /// The limit for the host, or for each instance of the service.
    max: Share,
    /// The calls and bytes in flight for each group and shard that has any.
    parts: Mutex<BTreeMap<GroupShard, Share>>,
    /// Notified when a call ends.
    freed: watch::Sender<()>,
    pub(super) pacers: GroupPacers,
}

/// The capacity that one call holds. It is released on drop.
pub(super) struct CallPermit {
    callee: Arc<Callee>,
    part: GroupShard,
    bytes: u64,
}

impl ConcurrencyLimiter {
    pub(super) fn new(config: &HandlersConfig) -> ConcurrencyLimiter {
        let max = Share { calls: config.calls_max, bytes: config.bytes_max.as_u64() };
        ConcurrencyLimiter { max, callees: Mutex::default() }
    }

    /// Returns the callee of a group's handler.
    pub(super) fn callee(&self, spec: &PushSpec) -> Arc<Callee> {
        let service = &spec.handler.service;
        let name = match Webhook::read(service) {
            Ok(Webhook { address, .. }) => address,
            Err(_) => format!("{}/{service}", spec.namespace),
        };
        let mut callees = self.callees.lock();
        if let Some(callee) = callees.get(&name) {
            return callee.clone();
        }
        // Drop the callees that no push task or call references.
        callees.retain(|_, callee| Arc::strong_count(callee) > 1);
        let callee = Arc::new(Callee {
            max: self.max,
            parts: Mutex::default(),
            freed: watch::Sender::new(()),
            pacers: GroupPacers::default(),
        });
        callees.insert(name, callee.clone());
        callee
    }
}

impl Callee {
    /// Returns a permit for one more call, or `None` if the group or shard has used its share. The limit scales with
    /// `instances`.
    pub(super) fn try_acquire(self: &Arc<Self>, spec: &PushSpec, instances: usize) -> Option<CallPermit> {
        let mut parts = self.parts.lock();
        let instances = u32::try_from(instances).unwrap_or(u32::MAX).max(1);
        let all = Share {
            calls: self.max.calls.saturating_mul(instances),
            bytes: self.max.bytes.saturating_mul(instances.into()),
        };
        let free = parts.values().fold(all, |free, has| Share {
            calls: free.calls.saturating_sub(has.calls),
            bytes: free.bytes.saturating_sub(has.bytes),
        });
        let part = (spec.group, spec.first_partition);
        let has = parts.get(&part).copied().unwrap_or_default();
        // This shard's usage counts twice: once in the group's total, and once against the capacity that is left for
        // the group.
        let counted = parts.range(of_group(spec.group)).fold(has, |all, (_, has)| Share {
            calls: all.calls.saturating_add(has.calls),
            bytes: all.bytes.saturating_add(has.bytes),
        });
        if counted.calls >= free.calls || counted.bytes >= free.bytes {
            return None;
        }
        parts.insert(part, Share { calls: has.calls + 1, ..has });
        Some(CallPermit { callee: self.clone(), part, bytes: 0 })
    }

    /// Whether a group has calls in flight to this callee.
    pub(super) fn serves(&self, group: GroupId) -> bool {
        self.parts.lock().range(of_group(group)).next().is_some()
    }

    /// Returns a receiver that is notified when capacity is freed.
    pub(super) fn freed(&self) -> watch::Receiver<()> {
        self.freed.subscribe()
    }
}

fn of_group(group: GroupId) -> RangeInclusive<GroupShard> {
    (group, 0)..=(group, u32::MAX)
}

impl CallPermit {
    /// Adds `bytes` to the call's usage. This may exceed the limit, because a single event can be larger than the whole
    /// limit.
    pub(super) fn hold(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if let Some(has) = self.callee.parts.lock().get_mut(&self.part) {
            has.bytes += bytes as u64;
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        {
            let mut parts = self.callee.parts.lock();
            let has = parts.remove(&self.part).unwrap_or_default();
            if has.calls > 1 {
                parts.insert(self.part, Share { calls: has.calls - 1, bytes: has.bytes - self.bytes });
            }
        }
        self.callee.freed.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::TopicId;
    use weft_proto::internal::v1::HandlerRecord;

    use super::*;

    fn spec(service: &str) -> PushSpec {
        PushSpec {
            topic: TopicId(1),
            first_partition: 0,
            group: GroupId(1),
            handler: HandlerRecord { service: service.into(), ..HandlerRecord::default() },
            namespace: "default".into(),
            topic_name: "orders".into(),
            group_name: "billing".into(),
        }
    }

    /// Returns a callee with the given limit, and a function that acquires a permit for (group, partition, instances).
    fn callee(calls_max: u32) -> (Arc<Callee>, impl Fn(u32, u32, usize) -> Option<CallPermit>) {
        let limiter = ConcurrencyLimiter::new(&HandlersConfig { calls_max, ..HandlersConfig::default() });
        let callee = limiter.callee(&spec("thrift:Billing"));
        let shared = callee.clone();
        let take = move |group, partition, instances| {
            let spec = PushSpec { group: GroupId(group), first_partition: partition, ..spec("thrift:Billing") };
            shared.try_acquire(&spec, instances)
        };
        (callee, take)
    }

    #[test]
    fn no_group_takes_all_capacity() {
        let (callee, take) = callee(4);
        let mut freed = callee.freed();
        let mut held = Vec::new();
        for (group, count) in [(1, 2), (2, 1), (3, 1)] {
            held.extend((0..count).map(|_| take(group, 0, 1).expect("capacity is free")));
            assert!(take(group, 0, 1).is_none(), "group {group} has its share");
        }
        assert!(take(4, 0, 1).is_none() && callee.serves(GroupId(3)) && !callee.serves(GroupId(4)));
        assert!(take(4, 0, 2).is_some(), "the limit is per instance");
        freed.mark_unchanged();
        drop(held);
        assert!(freed.has_changed().expect("the callee is alive") && callee.parts.lock().is_empty());

        // One event may be larger than the whole byte limit.
        let mut large = take(1, 0, 1).expect("capacity is free");
        large.hold(usize::MAX / 2);
        assert!([1, 2].iter().all(|group| take(*group, 0, 1).is_none()), "no bytes are left");
        drop(large);
        assert!(take(2, 0, 1).is_some());
    }

    #[test]
    fn no_shard_takes_its_groups_whole_share() {
        let (_, take) = callee(128);
        let mut held = Vec::new();
        let mut fill = |group, partition| {
            let before = held.len();
            held.extend(std::iter::from_fn(|| take(group, partition, 1)));
            held.len() - before
        };
        let shards: Vec<usize> = (0..4).map(|partition| fill(1, partition)).collect();
        assert_eq!(shards[0], 43);
        assert!(shards.iter().all(|calls| *calls > 0) && shards.iter().sum::<usize>() <= 64, "{shards:?}");
        assert!(fill(2, 0) > 0, "half is left for other groups");
    }

    #[test]
    fn webhooks_on_one_host_share_a_limit() {
        let limiter = ConcurrencyLimiter::new(&HandlersConfig::default());
        let callee = |service: &str| limiter.callee(&spec(service));
        let one = callee("https://shop.example/events?key=1");
        assert!(Arc::ptr_eq(&one, &callee("https://shop.example:443/other")));
        assert!(!Arc::ptr_eq(&one, &callee("http://shop.example/events")));
        assert!(!Arc::ptr_eq(&one, &callee("shop.Billing")));
    }
}
