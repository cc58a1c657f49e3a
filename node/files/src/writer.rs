//! Fencing of an upload's writers. They share one producer ID, so each event is stored once and in order. Resuming an upload opens the
//! producer's next epoch, after which the previous writer is rejected.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_api::error;
use weft_batch::Producer;
use weft_broker::forward::BatchPublisher;
use weft_broker::sessions::budget::{EVENT_OVERHEAD_BYTES, Reservation};
use weft_broker::sessions::{SessionManager, with_topic_name};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, Receipt};

use super::hash::Hash;
use super::id::producers;
use super::log::{CHUNK, FILE_OFFSET_HEADER, PROGRESS};
use super::progress::Progress;
use super::store::{RETRY_DELAY, is_final, may_publish, pack};
use super::window::{Chunk, StoredPrefix, Window};

/// Publishes the events of an upload.
pub(super) struct UploadWriter {
    pub(super) sessions: SessionManager,
    pub(super) caller: Caller,
    pub(super) topic: TopicRecord,
    /// The key that all events of the upload share.
    pub(super) key: String,
    epoch: u32,
    /// Each event holds a reservation in the node's publish budget.
    window: Window<Reservation>,
    /// Tags each batch with its sequence number.
    publisher: BatchPublisher<u64>,
    /// The writer fails if it makes no progress by this deadline.
    until: Instant,
}

/// The error for a writer that a newer one has fenced.
pub(super) fn superseded() -> Error {
    let message = "another request has resumed this upload; send HEAD to get its current offset";
    error(ErrorCode::ProducerFenced, message)
}

impl UploadWriter {
    /// Creates a writer for the upload with `key`. Its first stored event fences all writers with lower epochs.
    pub(super) fn new(
        sessions: &SessionManager,
        caller: &Caller,
        topic: &TopicRecord,
        key: &str,
        epoch: u32,
    ) -> UploadWriter {
        UploadWriter {
            caller: caller.clone(),
            topic: topic.clone(),
            key: key.to_owned(),
            epoch,
            window: Window::new(),
            publisher: sessions.forwarder().publisher(caller.clone()),
            until: sessions.forwarder().publish_deadline(),
            sessions: sessions.clone(),
        }
    }

    /// Continues after a prefix that earlier writers stored.
    pub(super) fn resume_from(&mut self, stored: StoredPrefix) {
        self.window.resume_from(stored);
    }

    pub(super) fn stored(&self) -> &StoredPrefix {
        self.window.stored()
    }

    /// Returns the length of the file so far, including chunks that are not stored yet.
    pub(super) fn bytes(&self) -> u64 {
        self.window.bytes()
    }

    /// Publishes a progress event, waits until it is stored, and returns its log offset.
    ///
    /// # Errors
    /// As for `flush`.
    pub(super) async fn commit_progress(&mut self, progress: &Progress) -> Result<u64, Error> {
        self.queue_progress(progress).await?;
        self.flush().await?;
        Ok(self.window.offset())
    }

    /// Queues a progress event after the chunks written so far, without waiting for it to be stored.
    ///
    /// # Errors
    /// As for `flush`.
    pub(super) async fn queue_progress(&mut self, progress: &Progress) -> Result<(), Error> {
        let event = Event {
            r#type: PROGRESS.to_owned(),
            datacontenttype: "application/json".to_owned(),
            data: progress.encode(),
            ..Event::default()
        };
        self.put(event, None).await
    }

    /// Publishes the next chunk, waiting for capacity if necessary. `hash` covers the file up to the chunk's end.
    ///
    /// # Errors
    /// As for `flush`.
    pub(super) async fn write(&mut self, data: Bytes, hash: Hash) -> Result<(), Error> {
        let at = self.bytes();
        let chunk = Chunk { end: at + data.len() as u64, hash };
        let event = Event {
            r#type: CHUNK.to_owned(),
            datacontenttype: "application/octet-stream".to_owned(),
            headers: [(FILE_OFFSET_HEADER.to_owned(), at.to_string())].into(),
            data,
            ..Event::default()
        };
        self.put(event, Some(chunk)).await
    }

    /// Waits until all queued events are stored.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if another writer has taken over, or a publish error.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        while !self.window.is_empty() {
            self.advance().await?;
        }
        Ok(())
    }

    /// Drives the in-flight events and returns their next results. Never resolves if nothing is in flight. Cancel-safe.
    pub(super) async fn next_results(&mut self) -> Vec<(u64, Result<Receipt, Error>)> {
        self.publisher.next_results().await
    }

    /// Records results and retries the failed events.
    ///
    /// # Errors
    /// As for `flush`.
    pub(super) async fn handle_results(&mut self, results: Vec<(u64, Result<Receipt, Error>)>) -> Result<(), Error> {
        let first = self.window.first();
        let mut refused = false;
        let mut failed = None;
        for (number, outcome) in results {
            if let Err(error) = &outcome {
                refused = true;
                // A sequence gap after an unstored event is only a consequence of that event's failure, which has its
                // own result.
                let follows = error.code() == ErrorCode::SequenceGap && number > self.window.first();
                if !follows && failed.is_none() && is_final(error, self.until) {
                    failed = Some(self.client_error(error.clone()));
                }
            }
            self.window.record_result(number, outcome.ok().map(|receipt| receipt.offset.unwrap_or_default()));
        }
        if let Some(error) = failed {
            return Err(error);
        }
        if self.window.first() > first {
            self.until = self.sessions.forwarder().publish_deadline();
        }
        if refused {
            sleep(RETRY_DELAY).await;
        }
        self.send();
        Ok(())
    }

    async fn put(&mut self, event: Event, chunk: Option<Chunk>) -> Result<(), Error> {
        may_publish(&self.sessions, &self.caller, &self.topic)?;
        while self.window.is_full() {
            self.advance().await?;
        }
        let reservation = self.reserve(EVENT_OVERHEAD_BYTES + event.data.len()).await?;
        if self.window.is_empty() {
            self.until = self.sessions.forwarder().publish_deadline();
        }
        let event = Event { key: self.key.clone().into(), ..event };
        let producer = Producer { id: producers(&self.key).0, epoch: self.epoch, first_sequence: self.window.next() };
        let packed = pack(&self.topic, &event, self.sessions.host().wall(), producer)?;
        self.window.push(packed, chunk, reservation);
        self.send();
        Ok(())
    }

    /// Waits for at least one result, and handles it.
    async fn advance(&mut self) -> Result<(), Error> {
        // After a failure, nothing may be in flight.
        self.send();
        let answers = self.next_results().await;
        self.handle_results(answers).await
    }

    /// Waits for `bytes` of namespace quota and of the node's publish budget, while driving the in-flight events.
    async fn reserve(&mut self, bytes: usize) -> Result<Reservation, Error> {
        let mut reservation = self.sessions.budget().reservation();
        let namespace = &self.topic.namespace;
        let quota = self.sessions.quota(&self.caller, namespace, bytes, || false);
        if quota == Ok(Duration::ZERO) && reservation.try_add(bytes) {
            return Ok(reservation);
        }
        let mut permit =
            pin!(self.sessions.clone().wait_for_capacity(self.caller.clone(), namespace.clone(), bytes, quota));
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => {
                    reservation.add(permit?);
                    return Ok(reservation);
                }
                answers = self.publisher.next_results() => self.handle_results(answers).await?,
            }
        }
    }

    fn send(&mut self) {
        let index = key_partition(&self.topic, self.key.as_bytes());
        let partition = PartitionId { topic: TopicId(self.topic.id), index };
        let deadline = self.sessions.forwarder().publish_deadline();
        while let Some((number, packed)) = self.window.send() {
            self.publisher.push(partition, packed, Ack::Committed, deadline, number);
        }
    }

    /// Converts a publish error into the error for the client.
    fn client_error(&self, failure: Error) -> Error {
        match failure.code() {
            ErrorCode::ProducerFenced => superseded(),
            // The partition has evicted this producer's state, because thousands of other producers have written since.
            ErrorCode::SequenceGap => {
                let message = "the partition no longer tracks this request; send HEAD to get the upload's offset, and resume there";
                error(ErrorCode::NotReady, message)
            }
            _ => with_topic_name(failure, &self.topic.name),
        }
    }
}
