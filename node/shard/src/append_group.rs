//! Collects the results of batches that are answered together, such as those of one forwarded frame.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use weft_cluster_base::errors::reason;
use weft_cluster_base::ids::NodeId;
use weft_cluster_events::rejections::outcome_unknown;
use weft_cluster_events::shard::Appended;
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{ForwardAnswer, forward_answer};
use weft_proto::v1::{Error, Receipt};
use weft_telemetry::TraceSpan;

/// Field number of `more` in `ForwardAnswer`.
const MORE_FIELD: u32 = 3;
/// The usual size of an encoded receipt.
const RECEIPT_BYTES: usize = 64;

/// The nodes and zones known to have fsynced a proposal.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Witnesses {
    nodes: Vec<String>,
    zones: Vec<String>,
}

impl Witnesses {
    pub(super) fn new(view: &ClusterView, nodes: &[NodeId]) -> Self {
        let zone = |node: &NodeId| {
            let member = view.members.get(node).map(|member| member.zone.clone());
            member.or_else(|| view.registry.node(*node).map(|record| record.zone.clone()))
        };
        let mut zones: Vec<String> = nodes.iter().filter_map(zone).collect();
        zones.sort();
        zones.dedup();
        Witnesses { nodes: nodes.iter().map(|node| view.name_of(*node)).collect(), zones }
    }

    fn swap_with(&mut self, receipt: &mut Receipt) {
        std::mem::swap(&mut self.nodes, &mut receipt.fsynced_nodes);
        std::mem::swap(&mut self.zones, &mut receipt.fsynced_zones);
    }
}

/// A receipt without its node and zone names, and those names, which all batches of a proposal share. They are absent with
/// ACCEPTED.
pub(super) type AppendOutcome = Result<(Appended, Option<Arc<Witnesses>>), Error>;

struct Outcomes {
    /// In the order of admission.
    all: Vec<Option<AppendOutcome>>,
    /// The number of [`AppendReply`] values that exist.
    open_replies: usize,
    waker: Option<Waker>,
}

/// Batches whose results are awaited together. Its task is woken once, when the last result arrives.
pub(super) struct AppendGroup {
    outcomes: Arc<Mutex<Outcomes>>,
    len: usize,
    /// One for each batch that waits for capacity in the queue. Resolves to the batch's index and error if it is withdrawn.
    capacity_waits: Vec<BoxFuture<'static, Option<(usize, Error)>>>,
    spans: Vec<(usize, TraceSpan)>,
}

/// Reports the result of one batch to its group. If it is dropped instead, the result is `OUTCOME_UNKNOWN`.
pub(super) struct AppendReply {
    outcomes: Arc<Mutex<Outcomes>>,
    index: usize,
}

impl AppendReply {
    pub(super) fn send(self, outcome: AppendOutcome) {
        self.outcomes.lock().all[self.index] = Some(outcome);
    }
}

impl Drop for AppendReply {
    fn drop(&mut self) {
        let mut outcomes = self.outcomes.lock();
        outcomes.open_replies -= 1;
        let waker = if outcomes.open_replies == 0 { outcomes.waker.take() } else { None };
        drop(outcomes);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl AppendGroup {
    pub(super) fn with_capacity(batches: usize) -> AppendGroup {
        let outcomes = Outcomes { all: Vec::with_capacity(batches), open_replies: 0, waker: None };
        AppendGroup { outcomes: Arc::new(Mutex::new(outcomes)), len: 0, capacity_waits: Vec::new(), spans: Vec::new() }
    }

    /// Adds a batch whose result is known.
    pub(super) fn push(&mut self, outcome: AppendOutcome) {
        self.outcomes.lock().all.push(Some(outcome));
        self.len += 1;
    }

    /// Adds a batch whose result arrives through the returned reply.
    pub(super) fn push_pending(&mut self) -> AppendReply {
        let mut outcomes = self.outcomes.lock();
        outcomes.all.push(None);
        outcomes.open_replies += 1;
        self.len += 1;
        AppendReply { outcomes: self.outcomes.clone(), index: self.len - 1 }
    }

    /// Delays the results until `wait` ends. Its error replaces the result of the batch that was added last.
    pub(super) fn wait_for_capacity(&mut self, wait: impl Future<Output = Result<(), Error>> + Send + 'static) {
        let index = self.len - 1;
        self.capacity_waits.push(Box::pin(async move { wait.await.err().map(|error| (index, error)) }));
    }

    /// Ends `span` with the result of the batch that was added last.
    pub(super) fn trace(&mut self, span: TraceSpan) {
        self.spans.push((self.len - 1, span));
    }

    async fn outcomes(self) -> impl Iterator<Item = AppendOutcome> {
        let AppendGroup { outcomes, capacity_waits, spans, .. } = self;
        let withdrawn = match capacity_waits.is_empty() {
            true => Vec::new(),
            false => Box::pin(futures::future::join_all(capacity_waits)).await,
        };
        let mut all = poll_fn(|cx| {
            let mut outcomes = outcomes.lock();
            if outcomes.open_replies == 0 {
                return Poll::Ready(std::mem::take(&mut outcomes.all));
            }
            outcomes.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;

        for (index, error) in withdrawn.into_iter().flatten() {
            all[index] = Some(Err(error));
        }
        let dropped = || Err(outcome_unknown("the shard leader is shutting down"));
        for (index, mut span) in spans {
            if let Err(error) = all[index].get_or_insert_with(dropped) {
                span.failed(reason(error.code()));
            }
        }
        all.into_iter().map(move |outcome| outcome.unwrap_or_else(dropped))
    }

    /// Waits for the result of the group's only batch.
    pub(super) async fn into_single(self) -> Result<Appended, Error> {
        let (mut appended, witnesses) = self.outcomes().await.next().expect("the group has a batch")?;
        witnesses.map(Arc::unwrap_or_clone).unwrap_or_default().swap_with(&mut appended.receipt);
        Ok(appended)
    }

    /// Waits for all results, and encodes them as one `ForwardAnswer`.
    pub(super) async fn into_encoded(self) -> Bytes {
        let batches = self.len;
        let outcomes = self.outcomes().await;
        let mut encoded = Vec::with_capacity(batches * RECEIPT_BYTES);
        // One copy of the names is lent to each receipt while it is encoded.
        let mut names = Witnesses::default();
        for (index, outcome) in outcomes.enumerate() {
            let (result, skipped) = match outcome {
                Ok((Appended { mut receipt, skipped }, witnesses)) => {
                    if witnesses.as_deref() != Some(&names) {
                        names = witnesses.map(Arc::unwrap_or_clone).unwrap_or_default();
                    }
                    names.swap_with(&mut receipt);
                    (forward_answer::Result::Receipt(receipt), skipped.map(|skipped| *skipped))
                }
                Err(error) => (forward_answer::Result::Error(error), None),
            };
            let mut answer = ForwardAnswer { result: Some(result), more: Vec::new(), skipped };
            match index {
                0 => answer.encode_raw(&mut encoded),
                _ => prost::encoding::message::encode(MORE_FIELD, &answer, &mut encoded),
            }
            if let Some(forward_answer::Result::Receipt(receipt)) = &mut answer.result {
                names.swap_with(receipt);
            }
        }
        encoded.into()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use weft_cluster_base::errors::error;
    use weft_proto::v1::ErrorCode;

    use super::*;

    fn stored(count: u32, node: Option<&str>) -> AppendOutcome {
        let witnesses = node.map(|node| Arc::new(Witnesses { nodes: vec![node.into()], zones: vec!["z".into()] }));
        Ok((Appended { receipt: Receipt { count, ..Receipt::default() }, skipped: None }, witnesses))
    }

    #[test]
    fn encodes_results_in_admission_order_once_all_have_arrived() {
        let mut group = AppendGroup::with_capacity(7);
        let [first, second, third, dropped, withdrawn] = [(); 5].map(|()| group.push_pending());
        group.wait_for_capacity(async move {
            drop(withdrawn);
            Err(error(ErrorCode::Overloaded, "the queue is full"))
        });
        group.push(stored(6, None));
        group.push(Err(error(ErrorCode::TooLarge, "too large")));
        let mut encoded = Box::pin(group.into_encoded());
        third.send(stored(3, Some("n2")));
        first.send(stored(1, Some("n1")));
        drop(dropped);
        assert!(encoded.as_mut().now_or_never().is_none());
        second.send(stored(2, Some("n1")));

        let mut answer = ForwardAnswer::decode(encoded.now_or_never().expect("all have arrived")).expect("an answer");
        let more = std::mem::take(&mut answer.more);
        let describe = |answer: ForwardAnswer| match answer.result.expect("a result") {
            forward_answer::Result::Receipt(it) => {
                format!("{} {}", it.count, [it.fsynced_nodes, it.fsynced_zones].concat().join(","))
            }
            forward_answer::Result::Error(error) => format!("{:?}", error.code()),
        };
        let results: Vec<String> = std::iter::once(answer).chain(more).map(describe).collect();
        assert_eq!(results, ["1 n1,z", "2 n1,z", "3 n2,z", "OutcomeUnknown", "Overloaded", "6 ", "TooLarge"]);
    }
}
