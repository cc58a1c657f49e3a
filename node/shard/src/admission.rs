//! Admission: validates a batch once, on the submitting task, and queues it.

use std::sync::Arc;

use prost::Message;
use weft_batch::{Batch, Compression};
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::{GroupId, Millis, PartitionId, TopicId};
use weft_cluster_base::retention::compaction::Keyed;
use weft_cluster_events::rejections::{
    bad_batch, check_replacement, check_writable, delay_too_long, delay_with_handled, disk_full, invalid, keyless,
    overloaded,
};
use weft_cluster_events::shard::{Appended, DELAY_MS_MAX, EventId, SkippedEvents, is_output_producer, is_shard};
use weft_cluster_registry::registry::continues_topic;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{Awaited, ForwardAppend, TopicRecord};
use weft_proto::v1::{Ack, Error, ErrorCode, Event, Receipt};

use super::append_group::AppendGroup;
use super::queue::{Append, Work};
use super::replica::ShardReplica;

/// Validates a batch, queues it and adds it to `group`. Returns an error instead if it can be rejected immediately.
pub(super) fn append(replica: &Arc<ShardReplica>, append: ForwardAppend, group: &mut AppendGroup) -> Result<(), Error> {
    let leadership = replica.acting()?;
    let metrics = &replica.shared.metrics;
    let view = replica.shared.view();
    if replica.shared.storage.full() || !view.majority_has_disk_space(replica.shard) {
        metrics.disk_full.inc();
        return Err(disk_full(&view, replica.shard));
    }
    let (partition, batch) = check(&view, replica, &append)?;
    check_ids(&append, batch.as_ref().map_or(0, Batch::count))?;
    let bytes = append.packed.len();
    let accepted = append.ack() == Ack::Accepted;
    let awaited = (append.ack() == Ack::Handled).then_some(Awaited { groups: append.groups });
    let receipt = Receipt {
        partition: partition.index,
        count: batch.as_ref().map_or(0, Batch::count),
        epoch: leadership.epoch.0,
        ack: Ack::Accepted.into(),
        ..Receipt::default()
    };
    let condition = append.condition.zip(batch.as_ref());
    let admit = |(condition, batch)| super::conditions::admit(replica, partition, batch, accepted, condition);
    let condition = condition.map(admit).transpose()?;
    let skipped = append.skipped.map(Box::new);
    let reply = if accepted {
        group.push(Ok((Appended { receipt, skipped: skipped.clone() }, None)));
        None
    } else {
        Some(group.push_pending())
    };
    let plain_bytes = batch.as_ref().map_or(0, Batch::plain_len) as u64;
    let dedup_delayed = batch.is_some_and(|batch| batch.header().log_time_ms != 0);
    let packed = append.packed;
    let work = Work::Append(Append {
        partition,
        packed,
        plain_bytes,
        awaited,
        dedup_delayed,
        ids: append.ids.map(Box::new),
        sequencing: append.sequencing,
        skipped,
        condition,
        reply,
        permit: None,
    });
    // Enqueue before returning, so that the order is that of the calls and not of the polls. A batch that must wait for
    // capacity keeps its position.
    let Some(mut slot) = replica.queue.enter(work) else { return Ok(()) };
    let replica = replica.clone();
    group.wait_for_capacity(async move {
        let config = &replica.shared.config;
        let waited = tokio::time::timeout(config.queue_timeout, slot.admitted()).await;
        let full = replica.queue.is_full(bytes);
        if waited.is_ok() || !slot.cancel() {
            return Ok(());
        }
        replica.shared.metrics.overloaded.inc();
        let (limit, max) = match full {
            true => ("shards.shard_queue_bytes_max", config.shard_queue_bytes_max),
            false => ("shards.queue_bytes_max", config.queue_bytes_max),
        };
        Err(overloaded(limit, max.as_u64())).inspect_err(weft_host::capacity::record)
    });
    Ok(())
}

/// Validates an append. Returns its partition and the events to store, which are absent if all are skipped.
fn check(
    view: &ClusterView,
    replica: &ShardReplica,
    append: &ForwardAppend,
) -> Result<(PartitionId, Option<Batch>), Error> {
    let id = TopicId(append.topic);
    let Some(topic) = view.registry.topic_by_id(id) else { return Err(unknown_topic(view, id)) };
    if append.partition >= topic.partitions {
        // The sender has checked the partition, so its copy of the registry is ahead of this one.
        let message = format!("this node does not know partition {} of topic {} yet", append.partition, topic.name);
        return Err(error(ErrorCode::NotReady, message));
    }
    if append.ack() == Ack::Handled {
        append.groups.iter().try_for_each(|group| known_group(view, GroupId(*group)))?;
    }
    let partition = PartitionId { topic: id, index: append.partition };
    if view.shard_of(partition) != Some(replica.shard) {
        return Err(invalid(format!("partition {partition} does not belong to shard {}", replica.shard)));
    }
    if append.packed.is_empty() && append.skipped.is_some() {
        return check_skipped(append, None).map(|()| (partition, None));
    }
    let batch = Batch::parse(append.packed.clone()).map_err(bad_batch)?;
    check_skipped(append, Some(&batch))?;
    batch.check_body().map_err(bad_batch)?;
    // Outputs were checked against the limit at the time of their ack, and cannot be rejected any more.
    let fits = batch.fits(topic.event_bytes_max) || (is_output(&batch) && batch.fits(topic.event_bytes_peak));
    if !fits {
        let bytes = batch.record_bytes_max();
        let max = topic.event_bytes_max;
        let message = format!("an event has {bytes} bytes, but topic {} allows {max} (event_bytes_max)", topic.name);
        let index = batch.envelopes().position(|envelope| envelope.len == bytes).unwrap_or_default();
        return Err(caused_by(index as u32, over(ErrorCode::TooLarge, "event_bytes_max", u64::from(max), message)));
    }
    let header = batch.header();
    if header.topic != 0 && !(continues_topic(topic, header.topic) && header.partition == append.partition) {
        return Err(invalid(format!("the batch was packed for partition t{}/{}", header.topic, header.partition)));
    }
    check_writable(view, topic, header, append.ack())?;
    check_times(replica, &batch)?;
    if append.ids.is_none() {
        check_ids_alone(topic, &batch)?;
    }
    check_keys(topic, &batch)?;
    check_delay(replica, topic, append, &batch)?;
    Ok((partition, Some(batch)))
}

fn check_skipped(append: &ForwardAppend, batch: Option<&Batch>) -> Result<(), Error> {
    let Some(skipped) = &append.skipped else { return Ok(()) };
    if !skipped.describes(batch.map(Batch::header)) {
        return Err(invalid("the list of skipped events does not match the batch"));
    }
    Ok(())
}

/// Replicas stop at an entry whose IDs do not fit their batch.
fn check_ids(append: &ForwardAppend, count: u32) -> Result<(), Error> {
    match &append.ids {
        Some(ids) if EventId::from_proto(ids, count).is_none() => {
            Err(invalid("the list of event IDs does not match the batch"))
        }
        _ => Ok(()),
    }
}

fn check_times(replica: &ShardReplica, batch: &Batch) -> Result<(), Error> {
    let due = batch.header().log_time_ms;
    if due != 0 && due > replica.log_time(Millis(0)).0.saturating_add(DELAY_MS_MAX) {
        return Err(delay_too_long(due));
    }
    Ok(())
}

/// Rejects the features that a delayed batch cannot use. A delivery time in the past does not count as a delay.
fn check_delay(
    replica: &ShardReplica,
    topic: &TopicRecord,
    append: &ForwardAppend,
    batch: &Batch,
) -> Result<(), Error> {
    let due = batch.header().log_time_ms;
    if due == 0 || due <= replica.log_time(Millis(0)).0 {
        return Ok(());
    }
    if append.ack() == Ack::Handled {
        return Err(delay_with_handled());
    }
    check_replacements(topic, batch)
}

/// Rejects a delayed event that asks to replace another, but could not.
fn check_replacements(topic: &TopicRecord, batch: &Batch) -> Result<(), Error> {
    // Outputs were checked with their ack, and cannot be rejected any more.
    if is_output(batch) {
        return Ok(());
    }
    for (index, record) in batch.records().map_err(bad_batch)? {
        if let Ok(event) = Event::decode(record) {
            check_replacement(topic, &event).map_err(|error| caused_by(index, error))?;
        }
    }
    Ok(())
}

/// At feature level 6, an event with an ID must be alone in an uncompressed batch if its topic deduplicates.
fn check_ids_alone(topic: &TopicRecord, batch: &Batch) -> Result<(), Error> {
    let is_plain = batch.header().compression == Compression::None;
    // Outputs may have been packed before the topic began to deduplicate, and cannot be rejected any more.
    if topic.dedup_window_ms == 0 || batch.count() == 1 && is_plain || is_output(batch) {
        return Ok(());
    }
    match EventId::read_all(batch).map_err(bad_batch)?.first().map(|id| id.index) {
        None => Ok(()),
        Some(index) => Err(caused_by(
            index,
            invalid(format!(
                "event {index} of {} in the batch has an ID, and topic {} deduplicates events; send each such event in its own \
             uncompressed batch",
                batch.count(),
                topic.name
            )),
        )),
    }
}

fn is_output(batch: &Batch) -> bool {
    batch.header().producer.is_some_and(|producer| is_output_producer(producer.id))
}

/// A compacted topic rejects events without a key, because compaction would never remove them. Dead letters, which a
/// shard produces, are exempt and stored unchanged. A zero-length key is a key, as in Kafka.
fn check_keys(topic: &TopicRecord, batch: &Batch) -> Result<(), Error> {
    let is_compacted = topic.retention.is_some_and(|retention| retention.compacted());
    let has_all_hashes = || batch.envelopes().all(|envelope| envelope.key_hash != 0);
    if !is_compacted || batch.header().producer.is_some_and(is_shard) || has_all_hashes() {
        return Ok(());
    }
    for (envelope, (index, record)) in batch.envelopes().zip(batch.records().map_err(bad_batch)?) {
        if envelope.key_hash == 0 && Keyed::read(record).is_none() {
            return Err(caused_by(index, keyless(&topic.name)));
        }
    }
    Ok(())
}

/// Names the event for which a whole batch is rejected.
fn caused_by(index: u32, error: Error) -> Error {
    Error { event_index: Some(index), ..error }
}

fn known_group(view: &ClusterView, id: GroupId) -> Result<(), Error> {
    if view.registry.group_by_id(id).is_some() {
        return Ok(());
    }
    if view.registry.group_gone(id) {
        return Err(error(ErrorCode::UnknownGroup, "a group that the publish waits for was deleted"));
    }
    Err(error(ErrorCode::NotReady, format!("this node does not know group {id} yet")))
}

fn unknown_topic(view: &ClusterView, id: TopicId) -> Error {
    if view.registry.topic_gone(id) {
        return error(ErrorCode::UnknownTopic, format!("topic {id} was deleted"));
    }
    // The sender's copy of the registry is ahead of this one.
    error(ErrorCode::NotReady, format!("this node does not know topic {id} yet"))
}
