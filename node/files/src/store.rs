//! Stores an upload's events exactly once, even if they are retried.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_api::checks;
use weft_batch::{Limits, Packer, Producer};
use weft_broker::sessions::budget::EVENT_OVERHEAD_BYTES;
use weft_broker::sessions::{SessionManager, with_topic_name};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_events::rejections::bad_batch;
use weft_cluster_registry::access::Resource;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, Permission, Receipt, Retry};

/// Delay before a rejected event is published again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The consumer groups that a file's announcement waits for, as in a publish.
#[derive(Clone, Debug, Default)]
pub struct HandledWait {
    pub ack: Ack,
    /// Groups to wait for with HANDLED. Empty means all groups.
    pub groups: Vec<String>,
    /// Timeout in milliseconds with HANDLED. 0 means the default.
    pub timeout_ms: u32,
}

/// Publishes `event` as the only event of `producer`, so that a repeated call returns the original receipt.
///
/// # Errors
/// Fails if the event is rejected permanently, or if its outcome is still unknown at the publish deadline.
pub(super) async fn store(
    sessions: &SessionManager,
    caller: &Caller,
    (topic, event): (&TopicRecord, &Event),
    producer: u64,
    handling: &HandledWait,
) -> Result<Receipt, Error> {
    may_publish(sessions, caller, topic)?;
    let waits = sessions.handled_spec(caller, topic, handling.ack, (&handling.groups, handling.timeout_ms)).await?;
    let groups = waits.as_ref().map_or_else(Vec::new, |waits| waits.groups.clone());
    let producer = Producer { id: producer, epoch: 0, first_sequence: 0 };
    let packed = pack(topic, event, sessions.host().wall(), producer)?;
    let partition = PartitionId { topic: TopicId(topic.id), index: key_partition(topic, &event.key) };
    let wait_max = sessions.config().publish_timeout;
    sessions.within_quota(caller, &topic.namespace, (packed.len(), wait_max), false).await?;
    let permit = sessions.budget().clone().wait(EVENT_OVERHEAD_BYTES + packed.len()).await;
    let mut publisher = sessions.forwarder().publisher(caller.clone()).waits_for(groups);
    let until = sessions.forwarder().publish_deadline();
    let receipt = loop {
        publisher.push(partition, packed.clone(), handling.ack, until, ());
        match publisher.next_results().await.pop().expect("the result is never empty").1 {
            Ok(receipt) => break receipt,
            Err(error) if is_final(&error, until) => return Err(with_topic_name(error, &topic.name)),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    // Release the memory before waiting for consumer groups.
    drop(permit);
    match waits {
        Some(waits) => Ok(sessions.await_handled(&waits, receipt).await.receipt),
        None => Ok(receipt),
    }
}

/// Checks the publish permission. Uploads bypass `SessionManager::publish`, so they call this for each event.
///
/// # Errors
/// As for `access::check`.
pub(super) fn may_publish(sessions: &SessionManager, caller: &Caller, topic: &TopicRecord) -> Result<(), Error> {
    sessions.check(caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))
}

/// Packs one event into a batch.
///
/// # Errors
/// Fails if the event is invalid or exceeds the topic's size limit.
pub(super) fn pack(topic: &TopicRecord, event: &Event, now: Millis, producer: Producer) -> Result<Bytes, Error> {
    checks::event(event, topic.event_bytes_max)?;
    let mut packer = Packer::new(Limits { event_bytes: topic.event_bytes_max as usize, ..Limits::default() });
    packer.push(event, now.0).map_err(bad_batch)?;
    let partition = key_partition(topic, &event.key);
    packer.finish(Some((topic.id, partition)), Some(producer)).map_err(bad_batch)
}

/// Whether a failed publish must not be retried, because the error is permanent or the deadline `until` has passed.
pub(super) fn is_final(error: &Error, until: Instant) -> bool {
    error.retry() == Retry::Never || error.code() == ErrorCode::DiskFull || Instant::now() >= until
}
