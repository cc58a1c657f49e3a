//! A compacted topic as a key-value store: linearizable reads, compare-and-set, watches, keys that expire, and locks.

mod lock;

use std::time::Duration;

use bytes::Bytes;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{Ack, Condition, Event, GetKeyRequest, GetKeyResponse, Receipt, StoredEvent};

pub use lock::{Lock, LockBuilder};
pub use weft_proto::v1::condition::Expected;

use crate::client::{Client, MESSAGE_BYTES_MAX};
use crate::error::{Error, ErrorCode};
use crate::subscriber::{Observer, StartAt};
use crate::{event, tombstone};

/// A compacted topic used as a key-value store. Created by [`Client::key_value`]. Cheap to clone.
///
/// The offset of a key's latest event is the key's version. Every write returns the new offset.
///
/// A write is retried across failovers, and stored once. If it still fails with an error whose [`retry`](Error::retry)
/// is `IfIdempotent`, it may have been stored: read the key to find out.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// let prices = client.key_value("prices");
/// prices.put("espresso", "2.80").await?;
/// if let Some(entry) = prices.get("espresso").await? {
///     prices.compare_and_set("espresso", entry.offset, "3.00").await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct KeyValue {
    client: Client,
    topic: String,
    /// The time to live of the values that are written, or 0.
    ttl_s: u32,
}

/// A value of a key, or its deletion.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyEntry {
    /// The key.
    pub key: Bytes,
    /// The key's partition.
    pub partition: u32,
    /// The event's offset, for [`KeyValue::compare_and_set`].
    pub offset: u64,
    /// The event. Its `data` is the value.
    pub event: Event,
}

/// The changes of one key or of all keys. Created by [`KeyValue::watch`] and [`KeyValue::watch_all`].
///
/// It resumes after a failover. A watch that falls behind log compaction skips superseded values.
pub struct KeyWatch {
    current: Option<KeyEntry>,
    key: Option<Bytes>,
    observer: Observer,
}

impl Client {
    /// Returns a key-value view of a compacted topic.
    pub fn key_value(&self, topic: &str) -> KeyValue {
        KeyValue { client: self.clone(), topic: topic.to_owned(), ttl_s: 0 }
    }

    /// Publishes an event to a compacted topic if its key is in the `expected` state.
    ///
    /// # Errors
    ///
    /// - `ConditionFailed` if the key is in another state. Nothing was stored.
    /// - `FailedPrecondition` if the topic is not compacted.
    /// - `InvalidArgument` if the event has no key or is delayed, or if `ack` is `Accepted`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::{Ack, Event, key_value::Expected};
    ///
    /// let price = Event { r#type: "price.set".into(), ..weft_sdk::event("mocha", "3.40") };
    /// client.publish_if("prices", price, Expected::Absent(true), Ack::Committed).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publish_if(&self, topic: &str, event: Event, expected: Expected, ack: Ack) -> Result<Receipt, Error> {
        self.publish_sequenced(topic, event, Some(Condition { expected: Some(expected) }), ack).await
    }
}

impl KeyValue {
    /// Returns a view whose writes expire after `ttl`, rounded up to whole seconds. The key is then deleted with a tombstone, unless
    /// it was written again. Zero means no expiry.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// client.key_value("sessions").with_ttl(std::time::Duration::from_secs(900)).put("alice", "cart 7").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_ttl(&self, ttl: Duration) -> KeyValue {
        KeyValue { ttl_s: u32::try_from(ttl.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX), ..self.clone() }
    }

    /// Returns a key's value, or `None` if it has none. The result reflects every write committed before the call.
    ///
    /// # Errors
    ///
    /// - `FailedPrecondition` if the topic is not compacted.
    /// - `TooLarge` if the keys of the partition exceed the node's `shards.key_index_bytes_max`.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyEntry>, Error> {
        Ok(self.lookup(key.into()).await?.latest.map(KeyEntry::from_stored))
    }

    /// Sets a key's value.
    ///
    /// # Errors
    ///
    /// See [`Client::publish`].
    pub async fn put(&self, key: impl Into<Bytes>, data: impl Into<Bytes>) -> Result<u64, Error> {
        self.write(event(key, data), None).await
    }

    /// Deletes a key by publishing a tombstone. The key need not exist.
    ///
    /// # Errors
    ///
    /// See [`Client::publish`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<u64, Error> {
        self.write(tombstone(key), None).await
    }

    /// Sets a key's value if it has none.
    ///
    /// # Errors
    ///
    /// `ConditionFailed` if it has one. See also [`Client::publish_if`].
    pub async fn create(&self, key: impl Into<Bytes>, data: impl Into<Bytes>) -> Result<u64, Error> {
        self.write(event(key, data), Some(Expected::Absent(true))).await
    }

    /// Sets a key's value if its current value has the given offset.
    ///
    /// # Errors
    ///
    /// `ConditionFailed` if the key has changed or was deleted. See also [`Client::publish_if`].
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        offset: u64,
        data: impl Into<Bytes>,
    ) -> Result<u64, Error> {
        self.write(event(key, data), Some(Expected::Offset(offset))).await
    }

    /// Watches a key. The watch returns the current value, if there is one, and then every change.
    ///
    /// # Errors
    ///
    /// See [`KeyValue::get`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let mut watch = client.key_value("prices").watch("espresso").await?;
    /// loop {
    ///     let entry = watch.next().await?;
    ///     println!("{:?}, deleted: {}", entry.event.data, entry.is_deleted());
    /// }
    /// # }
    /// ```
    pub async fn watch(&self, key: impl Into<Bytes>) -> Result<KeyWatch, Error> {
        let key = key.into();
        let found = self.lookup(key.clone()).await?;
        let subscriber = self.client.subscriber(&self.topic).watch_key(key.clone());
        let subscriber = match found.end_offsets.is_empty() {
            true => subscriber.partition(found.partition).start(StartAt::Offset(found.end_offset)),
            false => subscriber.offsets(found.end_offsets),
        };
        let observer = subscriber.observe().await?;
        if observer.topic().id != found.topic_id {
            return Err(Error::refused(ErrorCode::UnknownTopic, format!("topic {} was deleted", self.topic)));
        }
        Ok(KeyWatch { current: found.latest.map(KeyEntry::from_stored), key: Some(key), observer })
    }

    /// Watches all keys, from the first retained event on. Values that are not yet compacted away are included.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn watch_all(&self) -> Result<KeyWatch, Error> {
        let observer = self.client.subscriber(&self.topic).watch().start(StartAt::Earliest).observe().await?;
        Ok(KeyWatch { current: None, key: None, observer })
    }

    async fn lookup(&self, key: Bytes) -> Result<GetKeyResponse, Error> {
        self.lookup_after(key, 0).await
    }

    /// Waits for up to `wait_absent_ms` while the key has a value.
    async fn lookup_after(&self, key: Bytes, wait_absent_ms: u32) -> Result<GetKeyResponse, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let request = GetKeyRequest { topic: self.topic.clone(), namespace, key, wait_absent_ms };
        let get_key = |channel, request| async move {
            EventsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).get_key(request).await
        };
        self.client.rpc("get key", request, get_key).await
    }

    async fn write(&self, mut event: Event, expected: Option<Expected>) -> Result<u64, Error> {
        // A group would skip a tombstone that has expired.
        if event.r#type != weft_batch::TOMBSTONE {
            event.ttl_s = self.ttl_s;
        }
        let condition = expected.map(|expected| Condition { expected: Some(expected) });
        let receipt = self.client.publish_sequenced(&self.topic, event, condition, Ack::Committed).await?;
        receipt.offset.ok_or_else(|| Error::unknown("the node sent a receipt without an offset"))
    }
}

impl KeyEntry {
    /// Returns whether the event is a tombstone. Only watches return those.
    pub fn is_deleted(&self) -> bool {
        self.event.data.is_empty() && self.event.r#type == weft_batch::TOMBSTONE
    }

    fn from_stored(stored: StoredEvent) -> KeyEntry {
        let event = stored.event.unwrap_or_default();
        KeyEntry { key: event.key.clone(), partition: stored.partition, offset: stored.offset, event }
    }
}

impl KeyWatch {
    /// Waits for the next value or deletion. Cancel safe.
    ///
    /// # Errors
    ///
    /// `OffsetTrimmed` if the watch has fallen so far behind that it may have missed a deletion: discard what it has returned, and
    /// start a new one. See also [`Observer::next`].
    pub async fn next(&mut self) -> Result<KeyEntry, Error> {
        if let Some(current) = self.current.take() {
            return Ok(current);
        }
        loop {
            let observed = self.observer.next().await?.ok_or(Error::Closed)?;
            let event = observed.event()?;
            if !event.key.is_empty() && self.key.as_ref().is_none_or(|key| *key == event.key) {
                let key = event.key.clone();
                return Ok(KeyEntry { key, partition: observed.partition, offset: observed.offset, event });
            }
        }
    }
}
