//! Publishes one event at a time, optionally with a condition, exactly once across failovers.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_batch::hashing::partition_with;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_stream_request::Frame;
use weft_proto::v1::{
    Ack, Condition, Event, EventBatch, PublishAnswer, PublishBatches, PublishOpen, PublishStreamRequest, Receipt,
    RejectedEvent, Topic, publish_answer,
};

use super::open_identity;
use super::partition_queue::Identity;
use crate::client::Client;
use crate::error::{Error, ErrorCode, Retry};
use crate::monitored_channel::MonitoredChannel;
use crate::telemetry;
use crate::token::Channel;
use crate::transport::HEARTBEAT_MS;

/// Idle sessions that a client keeps for reuse.
const IDLE_SESSIONS_MAX: usize = 256;

/// A producer session with at most one event in flight. It is reused only after a receipt, so its numbers are never in doubt.
struct WriteSession {
    topic: Topic,
    identity: Identity,
    next_sequences: BTreeMap<u32, u64>,
}

#[derive(Default)]
pub(super) struct IdleSessions(Mutex<Vec<WriteSession>>);

impl IdleSessions {
    fn take(&self, topic: &str) -> Option<WriteSession> {
        let mut sessions = self.0.lock();
        let index = sessions.iter().rposition(|session| session.topic.name == topic)?;
        Some(sessions.remove(index))
    }

    fn put(&self, session: WriteSession) {
        let mut sessions = self.0.lock();
        if sessions.len() == IDLE_SESSIONS_MAX {
            sessions.remove(0);
        }
        sessions.push(session);
    }
}

impl Client {
    /// Publishes an event that has a key. A retry repeats its sequence number, and so gets the outcome of the first attempt.
    pub(crate) async fn publish_sequenced(
        &self,
        topic: &str,
        mut event: Event,
        condition: Option<Condition>,
        ack: Ack,
    ) -> Result<Receipt, Error> {
        telemetry::inject(&mut event, None);
        let batch = EventBatch { request_id: 1, events: vec![event], condition, ..EventBatch::default() };
        if let Some(session) = self.producers().idle_sessions.take(topic) {
            match self.publish_in(session, batch.clone(), ack).await {
                // The topic was recreated, or the partition has forgotten the session.
                Err(error) if matches!(error.code(), ErrorCode::UnknownTopic | ErrorCode::SequenceGap) => {}
                outcome => return outcome,
            }
        }
        let topic = self.topics().describe(topic).await?.topic.filter(|topic| topic.partitions > 0);
        let topic = topic.ok_or_else(|| Error::unknown("the node sent a description without a topic"))?;
        let identity = open_identity(self, "").await?;
        self.publish_in(WriteSession { topic, identity, next_sequences: BTreeMap::new() }, batch, ack).await
    }

    async fn publish_in(&self, mut session: WriteSession, mut batch: EventBatch, ack: Ack) -> Result<Receipt, Error> {
        batch.partition = partition_with(session.topic.partitioner(), &batch.events[0].key, session.topic.partitions);
        let next_sequence = session.next_sequences.entry(batch.partition).or_default();
        batch.first_sequence = *next_sequence;
        *next_sequence += 1;
        let open = PublishOpen {
            topic: session.topic.name.clone(),
            namespace: self.configured_namespace().to_owned(),
            ack: ack.into(),
            topic_id: session.topic.id,
            producer_id: session.identity.id,
            producer_epoch: session.identity.epoch,
            heartbeat_ms: HEARTBEAT_MS,
            ..PublishOpen::default()
        };
        let frames = [Frame::Open(open), Frame::Batches(PublishBatches { batches: vec![batch] })];

        let began = Instant::now();
        let outcome = self.send_until_answered(frames, ack).await;
        let error = outcome.as_ref().map_or_else(Some, |outcome| outcome.as_ref().err());
        self.metrics().sent(&session.topic.name, 1, error);
        self.metrics().send_took(&session.topic.name, began, error);
        let outcome = outcome?;
        self.producers().idle_sessions.put(session);
        outcome
    }

    /// The inner error is a rejection of the event, which uses its sequence number.
    async fn send_until_answered(&self, frames: [Frame; 2], ack: Ack) -> Result<Result<Receipt, Error>, Error> {
        let handling = if ack == Ack::Handled { super::HANDLED_TIMEOUT_DEFAULT } else { std::time::Duration::ZERO };
        let deadline = Instant::now() + self.timeout() + handling;
        let mut may_be_stored = false;
        let mut tries = 0;
        let error = loop {
            let connection = match self.connection(deadline).await {
                Ok(connection) => connection,
                Err(error) => break error,
            };
            let error =
                match tokio::time::timeout_at(deadline, exchange(connection.channel.clone(), frames.clone())).await {
                    Ok(Ok(outcome)) => return Ok(outcome),
                    Ok(Err(error)) => connection.channel.classify(error),
                    Err(_) => return Err(Error::Deadline(format!("publish at {}", connection.address).into())),
                };
            self.fail_over_on(&connection, &error);
            may_be_stored |= error.retry() == Retry::IfIdempotent;
            let pause = self.backoff(tries);
            if error.retry() == Retry::Never || Instant::now() + pause >= deadline {
                break error;
            }
            tokio::time::sleep(pause).await;
            tries += 1;
        };
        Err(if may_be_stored { Error::unknown(format!("the event may be stored: {error}")) } else { error })
    }
}

async fn exchange(channel: Channel, frames: [Frame; 2]) -> Result<Result<Receipt, Error>, Error> {
    let (receipt, rejected) = publish_on_own_stream(channel, frames).await?;
    Ok(rejected.into_iter().next().map_or(Ok(receipt), |it| Err(it.error.unwrap_or_default().into())))
}

/// Sends an `open` frame and one batch. Returns the batch's receipt and its skipped events.
pub(super) async fn publish_on_own_stream(
    channel: Channel,
    frames: [Frame; 2],
) -> Result<(Receipt, Vec<RejectedEvent>), Error> {
    let requests = tokio_stream::iter(frames.map(|frame| PublishStreamRequest { frame: Some(frame) }));
    let mut responses = EventsClient::new(MonitoredChannel(channel)).publish_stream(requests).await?.into_inner();
    let mut answer = None;
    while answer.is_none()
        && let Some(response) = responses.message().await?
    {
        answer = response.answers.into_iter().next();
    }
    match answer {
        Some(PublishAnswer { result: Some(publish_answer::Result::Receipt(receipt)), rejected, .. }) => {
            Ok((receipt, rejected))
        }
        Some(PublishAnswer { result: Some(publish_answer::Result::Error(error)), .. }) => Err(error.into()),
        _ => Err(Error::Lost("the node ended the publish stream".into())),
    }
}
