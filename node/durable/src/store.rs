//! Reads and changes the records of idempotency keys.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout_at};
use weft_batch::TOMBSTONE;
use weft_cluster_base::errors::error;
use weft_cluster_registry::registry::call_keys_topic;
use weft_cluster_routing::{durable, quota};
use weft_common::Backoff;
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::condition::Expected;
use weft_proto::v1::{
    Condition, Error, ErrorCode, Event, GetKeyRequest, GetKeyResponse, PublishRequest, Retry, publish_result,
};

use crate::DurableCalls;

/// How long a client's request waits for the topic. It covers a failover.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses between the reads of a record that another node is about to change.
pub(crate) const POLL_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(10), Duration::from_millis(500));
/// A claim or a queued call expires without a write.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_secs(1));

/// Where a record is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordKey {
    pub(crate) namespace: String,
    /// The service's registered name.
    pub(crate) service: String,
    pub(crate) digest: Bytes,
}

impl RecordKey {
    fn lookup(&self, wait_absent_ms: u32) -> GetKeyRequest {
        let topic = call_keys_topic(&self.service);
        GetKeyRequest { topic, namespace: self.namespace.clone(), key: self.digest.clone(), wait_absent_ms }
    }
}

/// A record, and the offset that a change must expect.
#[derive(Clone, Debug)]
pub(crate) struct StoredRecord {
    pub(crate) record: KeyedCallRecord,
    pub(crate) offset: u64,
}

/// What to do with a record.
pub(crate) enum RecordChange {
    Keep,
    Put(Box<KeyedCallRecord>),
    Delete,
}

impl RecordChange {
    /// Stores the record, if there is one.
    pub(crate) fn put(record: Option<KeyedCallRecord>) -> RecordChange {
        record.map_or(RecordChange::Keep, |record| RecordChange::Put(record.into()))
    }
}

/// Chooses the change of a record, which is `None` if the key is absent.
pub(crate) type Decide<'a> = &'a mut (dyn FnMut(Option<&KeyedCallRecord>) -> RecordChange + Send);

impl DurableCalls {
    /// Reads a record linearizably.
    pub(crate) async fn read(&self, key: &RecordKey) -> Result<Option<StoredRecord>, Error> {
        let Some(latest) = self.0.parts.sessions.get_key(&self.0.parts.caller, key.lookup(0)).await?.latest else {
            return Ok(None);
        };
        let record = KeyedCallRecord::decode(latest.event.unwrap_or_default().data).map_err(|cause| {
            error(ErrorCode::Internal, format!("the record of this idempotency key cannot be decoded: {cause}"))
        })?;
        Ok(Some(StoredRecord { record, offset: latest.offset }))
    }

    /// Waits until the record at `offset` is replaced, for at most `wait`. Returns earlier so that the caller can check for expiry.
    pub(crate) async fn await_change(&self, key: &RecordKey, offset: u64, wait: Duration) {
        let wait = wait.min(EXPIRY_CHECK_INTERVAL);
        let until = Instant::now() + wait;
        let parts = &self.0.parts;
        let request = key.lookup(wait.as_micros().div_ceil(1_000) as u32);
        let lookup = parts.sessions.get_changed_key(&parts.caller, request, Some(offset));
        let is_changed = |found: &GetKeyResponse| found.latest.as_ref().is_none_or(|latest| latest.offset != offset);
        if !timeout_at(until, lookup).await.is_ok_and(|found| found.as_ref().is_ok_and(is_changed)) {
            // The caller's own read reports a failure.
            sleep_until(until).await;
        }
    }

    /// Changes a record until `decide` keeps it, and returns that record. `expected` is a guess of the current one, which saves a
    /// read.
    ///
    /// A write with an unknown outcome is followed by a read, so `decide` must recognise its own changes. A write that arrives late
    /// is harmless, because it expects the record that it was decided from.
    ///
    /// # Errors
    /// The topic rejects the change, or is unavailable until `until`. A change may still take effect.
    pub(crate) async fn update(
        &self,
        key: &RecordKey,
        expected: Option<StoredRecord>,
        until: Instant,
        decide: Decide<'_>,
    ) -> Result<Option<StoredRecord>, Error> {
        let mut current = expected;
        let mut is_guess = true;
        let mut tries = 0;
        loop {
            let record = match decide(current.as_ref().map(|stored| &stored.record)) {
                RecordChange::Keep => return Ok(current),
                RecordChange::Put(record) => Some(*record),
                RecordChange::Delete => None,
            };
            let failure = match self.write(key, current.as_ref(), record.as_ref()).await {
                Ok(offset) => {
                    current = record.map(|record| StoredRecord { record, offset });
                    continue;
                }
                Err(failure) => failure,
            };
            // A topic that is full still has the responses that it has stored, so a guess is checked first.
            let was_guess = std::mem::take(&mut is_guess);
            if is_transient(&failure) && Instant::now() < until {
                self.pause(RETRY_BACKOFF, &mut tries).await;
            } else if failure.code() != ErrorCode::ConditionFailed && (!was_guess || is_transient(&failure)) {
                return Err(failure);
            }
            current = self.read_until(key, until).await?;
        }
    }

    /// Like `read`, but retries through a failover.
    pub(crate) async fn read_until(&self, key: &RecordKey, until: Instant) -> Result<Option<StoredRecord>, Error> {
        let mut tries = 0;
        loop {
            match self.read(key).await {
                Err(failure) if is_transient(&failure) && Instant::now() < until => {
                    self.pause(RETRY_BACKOFF, &mut tries).await;
                }
                read => return read,
            }
        }
    }

    /// Replaces `current` with `record`, or with a tombstone. Returns the new offset.
    async fn write(
        &self,
        key: &RecordKey,
        current: Option<&StoredRecord>,
        record: Option<&KeyedCallRecord>,
    ) -> Result<u64, Error> {
        if current.is_none() {
            // Only new keys count against the quota. The response of a call that has run must be stored.
            quota::store(&self.view(), &key.namespace).inspect_err(weft_host::capacity::record)?;
        }
        let event = match record {
            Some(record) => {
                Event { data: record.encode_to_vec().into(), ttl_s: durable::ttl_s(record), ..Event::default() }
            }
            None => Event { r#type: TOMBSTONE.into(), ..Event::default() },
        };
        let expected = current.map_or(Expected::Absent(true), |current| Expected::Offset(current.offset));
        let request = PublishRequest {
            topic: call_keys_topic(&key.service),
            namespace: key.namespace.clone(),
            events: vec![Event { key: key.digest.clone(), ..event }],
            condition: Some(Condition { expected: Some(expected) }),
            ..PublishRequest::default()
        };
        self.publish(request).await
    }

    /// Publishes one event, and returns its offset.
    pub(crate) async fn publish(&self, request: PublishRequest) -> Result<u64, Error> {
        let parts = &self.0.parts;
        let mut response = parts.sessions.publish(parts.caller.clone(), request, Some(WRITE_TIMEOUT)).await?;
        match response.results.pop().and_then(|result| result.result) {
            Some(publish_result::Result::Receipt(receipt)) => Ok(receipt.offset()),
            Some(publish_result::Result::Error(failure)) => Err(failure),
            None => Err(error(ErrorCode::Internal, "a publish returned no result")),
        }
    }
}

/// Returns whether a failure is likely to end with a failover.
pub(crate) fn is_transient(failure: &Error) -> bool {
    use ErrorCode::{Corrupt, Deadline, NoOwner, NotOwner, NotReady, OutcomeUnknown};
    matches!(failure.code(), Corrupt | Deadline | NoOwner | NotOwner | NotReady | OutcomeUnknown)
}

/// Converts a failure of the topic into the error of a request that has made no call.
pub(crate) fn unavailable(failure: Error) -> Error {
    let message = format!("the idempotency keys of this service are unavailable: {}", failure.message);
    match failure.code() {
        ErrorCode::Overloaded | ErrorCode::DiskFull => failure,
        _ if failure.retry() == Retry::Same => Error { message, ..failure },
        _ => error(ErrorCode::NoOwner, message),
    }
}
