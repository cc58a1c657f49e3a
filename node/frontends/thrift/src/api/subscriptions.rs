//! The group subscriptions and observers of one connection.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::checks::{self, SUBSCRIPTIONS_MAX};
use weft_api::{error, over};
use weft_broker::sessions::polled::{
    ANSWER_BYTES_MAX, ObservedEvent, PolledConsumer, PolledObserver, event, read_tokens, write_token,
};
use weft_cluster_base::caller::Caller;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{self, Error, ErrorCode, StartAt, SubscribeOpen};
use weft_thrift::{Delivery, ObserveRequest, Observed, PollRequest};

use super::ThriftApi;
use super::names::{GroupName, QualifiedName};

/// Events of an answer where the client names no number, and at most.
const EVENTS_DEFAULT: usize = 100;
const EVENTS_MAX: usize = 10_000;
/// How long events are waited for where the client does not say: some libraries give up after 3 s.
const WAIT_DEFAULT: Duration = Duration::from_secs(1);
const WAIT_MS_MAX: u32 = 600_000;

/// The subscriptions of a connection.
pub(super) struct Subscriptions {
    api: ThriftApi,
    caller: Caller,
    stop: CancellationToken,
    consumers: BTreeMap<GroupName, PolledConsumer>,
    observers: BTreeMap<QualifiedName, PolledObserver>,
}

impl Subscriptions {
    /// None yet. `stop`: the node leaves.
    pub(super) fn new(api: ThriftApi, caller: Caller, stop: CancellationToken) -> Subscriptions {
        Subscriptions { api, caller, stop, consumers: BTreeMap::new(), observers: BTreeMap::new() }
    }

    /// Bytes of events that wait for the client.
    pub(super) fn bytes(&self) -> usize {
        let consumers = self.consumers.values().map(PolledConsumer::bytes);
        consumers.chain(self.observers.values().map(PolledObserver::bytes)).sum()
    }

    /// Keeps up with what comes while the client is busy. Dropped at any time, it forgets nothing.
    pub(super) async fn tend(&mut self) -> Infallible {
        if self.consumers.is_empty() {
            return std::future::pending().await;
        }
        select_all(self.consumers.values_mut().map(|consumer| Box::pin(consumer.tend()))).await.0
    }

    /// Takes events of a group; the client joins it if it has not.
    ///
    /// # Errors
    /// Those of a subscription.
    pub(super) async fn poll(&mut self, group: GroupName, poll: PollRequest) -> Result<Vec<Delivery>, Error> {
        let (events_max, until) = limits(poll.events_max, poll.wait_ms)?;
        checks::name("group", &group.name)?;
        if !self.consumers.contains_key(&group) {
            self.check_room()?;
            let open = SubscribeOpen {
                topic: group.topic.name.clone(),
                namespace: group.topic.namespace.clone(),
                group: group.name.clone(),
                start: poll.start,
                filter: poll.filter,
                ..SubscribeOpen::default()
            };
            let joined = PolledConsumer::join(&self.api.opener(), self.caller.clone(), open, events_max).await?;
            self.consumers.insert(group.clone(), joined);
        }
        let consumer = self.consumers.get_mut(&group).expect("it has joined");
        let topic = consumer.topic;
        match consumer.poll(events_max, until, &self.stop).await {
            Ok(deliveries) => deliveries.into_iter().map(|delivery| delivered(&group, topic, delivery)).collect(),
            Err(ended) => {
                self.consumers.remove(&group);
                Err(ended)
            }
        }
    }

    /// Acks deliveries, and waits until that is committed.
    ///
    /// # Errors
    /// The first refusal; all that is not refused is acked.
    pub(super) async fn ack(&mut self, tokens: &[String], result: Bytes) -> Result<(), Error> {
        checks::ack_result(&result)?;
        let mut refused = Ok(());
        for ((group, topic), places) in read_tokens(tokens)? {
            let acked = match self.consumer(&group, Some(topic)) {
                Ok(consumer) => consumer.ack(places, result.clone()).await,
                Err(refusal) => Err(refusal),
            };
            refused = refused.and(acked);
        }
        refused
    }

    /// Nacks, parks or extends deliveries, as `frame` says.
    ///
    /// # Errors
    /// These are no tokens, or the client does not have their events; what it has is settled all the same.
    pub(super) async fn tell(
        &mut self,
        tokens: &[String],
        frame: impl Fn(Vec<v1::OffsetRange>) -> Frame,
    ) -> Result<(), Error> {
        let mut refused = Ok(());
        for ((group, topic), places) in read_tokens(tokens)? {
            let told = match self.consumer(&group, Some(topic)) {
                Ok(consumer) => consumer.tell(places, &frame).await,
                Err(refusal) => Err(refusal),
            };
            refused = refused.and(told);
        }
        refused
    }

    /// Leaves a group.
    ///
    /// # Errors
    /// The client does not consume from it.
    pub(super) fn leave(&mut self, group: &GroupName) -> Result<(), Error> {
        self.consumer(group, None)?;
        if let Some(consumer) = self.consumers.remove(group) {
            consumer.leave();
        }
        Ok(())
    }

    /// Reads a topic without a group.
    ///
    /// # Errors
    /// Those of a subscription.
    pub(super) async fn observe(&mut self, topic: QualifiedName, observe: ObserveRequest) -> Result<Observed, Error> {
        let (events_max, until) = limits(observe.events_max, observe.wait_ms)?;
        let offsets = observe.offsets;
        let known = self.observers.remove(&topic);
        let goes_on = |known: &PolledObserver| !offsets.is_empty() && known.is_at(&offsets, &observe.filter);
        let mut observer = match known.filter(goes_on) {
            Some(observer) => observer,
            None => {
                self.check_room()?;
                let start = if offsets.is_empty() { observe.start } else { StartAt::Offset.into() };
                let open = SubscribeOpen {
                    topic: topic.name.clone(),
                    namespace: topic.namespace.clone(),
                    start,
                    offset: observe.last,
                    time_ms: observe.time_ms,
                    filter: observe.filter,
                    offsets,
                    ..SubscribeOpen::default()
                };
                PolledObserver::open(&self.api.opener(), self.caller.clone(), open).await?
            }
        };
        let events = observer.read(events_max, ANSWER_BYTES_MAX, until, &self.stop).await?;
        let offsets = observer.offsets().clone();
        self.observers.insert(topic, observer);
        Ok(Observed { events: events.into_iter().map(seen).collect::<Result<_, _>>()?, offsets })
    }

    /// A group that the client consumes from. `topic`: the id of its topic, if that is known.
    fn consumer(&mut self, group: &GroupName, topic: Option<u32>) -> Result<&mut PolledConsumer, Error> {
        let consumer = self.consumers.get_mut(group);
        consumer.filter(|consumer| topic.is_none_or(|topic| topic == consumer.topic)).ok_or_else(|| {
            let message = format!(
                "this connection does not consume from group {:?}: events that a closed connection did not \
                 ack are redelivered",
                group.name
            );
            error(ErrorCode::FailedPrecondition, message)
        })
    }

    /// Whether it may subscribe once more.
    fn check_room(&self) -> Result<(), Error> {
        if self.consumers.len() + self.observers.len() < SUBSCRIPTIONS_MAX {
            return Ok(());
        }
        let message = format!(
            "the connection has {SUBSCRIPTIONS_MAX} subscriptions already: leave one, or open another connection"
        );
        Err(over(ErrorCode::Overloaded, "connection_subscriptions_max", SUBSCRIPTIONS_MAX as u64, message))
    }
}

impl Drop for Subscriptions {
    /// A closed socket looks the same whether the client exited or crashed, so only `leave` and a node shutdown are graceful.
    fn drop(&mut self) {
        let end = if self.stop.is_cancelled() { PolledConsumer::leave } else { PolledConsumer::abandon };
        std::mem::take(&mut self.consumers).into_values().for_each(end);
    }
}

/// How many events an answer may have, and until when they are waited for.
fn limits(events_max: u32, wait_ms: u32) -> Result<(usize, Instant), Error> {
    let events = match events_max as usize {
        0 => EVENTS_DEFAULT,
        events if events <= EVENTS_MAX => events,
        events => {
            let message = format!("events_max is {events}; use 1 to {EVENTS_MAX}, or 0 for {EVENTS_DEFAULT}");
            return Err(error(ErrorCode::InvalidArgument, message));
        }
    };
    let wait = match wait_ms {
        0 => WAIT_DEFAULT,
        ms if ms <= WAIT_MS_MAX => Duration::from_millis(ms.into()),
        ms => {
            let message = format!("wait_ms is {ms}; use 1 to {WAIT_MS_MAX}, or 0 for {} ms", WAIT_DEFAULT.as_millis());
            return Err(error(ErrorCode::InvalidArgument, message));
        }
    };
    Ok((events, Instant::now() + wait))
}

/// An event as an observer gets it.
fn seen(seen: ObservedEvent) -> Result<Delivery, Error> {
    let ObservedEvent { partition, offset, record, .. } = seen;
    Ok(Delivery { event: Some(event(record)?), partition, offset, ..Delivery::default() })
}

/// A delivery as the client gets it.
fn delivered(group: &GroupName, topic: u32, delivery: v1::Delivery) -> Result<Delivery, Error> {
    let token = write_token(group, topic, &delivery);
    let v1::Delivery { partition, offset, attempt, .. } = delivery;
    Ok(Delivery { event: Some(event(delivery.event)?), partition, offset, attempt, token })
}
