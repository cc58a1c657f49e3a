//! Forwards batches to remote shard leaders. Small batches for one leader share a frame, a proposal and a response, across publishers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::unconstrained;
use weft_cluster_base::errors;
use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::Appended;
use weft_cluster_registry::view::ClusterView;
use weft_host::{Stage, Tasks, Unordered};
use weft_link::{FrameParts, Lane, LinkError, Links};
use weft_proto::internal::v1::{ForwardAnswer, ForwardAppend, forward_answer};
use weft_proto::v1::{Ack, Error, ErrorCode};

use super::mailbox::ResultSlot;

/// Maximum size of a frame with several batches. Sharing a frame copies all batches but the first, so large ones go
/// alone.
const SHARED_BYTES_MAX: usize = 32 << 10;
/// Maximum number of batches that the sender task packs into frames in one iteration.
const BATCHES_PER_TURN: usize = 1_024;
/// Field number of `packed` in `ForwardAppend`.
const PACKED_FIELD: u32 = 6;

type Outcome = Result<Appended, Error>;

/// The queue of batches for shard leaders on other nodes.
pub(super) struct FrameQueue {
    /// One for each stripe of the links. Bounded indirectly: publishers hold a memory reservation for each batch until its result
    /// arrives.
    queues: Vec<mpsc::UnboundedSender<Frame>>,
}

/// Batches for one shard on one node, each with a slot for its result.
struct Frame {
    node: NodeId,
    append: ForwardAppend,
    /// The total size of the batches.
    bytes: usize,
    timeout: Duration,
    first: ResultSlot,
    more: Vec<ResultSlot>,
}

/// A task that sends frames.
#[derive(Clone)]
struct Sender {
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    sent: Counter,
}

impl FrameQueue {
    /// Starts the sender tasks. `sent` counts frames.
    pub(super) fn start(
        links: Links,
        view: watch::Receiver<Arc<ClusterView>>,
        sent: Counter,
        tasks: &Tasks,
    ) -> FrameQueue {
        let sender = Sender { links, view, sent };
        let mut queues = Vec::new();
        for _ in 0..sender.links.stripes(Lane::Publish) {
            let (queue, queued) = mpsc::unbounded_channel();
            tasks.spawn("forward frames", Stage::Forward.of(sender.clone().run(queued)));
            queues.push(queue);
        }
        FrameQueue { queues }
    }

    /// Sends a batch to `node`, after those of earlier calls for its shard. `slot` receives its result within `timeout`.
    pub(super) fn send(&self, node: NodeId, append: ForwardAppend, timeout: Duration, slot: ResultSlot) {
        let queue = &self.queues[group_of(&append).0 as usize % self.queues.len()];
        // The send fails only during shutdown, which the dropped slot reports.
        let _ = queue.send(Frame::of(node, append, timeout, slot));
    }
}

fn group_of(append: &ForwardAppend) -> RaftGroup {
    RaftGroup::of(ShardId(append.shard))
}

impl Frame {
    fn of(node: NodeId, append: ForwardAppend, timeout: Duration, first: ResultSlot) -> Frame {
        Frame { node, bytes: append.packed.len(), append, timeout, first, more: Vec::new() }
    }

    /// Whether `next`, a frame for the same leader, fits into this one and can share its response without being
    /// delayed.
    fn can_merge(&self, next: &Frame) -> bool {
        let is_answered_at_once = |frame: &Frame| frame.append.ack() == Ack::Accepted;
        self.bytes + next.bytes <= SHARED_BYTES_MAX
            && self.timeout == next.timeout
            && is_answered_at_once(self) == is_answered_at_once(next)
    }
}

/// Merges single-batch frames, preserving the order within each shard. Drops batches whose publisher has stopped
/// waiting.
fn join(waiting: impl Iterator<Item = Frame>) -> Vec<Frame> {
    let mut frames = Vec::<Frame>::new();
    let mut last_of = BTreeMap::<_, usize>::new();
    for next in waiting.filter(|frame| !frame.first.is_closed()) {
        let owner = (next.node, next.append.shard);
        let last = last_of.get(&owner).map(|at| &mut frames[*at]);
        match last.filter(|last| last.can_merge(&next)) {
            Some(last) => {
                last.bytes += next.bytes;
                last.append.more.push(next.append);
                last.more.push(next.first);
            }
            None => {
                last_of.insert(owner, frames.len());
                frames.push(next);
            }
        }
    }
    frames
}

impl Sender {
    async fn run(self, mut queued: mpsc::UnboundedReceiver<Frame>) {
        let mut waiting = Vec::new();
        let mut in_flight = Unordered::default();
        loop {
            tokio::select! {
                biased;
                // A frame joins the link's queue when it is first polled, so cooperative scheduling must not defer a
                // poll.
                Some(()) = unconstrained(in_flight.next()), if !in_flight.is_empty() => continue,
                count = queued.recv_many(&mut waiting, BATCHES_PER_TURN) => if count == 0 { return },
            }
            if !in_flight.is_empty() {
                // Under load, yield so that other connections can add their batches. A batch on an idle node is not
                // delayed.
                tokio::task::yield_now().await;
                let free = BATCHES_PER_TURN - waiting.len();
                waiting.extend(std::iter::from_fn(|| queued.try_recv().ok()).take(free));
            }
            for frame in join(waiting.drain(..)) {
                self.sent.inc();
                in_flight.push(self.send(frame));
            }
        }
    }

    async fn send(&self, Frame { node, append, timeout, first, more, .. }: Frame) {
        let all_cancelled = async {
            for waiter in std::iter::once(&first).chain(&more) {
                waiter.closed().await;
            }
        };
        let response = tokio::select! {
            biased;
            response = self.links.request_for_group(node, Lane::Publish, group_of(&append), parts(append), timeout) => response,
            // No publisher accounts for the frame's memory any more. If the frame is still queued, it is never sent.
            () = all_cancelled => return,
        };
        // Looked up only for an error.
        let name = || self.view.borrow().name_of(node);
        let is_alive = || {
            let view = self.view.borrow();
            view.usable(node) || view.cut_off.contains(&node)
        };
        let response = response.map_err(|error| failed(error, node, &name(), is_alive()));
        for (waiter, outcome) in std::iter::once(first).chain(more).zip(outcomes(response, name)) {
            waiter.send(outcome);
        }
    }
}

/// Yields the result of each batch in a frame, endlessly. Batches that the response omits get `OUTCOME_UNKNOWN`.
fn outcomes(response: Result<Bytes, Error>, name: impl Fn() -> String) -> impl Iterator<Item = Outcome> {
    let unknown =
        move |problem: &str| rejections::outcome_unknown(&format!("the response from {} is {problem}", name()));
    let read = |response| ForwardAnswer::decode(response).map_err(|error| unknown(&format!("invalid: {error}")));
    let (ForwardAnswer { result, more, skipped }, failure) = match response.and_then(read) {
        Ok(response) => (response, None),
        Err(failure) => (ForwardAnswer::default(), Some(failure)),
    };
    let results =
        std::iter::once((result, skipped)).chain(more.into_iter().map(|response| (response.result, response.skipped)));
    results.chain(std::iter::repeat((None, None))).map(move |(result, skipped)| match result {
        Some(forward_answer::Result::Receipt(receipt)) => Ok(Appended { receipt, skipped: skipped.map(Box::new) }),
        Some(forward_answer::Result::Error(error)) => Err(error),
        None => Err(failure.clone().unwrap_or_else(|| unknown("empty"))),
    })
}

/// Encodes `append` with its first batch as a separate part, to avoid copying the batch.
fn parts(mut append: ForwardAppend) -> FrameParts {
    let packed = std::mem::take(&mut append.packed);
    let mut head = BytesMut::with_capacity(append.encoded_len() + 16);
    append.encode_raw(&mut head);
    prost::encoding::encode_key(PACKED_FIELD, prost::encoding::WireType::LengthDelimited, &mut head);
    prost::encoding::encode_varint(packed.len() as u64, &mut head);
    vec![head.freeze(), packed]
}

/// Converts a link failure into the error for a batch, using the node's name because clients do not know node IDs.
/// `alive` is true if other nodes can still reach the node.
fn failed(error: LinkError, node: NodeId, name: &str, alive: bool) -> Error {
    let message = error.to_string().replace(&node.to_string(), name);
    match error {
        LinkError::NotSent(_) if alive => rejections::out_of_reach(name),
        LinkError::NotSent(_) | LinkError::Refused(..) => errors::error(ErrorCode::NoOwner, message),
        LinkError::Lost(_) | LinkError::Deadline(_) => rejections::outcome_unknown(&message),
        LinkError::TooLarge { .. } => errors::error(ErrorCode::TooLarge, message),
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::caller::Caller;
    use weft_cluster_base::ids::{PartitionId, TopicId};
    use weft_proto::v1::Receipt;

    use super::super::mailbox::Mailbox;
    use super::*;

    /// Merges batches and returns each frame as the indexes of its batches. A batch is (node, shard, bytes, ack level,
    /// timeout in seconds). Node 9 runs an older protocol, and a batch of 0 bytes is cancelled.
    fn joined(batches: &[(u64, u32, usize, Ack, u64)]) -> Vec<Vec<u32>> {
        let mut waiting = Vec::new();
        let frames = batches.iter().zip(0..).map(|(&(node, shard, bytes, ack, seconds), partition)| {
            let packed = vec![0; bytes].into();
            let ack = ack.into();
            let append = ForwardAppend { shard, partition, packed, ack, ..ForwardAppend::default() };
            let mailbox = Mailbox::default();
            let slot = mailbox.slot(PartitionId { topic: TopicId(1), index: partition }, 0);
            waiting.extend((bytes > 0).then_some(mailbox));
            Frame::of(NodeId(node), append, Duration::from_secs(seconds), slot)
        });
        let indexes = |frame: Frame| {
            assert_eq!(frame.more.len(), frame.append.more.len(), "each batch has a waiter");
            std::iter::once(&frame.append).chain(&frame.append.more).map(|append| append.partition).collect()
        };
        join(frames).into_iter().map(indexes).collect()
    }

    #[test]
    fn merges_small_batches_for_one_leader_in_order() {
        let small = (1, 1, 200, Ack::Committed, 10);
        let other_shard = (1, 2, 200, Ack::Committed, 10);
        let other_node = (2, 1, 200, Ack::Committed, 10);
        let handled = (1, 1, 200, Ack::Handled, 10);
        assert_eq!(joined(&[small, other_shard, handled, other_node, small]), [vec![0, 2, 4], vec![1], vec![3]]);
        let large = (1, 1, SHARED_BYTES_MAX, Ack::Committed, 10);
        for alone in [large, (1, 1, 200, Ack::Accepted, 10), (1, 1, 200, Ack::Committed, 1)] {
            assert_eq!(joined(&[small, alone, small, small]), [vec![0], vec![1], vec![2, 3]], "{alone:?}");
        }
        assert_eq!(joined(&[(1, 1, SHARED_BYTES_MAX / 2, Ack::Committed, 10); 3]), [vec![0, 1], vec![2]]);
        assert_eq!(joined(&[small, (1, 1, 0, Ack::Committed, 10), small]), [[0, 2]]);
    }

    #[test]
    fn maps_frame_response_to_batch_results() {
        let three = |answer| {
            let outcomes = outcomes(answer, || "n2".into()).take(3);
            outcomes
                .map(|it| it.map(|appended| appended.receipt.count).map_err(|error| error.code()))
                .collect::<Vec<_>>()
        };
        let refusal = errors::error(ErrorCode::TooLarge, "too large");
        let refused =
            ForwardAnswer { result: Some(forward_answer::Result::Error(refusal.clone())), ..ForwardAnswer::default() };
        let stored = forward_answer::Result::Receipt(Receipt { count: 5, ..Receipt::default() });
        let two = ForwardAnswer { result: Some(stored), more: vec![refused], skipped: None }.encode_to_vec();
        assert_eq!(three(Ok(two.into())), [Ok(5), Err(ErrorCode::TooLarge), Err(ErrorCode::OutcomeUnknown)]);
        assert_eq!(three(Ok(Bytes::from_static(b"\xff"))), [Err(ErrorCode::OutcomeUnknown); 3]);
        assert_eq!(three(Err(refusal)), [Err(ErrorCode::TooLarge); 3]);
    }

    #[test]
    fn link_failure_names_node() {
        let node = NodeId(7);
        let name = "n7";
        let lost = failed(LinkError::Lost(node), node, name, true);
        assert_eq!(lost.message, "the batch may or may not be stored: the link to n7 was lost before the response");
        let gone = failed(LinkError::NotSent(node), node, name, false);
        assert_eq!((gone.code(), gone.message.as_str()), (ErrorCode::NoOwner, "no link to n7"));
        let cut_off = failed(LinkError::NotSent(node), node, name, true);
        assert_eq!(cut_off.code(), ErrorCode::NotReady);
    }

    #[test]
    fn encodes_append_without_copying_batch() {
        let packed = Bytes::from(vec![7; 300]);
        let append = ForwardAppend {
            shard: 3,
            topic: 9,
            partition: 1,
            ack: 2,
            packed: packed.clone(),
            ..ForwardAppend::default()
        };
        let append = ForwardAppend { caller: Caller::node("n1").to_wire(), groups: vec![4, 5], ..append };
        let append = ForwardAppend { more: vec![append.clone()], ..append };
        let parts = parts(append.clone());
        assert_eq!(parts[1].as_ptr(), packed.as_ptr());
        assert_eq!(ForwardAppend::decode(Bytes::from(parts.concat())), Ok(append));
    }
}
