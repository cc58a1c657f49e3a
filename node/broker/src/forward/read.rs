//! Reads a single stored batch from a partition's leader.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_batch::Batch;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::rejections;
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::v1::Error;

use super::{DeliverySpec, DeliveryStreams, Forwarder};

impl Forwarder {
    /// Returns the batch that holds `offset`, which must be below the partition's end. If retention or compaction has removed the event,
    /// returns a later batch or `None`.
    ///
    /// # Errors
    ///
    /// `NO_OWNER` if no leader responds within `timeout`, or `CORRUPT` if no replica can read the event.
    pub async fn read(
        &self,
        caller: &Caller,
        partition: PartitionId,
        offset: u64,
        timeout: Duration,
    ) -> Result<Option<Batch>, Error> {
        let mut streams = self.first_batch(caller, partition, offset, None);
        match tokio::time::timeout(timeout, streams.next()).await {
            Ok(Some((_, Frame::Packed(frame)))) if !frame.packed.is_empty() => {
                Batch::parse(frame.packed).map(Some).map_err(|error| rejections::corrupt(error.to_string()))
            }
            Ok(Some((_, Frame::Gone(error)))) if rejections::is_lost(&error) => Err(error),
            Ok(Some(_)) => Ok(None),
            Ok(None) | Err(_) => Err(rejections::no_owner(partition)),
        }
    }

    /// Resolves when a partition may have an event with `key` from `offset` on.
    pub(crate) async fn await_key(&self, caller: &Caller, partition: PartitionId, offset: u64, key: &[u8]) {
        self.first_batch(caller, partition, offset, Some(weft_batch::key_hash(key))).next().await;
    }

    fn first_batch(
        &self,
        caller: &Caller,
        partition: PartitionId,
        offset: u64,
        key_hash: Option<u64>,
    ) -> DeliveryStreams {
        self.deliver(&DeliverySpec {
            caller: caller.clone(),
            topic: partition.topic,
            partitions: BTreeMap::from([(partition.index, offset)]),
            group: None,
            consumer: self.inner.host.random_id(),
            // A leader sends at least one batch, whatever its size.
            credit: 1,
            allowance_bytes: 0,
            filter: String::new(),
            live_from: None,
            shared: false,
            deletions_from: Default::default(),
            key_hash,
            name: String::new(),
        })
    }
}
