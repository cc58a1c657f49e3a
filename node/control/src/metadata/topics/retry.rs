//! Retries dead letters.
//!
//! A dead letter names the offset of its original, but retention, compaction, a restore or a recreated topic can have removed that event
//! or put another in its place. The original is therefore redelivered only if it equals the copy. Otherwise the copy is delivered.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use weft_api::{checks, error};
use weft_batch::parked;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{REDRIVE_BYTES_MAX, redrive_bytes};
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::dead_letter_topic;
use weft_proto::internal::v1::{GroupRecord, Redrive, Settle, TopicRecord};
use weft_proto::v1::{AckedRange, Error, ErrorCode, Event, Permission, SettleEventsRequest, Settlement};

use super::groups::{find, group_stat};
use super::{CHANGE_TIMEOUT, PartitionOwners, Stats, TopicAdmin};

/// The number of dead letters in one request.
const EVENTS_MAX: usize = 1_000;
/// The bytes of copies that are collected before they are sent to their leaders.
const COLLECTED_BYTES_MAX: usize = 256 << 10;
/// The bytes of batches that are kept for each topic. The copies in one partition can come from all partitions in turn.
const CACHED_BYTES_MAX: usize = 4 << 20;

/// A partition and an offset.
type Position = (u32, u64);

/// Reads single events of a topic.
struct EventReader<'a> {
    owners: &'a dyn PartitionOwners,
    caller: &'a Caller,
    topic: &'a TopicRecord,
    stats: Stats,
    /// The records of the batches that were read last.
    cached: BTreeMap<Position, Bytes>,
    cached_bytes: usize,
}

impl EventReader<'_> {
    fn partition(&self, index: u32) -> PartitionId {
        PartitionId { topic: TopicId(self.topic.id), index }
    }

    /// Returns the event at a position, or `None` if there is none.
    async fn event(&mut self, (index, offset): Position) -> Result<Option<Event>, Error> {
        let partition = self.partition(index);
        let stat = self.stats.get(&index).ok_or_else(|| rejections::no_owner(partition))?;
        if (stat.start_offset..stat.end_offset).contains(&offset)
            && !self.cached.contains_key(&(index, offset))
            && let Some(batch) = self.owners.read(self.caller, partition, offset).await?
        {
            let records = batch.records().map_err(|error| rejections::corrupt(error.to_string()))?;
            let first = batch.header().base_offset;
            if self.cached_bytes > CACHED_BYTES_MAX {
                self.cached.clear();
                self.cached_bytes = 0;
            }
            self.cached_bytes += batch.plain_len();
            self.cached.extend(records.map(|(position, record)| ((index, first + u64::from(position)), record)));
        }
        Ok(self.cached.get(&(index, offset)).and_then(|record| Event::decode(record.clone()).ok()))
    }
}

/// The state of one request.
struct ParkedRetry<'a> {
    group: &'a GroupRecord,
    /// The group on the dead-letter topic whose acks track the list.
    list: &'a GroupRecord,
    originals: EventReader<'a>,
    copies: EventReader<'a>,
    /// The next request for each partition's leader, and the positions of the dead letters that it retries.
    collected: BTreeMap<(u32, Settlement), (Settle, Vec<Position>)>,
    collected_bytes: usize,
    retried: u64,
}

impl TopicAdmin {
    /// Retries the dead letters at the requested positions of a group's dead-letter topic. Returns how many left the list.
    /// Those that were already retried or dropped are ignored.
    pub(super) async fn retry_parked(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        group: &GroupRecord,
        request: &SettleEventsRequest,
    ) -> Result<u64, Error> {
        let name = dead_letter_topic(&topic.name, group);
        self.store.check(caller, Permission::Subscribe, Resource::Topic(&topic.namespace, &name))?;
        let registry = self.store.with(|registry| find(registry, &topic.namespace, &name, &group.name).is_ok()).await?;
        let (dead_letters, list) = find(&registry, &topic.namespace, &name, &group.name)?;
        checks::settle_events(request, dead_letters.partitions)?;
        let positions = positions(request)?;

        let owners = &*self.owners;
        let reader =
            |topic, stats| EventReader { owners, caller, topic, stats, cached: BTreeMap::new(), cached_bytes: 0 };
        let mut retry = ParkedRetry {
            group,
            list,
            originals: reader(topic, self.stats(caller, topic).await),
            copies: reader(dead_letters, self.stats(caller, dead_letters).await),
            collected: BTreeMap::new(),
            collected_bytes: 0,
            retried: 0,
        };
        for position in positions {
            retry.collect(position).await?;
        }
        retry.flush().await?;
        Ok(retry.retried)
    }
}

fn positions(request: &SettleEventsRequest) -> Result<BTreeSet<Position>, Error> {
    let all =
        request.ranges.iter().flat_map(|range| (range.first..=range.last).map(|offset| (range.partition, offset)));
    let positions: Vec<Position> = all.take(EVENTS_MAX + 1).collect();
    if positions.len() > EVENTS_MAX {
        return Err(error(
            ErrorCode::InvalidArgument,
            format!("retry at most {EVENTS_MAX} dead letters in one request"),
        ));
    }
    Ok(positions.into_iter().collect())
}

impl ParkedRetry<'_> {
    /// Returns the position that a copy names, if this group has parked it.
    fn origin(&self, copy: &Event) -> Option<Position> {
        let header = |name: &str| copy.headers.get(name);
        let is_ours =
            *header(parked::TOPIC)? == self.originals.topic.name && *header(parked::GROUP)? == self.group.name;
        let position = (header(parked::PARTITION)?.parse().ok()?, header(parked::OFFSET)?.parse().ok()?);
        is_ours.then_some(position)
    }

    /// Returns whether the dead letter at a position has left the list.
    fn is_resolved(&self, (partition, offset): Position) -> bool {
        let list = self.copies.stats.get(&partition).and_then(|stat| group_stat(stat, self.list));
        list.is_some_and(|list| {
            offset < list.acked_below || list.acked.iter().any(|range| (range.first..=range.last).contains(&offset))
        })
    }

    /// Decides how the dead letter at a position is delivered. One that cannot be delivered stays listed.
    async fn collect(&mut self, position: Position) -> Result<(), Error> {
        if self.is_resolved(position) {
            return Ok(());
        }
        let Some(copy) = self.copies.event(position).await? else { return Ok(()) };
        let Some((partition, offset)) = self.origin(&copy) else { return Ok(()) };
        let topic = self.originals.topic;
        // A recreated topic can have fewer partitions.
        let partition = partition % topic.partitions;
        let copy = parked::content(copy);
        let redrive = Redrive {
            copy_topic: self.copies.topic.id,
            copy_partition: position.0,
            copy_offset: position.1,
            origin_offset: offset,
            event: copy.encode_to_vec().into(),
        };
        let bytes = redrive_bytes(&redrive);
        let can_redrive = bytes <= REDRIVE_BYTES_MAX;

        // Compaction could remove the original before a consumer receives it.
        let prefers_copy = can_redrive && topic.retention.is_some_and(|retention| retention.compacted());
        if !prefers_copy && self.originals.event((partition, offset)).await?.map(parked::content) == Some(copy) {
            self.request(partition, Settlement::Redeliver, position)
                .ranges
                .push(AckedRange { first: offset, last: offset });
        } else if can_redrive {
            if self.collected_bytes + bytes > COLLECTED_BYTES_MAX {
                self.flush().await?;
            }
            self.collected_bytes += bytes;
            self.request(partition, Settlement::RetryParked, position).copies.push(redrive);
        }
        Ok(())
    }

    fn request(&mut self, partition: u32, settlement: Settlement, position: Position) -> &mut Settle {
        let empty = (settle(self.group, partition, settlement), Vec::new());
        let (settle, positions) = self.collected.entry((partition, settlement)).or_insert(empty);
        positions.push(position);
        settle
    }

    /// Hands the collected events to the group, and only then removes them from the list.
    async fn flush(&mut self) -> Result<(), Error> {
        let EventReader { owners, caller, .. } = self.originals;
        self.collected_bytes = 0;
        let mut handovers = Vec::new();
        for ((partition, _), (request, positions)) in std::mem::take(&mut self.collected) {
            let settled = owners.settle(caller, self.originals.partition(partition), request, CHANGE_TIMEOUT);
            handovers.push(async move { settled.await.map(|_| positions) });
        }

        let mut failure = None;
        let mut skips = BTreeMap::new();
        for handover in join_all(handovers).await {
            for (partition, offset) in handover.map_err(|error| failure = Some(error)).unwrap_or_default() {
                let skip = skips.entry(partition).or_insert_with(|| settle(self.list, partition, Settlement::Skip));
                skip.ranges.push(AckedRange { first: offset, last: offset });
                self.retried += 1;
            }
        }
        let skips = skips
            .into_iter()
            .map(|(index, skip)| owners.settle(caller, self.copies.partition(index), skip, CHANGE_TIMEOUT));
        let skipped = join_all(Vec::from_iter(skips)).await;
        failure.or(skipped.into_iter().find_map(Result::err)).map_or(Ok(()), Err)
    }
}

fn settle(group: &GroupRecord, partition: u32, settlement: Settlement) -> Settle {
    Settle { topic: group.topic, partition, group: group.id, settlement: settlement.into(), ..Settle::default() }
}
