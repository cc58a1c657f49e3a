//! Consumers for clients without a connection of their own, such as HTTP clients. Each node has one consumer per group, shared by its
//! clients. Any holder of a delivery's token can settle it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_api::checks::SHARED_CONSUMERS_MAX;
use weft_api::{error, over};
use weft_cluster_base::caller::{Caller, Proof};
use weft_cluster_registry::access::On;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{Delivery, Error, ErrorCode, OffsetRange, Permission, SubscribeOpen};

use super::consumer::PolledConsumer;
use super::tokens::DeliveryPosition;
use super::{GroupName, SubscriptionOpener};

/// Requests on their way to a consumer.
const ASKS_WAITING_MAX: usize = 64;
/// A consumer that nobody has asked for so long, beyond its ack deadline, leaves.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// All shared consumers of a node. Cheap to clone.
#[derive(Clone)]
pub struct SharedConsumers {
    inner: Arc<Inner>,
}

struct Inner {
    opener: SubscriptionOpener,
    /// The node leaves.
    stop: CancellationToken,
    groups: Mutex<BTreeMap<GroupName, mpsc::Sender<Ask>>>,
}

/// What a client asks of a consumer.
enum Ask {
    Poll(Poll),
    /// `topic`: the id that the tokens name.
    Settle {
        topic: u32,
        places: Vec<DeliveryPosition>,
        how: SettleAction,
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
    /// Nack, dead-letter or extend the deliveries, with the frame that the function builds from their ranges.
    Tell(Box<dyn Fn(Vec<OffsetRange>) -> Frame + Send>),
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
    pub async fn poll(
        &self,
        caller: &Caller,
        open: SubscribeOpen,
        events_max: usize,
        until: Instant,
    ) -> Result<PolledEvents, Error> {
        let sessions = &self.inner.opener.sessions;
        let namespace = open.namespace.clone();
        let topic = open.topic.clone();
        let on = On::Topic(&namespace, &topic);
        sessions.check(caller, Permission::Subscribe, on)?;
        // The consumer has the name of whoever came first, and goes on for the others when that one may not.
        let first = Caller { proof: Proof::Node, ..caller.clone() };
        let (reply, replied) = oneshot::channel();
        let poll = Ask::Poll(Poll { events_max, until, reply });
        let asks = self.consumer(&first, open, events_max)?;
        asks.send(poll).await.map_err(|_| left())?;
        tokio::select! {
            biased;
            refusal = sessions.refused(caller, Permission::Subscribe, on) => Err(refusal),
            replied = replied => replied.unwrap_or_else(|_| Err(left())),
        }
    }

    /// Settles deliveries held by clients of this node.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if they are not in flight on this node. Returns the first rejection and settles the rest.
    pub async fn settle(
        &self,
        caller: &Caller,
        group: &GroupName,
        (topic, places): (u32, Vec<DeliveryPosition>),
        how: SettleAction,
    ) -> Result<(), Error> {
        let on = On::Topic(&group.topic.namespace, &group.topic.name);
        self.inner.opener.sessions.check(caller, Permission::Subscribe, on)?;
        let elsewhere = || {
            let message = format!(
                "no client of this node consumes from group {:?}; settle an event at the node that delivered it, within the group's \
                 ack deadline",
                group.name
            );
            error(ErrorCode::FailedPrecondition, message)
        };
        let asks = self.inner.groups.lock().get(group).cloned().ok_or_else(elsewhere)?;
        let (reply, replied) = oneshot::channel();
        asks.send(Ask::Settle { topic, places, how, reply }).await.map_err(|_| elsewhere())?;
        replied.await.unwrap_or_else(|_| Err(elsewhere()))
    }

    /// The consumer of a group; it joins if there is none.
    fn consumer(&self, caller: &Caller, open: SubscribeOpen, events_max: usize) -> Result<mpsc::Sender<Ask>, Error> {
        let topic = super::QualifiedName { namespace: open.namespace.clone(), name: open.topic.clone() };
        let group = GroupName { topic, name: open.group.clone() };
        let mut groups = self.inner.groups.lock();
        if let Some(asks) = groups.get(&group).filter(|asks| !asks.is_closed()) {
            return Ok(asks.clone());
        }
        groups.retain(|_, asks| !asks.is_closed());
        if groups.len() >= SHARED_CONSUMERS_MAX {
            const LIMIT: &str = "shared_consumers_max";
            let message =
                format!("HTTP clients of this node already consume from {SHARED_CONSUMERS_MAX} groups ({LIMIT})");
            return Err(over(ErrorCode::Overloaded, LIMIT, SHARED_CONSUMERS_MAX as u64, message));
        }
        let (asks, asked) = mpsc::channel(ASKS_WAITING_MAX);
        let opener = self.inner.opener.clone();
        let stop = self.inner.stop.clone();
        let caller = caller.clone();
        self.inner.opener.tasks.spawn("shared consumer", async move {
            let ended = match PolledConsumer::join(&opener, caller, open, events_max).await {
                Ok(consumer) => Shared { consumer, asked, polls: VecDeque::new(), stop }.run().await,
                Err(error) => Some((error, asked, VecDeque::new())),
            };
            if let Some((error, asked, polls)) = ended {
                refuse(&error, asked, polls);
            }
        });
        groups.insert(group, asks.clone());
        Ok(asks)
    }
}

/// What a client is told whose consumer has just left.
fn left() -> Error {
    error(ErrorCode::NotReady, "this node's consumer has just left the group; retry the request")
}

/// Tells all that wait, and all that are about to, why the consumer has ended.
fn refuse(error: &Error, mut asked: mpsc::Receiver<Ask>, mut polls: VecDeque<Poll>) {
    asked.close();
    while let Ok(ask) = asked.try_recv() {
        match ask {
            Ask::Poll(poll) => polls.push_back(poll),
            Ask::Settle { reply, .. } => drop(reply.send(Err(error.clone()))),
        }
    }
    for poll in polls {
        let _ = poll.reply.send(Err(error.clone()));
    }
}

/// A consumer and the clients that wait for its events.
struct Shared {
    consumer: PolledConsumer,
    asked: mpsc::Receiver<Ask>,
    polls: VecDeque<Poll>,
    stop: CancellationToken,
}

impl Shared {
    /// Serves until nobody has asked for long (`None`) or the subscription ends.
    async fn run(mut self) -> Option<(Error, mpsc::Receiver<Ask>, VecDeque<Poll>)> {
        let idle = self.consumer.ack_deadline() + IDLE_TIMEOUT;
        let mut leave_at = Instant::now() + idle;
        loop {
            self.polls.retain(|poll| !poll.reply.is_closed());
            let asked = match self.polls.front_mut() {
                None => tokio::select! {
                    biased;
                    ask = self.asked.recv() => ask,
                    () = sleep_until(leave_at) => return None,
                    // The next poll joins again, because the topic or group may have been recreated by then.
                    () = self.consumer.tend_until_ended() => return Some((left(), self.asked, self.polls)),
                },
                Some(first) => {
                    let events_max = first.events_max;
                    let until = first.until;
                    tokio::select! {
                        biased;
                        ask = self.asked.recv() => ask,
                        // Its client has gone.
                        () = first.reply.closed() => continue,
                        waited = self.consumer.wait(events_max, until, &self.stop) => match waited {
                            Ok(()) => {
                                self.answer().await;
                                continue;
                            }
                            Err(error) => return Some((error, self.asked, self.polls)),
                        },
                    }
                }
            };
            leave_at = Instant::now() + idle;
            match asked? {
                Ask::Poll(poll) => {
                    // By when they give up, so that none waits for another one's time.
                    let at = self.polls.partition_point(|other| other.until <= poll.until);
                    self.polls.insert(at, poll);
                }
                Ask::Settle { topic, places, how, reply } => {
                    let _ = reply.send(self.settle(topic, places, how).await);
                }
            }
        }
    }

    /// Gives the client that has waited longest, or has to go first, what there is.
    async fn answer(&mut self) {
        let Some(Poll { events_max, reply, .. }) = self.polls.pop_front() else { return };
        let events = self.consumer.fetch(events_max).await;
        if let Err(Ok(PolledEvents { events, .. })) =
            reply.send(Ok(PolledEvents { topic: self.consumer.topic, events }))
        {
            self.consumer.give_back(&events).await;
        }
    }

    async fn settle(&mut self, topic: u32, places: Vec<DeliveryPosition>, how: SettleAction) -> Result<(), Error> {
        if topic != self.consumer.topic {
            return Err(error(ErrorCode::FailedPrecondition, "the token belongs to a topic that was deleted"));
        }
        match how {
            SettleAction::Ack(result) => self.consumer.ack(places, result).await,
            SettleAction::Tell(frame) => self.consumer.tell(places, frame).await,
        }
    }
}
