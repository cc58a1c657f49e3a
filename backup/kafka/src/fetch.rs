//! Fetches partitions from their leaders in parallel, within a fixed amount of memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weft_backup::mirror::CopyBudget;
use weft_kafka_wire::Uuid;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};

use crate::brokers::BrokerPool;
use crate::error::{SourceError, check};
use crate::partition::PartitionCopy;

/// Responses that are in memory at once.
const FETCHES_MAX: usize = 8;
const FETCHES_PER_BROKER: usize = 4;
const RESPONSE_BYTES: i32 = 4 << 20;
/// Kafka exceeds this limit for the first batch of a response.
const PARTITION_BYTES: i32 = 2 << 20;
/// Partitions of one response that are written at once.
const WRITES_PER_FETCH: usize = 8;
const READ_COMMITTED: i8 = 1;
const WAIT_MS: i32 = 500;
/// How long a leader may return nothing below its stable offset, in addition to the delays of its quotas.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies partitions, which are grouped by their leader's address, towards their goals. Returns them in any order.
pub(crate) async fn copy_all(
    pool: &Arc<BrokerPool>,
    leaders: BTreeMap<String, Vec<PartitionCopy>>,
    budget: CopyBudget,
) -> Result<Vec<PartitionCopy>, SourceError> {
    let budget = Arc::new(budget);
    let permits = Arc::new(Semaphore::new(FETCHES_MAX));
    let mut tasks = JoinSet::new();
    for (address, partitions) in leaders {
        let mut shares: [Vec<PartitionCopy>; FETCHES_PER_BROKER] = Default::default();
        for (index, partition) in partitions.into_iter().enumerate() {
            shares[index % FETCHES_PER_BROKER].push(partition);
        }
        for partitions in shares {
            let fetcher = LeaderFetcher { pool: pool.clone(), address: address.clone(), partitions };
            tasks.spawn(fetcher.run(permits.clone(), budget.clone()));
        }
    }

    let mut copied = Vec::new();
    let mut failure = None;
    while let Some(outcome) = tasks.join_next().await {
        match outcome.expect("fetchers do not panic, and are not aborted") {
            Ok(partitions) => copied.extend(partitions),
            Err(error) => {
                // The other fetchers complete their writes, and exit.
                permits.close();
                failure.get_or_insert(error);
            }
        }
    }
    failure.map_or(Ok(copied), Err)
}

/// Copies some partitions of one leader.
struct LeaderFetcher {
    pool: Arc<BrokerPool>,
    address: String,
    partitions: Vec<PartitionCopy>,
}

impl LeaderFetcher {
    async fn run(
        mut self,
        permits: Arc<Semaphore>,
        budget: Arc<CopyBudget>,
    ) -> Result<Vec<PartitionCopy>, SourceError> {
        for partition in &mut self.partitions {
            partition.resume(&self.pool, &self.address).await?;
        }
        // The first response then has the partitions that keep up.
        self.partitions.sort_by_key(PartitionCopy::backlog);

        let mut ended = Vec::new();
        let mut has_advanced = false;
        let mut stalled_for = Duration::ZERO;
        loop {
            if stalled_for > STALL_TIMEOUT {
                for copy in &mut self.partitions {
                    let message = format!("Kafka returns no records at offset {} of {}", copy.position, copy.id);
                    copy.failure.get_or_insert(SourceError::Stalled(message));
                }
            }
            ended.extend(self.partitions.extract_if(.., |partition| partition.has_ended()));
            // The next round would begin an unfinished verification again.
            let is_verified = self.partitions.iter().all(|partition| partition.position >= partition.copied_below);
            if self.partitions.is_empty() || has_advanced && is_verified && budget.is_spent() {
                ended.append(&mut self.partitions);
                return Ok(ended);
            }

            budget.start();
            let Ok(permit) = permits.acquire().await else { return Ok(ended) };
            let started = Instant::now();
            let response = self.fetch().await?;
            let throttle = Duration::from_millis(u64::try_from(response.throttle_time_ms).unwrap_or(0));
            has_advanced = self.store(response).await?;
            drop(permit);

            stalled_for = if has_advanced { Duration::ZERO } else { stalled_for + started.elapsed() };
            if !throttle.is_zero() {
                sleep(throttle).await;
            }
            // Kafka fills a response in the order of the request.
            self.partitions.rotate_left(1);
        }
    }

    async fn fetch(&self) -> Result<FetchResponse, SourceError> {
        let mut request = FetchRequest {
            max_wait_ms: WAIT_MS,
            min_bytes: 1,
            max_bytes: RESPONSE_BYTES,
            isolation_level: READ_COMMITTED,
            ..FetchRequest::default()
        };
        for copy in &self.partitions {
            let partition = FetchPartition {
                partition: copy.id.index,
                current_leader_epoch: copy.leader_epoch,
                fetch_offset: copy.position.cast_signed(),
                partition_max_bytes: PARTITION_BYTES,
                ..FetchPartition::default()
            };
            match request.topics.last_mut() {
                Some(topic) if topic.topic == copy.id.topic => topic.partitions.push(partition),
                _ => request.topics.push(FetchTopic {
                    topic: copy.id.topic.clone(),
                    topic_id: copy.topic.id,
                    partitions: vec![partition],
                }),
            }
        }

        // Version 13 has IDs instead of names, so it cannot return the records of a recreated topic.
        let newest = if request.topics.iter().all(|topic| topic.topic_id != Uuid::ZERO) { 13 } else { 12 };
        let response = self.pool.call(&self.address, 10..=newest, &request).await?;
        check(response.error_code, "a fetch")?;
        Ok(response)
    }

    /// Returns whether any partition has advanced.
    async fn store(&mut self, response: FetchResponse) -> Result<bool, SourceError> {
        let mut received = BTreeMap::new();
        for topic in response.responses {
            for data in topic.partitions {
                received.insert((topic.topic_id, topic.topic.clone(), data.partition_index), data);
            }
        }
        let mut writes = Vec::new();
        for copy in &mut self.partitions {
            let by_id = received.remove(&(copy.topic.id, String::new(), copy.id.index));
            if let Some(data) = by_id.or_else(|| received.remove(&(Uuid::ZERO, copy.id.topic.clone(), copy.id.index))) {
                writes.push(copy.store(data));
            }
        }

        let outcomes: Vec<_> = futures::stream::iter(writes).buffer_unordered(WRITES_PER_FETCH).collect().await;
        outcomes.into_iter().try_fold(false, |has_advanced, outcome| Ok(outcome? || has_advanced))
    }
}
