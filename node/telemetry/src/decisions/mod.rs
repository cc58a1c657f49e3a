//! Why things are as they are: what this node decides is noted here for a while, and what all nodes have noted answers
//! `weft why`. `cluster::decisions` says what matters.

mod ask;
mod config;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use weft_cluster::decisions::{History, of_members, of_view};
use weft_cluster::ids::{NodeId, RaftGroup};
use weft_cluster::view::{ClusterView, Member};
use weft_host::Host;
use weft_link::{OnVerdict, Peer, Verdict};
use weft_proto::internal::v1::{AskDecisions, DecisionRecord};

pub use ask::explain;
pub use config::DecisionsConfig;

/// What this node has decided lately. Cheap to clone; noting takes a lock for a moment, so calls note only a few of them.
#[derive(Clone)]
pub struct DecisionLog {
    host: Arc<dyn Host>,
    history: Arc<Mutex<History>>,
    noted: Counter,
    bytes: Gauge,
}

impl DecisionLog {
    /// Nothing is noted yet.
    pub fn new(host: Arc<dyn Host>, config: &DecisionsConfig) -> DecisionLog {
        let bytes_max = usize::try_from(config.bytes_max.as_u64()).unwrap_or(usize::MAX);
        let history = Arc::new(Mutex::new(History::new(bytes_max)));
        DecisionLog { host, history, noted: Counter::default(), bytes: Gauge::default() }
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_decisions_noted", "Decisions noted for `weft why`", self.noted.clone());
        registry.register("weft_decisions_bytes", "Bytes taken from decisions.bytes_max", self.bytes.clone());
    }

    /// Notes a decision; its time is now.
    pub fn note(&self, record: DecisionRecord) {
        let now = self.host.wall();
        let mut history = self.history.lock();
        history.note(now, record);
        self.bytes.set(history.bytes() as i64);
        self.noted.inc();
    }

    /// Notes what this node does about a Raft group: `text` begins with a verb, as "hands it to n2".
    pub fn of_group(&self, group: RaftGroup, text: impl Into<String>) {
        self.note(DecisionRecord { text: text.into(), group: Some(group.0), ..DecisionRecord::default() });
    }

    /// The same about another node.
    pub fn of_node(&self, node: NodeId, text: impl Into<String>) {
        self.note(DecisionRecord { text: text.into(), node: node.0, ..DecisionRecord::default() });
    }

    /// Notes the verdicts of links.
    pub fn on_verdict(&self) -> OnVerdict {
        let decisions = self.clone();
        Arc::new(move |peer: &Peer, verdict: Verdict, because: &str| {
            let name = &peer.name;
            let text = match verdict {
                Verdict::Up => format!("holds {name} for up: {because}"),
                Verdict::Suspect => format!("suspects {name} and sends it nothing new: {because}"),
                Verdict::Dead => format!("holds {name} for dead: {because}"),
            };
            decisions.of_node(peer.id, text);
        })
    }

    /// Notes what shows in the members and in the view, for as long as the node runs.
    pub async fn follow(
        self,
        mut members: watch::Receiver<Arc<BTreeMap<NodeId, Member>>>,
        mut view: watch::Receiver<Arc<ClusterView>>,
    ) {
        let mut known = view.borrow_and_update().clone();
        let mut met: Arc<BTreeMap<NodeId, Member>> = Arc::default();
        loop {
            let (now, present) = (view.borrow_and_update().clone(), members.borrow_and_update().clone());
            let seen = of_members(now.me, &met, &present).into_iter().chain(of_view(&known, &now));
            seen.for_each(|record| self.note(record));
            (known, met) = (now, present);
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

    /// What matters to a question, as far as this node has decided it.
    pub fn here(&self, asked: &AskDecisions, me: NodeId) -> Vec<DecisionRecord> {
        self.history.lock().about(asked, me)
    }
}
