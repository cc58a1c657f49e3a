//! The group subscriptions and observers of one connection.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::checks::{self, SUBSCRIPTIONS_MAX};
use weft_api::error;
use weft_broker::sessions::polled::{
    ObservedEvent, PolledConsumer, PolledObserver, RESPONSE_BYTES_MAX, decode_event, read_acks, read_tokens,
    write_token,
};
use weft_cluster_base::caller::Caller;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{self, Error, ErrorCode, StartAt, SubscribeOpen};
use weft_thrift::{AckPublish, Delivery, ObserveRequest, Observed, PollRequest};

use super::ThriftApi;
use super::names::{GroupName, QualifiedName};

/// The default and maximum number of events per response.
const EVENTS_DEFAULT: usize = 100;
const EVENTS_MAX: usize = 10_000;
/// The default time to wait for events. It is short because some client libraries time out after 3 s.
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
    /// Creates an empty set. `stop` is cancelled when the node shuts down.
    pub(super) fn new(api: ThriftApi, caller: Caller, stop: CancellationToken) -> Subscriptions {
        Subscriptions { api, caller, stop, consumers: BTreeMap::new(), observers: BTreeMap::new() }
    }

    /// Returns the size of the events that are buffered for the client.
    pub(super) fn bytes(&self) -> usize {
        let consumers = self.consumers.values().map(PolledConsumer::bytes);
        consumers.chain(self.observers.values().map(PolledObserver::bytes)).sum()
    }

    /// Drives the consumers between the client's calls. Cancel safe.
    pub(super) async fn drive(&mut self) -> Infallible {
        if self.consumers.is_empty() {
            std::future::pending::<()>().await;
        }
        select_all(self.consumers.values_mut().map(|consumer| Box::pin(consumer.buffer_between_polls()))).await.0
    }

    /// Returns a group's next events, joining the group first if necessary.
    ///
    /// # Errors
    /// Fails if the request is invalid, or if the subscription cannot be opened or has ended.
    pub(super) async fn poll(&mut self, group: GroupName, poll: PollRequest) -> Result<Vec<Delivery>, Error> {
        let (events_max, until) = limits(poll.events_max, poll.wait_ms)?;
        checks::name("group", &group.name)?;
        if !self.consumers.contains_key(&group) {
            let open = SubscribeOpen {
                topic: group.topic.name.clone(),
                namespace: group.topic.namespace.clone(),
                group: group.name.clone(),
                start: poll.start,
                filter: poll.filter,
                ..SubscribeOpen::default()
            };
            self.join(&group, open, events_max).await?;
        }
        let consumer = self.consumers.get_mut(&group).expect("it has joined");
        let topic = consumer.topic;
        match consumer.poll(events_max, until, &self.stop).await {
            Ok(deliveries) => deliveries.into_iter().map(|delivery| from_delivery(&group, topic, delivery)).collect(),
            Err(ended) => {
                self.consumers.remove(&group);
                Err(ended)
            }
        }
    }

    /// Acks deliveries, and waits until the acks are committed.
    ///
    /// # Errors
    /// Returns the first error. The other deliveries are still acked.
    pub(super) async fn ack(&mut self, tokens: &[String], result: Bytes) -> Result<(), Error> {
        checks::ack_result(&result)?;
        let mut outcome = Ok(());
        for ((group, topic), positions) in read_tokens(tokens)? {
            let acked = match self.consumer(&group, topic).await {
                Ok(consumer) => consumer.ack(positions, result.clone()).await,
                Err(failure) => Err(failure),
            };
            outcome = outcome.and(acked);
        }
        outcome
    }

    /// Acks deliveries with outputs, and waits until the acks are committed.
    ///
    /// # Errors
    /// Returns the first error. The other acks still take effect.
    pub(super) async fn ack_publish(&mut self, acks: Vec<AckPublish>) -> Result<(), Error> {
        let ((group, topic), acks) = read_acks(acks.into_iter().map(|ack| (ack.tokens, ack.outputs, ack.result)))?;
        self.consumer(&group, topic).await?;
        let prepared = self.api.opener().sessions.prepare_acks(&self.caller, &group.topic.namespace, acks).await;
        self.consumer(&group, topic).await?.ack_publish(prepared).await
    }

    /// Nacks, dead-letters or extends deliveries, depending on the frame that `frame` builds.
    ///
    /// # Errors
    /// Fails if a token is malformed, or if the client does not hold its event. In the second case the other deliveries
    /// are still processed.
    pub(super) async fn settle(
        &mut self,
        tokens: &[String],
        frame: impl Fn(Vec<v1::OffsetRange>) -> Frame,
    ) -> Result<(), Error> {
        let mut outcome = Ok(());
        for ((group, topic), positions) in read_tokens(tokens)? {
            let sent = match self.consumer(&group, topic).await {
                Ok(consumer) => consumer.update_deliveries(positions, &frame).await,
                Err(failure) => Err(failure),
            };
            outcome = outcome.and(sent);
        }
        outcome
    }

    /// Leaves a group.
    ///
    /// # Errors
    /// Fails if the connection is not a member of the group.
    pub(super) fn leave(&mut self, group: &GroupName) -> Result<(), Error> {
        let message = format!("this connection does not consume from group {:?}", group.name);
        self.consumers.remove(group).ok_or_else(|| error(ErrorCode::FailedPrecondition, message))?.leave();
        Ok(())
    }

    /// Reads a topic without a group. Reuses the topic's observer if the request continues from its position.
    ///
    /// # Errors
    /// Fails if the request is invalid, or if the subscription cannot be opened or has ended.
    pub(super) async fn observe(&mut self, topic: QualifiedName, observe: ObserveRequest) -> Result<Observed, Error> {
        let (events_max, until) = limits(observe.events_max, observe.wait_ms)?;
        let offsets = observe.offsets;
        let known = self.observers.remove(&topic);
        let continues = |known: &PolledObserver| !offsets.is_empty() && known.is_at(&offsets, &observe.filter);
        let mut observer = match known.filter(continues) {
            Some(observer) => observer,
            None => {
                self.check_capacity()?;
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
        let events = observer.read(events_max, RESPONSE_BYTES_MAX, until, &self.stop).await?;
        let offsets = observer.offsets().clone();
        self.observers.insert(topic, observer);
        Ok(Observed { events: events.into_iter().map(from_observed).collect::<Result<_, _>>()?, offsets })
    }

    /// Returns the consumer that settles tokens of `group` with the topic ID `topic`. A client that has reconnected joins here.
    async fn consumer(&mut self, group: &GroupName, topic: u32) -> Result<&mut PolledConsumer, Error> {
        if !self.consumers.contains_key(group) {
            let open = self.api.opener().open_for_settling(group, topic).await?;
            self.join(group, open, 1).await?;
        }
        let consumer = self.consumers.get_mut(group).filter(|consumer| consumer.topic == topic);
        consumer.ok_or_else(|| error(ErrorCode::FailedPrecondition, "the token belongs to a topic that was deleted"))
    }

    async fn join(&mut self, group: &GroupName, open: SubscribeOpen, events_max: usize) -> Result<(), Error> {
        self.check_capacity()?;
        let joined = PolledConsumer::join(&self.api.opener(), self.caller.clone(), open, events_max).await?;
        self.consumers.insert(group.clone(), joined);
        Ok(())
    }

    /// Fails if the connection has reached its subscription limit.
    fn check_capacity(&self) -> Result<(), Error> {
        if self.consumers.len() + self.observers.len() < SUBSCRIPTIONS_MAX {
            return Ok(());
        }
        let message = format!(
            "the connection has {SUBSCRIPTIONS_MAX} subscriptions already: leave one, or open another connection"
        );
        Err(weft_host::capacity::overloaded("connection_subscriptions_max", SUBSCRIPTIONS_MAX as u64, message))
    }
}

impl Drop for Subscriptions {
    /// A closed socket looks the same whether the client exited or crashed, so only `leave` and a node shutdown are graceful.
    fn drop(&mut self) {
        let end = if self.stop.is_cancelled() { PolledConsumer::lend } else { PolledConsumer::abandon };
        std::mem::take(&mut self.consumers).into_values().for_each(end);
    }
}

/// Validates a request's limits, and returns the maximum number of events and the time until which to wait for them.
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

/// Converts an observed event to its Thrift form.
fn from_observed(observed: ObservedEvent) -> Result<Delivery, Error> {
    let ObservedEvent { partition, offset, record, .. } = observed;
    Ok(Delivery { event: Some(decode_event(record)?), partition, offset, ..Delivery::default() })
}

/// Converts a delivery to its Thrift form, with its token.
fn from_delivery(group: &GroupName, topic: u32, delivery: v1::Delivery) -> Result<Delivery, Error> {
    let token = write_token(group, topic, &delivery);
    let v1::Delivery { partition, offset, attempt, .. } = delivery;
    Ok(Delivery { event: Some(decode_event(delivery.event)?), partition, offset, attempt, token })
}
