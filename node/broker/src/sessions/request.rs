//! Request-reply. A request is an event whose header names an inbox on the requester's node. The inbox exists while the requester
//! waits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use weft_api::checks;
use weft_api::checks::{ALL_REPLIES_BYTES_MAX, REPLIES_BYTES_MAX};
use weft_batch::REPLY_TO;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_proto::v1::{
    Ack, Error, ErrorCode, Event, PublishRequest, ReplyEvent, RequestEvent, RequestReplies, publish_result,
};

use super::{SessionManager, publish};

/// The prefix of a `REPLY_TO` header that directs replies to a topic: `topic/NAMESPACE/NAME`.
const TO_TOPIC: &str = "topic/";
/// The memory overhead charged per buffered reply.
const REPLY_BYTES: usize = 256;
/// Delay before checking for responders, so that requests with a fast reply skip the check.
const RESPONDER_CHECK_DELAY: Duration = Duration::from_millis(5);
/// How long after a failover observers have to reconnect before a request fails with `NO_RESPONDER`.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);
const STATS_TIMEOUT: Duration = Duration::from_secs(1);

/// The inboxes of requesters on this node. Cheap to clone.
#[derive(Clone)]
pub struct ReplyInboxes {
    open: Arc<Mutex<BTreeMap<u64, Sender>>>,
    /// The budget for buffered replies, shared by all inboxes.
    budget: MemoryBudget,
    bytes: Gauge,
}

/// The sending end of an inbox, with the inbox's own memory budget.
#[derive(Clone)]
struct Sender {
    replies: mpsc::UnboundedSender<Reply>,
    budget: MemoryBudget,
}

/// A reply, with its memory grants from the inbox's budget and the node's.
struct Reply {
    event: Event,
    _grants: [MemoryGrant; 2],
}

impl Default for ReplyInboxes {
    fn default() -> ReplyInboxes {
        let bytes = Gauge::default();
        ReplyInboxes { open: Arc::default(), budget: MemoryBudget::new(ALL_REPLIES_BYTES_MAX, bytes.clone()), bytes }
    }
}

impl ReplyInboxes {
    /// Returns the gauge of buffered reply bytes.
    pub(super) fn bytes(&self) -> Gauge {
        self.bytes.clone()
    }

    /// Passes a reply to its requester.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if no requester waits, or `OVERLOADED` if the requester's or the node's reply buffer is full.
    pub fn deliver(&self, inbox: u64, event: Event) -> Result<(), Error> {
        let open = self.open.lock().get(&inbox).cloned();
        let gone = || weft_api::error(ErrorCode::NotFound, "no requester is waiting for this reply any more");
        let Sender { replies, budget } = open.ok_or_else(gone)?;
        let bytes = (event.encoded_len() + REPLY_BYTES) as u64;
        let grants = budget.take(bytes).and_then(|ours| Some([ours, self.budget.take(bytes)?]));
        let _grants = grants.ok_or_else(|| {
            let message = "the reply buffer is full; retry this reply";
            weft_host::capacity::overloaded("replies_bytes_max", REPLIES_BYTES_MAX, message)
        })?;
        replies.send(Reply { event, _grants }).map_err(|_| gone())
    }

    fn open(&self, id: u64) -> Inbox {
        let (replies, replies_out) = mpsc::unbounded_channel();
        let budget = MemoryBudget::new(REPLIES_BYTES_MAX, Gauge::default());
        self.open.lock().insert(id, Sender { replies, budget });
        Inbox { inboxes: self.clone(), id, replies: replies_out }
    }
}

/// The receiving end of an inbox. Once it is dropped, replies are rejected.
struct Inbox {
    inboxes: ReplyInboxes,
    id: u64,
    replies: mpsc::UnboundedReceiver<Reply>,
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.inboxes.open.lock().remove(&self.id);
    }
}

pub(super) async fn request(
    sessions: &SessionManager,
    caller: Caller,
    request: RequestEvent,
) -> Result<RequestReplies, Error> {
    let (timeout, replies_max) = checks::request(&request)?;
    let deadline = Instant::now() + timeout;
    let me = sessions.inner.forward.view().me;
    let mut inbox = sessions.inner.inboxes.open(sessions.inner.host.random_id());
    let ack = if request.ack() == Ack::Unspecified { Ack::Accepted.into() } else { request.ack };
    let RequestEvent { topic: name, namespace, event, .. } = request;
    let mut event = event.unwrap_or_default();
    event.headers.insert(REPLY_TO.to_owned(), format!("{:016x}.{:016x}", me.0, inbox.id));
    let topic = sessions.topic(&namespace, &name).await?;
    let publishing =
        PublishRequest { topic: name.clone(), namespace, ack, events: vec![event], ..PublishRequest::default() };
    let published = publish::publish(sessions, caller.clone(), publishing, Some(timeout)).await?;
    let partition = match published.results.into_iter().next().and_then(|result| result.result) {
        Some(publish_result::Result::Receipt(receipt)) => receipt.partition,
        Some(publish_result::Result::Error(error)) => return Err(error),
        None => return Err(weft_api::error(ErrorCode::Internal, "the publish returned no result")),
    };
    let partition = PartitionId { topic: TopicId(topic.id), index: partition };
    let mut unanswerable = Box::pin(no_responders(sessions, &caller, partition));
    let mut replies = Vec::new();
    let answer =
        |replies: Vec<Reply>| RequestReplies { replies: replies.into_iter().map(|reply| reply.event).collect() };
    loop {
        tokio::select! {
            biased;
            Some(reply) = inbox.replies.recv() => {
                replies.push(reply);
                if replies.len() == replies_max {
                    return Ok(answer(replies));
                }
            }
            () = &mut unanswerable, if replies.is_empty() => {
                let message = format!("topic {name} has no group and no observer; the request is stored but has no responder");
                return Err(weft_api::error(ErrorCode::NoResponder, message));
            }
            () = tokio::time::sleep_until(deadline) => {
                if replies.is_empty() {
                    let message = format!("no reply within {timeout:?}; the request may still be handled");
                    return Err(weft_api::error(ErrorCode::Deadline, message));
                }
                return Ok(answer(replies));
            }
        }
    }
}

/// Resolves if the partition has no observer and its topic has no group, and never otherwise. A group counts even
/// without consumers, because it keeps the request for later.
async fn no_responders(sessions: &SessionManager, caller: &Caller, partition: PartitionId) {
    tokio::time::sleep(RESPONDER_CHECK_DELAY).await;
    let forward = &sessions.inner.forward;
    while forward.view().registry.groups_of(partition.topic).next().is_none() {
        let stats = forward.stats(caller, &[partition], None, STATS_TIMEOUT).await;
        // If the leader does not respond, assume that there may be a responder.
        let Some(stat) = stats.first().filter(|stat| stat.observers.is_empty() && stat.groups.is_empty()) else {
            break;
        };
        let left = RECONNECT_GRACE.saturating_sub(Duration::from_millis(stat.acting_ms));
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left).await;
    }
    std::future::pending().await
}

pub(super) async fn reply(sessions: &SessionManager, caller: &Caller, reply: ReplyEvent) -> Result<(), Error> {
    let invalid = || {
        let message = format!("reply_to is {:?}; pass the event's {REPLY_TO} header unchanged", reply.reply_to);
        weft_api::error(ErrorCode::InvalidArgument, message)
    };
    if let Some((namespace, topic)) = reply.reply_to.strip_prefix(TO_TOPIC).and_then(|to| to.split_once('/')) {
        return reply_to_topic(sessions, caller, namespace, topic, reply.event.unwrap_or_default()).await;
    }
    let (node, inbox) = reply.reply_to.split_once('.').ok_or_else(invalid)?;
    let number = |text: &str| u64::from_str_radix(text, 16).map_err(|_| invalid());
    let node = NodeId(number(node)?);
    let inbox = number(inbox)?;
    let event = reply.event.unwrap_or_default();
    checks::event(&event, weft_cluster_registry::registry::limits::EVENT_BYTES_MAX)?;
    if node == sessions.inner.forward.view().me {
        return sessions.inner.inboxes.deliver(inbox, event);
    }
    sessions.inner.forward.reply(caller, node, inbox, event.encode_to_vec().into()).await
}

/// Publishes a reply to a topic as an ordinary event.
async fn reply_to_topic(
    sessions: &SessionManager,
    caller: &Caller,
    namespace: &str,
    topic: &str,
    reply: Event,
) -> Result<(), Error> {
    let topic = topic.to_owned();
    let namespace = namespace.to_owned();
    let publishing = PublishRequest {
        topic,
        namespace,
        ack: Ack::Committed.into(),
        events: vec![reply],
        ..PublishRequest::default()
    };
    let published = publish::publish(sessions, caller.clone(), publishing, None).await?;
    match published.results.into_iter().next().and_then(|result| result.result) {
        Some(publish_result::Result::Error(error)) => Err(error),
        _ => Ok(()),
    }
}
