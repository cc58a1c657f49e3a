//! Opens an observer's subscription: its partitions, its start offsets and its feed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Instant;
use weft_api::records;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::original_partitions;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_events::delivery::Config;
use weft_cluster_events::observer_start::{start_offset, watch_of};
use weft_cluster_events::session::{ConsumerSession, FlowControl};
use weft_proto::internal::v1::{PartitionStat, TopicRecord};
use weft_proto::v1::{Error, ErrorCode, StartAt, SubscribeOpen, SubscribeOpened, Watch};

use super::SessionManager;
use super::feed::{self, ObserverFeed};
use super::plain_events::PlainEvents;
use super::subscribe::spec;
use super::subscription::{Subscription, WholeTopic};
use crate::forward::DeliverySpec;

/// An observer's default and maximum initial credit, in bytes.
const OBSERVER_CREDIT_DEFAULT: u64 = 1 << 20;
const OBSERVER_CREDIT_MAX: u64 = 64 << 20;
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
const STATS_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn observe(
    sessions: &SessionManager,
    caller: Caller,
    open: SubscribeOpen,
    topic: TopicRecord,
    consumer: u64,
    metrics: super::SessionMetrics,
) -> Result<(Subscription, SubscribeOpened), Error> {
    let partitions = observed(&open, &topic)?;
    let start = StartAt::try_from(open.start)
        .map_err(|_| weft_api::error(ErrorCode::InvalidArgument, format!("start is {}; use 0 to 5", open.start)))?;
    let since = (start == StartAt::Time).then_some(Millis(open.time_ms));
    let stats = stats(sessions, &caller, &partitions, since).await?;
    let is_unlisted = |partition: u32| !open.offsets.is_empty() && !open.offsets.contains_key(&partition);
    let begin = |stat: &PartitionStat| {
        Ok((stat.partition, if is_unlisted(stat.partition) { stat.start_offset } else { start_offset(&open, stat)? }))
    };
    let mut offsets: BTreeMap<u32, u64> = stats.iter().map(begin).collect::<Result<_, Error>>()?;
    if start == StartAt::Last {
        offsets.extend(super::last_events::find(&sessions.inner.forward, &topic, &stats, open.offset).boxed().await);
    }
    let credit = if open.credit == 0 { OBSERVER_CREDIT_DEFAULT } else { open.credit.min(OBSERVER_CREDIT_MAX) };
    let begins = offsets.clone();
    let watch = open.watch.as_ref().map(|given| watch_of(given, start, &stats, &begins));
    // Retention may advance the start offset before the leader opens the stream, so send 0, which means the earliest
    // offset.
    let from = offsets.into_iter().map(|(partition, offset)| {
        (partition, if start == StartAt::Earliest || is_unlisted(partition) { 0 } else { offset })
    });
    let from = from.collect();
    let follows_partitions = observes_whole_topic(&open, &topic) && !open.until_end;
    let spec = spec(sessions, caller, &topic, from, None, consumer, |shards| feed::initial_credit(sessions, shards));
    // An observer that reads until the end cannot use a shared feed, which continues past the end.
    let live_from = (!open.until_end).then(|| stats.iter().map(|stat| (stat.partition, stat.end_offset)).collect());
    // Only a leader can tell that a watch has missed a tombstone.
    let live_from = live_from.filter(|_| watch.is_none());
    let Watch { deletions_from, key } = watch.clone().unwrap_or_default();
    let key_hash = (!key.is_empty() && !open.until_end && open.filter.is_empty()).then(|| weft_batch::key_hash(&key));
    let spec =
        DeliverySpec { filter: open.filter, name: open.name.clone(), live_from, deletions_from, key_hash, ..spec };
    let deliveries = sessions.inner.forward.deliver(&spec);
    let session = ConsumerSession::new(Config::default(), FlowControl::Credit(0), false);
    let mut subscription = Subscription::new(deliveries, &spec, credit, session, metrics);
    subscription.whole_topic = follows_partitions.then(|| WholeTopic::new(&spec, subscription.deliveries.shards()));
    subscription.compressions = open.compressions;
    subscription.plain = open.plain.then(|| PlainEvents::new(sessions.inner.metrics.unreadable.clone()));
    subscription.name_guard = (!open.name.is_empty()).then(|| sessions.inner.names.register(spec.topic, open.name));
    subscription.feed = Some(ObserverFeed::new(sessions, spec));
    if open.until_end {
        let ends = stats.iter().map(|stat| (stat.partition, stat.stable_offset.unwrap_or(stat.end_offset)));
        subscription.end_at(ends.filter(|(partition, end)| begins[partition] < *end).collect());
    }
    let opened =
        SubscribeOpened { topic: Some(records::topic(&topic)), offsets: begins, watch, ..SubscribeOpened::default() };
    Ok((subscription, opened))
}

/// Whether an observer reads all partitions, including added ones.
fn observes_whole_topic(open: &SubscribeOpen, topic: &TopicRecord) -> bool {
    // Clients of release 3, and those that resume with a token, cannot specify it. They list every partition that they know.
    let lists_all = || (0..original_partitions(topic)).all(|partition| open.offsets.contains_key(&partition));
    open.partition.is_none() && (open.offsets.is_empty() || open.all_partitions.unwrap_or_else(lists_all))
}

fn observed(open: &SubscribeOpen, topic: &TopicRecord) -> Result<Vec<PartitionId>, Error> {
    let id = |index| PartitionId { topic: TopicId(topic.id), index };
    if !open.offsets.is_empty() && (open.partition.is_some() || open.start() != StartAt::Offset) {
        let message = "offsets requires start 3 (offset) and cannot be combined with partition";
        return Err(weft_api::error(ErrorCode::InvalidArgument, message));
    }
    if let Some(index) = open.partition.iter().chain(open.offsets.keys()).find(|index| **index >= topic.partitions) {
        let message =
            format!("the topic's partition count is {}, so partition {index} does not exist", topic.partitions);
        return Err(weft_api::error(ErrorCode::UnknownPartition, message));
    }
    match open.partition {
        None if !observes_whole_topic(open, topic) => Ok(open.offsets.keys().copied().map(id).collect()),
        Some(index) => Ok(vec![id(index)]),
        None if open.start() == StartAt::Offset && open.offsets.is_empty() && topic.partitions > 1 => {
            let message = "an offset applies to one partition; specify the partition";
            Err(weft_api::error(ErrorCode::InvalidArgument, message))
        }
        None => Ok((0..topic.partitions).map(id).collect()),
    }
}

/// Queries the leaders for the offsets of all `partitions`, and retries missing ones until `events.open_timeout`.
async fn stats(
    sessions: &SessionManager,
    caller: &Caller,
    partitions: &[PartitionId],
    since: Option<Millis>,
) -> Result<Vec<PartitionStat>, Error> {
    let until = Instant::now() + sessions.inner.config.open_timeout;
    let mut found = BTreeMap::new();
    loop {
        let missing: Vec<_> = partitions.iter().filter(|id| !found.contains_key(&id.index)).copied().collect();
        if missing.is_empty() {
            return Ok(found.into_values().collect());
        }
        if Instant::now() >= until {
            let message = format!("the leader of partition {} did not respond", missing[0].index);
            return Err(weft_api::error(ErrorCode::NoOwner, message));
        }
        let stats = sessions.inner.forward.stats(caller, &missing, since, STATS_TIMEOUT).await;
        if stats.len() < missing.len() {
            tokio::time::sleep(STATS_PAUSE).await;
        }
        found.extend(stats.into_iter().map(|stat| (stat.partition, stat)));
    }
}
