//! Raft metrics, and the set of fenced groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::exponential_buckets;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge, histogram::Histogram};
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use weft_cluster_base::ids::RaftGroup;

/// Metrics of all groups of this node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Terms in which a replica of this node stood for election.
    pub elections: Counter,
    /// New leaders that replicas of this node have learned of.
    pub leader_changes: Counter,
    /// Commands proposed at this node.
    pub proposals: Counter,
    /// Seconds from a proposal to its result, successful or not.
    pub propose_seconds: Histogram,
    /// Snapshots sent to peers.
    pub snapshots_sent: Counter,
    /// Failed attempts to transfer a snapshot or the registry's state.
    pub transfer_failures: Counter,
    /// Snapshots installed on this node.
    pub snapshots_installed: Counter,
    /// Groups whose replica on this node is corrupt or has failed.
    pub fenced_groups: Gauge,
    /// Groups whose replica on this node is paused because the disk is full.
    pub paused_groups: Gauge,
    /// Groups that this node leads.
    pub groups_led: Gauge,
    /// Groups whose replica on this node is quiescent.
    pub quiescent_groups: Gauge,
    /// 1 if the replicas started participating before all their peers had accepted this start.
    pub accept_timeouts: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics {
            elections: Counter::default(),
            leader_changes: Counter::default(),
            proposals: Counter::default(),
            propose_seconds: Histogram::new(exponential_buckets(0.0005, 2.0, 16)),
            snapshots_sent: Counter::default(),
            transfer_failures: Counter::default(),
            snapshots_installed: Counter::default(),
            fenced_groups: Gauge::default(),
            paused_groups: Gauge::default(),
            groups_led: Gauge::default(),
            quiescent_groups: Gauge::default(),
            accept_timeouts: Counter::default(),
        }
    }
}

impl Metrics {
    /// Registers all metrics.
    pub fn register(&self, registry: &mut Registry) {
        let counters = [
            (
                "weft_raft_accept_timeouts",
                "1 if raft.accept_timeout expired before all peers accepted this node's start, otherwise 0",
                &self.accept_timeouts,
            ),
            (
                "weft_raft_elections",
                "Number of Raft terms in which a replica on this node stood for election",
                &self.elections,
            ),
            (
                "weft_raft_leader_changes",
                "Number of leader changes seen by replicas on this node",
                &self.leader_changes,
            ),
            ("weft_raft_proposals", "Number of Raft commands proposed on this node", &self.proposals),
            ("weft_raft_snapshots_sent", "Number of Raft snapshots sent to peers", &self.snapshots_sent),
            (
                "weft_raft_snapshot_failures",
                "Number of failed attempts to send a Raft snapshot, or to send or receive a copy of the registry",
                &self.transfer_failures,
            ),
            (
                "weft_raft_snapshots_installed",
                "Number of Raft snapshots installed on this node",
                &self.snapshots_installed,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        let seconds = self.propose_seconds.clone();
        registry.register("weft_raft_propose_seconds", "Seconds from a Raft proposal to its result", seconds);
        let fenced = self.fenced_groups.clone();
        registry.register(
            "weft_raft_fenced_groups",
            "Number of Raft groups whose replica on this node is fenced after a failure",
            fenced,
        );
        let paused = self.paused_groups.clone();
        registry.register(
            "weft_raft_paused_groups",
            "Number of Raft groups whose replica on this node is waiting for disk space",
            paused,
        );
        registry.register(
            "weft_raft_groups_led",
            "Number of Raft groups that this node leads",
            self.groups_led.clone(),
        );
        let quiescent = self.quiescent_groups.clone();
        registry.register(
            "weft_raft_quiescent_groups",
            "Number of Raft groups whose replica on this node is quiescent (idle)",
            quiescent,
        );
    }
}

/// The groups whose replica on this node must not be used, each with a reason for operators. Clones share the set.
#[derive(Clone, Default)]
pub(super) struct FencedGroups {
    reasons: Arc<Mutex<BTreeMap<RaftGroup, String>>>,
    count: Gauge,
    count_watch: watch::Sender<u32>,
}

impl FencedGroups {
    /// Creates an empty set that reports its size in `count`.
    pub(super) fn new(count: Gauge) -> FencedGroups {
        FencedGroups { reasons: Arc::default(), count, count_watch: watch::Sender::default() }
    }

    pub(super) fn insert(&self, group: RaftGroup, reason: String) {
        self.change(|reasons| reasons.insert(group, reason));
    }

    pub(super) fn remove(&self, group: RaftGroup) {
        self.change(|reasons| reasons.remove(&group));
    }

    pub(super) fn get(&self, group: RaftGroup) -> Option<String> {
        self.change(|reasons| reasons.get(&group).cloned())
    }

    pub(super) fn all(&self) -> BTreeMap<RaftGroup, String> {
        self.change(|reasons| reasons.clone())
    }

    /// Watches the number of fenced groups.
    pub(super) fn count(&self) -> watch::Receiver<u32> {
        self.count_watch.subscribe()
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<RaftGroup, String>) -> T) -> T {
        let mut reasons = self.reasons.lock();
        let result = change(&mut reasons);
        let count = u32::try_from(reasons.len()).unwrap_or(u32::MAX);
        self.count.set(i64::from(count));
        self.count_watch.send_if_modified(|last| std::mem::replace(last, count) != count);
        result
    }
}
