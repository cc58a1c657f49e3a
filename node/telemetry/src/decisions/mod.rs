//! The decision log behind `weft why`.
//!
//! Each node keeps its recent decisions in memory, and [`explain`] merges those of all nodes.
//! `weft_cluster_control::decisions` selects the records that are relevant to a query.

mod config;
mod query;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_control::decisions::{History, of_members, of_view};
use weft_cluster_registry::view::{ClusterView, Member};
use weft_host::Host;
use weft_link::{Peer, Verdict, VerdictCallback};
use weft_proto::internal::v1::{AskDecisions, DecisionRecord};

pub use config::DecisionsConfig;
pub use query::explain;

/// This node's recent decisions. Cheap to clone.
///
/// Recording takes a lock, so only a sample of calls is recorded.
#[derive(Clone)]
pub struct DecisionLog {
    host: Arc<dyn Host>,
    history: Arc<Mutex<History>>,
    recorded: Counter,
    bytes: Gauge,
}

impl DecisionLog {
    /// Creates an empty log.
    pub fn new(host: Arc<dyn Host>, config: &DecisionsConfig) -> DecisionLog {
        let bytes_max = usize::try_from(config.bytes_max.as_u64()).unwrap_or(usize::MAX);
        let history = Arc::new(Mutex::new(History::new(bytes_max)));
        DecisionLog { host, history, recorded: Counter::default(), bytes: Gauge::default() }
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_decisions_noted", "Number of decisions recorded for `weft why`", self.recorded.clone());
        registry.register(
            "weft_decisions_bytes",
            "Bytes used by the decision log, limited by decisions.bytes_max",
            self.bytes.clone(),
        );
    }

    /// Records a decision at the current time.
    pub fn record(&self, record: DecisionRecord) {
        let now = self.host.wall();
        let mut history = self.history.lock();
        history.record(now, record);
        self.bytes.set(history.bytes() as i64);
        self.recorded.inc();
    }

    /// Records a decision about a Raft group. `text` begins with a verb whose subject is this node.
    pub fn record_for_group(&self, group: RaftGroup, text: impl Into<String>) {
        self.record(DecisionRecord { text: text.into(), group: Some(group.0), ..DecisionRecord::default() });
    }

    /// Records a decision about another node. `text` begins with a verb whose subject is this node.
    pub fn record_for_node(&self, node: NodeId, text: impl Into<String>) {
        self.record(DecisionRecord { text: text.into(), node: node.0, ..DecisionRecord::default() });
    }

    /// Records a decision about a service, such as an ejection. `text` begins with a verb whose subject is this node.
    pub fn record_for_service(&self, namespace: &str, service: &str, text: impl Into<String>) {
        self.record(DecisionRecord {
            text: text.into(),
            namespace: namespace.to_owned(),
            service: service.to_owned(),
            ..DecisionRecord::default()
        });
    }

    /// Returns a callback that records changes of peer status.
    pub fn on_verdict(&self) -> VerdictCallback {
        let decisions = self.clone();
        Arc::new(move |peer: &Peer, verdict: Verdict, because: &str| {
            let name = &peer.name;
            let text = match verdict {
                Verdict::Up => format!("considers {name} up: {because}"),
                Verdict::Suspect => format!("suspects {name} and sends it no new requests: {because}"),
                Verdict::Dead => format!("declares {name} dead: {because}"),
            };
            decisions.record_for_node(peer.id, text);
        })
    }

    /// Records changes of the membership and the cluster view until the node stops.
    pub async fn follow(
        self,
        mut members: watch::Receiver<Arc<BTreeMap<NodeId, Member>>>,
        mut view: watch::Receiver<Arc<ClusterView>>,
    ) {
        let mut last_view = view.borrow_and_update().clone();
        let mut last_members: Arc<BTreeMap<NodeId, Member>> = Arc::default();
        loop {
            let now = view.borrow_and_update().clone();
            let present = members.borrow_and_update().clone();
            let changes = of_members(now.me, &last_members, &present).into_iter().chain(of_view(&last_view, &now));
            changes.for_each(|record| self.record(record));
            (last_view, last_members) = (now, present);
            let changed = tokio::select! {
                biased;
                changed = view.changed() => changed,
                changed = members.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Returns this node's decisions that match a query.
    pub fn local_matches(&self, query: &AskDecisions, me: NodeId) -> Vec<DecisionRecord> {
        self.history.lock().about(query, me)
    }
}
