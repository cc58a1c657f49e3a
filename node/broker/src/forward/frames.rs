//! Forwards batches to remote shard leaders. Small batches for one leader share a frame, a proposal and a response, across publishers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::coop::unconstrained;
use weft_cluster_base::errors;
use weft_cluster_base::ids::NodeId;
use weft_cluster_events::rejections;
use weft_cluster_events::shard::Appended;
use weft_cluster_registry::view::ClusterView;
use weft_host::{Stage, Tasks, Unordered};
use weft_link::{Lane, LinkError, Links, Parts};
use weft_proto::internal::v1::{ForwardAnswer, ForwardAppend, forward_answer};
use weft_proto::v1::{Ack, Error, ErrorCode};

/// The link protocol from which on a frame may have several batches.
const SEVERAL_SINCE: u32 = 2;
/// Batches share a frame up to so many bytes. All but the first are copied for that; a larger one is worth a frame of its own.
const SHARED_BYTES_MAX: usize = 32 << 10;
/// Batches that are put into frames at one time.
const BATCHES_PER_TURN: usize = 1_024;
/// Field number of `packed` in `ForwardAppend`.
const PACKED_FIELD: u32 = 6;

type Outcome = Result<Appended, Error>;

/// The way to owners on other nodes.
pub(super) struct Frames {
    /// Its bytes are counted by whoever publishes, until they have an answer.
    queue: mpsc::UnboundedSender<Frame>,
}

/// Batches of one shard for one node, and who waits for each.
struct Frame {
    node: NodeId,
    append: ForwardAppend,
    /// Of all its batches.
    bytes: usize,
    timeout: Duration,
    first: oneshot::Sender<Outcome>,
    more: Vec<oneshot::Sender<Outcome>>,
}

/// What sends frames.
struct Sender {
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    sent: Counter,
}

impl Frames {
    /// Begins the task that sends them; `sent` counts the frames.
    pub(super) fn start(links: Links, view: watch::Receiver<Arc<ClusterView>>, sent: Counter, tasks: &Tasks) -> Frames {
        let (queue, queued) = mpsc::unbounded_channel();
        tasks.spawn("forward frames", Stage::Forward.of(Sender { links, view, sent }.run(queued)));
        Frames { queue }
    }

    /// Sends a batch to `node`, behind those of earlier calls, and waits up to `timeout` for its receipt.
    pub(super) fn send(
        &self,
        node: NodeId,
        append: ForwardAppend,
        timeout: Duration,
    ) -> impl Future<Output = Outcome> + use<> {
        let (frame, outcome) = Frame::of(node, append, timeout);
        // An error means that the node stops, and the outcome says so.
        let _ = self.queue.send(frame);
        async { outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("this node is shutting down"))) }
    }
}

impl Frame {
    fn of(node: NodeId, append: ForwardAppend, timeout: Duration) -> (Frame, oneshot::Receiver<Outcome>) {
        let (first, outcome) = oneshot::channel();
        (Frame { node, bytes: append.packed.len(), append, timeout, first, more: Vec::new() }, outcome)
    }

    /// Whether a batch for the same owner loses nothing by one answer for both.
    fn has_room_for(&self, next: &Frame) -> bool {
        let is_answered_at_once = |frame: &Frame| frame.append.ack() == Ack::Accepted;
        self.bytes + next.bytes <= SHARED_BYTES_MAX
            && self.timeout == next.timeout
            && is_answered_at_once(self) == is_answered_at_once(next)
    }
}

/// Joins frames of one batch each. The batches of a shard keep their order; those that nobody waits for any more are left out.
fn join(waiting: impl Iterator<Item = Frame>, takes_several: impl Fn(NodeId) -> bool) -> Vec<Frame> {
    let mut frames = Vec::<Frame>::new();
    let mut last_of = BTreeMap::<_, usize>::new();
    for next in waiting.filter(|frame| !frame.first.is_closed()) {
        let owner = (next.node, next.append.shard);
        let last = last_of.get(&owner).map(|at| &mut frames[*at]);
        match last.filter(|last| last.has_room_for(&next) && (!last.more.is_empty() || takes_several(next.node))) {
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
        let mut under_way = Unordered::default();
        loop {
            tokio::select! {
                biased;
                // Frames take their places at the link when they are first polled: none may be put off.
                Some(()) = unconstrained(under_way.next()), if !under_way.is_empty() => continue,
                count = queued.recv_many(&mut waiting, BATCHES_PER_TURN) => if count == 0 { return },
            }
            if !under_way.is_empty() {
                // What other connections have ready goes with it. What comes alone is not held up.
                tokio::task::yield_now().await;
                let room = BATCHES_PER_TURN - waiting.len();
                waiting.extend(std::iter::from_fn(|| queued.try_recv().ok()).take(room));
            }
            for frame in join(waiting.drain(..), |node| self.links.protocol_with(node) >= Some(SEVERAL_SINCE)) {
                self.sent.inc();
                under_way.push(self.send(frame));
            }
        }
    }

    async fn send(&self, Frame { node, append, timeout, mut first, mut more, .. }: Frame) {
        let all_are_gone = async {
            for waits in std::iter::once(&mut first).chain(&mut more) {
                waits.closed().await;
            }
        };
        let answer = tokio::select! {
            biased;
            answer = self.links.request(node, Lane::Publish, parts(append), timeout) => answer,
            // Nobody counts its bytes any more. If it has not left yet, it never does.
            () = all_are_gone => return,
        };
        // Looked up only for an error.
        let name = || self.view.borrow().name_of(node);
        let is_alive = || {
            let view = self.view.borrow();
            view.usable(node) || view.cut_off.contains(&node)
        };
        let answer = answer.map_err(|error| failed(error, node, &name(), is_alive()));
        for (waits, outcome) in std::iter::once(first).chain(more).zip(outcomes(answer, name)) {
            // Whoever has gone does not want to know.
            let _ = waits.send(outcome);
        }
    }
}

/// What an answer says of each batch of its frame, without end: of those that it leaves out nothing is known.
fn outcomes(answer: Result<Bytes, Error>, name: impl Fn() -> String) -> impl Iterator<Item = Outcome> {
    let unknown = move |what: &str| rejections::outcome_unknown(&format!("the response from {} is {what}", name()));
    let read = |answer| ForwardAnswer::decode(answer).map_err(|error| unknown(&format!("invalid: {error}")));
    let (ForwardAnswer { result, more, skipped }, failure) = match answer.and_then(read) {
        Ok(answer) => (answer, None),
        Err(failure) => (ForwardAnswer::default(), Some(failure)),
    };
    let results =
        std::iter::once((result, skipped)).chain(more.into_iter().map(|answer| (answer.result, answer.skipped)));
    results.chain(std::iter::repeat((None, None))).map(move |(result, skipped)| match result {
        Some(forward_answer::Result::Receipt(receipt)) => Ok(Appended { receipt, skipped: skipped.map(Box::new) }),
        Some(forward_answer::Result::Error(error)) => Err(error),
        None => Err(failure.clone().unwrap_or_else(|| unknown("empty"))),
    })
}

/// The encoded message, its first batch as a part of its own: not copied.
fn parts(mut append: ForwardAppend) -> Parts {
    let packed = std::mem::take(&mut append.packed);
    let mut head = BytesMut::with_capacity(append.encoded_len() + 16);
    append.encode_raw(&mut head);
    prost::encoding::encode_key(PACKED_FIELD, prost::encoding::WireType::LengthDelimited, &mut head);
    prost::encoding::encode_varint(packed.len() as u64, &mut head);
    vec![head.freeze(), packed]
}

/// What the failure of the link to `node` says about the batch. Clients know nodes by their names. `alive`: others see it.
fn failed(error: LinkError, node: NodeId, name: &str, alive: bool) -> Error {
    let told = error.to_string().replace(&node.to_string(), name);
    match error {
        LinkError::NotSent(_) if alive => rejections::out_of_reach(name),
        LinkError::NotSent(_) | LinkError::Refused(..) => errors::error(ErrorCode::NoOwner, told),
        LinkError::Lost(_) | LinkError::Deadline(_) => rejections::outcome_unknown(&told),
        LinkError::TooLarge { .. } => errors::error(ErrorCode::TooLarge, told),
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::caller::Caller;
    use weft_proto::v1::Receipt;

    use super::*;

    /// The frames that batches are joined to, each as the places of its batches. A batch is a node, a shard, bytes, an ack level and
    /// seconds. Node 9 is an older one, and nobody waits for a batch without bytes.
    fn joined(batches: &[(u64, u32, usize, Ack, u64)]) -> Vec<Vec<u32>> {
        let mut waiting = Vec::new();
        let frames = batches.iter().zip(0..).map(|(&(node, shard, bytes, ack, seconds), partition)| {
            let packed = vec![0; bytes].into();
            let ack = ack.into();
            let append = ForwardAppend { shard, partition, packed, ack, ..ForwardAppend::default() };
            let (frame, outcome) = Frame::of(NodeId(node), append, Duration::from_secs(seconds));
            waiting.extend((bytes > 0).then_some(outcome));
            frame
        });
        let places = |frame: Frame| {
            assert_eq!(frame.more.len(), frame.append.more.len(), "somebody waits for each");
            std::iter::once(&frame.append).chain(&frame.append.more).map(|append| append.partition).collect()
        };
        join(frames, |node| node != NodeId(9)).into_iter().map(places).collect()
    }

    #[test]
    fn small_batches_for_one_owner_share_a_frame_and_none_overtakes_another() {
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
        assert_eq!(joined(&[(9, 1, 200, Ack::Committed, 10); 2]), [[0], [1]], "an older node reads one");
        assert_eq!(joined(&[small, (1, 1, 0, Ack::Committed, 10), small]), [[0, 2]]);
    }

    #[test]
    fn each_batch_has_its_own_outcome_or_that_of_its_frame() {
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
    fn a_links_failure_names_the_node() {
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
    fn the_parts_decode_to_the_message_and_share_the_batch() {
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
