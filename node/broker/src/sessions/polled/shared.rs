//! Consumers for clients without a connection of their own, such as HTTP clients. Each node has one consumer per group, shared by its
//! clients. Any holder of a delivery's token can settle it, through any node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_api::checks::SHARED_CONSUMERS_MAX;
use weft_api::error;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::{GroupRequest, GroupUse, Resource};
use weft_host::BoxFuture;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{Delivery, Error, ErrorCode, OffsetRange, Permission, SubscribeOpen};

use super::consumer::PolledConsumer;
use super::tokens::DeliveryPosition;
use super::{GroupName, SubscriptionOpener};
use crate::sessions::PreparedAcks;
use crate::sessions::subscribe::{ClientKind, join};

/// Capacity of a consumer's request queue.
const REQUESTS_WAITING_MAX: usize = 64;
/// A consumer leaves its group after it has had no request for its ack deadline plus this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// All shared consumers of a node. Cheap to clone.
#[derive(Clone)]
pub struct SharedConsumers {
    inner: Arc<Inner>,
}

struct Inner {
    opener: SubscriptionOpener,
    /// Cancelled when the node shuts down.
    stop: CancellationToken,
    groups: Mutex<BTreeMap<GroupName, mpsc::Sender<ConsumerRequest>>>,
}

/// A client's request to a shared consumer.
enum ConsumerRequest {
    Poll(Poll),
    /// `topic` is the topic ID in the delivery tokens.
    Settle {
        topic: u32,
        positions: Vec<DeliveryPosition>,
        action: SettleAction,
        reply: oneshot::Sender<Result<(), Error>>,
    },
}

/// A client that waits for events.
struct Poll {
    events_max: usize,
    until: Instant,
    reply: oneshot::Sender<Result<PolledEvents, Error>>,
}

/// The result of a poll.
#[derive(Debug)]
pub struct PolledEvents {
    /// The topic's ID.
    pub topic: u32,
    pub events: Vec<Delivery>,
}

/// How to settle deliveries.
pub enum SettleAction {
    /// Ack the deliveries with this result.
    Ack(Bytes),
    /// Acks with outputs. They name their events themselves.
    AckPublish(PreparedAcks),
    /// Nack, dead-letter or extend the deliveries, with the frame that the function builds from their ranges.
    Update(Box<dyn Fn(Vec<OffsetRange>) -> Frame + Send>),
}

impl SharedConsumers {
    /// Creates an empty set. `stop` signals shutdown.
    pub fn new(opener: SubscriptionOpener, stop: CancellationToken) -> SharedConsumers {
        SharedConsumers { inner: Arc::new(Inner { opener, stop, groups: Mutex::default() }) }
    }

    /// Returns the opener for unshared subscriptions.
    pub fn opener(&self) -> &SubscriptionOpener {
        &self.inner.opener
    }

    /// Waits for events of the group in `open` and returns at most `events_max`, or none at `until`. Joins the group if necessary.
    ///
    /// # Errors
    ///
    /// A subscription error, or `OVERLOADED` if this node consumes from too many groups.
    pub fn poll<'a>(
        &'a self,
        caller: &'a Caller,
        open: SubscribeOpen,
        events_max: usize,
        until: Instant,
    ) -> BoxFuture<'a, Result<PolledEvents, Error>> {
        Box::pin(async move {
            let sessions = &self.inner.opener.sessions;
            let namespace = open.namespace.clone();
            let topic = open.topic.clone();
            let on = Resource::Topic(&namespace, &topic);
            sessions.check(caller, Permission::Subscribe, on)?;
            // A caller that shares a running consumer opens no subscription, and the group must belong to the caller, not the node.
            let view = sessions.inner.forward.view();
            if let Some(record) = view.registry.topic(&namespace, &topic)
                && let Some(group) = view.registry.group(TopicId(record.id), &open.group)
            {
                sessions.inner.audit.check_group(&view, caller, GroupRequest::of(record, group, GroupUse::Join))?;
                sessions.check_group_filter(&open, group).await?;
            } else {
                weft_api::checks::filter(&open.filter)?;
                view.registry.check_not_redirected()?;
                join(sessions, caller, &open, &sessions.topic(&namespace, &topic).await?).await?;
            }
            drop(view);
            // The consumer joins under the first caller's name, but with the node's authority, so that it keeps serving the
            // others if that caller loses access.
            let first = Caller { credential: Credential::Node, ..caller.clone() };
            let (reply, replied) = oneshot::channel();
            let poll = ConsumerRequest::Poll(Poll { events_max, until, reply });
            let requests = self.consumer(&first, open, events_max)?;
            requests.send(poll).await.map_err(|_| consumer_left())?;
            tokio::select! {
                biased;
                refusal = sessions.access_revoked(caller, Permission::Subscribe, on) => Err(refusal),
                replied = replied => replied.unwrap_or_else(|_| Err(consumer_left())),
            }
        })
    }

    /// Settles deliveries that any node has handed out.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if they are not in flight. Returns the first rejection and settles the rest.
    pub fn settle<'a>(
        &'a self,
        caller: &'a Caller,
        group: &'a GroupName,
        (topic, positions): (u32, Vec<DeliveryPosition>),
        action: SettleAction,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let on = Resource::Topic(&group.topic.namespace, &group.topic.name);
            self.inner.opener.sessions.check(caller, Permission::Subscribe, on)?;
            self.inner.opener.sessions.check_group(caller, &group.topic.namespace, &group.topic.name, &group.name)?;
            let open = self.inner.opener.open_for_settling(group, topic).await?;
            let requests = self.consumer(&Caller { credential: Credential::Node, ..caller.clone() }, open, 1)?;
            let (reply, replied) = oneshot::channel();
            requests
                .send(ConsumerRequest::Settle { topic, positions, action, reply })
                .await
                .map_err(|_| consumer_left())?;
            replied.await.unwrap_or_else(|_| Err(consumer_left()))
        })
    }

    /// Returns the request channel of a group's consumer, and starts the consumer if there is none.
    fn consumer(
        &self,
        caller: &Caller,
        open: SubscribeOpen,
        events_max: usize,
    ) -> Result<mpsc::Sender<ConsumerRequest>, Error> {
        let topic = super::QualifiedName { namespace: open.namespace.clone(), name: open.topic.clone() };
        let group = GroupName { topic, name: open.group.clone() };
        let mut groups = self.inner.groups.lock();
        if let Some(requests) = groups.get(&group).filter(|requests| !requests.is_closed()) {
            return Ok(requests.clone());
        }
        groups.retain(|_, requests| !requests.is_closed());
        if groups.len() >= SHARED_CONSUMERS_MAX {
            const LIMIT: &str = "shared_consumers_max";
            let message =
                format!("HTTP clients of this node already consume from {SHARED_CONSUMERS_MAX} groups ({LIMIT})");
            return Err(weft_host::capacity::overloaded(LIMIT, SHARED_CONSUMERS_MAX as u64, message));
        }
        let (requests, inbox) = mpsc::channel(REQUESTS_WAITING_MAX);
        let opener = self.inner.opener.clone();
        let stop = self.inner.stop.clone();
        let caller = caller.clone();
        self.inner.opener.tasks.spawn("shared consumer", async move {
            let (error, inbox, polls) =
                match PolledConsumer::join_for(&opener, caller, open, events_max, ClientKind::Shared).await {
                    Ok(consumer) => SharedConsumer { consumer, inbox, polls: VecDeque::new(), stop }.run().await,
                    Err(error) => (error, inbox, VecDeque::new()),
                };
            fail_requests(&error, inbox, polls);
        });
        groups.insert(group, requests.clone());
        Ok(requests)
    }
}

/// The error for a client whose shared consumer has just left the group.
fn consumer_left() -> Error {
    error(ErrorCode::NotReady, "this node's consumer has just left the group; retry the request")
}

/// Fails all waiting and queued requests with the error that ended the consumer.
fn fail_requests(error: &Error, mut inbox: mpsc::Receiver<ConsumerRequest>, mut polls: VecDeque<Poll>) {
    inbox.close();
    while let Ok(request) = inbox.try_recv() {
        match request {
            ConsumerRequest::Poll(poll) => polls.push_back(poll),
            ConsumerRequest::Settle { reply, .. } => drop(reply.send(Err(error.clone()))),
        }
    }
    for poll in polls {
        let _ = poll.reply.send(Err(error.clone()));
    }
}

/// A consumer and the clients that wait for its events.
struct SharedConsumer {
    consumer: PolledConsumer,
    inbox: mpsc::Receiver<ConsumerRequest>,
    polls: VecDeque<Poll>,
    stop: CancellationToken,
}

impl SharedConsumer {
    /// Serves requests until the consumer is idle, the node stops or the subscription ends. Returns the unserved requests with their
    /// error.
    async fn run(mut self) -> (Error, mpsc::Receiver<ConsumerRequest>, VecDeque<Poll>) {
        let idle = self.consumer.ack_deadline() + IDLE_TIMEOUT;
        let mut leave_at = Instant::now() + idle;
        loop {
            self.polls.retain(|poll| !poll.reply.is_closed());
            let next_request = match self.polls.front_mut() {
                None => tokio::select! {
                    biased;
                    request = self.inbox.recv() => request,
                    () = self.stop.cancelled() => None,
                    () = sleep_until(leave_at) => None,
                    // The next poll joins again, because the topic or group may have been recreated by then.
                    () = self.consumer.buffer_until_ended() => return (consumer_left(), self.inbox, self.polls),
                },
                Some(first) => {
                    let events_max = first.events_max;
                    let until = first.until;
                    tokio::select! {
                        biased;
                        request = self.inbox.recv() => request,
                        // The client has disconnected.
                        () = first.reply.closed() => continue,
                        waited = self.consumer.wait(events_max, until, &self.stop) => match waited {
                            Ok(()) => {
                                self.respond().await;
                                continue;
                            }
                            Err(error) => return (error, self.inbox, self.polls),
                        },
                    }
                }
            };
            leave_at = Instant::now() + idle;
            let Some(request) = next_request else {
                self.consumer.lend();
                return (consumer_left(), self.inbox, self.polls);
            };
            match request {
                ConsumerRequest::Poll(poll) => {
                    // Order polls by deadline, so that none times out late because it is queued behind a longer one.
                    let at = self.polls.partition_point(|other| other.until <= poll.until);
                    self.polls.insert(at, poll);
                }
                ConsumerRequest::Settle { topic, positions, action, reply } => {
                    let _ = reply.send(self.settle(topic, positions, action).await);
                }
            }
        }
    }

    /// Responds to the poll with the earliest deadline, with the available events.
    async fn respond(&mut self) {
        let Some(Poll { events_max, reply, .. }) = self.polls.pop_front() else { return };
        let events = self.consumer.fetch(events_max).await;
        if let Err(Ok(PolledEvents { events, .. })) =
            reply.send(Ok(PolledEvents { topic: self.consumer.topic, events }))
        {
            self.consumer.release_fetched(&events).await;
        }
    }

    async fn settle(
        &mut self,
        topic: u32,
        positions: Vec<DeliveryPosition>,
        action: SettleAction,
    ) -> Result<(), Error> {
        if topic != self.consumer.topic {
            return Err(error(ErrorCode::FailedPrecondition, "the token belongs to a topic that was deleted"));
        }
        match action {
            SettleAction::Ack(result) => self.consumer.ack(positions, result).await,
            SettleAction::AckPublish(acks) => self.consumer.ack_publish(acks).await,
            SettleAction::Update(frame) => self.consumer.update_deliveries(positions, frame).await,
        }
    }
}
