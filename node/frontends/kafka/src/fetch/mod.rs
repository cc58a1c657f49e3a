//! Fetch: reads partitions from their shard leaders or from a replica in the client's rack, converts the batches, and waits for new events.
//!
//! A fetch needs no state from earlier requests. It alternates between reading all partitions and waiting, until it has `min_bytes`, a
//! partition has more than fits or has failed, or `max_wait_ms` has elapsed.

mod allocator;
mod conversions;
mod partition;
mod read_ahead;
mod redirects;
mod space;
#[cfg(test)]
mod tests;
pub(crate) mod topics;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_broker::forward::{READ_BYTES_MAX, ReadSource};
use weft_cluster_registry::access::Resource;
use weft_kafka_wire::messages::fetch::{FetchRequest, FetchResponse, FetchTopic, FetchableTopicResponse};
use weft_kafka_wire::{ErrorCode, Uuid};
use weft_net::budget::MemoryGrant;
use weft_proto::internal::v1::PartitionQuery;
use weft_proto::v1::Permission;
use weft_telemetry::GaugeGuard;

use crate::context::RequestContext;
use crate::topic_ids::TopicIdResolver;
pub(crate) use conversions::ConversionCache;
use partition::{PartitionFetch, PartitionStatus};
pub(crate) use read_ahead::ReadAhead;
pub(crate) use redirects::survives_redirects;
use space::ResponseSpace;
use topics::{ResolvedTopic, TopicResolver, UNAVAILABLE, read_error_code};

/// Upper limit of `max_wait_ms`. It bounds how long a waiting request holds memory.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause before a partition without a leader, or without memory, is read again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The isolation level that excludes open and aborted transactions.
pub(crate) const READ_COMMITTED: i8 = 1;
/// The first version that identifies topics by ID.
const TOPIC_IDS_VERSION: i16 = 13;

struct TopicFetch {
    name: String,
    /// Zero if the request has names.
    id: Uuid,
    partitions: Vec<PartitionFetch>,
}

/// A Fetch request in progress.
struct PendingFetch<'a> {
    context: &'a RequestContext,
    /// In the order of the request. Clients rotate that order, so that every partition gets its turn at the response's limit.
    topics: Vec<TopicFetch>,
    space: ResponseSpace,
    source: ReadSource,
}

/// Serves a Fetch request. The grant covers the response's records.
pub(crate) async fn fetch(context: &RequestContext, request: FetchRequest) -> (FetchResponse, MemoryGrant) {
    let frontend = &context.frontend;
    let grant = frontend.backends.memory.grant();
    // An incremental request omits partitions. It can only belong to a session with another broker at this address.
    if request.session_epoch > 0 {
        let error_code = ErrorCode::FETCH_SESSION_ID_NOT_FOUND;
        return (FetchResponse { error_code, ..FetchResponse::default() }, grant);
    }

    let unsigned = |value: i32| u64::try_from(value).unwrap_or(0);
    let deadline = Instant::now() + Duration::from_millis(unsigned(request.max_wait_ms)).min(WAIT_MAX);
    let bytes_max = unsigned(request.max_bytes).min(frontend.config.fetch_bytes_max.as_u64());
    let mut topics = resolve(context, request.topics).await;
    if request.isolation_level == READ_COMMITTED {
        topics.iter_mut().flat_map(|topic| &mut topic.partitions).for_each(PartitionFetch::read_committed);
    }
    // A client without a rack expects the leader's offsets, for example to read up to a record that it has just produced.
    let source = if request.rack_id.is_empty() { ReadSource::Leader } else { ReadSource::Nearest };
    if source == ReadSource::Nearest {
        redirects::redirect(context, &request.rack_id, &mut topics);
    }
    let mut fetch = PendingFetch { context, topics, source, space: ResponseSpace::new(grant, bytes_max) };
    fetch.take_prepared().await;
    loop {
        fetch.read().await;
        if fetch.is_complete(unsigned(request.min_bytes)) || Instant::now() >= deadline {
            break;
        }
        let _waiting = GaugeGuard::new(&frontend.metrics.fetches_waiting);
        let has_news = tokio::select! {
            biased;
            () = frontend.stop.cancelled() => false,
            () = fetch.wait() => true,
            () = sleep_until(deadline) => false,
        };
        fetch.authorize_again();
        if !has_news {
            break;
        }
    }
    // A leader that is cut off learns of its successor only when it is back. Its consumers would wait until the node is isolated.
    if fetch.space.bytes() == 0 && !context.view().has_majority() {
        for partition in fetch.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.status == PartitionStatus::AtEnd {
                partition.fail(UNAVAILABLE);
            }
        }
    }
    // The offset can be from the cluster that has taken over, and the client would reset it.
    if context.view().registry.redirect().is_some() {
        let partitions = fetch.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        let out_of_range = PartitionStatus::Failed(ErrorCode::OFFSET_OUT_OF_RANGE);
        partitions.filter(|it| it.status == out_of_range).for_each(|it| it.fail(UNAVAILABLE));
    }
    fetch.prepare_next();
    allocator::retain_buffers_for(fetch.space.bytes());
    fetch.into_response()
}

/// Authorizes and looks up the topics. Ignores a partition that is listed again.
async fn resolve(context: &RequestContext, requested: Vec<FetchTopic>) -> Vec<TopicFetch> {
    let resolver = TopicResolver::new(context);
    let mut id_resolver = TopicIdResolver::new(context);
    let mut seen = BTreeSet::new();
    let mut topics = Vec::with_capacity(requested.len());
    for request in &requested {
        let mut name = request.topic.clone();
        let topic = if context.version >= TOPIC_IDS_VERSION {
            id_resolver.resolve(request.topic_id).await.and_then(|topic| {
                name.clone_from(&topic.name);
                authorize(context, &name).map(|()| ResolvedTopic::from(topic))
            })
        } else {
            match authorize(context, &name) {
                Ok(()) => resolver.resolve(&name).await,
                Err(code) => Err(code),
            }
        };
        let key = (request.topic.as_str(), request.topic_id);
        let partitions = request.partitions.iter().filter(|it| seen.insert((key, it.partition)));
        let topic = topic.as_ref().map_err(|code| *code);
        let partitions = partitions.map(|partition| PartitionFetch::new(topic, partition)).collect();
        topics.push(TopicFetch { name, id: request.topic_id, partitions });
    }
    topics
}

/// Also counts the connection toward the namespace's quota.
fn authorize(context: &RequestContext, topic: &str) -> Result<(), ErrorCode> {
    let sessions = &context.frontend.backends.sessions;
    let checked = sessions.check(&context.caller, Permission::Read, Resource::Topic(&context.namespace, topic));
    checked.map_err(|error| read_error_code(&error))
}

impl PendingFetch<'_> {
    fn partitions(&self) -> impl Iterator<Item = &PartitionFetch> {
        self.topics.iter().flat_map(|topic| &topic.partitions)
    }

    /// Reads and converts the batches that are already available in the partitions.
    async fn read(&mut self) {
        let frontend = &self.context.frontend;
        let mut partitions: Vec<&mut PartitionFetch> = Vec::new();
        for topic in &mut self.topics {
            partitions.extend(topic.partitions.iter_mut().filter(|partition| !partition.has_failed()));
        }
        let queries: Vec<PartitionQuery> = partitions.iter().map(|partition| partition.query).collect();
        let wanted: u64 = partitions.iter().map(|partition| partition.read_bytes_max()).sum();

        if let Some(bytes_max) = self.space.reserve_read(wanted.min(READ_BYTES_MAX)) {
            let reads = frontend.backends.forward.read_batches(&queries, bytes_max, self.source).await;
            let stored_bytes: usize = reads.iter().flatten().flat_map(|read| &read.batches).map(|it| it.len()).sum();
            for (partition, read) in partitions.iter_mut().zip(reads) {
                match read {
                    Ok(read) => partition.collect(self.context, read, stored_bytes as u64, &mut self.space).await,
                    Err(error) => partition.fail(read_error_code(&error)),
                }
            }
            self.space.release_unused();
        } else {
            partitions.iter_mut().for_each(|partition| partition.status = PartitionStatus::OutOfMemory);
        }
        if partitions.iter().any(|partition| partition.status == PartitionStatus::OutOfMemory) {
            frontend.metrics.fetch_memory_shortages.inc();
            weft_host::capacity::reached("api.memory_max", "Kafka fetches are waiting for memory");
        }
    }

    fn is_complete(&self, min_bytes: u64) -> bool {
        let ends_wait = |partition: &PartitionFetch| match partition.status {
            PartitionStatus::AtEnd | PartitionStatus::Unavailable => false,
            PartitionStatus::Limited | PartitionStatus::Redirected(_) => true,
            // Sending the records releases their memory.
            PartitionStatus::OutOfMemory => self.space.bytes() > 0,
            // A client would repeat the request at once, for example while it is over its connection quota.
            PartitionStatus::Failed(code) => code != UNAVAILABLE && code != ErrorCode::KAFKA_STORAGE_ERROR,
        };
        self.space.bytes() >= min_bytes || self.partitions().next().is_none() || self.partitions().any(ends_wait)
    }

    /// Resolves when another read is worthwhile.
    async fn wait(&self) {
        let at_end = self.partitions().filter(|partition| partition.status == PartitionStatus::AtEnd);
        let queries: Vec<PartitionQuery> = at_end.map(|partition| partition.query).collect();
        let needs_retry = self.partitions().any(|it| it.status != PartitionStatus::AtEnd && !it.has_failed());
        tokio::select! {
            biased;
            () = self.context.frontend.backends.forward.wait_for_events(&queries, self.source) => {}
            () = sleep(RETRY_INTERVAL), if needs_retry => {}
        }
    }

    /// Applies permissions that were revoked during a wait.
    fn authorize_again(&mut self) {
        for topic in &mut self.topics {
            if !topic.partitions.iter().all(PartitionFetch::has_failed)
                && let Err(code) = authorize(self.context, &topic.name)
            {
                topic.partitions.iter_mut().for_each(|partition| partition.deny(code));
            }
        }
    }

    fn into_response(self) -> (FetchResponse, MemoryGrant) {
        let has_records = self.space.bytes() > 0;
        let respond = |topic: TopicFetch| FetchableTopicResponse {
            topic: topic.name,
            topic_id: topic.id,
            partitions: topic.partitions.into_iter().map(|it| it.into_response(has_records)).collect(),
        };
        let responses = self.topics.into_iter().map(respond).collect();
        (FetchResponse { responses, ..FetchResponse::default() }, self.space.into_grant())
    }
}
