//! Fencing of an upload's writers. They share one producer ID, so each event is stored once and in order. Resuming an upload opens the
//! producer's next epoch, after which the previous writer is rejected.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_api::error;
use weft_batch::Producer;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, Receipt};

use super::hash::Hash;
use super::id::producers;
use super::log::{AT, CHUNK, PROGRESS};
use super::progress::Progress;
use super::store::{PAUSE, is_final, may_publish, pack};
use super::window::{Chunk, Stored, Window};
use crate::forward::BatchPublisher;
use crate::sessions::budget::{EVENT_BYTES, Reservation};
use crate::sessions::{SessionManager, named};

/// Publishes the events of an upload.
pub(super) struct Writer {
    pub(super) sessions: SessionManager,
    pub(super) caller: Caller,
    pub(super) topic: TopicRecord,
    /// That of all events of the upload.
    pub(super) key: String,
    epoch: u32,
    /// Each event holds its bytes of what this node publishes.
    window: Window<Reservation>,
    /// Names events by their numbers.
    publisher: BatchPublisher<u64>,
    /// It is given up when nothing more is stored until then.
    until: Instant,
}

/// What a writer is told when another one has come.
pub(super) fn superseded() -> Error {
    let message = "another request has resumed this upload; send HEAD to get its current offset";
    error(ErrorCode::ProducerFenced, message)
}

impl Writer {
    /// Writes to the upload of this key once its first event is stored, in place of those with smaller epochs.
    pub(super) fn new(
        sessions: &SessionManager,
        caller: &Caller,
        topic: &TopicRecord,
        key: &str,
        epoch: u32,
    ) -> Writer {
        Writer {
            caller: caller.clone(),
            topic: topic.clone(),
            key: key.to_owned(),
            epoch,
            window: Window::new(),
            publisher: sessions.inner.forward.publisher(caller.clone()),
            until: sessions.inner.forward.publish_deadline(),
            sessions: sessions.clone(),
        }
    }

    /// Chunks follow what is stored.
    pub(super) fn go_on(&mut self, stored: Stored) {
        self.window.go_on(stored);
    }

    /// What is stored of the file.
    pub(super) fn stored(&self) -> &Stored {
        self.window.stored()
    }

    /// Bytes of the file that it was given.
    pub(super) fn bytes(&self) -> u64 {
        self.window.bytes()
    }

    /// Says how far the upload is, and where in the log that stands.
    ///
    /// # Errors
    /// As of `flush`.
    pub(super) async fn say(&mut self, progress: &Progress) -> Result<u64, Error> {
        self.note(progress).await?;
        self.flush().await?;
        Ok(self.window.offset())
    }

    /// Says how far the upload is, among its chunks.
    ///
    /// # Errors
    /// As of `flush`.
    pub(super) async fn note(&mut self, progress: &Progress) -> Result<(), Error> {
        let event = Event {
            r#type: PROGRESS.to_owned(),
            datacontenttype: "application/json".to_owned(),
            data: progress.write(),
            ..Event::default()
        };
        self.put(event, None).await
    }

    /// Publishes the next chunk of the file, once there is room for it. `hash`: over the file up to its end.
    ///
    /// # Errors
    /// As of `flush`.
    pub(super) async fn write(&mut self, data: Bytes, hash: Hash) -> Result<(), Error> {
        let at = self.bytes();
        let chunk = Chunk { end: at + data.len() as u64, hash };
        let event = Event {
            r#type: CHUNK.to_owned(),
            datacontenttype: "application/octet-stream".to_owned(),
            headers: [(AT.to_owned(), at.to_string())].into(),
            data,
            ..Event::default()
        };
        self.put(event, Some(chunk)).await
    }

    /// Waits until all is stored.
    ///
    /// # Errors
    /// `PRODUCER_FENCED`: another one writes now; why it cannot be stored.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        while !self.window.is_empty() {
            self.advance().await?;
        }
        Ok(())
    }

    /// Sends what is under way, and waits until there are answers. Never resolves while nothing is. Cancel-safe.
    pub(super) async fn answers(&mut self) -> Vec<(u64, Result<Receipt, Error>)> {
        self.publisher.answers().await
    }

    /// Takes answers, and publishes again what was refused.
    ///
    /// # Errors
    /// As of `flush`.
    pub(super) async fn answered(&mut self, answers: Vec<(u64, Result<Receipt, Error>)>) -> Result<(), Error> {
        let first = self.window.first();
        let mut refused = false;
        let mut failed = None;
        for (number, outcome) in answers {
            if let Err(error) = &outcome {
                refused = true;
                // One that does not follow the last is as good as the one before it, which has an answer of its own.
                let follows = error.code() == ErrorCode::SequenceGap && number > self.window.first();
                if !follows && failed.is_none() && is_final(error, self.until) {
                    failed = Some(self.told(error.clone()));
                }
            }
            self.window.answered(number, outcome.ok().map(|receipt| receipt.offset.unwrap_or_default()));
        }
        if let Some(error) = failed {
            return Err(error);
        }
        if self.window.first() > first {
            self.until = self.sessions.inner.forward.publish_deadline();
        }
        if refused {
            sleep(PAUSE).await;
        }
        self.send();
        Ok(())
    }

    async fn put(&mut self, event: Event, chunk: Option<Chunk>) -> Result<(), Error> {
        may_publish(&self.sessions, &self.caller, &self.topic)?;
        while self.window.is_full() {
            self.advance().await?;
        }
        let room = self.room(EVENT_BYTES + event.data.len()).await?;
        if self.window.is_empty() {
            self.until = self.sessions.inner.forward.publish_deadline();
        }
        let event = Event { key: self.key.clone().into(), ..event };
        let producer = Producer { id: producers(&self.key).0, epoch: self.epoch, first_sequence: self.window.next() };
        let packed = pack(&self.topic, &event, self.sessions.inner.host.wall(), producer)?;
        self.window.push(packed, chunk, room);
        self.send();
        Ok(())
    }

    /// Waits until something under way has its answer.
    async fn advance(&mut self) -> Result<(), Error> {
        // After a failure nothing is.
        self.send();
        let answers = self.answers().await;
        self.answered(answers).await
    }

    /// Waits for room in the quota and among all that this node publishes, and goes on with what is under way.
    async fn room(&mut self, bytes: usize) -> Result<Reservation, Error> {
        let mut room = self.sessions.inner.budget.reservation();
        let namespace = &self.topic.namespace;
        let quota = self.sessions.quota(&self.caller, namespace, bytes, || false);
        if quota == Ok(Duration::ZERO) && room.try_add(bytes) {
            return Ok(room);
        }
        let mut permit = pin!(self.sessions.clone().room(self.caller.clone(), namespace.clone(), bytes, quota));
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => {
                    room.add(permit?);
                    return Ok(room);
                }
                answers = self.publisher.answers() => self.answered(answers).await?,
            }
        }
    }

    fn send(&mut self) {
        let index = key_partition(&self.topic, self.key.as_bytes());
        let partition = PartitionId { topic: TopicId(self.topic.id), index };
        let deadline = self.sessions.inner.forward.publish_deadline();
        while let Some((number, packed)) = self.window.send() {
            self.publisher.push(partition, packed, Ack::Committed, deadline, number);
        }
    }

    /// What a client is told of a failure.
    fn told(&self, failure: Error) -> Error {
        match failure.code() {
            ErrorCode::ProducerFenced => superseded(),
            // Thousands of others have written there since.
            ErrorCode::SequenceGap => {
                let message = "the partition no longer tracks this request; send HEAD to get the upload's offset, and resume there";
                error(ErrorCode::NotReady, message)
            }
            _ => named(failure, &self.topic.name),
        }
    }
}
