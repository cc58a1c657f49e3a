//! Finds, describes and cancels single jobs at their shard's leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use weft_batch::Batch;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{GroupId, PartitionId, TopicId};
use weft_cluster_events::jobs::{self, JobPosition, has_ended};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::EventId;
use weft_cluster_registry::registry::results_topic;
use weft_proto::internal::v1::{DeliverOpen, JobQuery, job_query};
use weft_proto::v1::{Error, ErrorCode, Job, JobState};

use super::events::{Events, Selection};
use super::{Message, ack_outcome_unknown, await_group, join_group};
use crate::ShardManager;
use crate::replica::ShardReplica;
use crate::tickets::tickets_with_id;

/// The newest bytes of a partition in which an ID is searched.
const SCAN_BYTES_MAX: usize = 64 << 20;
/// The offsets by which a search steps back.
const SCAN_STEP: u64 = 4_096;
const READ_BYTES: usize = 1 << 20;
/// How long a response waits for a result to reach its topic.
const RESULT_TIMEOUT: Duration = Duration::from_secs(1);

/// The jobs of one group in one partition.
struct GroupJobs {
    replica: Arc<ShardReplica>,
    id: PartitionId,
    group: GroupId,
}

impl ShardManager {
    /// Describes a job as its shard's leader, after cancelling it or waiting for its end if the query asks for that.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND`, or `NOT_OWNER`, `NOT_READY` and `OUTCOME_UNKNOWN`, which are safe to retry.
    pub async fn job(&self, query: JobQuery) -> Result<Job, Error> {
        let id = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let jobs = GroupJobs { replica: self.replica_of(id)?, id, group: GroupId(query.group) };
        jobs.replica.confirm().await?;
        let open = DeliverOpen { partitions: vec![id.index], ..DeliverOpen::default() };
        let epoch = await_group(&jobs.replica, &open, id.topic, jobs.group).await?;
        let position = match query.job.ok_or_else(|| rejections::invalid("the query names no job"))? {
            job_query::Job::Offset(offset) => JobPosition::Offset(offset),
            job_query::Job::Ticket(ticket) => JobPosition::Ticket(ticket),
            job_query::Job::IdKey(key) => {
                let key = key[..].try_into().map_err(|_| rejections::invalid("the key of an ID has 16 bytes"))?;
                jobs.find(u128::from_le_bytes(key), query.scans).await?
            }
        };

        let job = jobs.committed(position)?;
        if query.cancels
            && !has_ended(&job)
            && let Some(offset) = job.offset
        {
            let (reply, outcome) = oneshot::channel();
            let cancel = Message::Cancel { partition: id.index, offset: jobs.delivered_at(offset), reply };
            join_group(&jobs.replica, id.topic, jobs.group, epoch, cancel).await?;
            let refused = outcome.await.unwrap_or_else(|_| vec![ack_outcome_unknown()]);
            refused.into_iter().find_map(|refusal| refusal.error).map_or(Ok(()), Err)?;
        }
        if query.wait_ms > 0 {
            jobs.wait_for_end(position, Duration::from_millis(query.wait_ms.into())).await?;
        }
        jobs.describe(position).await
    }
}

impl GroupJobs {
    fn committed(&self, position: JobPosition) -> Result<Job, Error> {
        let state = self.replica.state();
        let now = self.replica.log_time(state.shard.log_time());
        jobs::describe(&state.shard, self.id, self.group, position, now).ok_or_else(|| {
            let what = match position {
                JobPosition::Offset(offset) => format!("event at offset {offset}"),
                JobPosition::Ticket(ticket) => format!("ticket {ticket}"),
            };
            error(ErrorCode::NotFound, format!("partition {} has no {what}", self.id.index))
        })
    }

    /// Returns the offset under which a job is delivered, which is its copy's while it is being redriven.
    fn delivered_at(&self, offset: u64) -> u64 {
        self.replica.state().shard.redrives().of_origin(self.id, self.group, offset).map_or(offset, |copy| copy.offset)
    }

    async fn wait_for_end(&self, position: JobPosition, limit: Duration) -> Result<(), Error> {
        let until = Instant::now() + limit;
        let mut settled = self.replica.settled.subscribe();
        while !has_ended(&self.committed(position)?) {
            if timeout_at(until, settled.changed()).await.is_err() {
                // Another leader may have committed the end meanwhile.
                return self.replica.confirm().await.map(drop);
            }
        }
        Ok(())
    }

    async fn describe(&self, position: JobPosition) -> Result<Job, Error> {
        // The dispatcher is asked first. Otherwise a job that ends in between would seem to be waiting.
        let running = match self.committed(position)?.offset {
            Some(offset) => self.running_attempt(self.delivered_at(offset)).await,
            None => None,
        };
        let mut job = self.committed(position)?;
        let Some(offset) = job.offset else { return Ok(job) };

        if job.state() == JobState::Done {
            if self.may_be_filtered_out(offset).await {
                job.set_state(JobState::Ended);
            }
            self.wait_for_results().await?;
        }
        let place = (self.group, self.id.index, self.delivered_at(offset));
        let errors = self.replica.dispatchers.last_errors.lock();
        job.last_error = errors.get(place, job.attempts).unwrap_or_default().to_owned();
        if job.state() == JobState::Parked
            && let Some((failures, reason)) = errors.get_final(place)
        {
            job = Job { attempts: failures, last_error: reason.to_owned(), ..job };
        }
        if let Some(attempts) = running
            && !has_ended(&job)
        {
            job = Job { state: JobState::Running.into(), attempts, next_attempt_ms: 0, ..job };
        }
        Ok(job)
    }

    async fn running_attempt(&self, offset: u64) -> Option<u32> {
        let inputs = self.replica.dispatchers.running.lock().get(&(self.id.topic, self.group))?.inputs.clone();
        let (reply, attempt) = oneshot::channel();
        inputs.send(Message::FindRunning { partition: self.id.index, offset, reply }).await.ok()?;
        attempt.await.ok()?
    }

    /// The shard does not record which events a filter has excluded, because that would cost a range for each. So it cannot tell
    /// once an event is deleted.
    async fn may_be_filtered_out(&self, offset: u64) -> bool {
        let settings = self
            .replica
            .state()
            .shard
            .partition(self.id)
            .and_then(|it| it.group(self.group))
            .map(|group| group.settings.clone());
        let Some(settings) = settings.filter(|settings| !settings.filter().is_empty()) else { return false };
        let mut events = Events::new(self.replica.clone(), self.id.topic);
        let Ok((mut next, outlines)) = events.outlines(self.id.index, offset, &Selection::of(&settings)).await else {
            return true;
        };
        !outlines.iter().any(|event| {
            next += event.gap_before + 1;
            next == offset + 1 && !event.skipped
        })
    }

    /// Waits until the results of the acks so far are stored in their topic, if the group has one.
    async fn wait_for_results(&self) -> Result<(), Error> {
        let registry = self.replica.shared.view().registry.clone();
        let (Some(topic), Some(group)) = (registry.topic_by_id(self.id.topic), registry.group_by_id(self.group)) else {
            return Ok(());
        };
        let Some(results) = registry.topic(&topic.namespace, &results_topic(&topic.name, &group.name)) else {
            return Ok(());
        };
        let mut settled = self.replica.settled.subscribe();
        let queued_below = self.replica.state().shard.outputs().next_id();
        let are_stored = || {
            let state = self.replica.state();
            let mut destinations =
                (0..results.partitions).map(|index| PartitionId { topic: TopicId(results.id), index });
            destinations.all(|destination| state.shard.outputs().stored_below(destination) >= queued_below)
        };
        let stored = async { while !are_stored() && settled.changed().await.is_ok() {} };
        timeout(RESULT_TIMEOUT, stored).await.map_err(|_| {
            error(
                ErrorCode::NotReady,
                format!("the job is done, but topic {} has not stored its result yet", results.name),
            )
        })
    }

    /// Returns the newest event with an ID.
    async fn find(&self, key: u128, scans: bool) -> Result<JobPosition, Error> {
        let indexed = {
            let state = self.replica.state();
            let now = self.replica.log_time(state.shard.log_time());
            let receipt = state.shard.newest_with_id(self.id, key, now).unwrap_or_default();
            let ticket = state.shard.delayed().tickets_with_id(self.id, key).into_iter().max().or(receipt.ticket);
            ticket.map(JobPosition::Ticket).or(receipt.offset.map(JobPosition::Offset))
        };
        let position = match indexed {
            None if scans => match Box::pin(tickets_with_id(&self.replica, self.id, key)).await?.into_iter().max() {
                Some(ticket) => Some(JobPosition::Ticket(ticket)),
                None => self.scan(key).await?.map(JobPosition::Offset),
            },
            indexed => indexed,
        };
        position
            .ok_or_else(|| error(ErrorCode::NotFound, format!("partition {} has no event with this ID", self.id.index)))
    }

    async fn scan(&self, key: u128) -> Result<Option<u64>, Error> {
        let unreadable =
            |error: &dyn std::error::Error| rejections::corrupt(format!("cannot read partition {}: {error}", self.id));
        let start = self.replica.start(self.id);
        let mut below = self.replica.stable_end(self.id);
        let mut bytes = 0;
        let mut newest = None;
        while newest.is_none() && below > start && bytes < SCAN_BYTES_MAX {
            let from = below.saturating_sub(SCAN_STEP).max(start);
            let mut next = from;
            while next < below && bytes < SCAN_BYTES_MAX {
                let read =
                    self.replica.read_stable(self.id, next, READ_BYTES).await.map_err(|error| unreadable(&error))?;
                next = below;
                for stored in read.batches {
                    let batch = Batch::parse(stored).map_err(|error| unreadable(&error))?;
                    let ids = EventId::read_all(&batch).map_err(|error| unreadable(&error))?;
                    let found = ids.iter().rfind(|id| id.key == key);
                    newest = found.map(|id| batch.header().base_offset + u64::from(id.index)).or(newest);
                    next = batch.header().end_offset();
                    bytes += batch.plain_len();
                }
            }
            // A compacted or restored partition can have long stretches without events, which must not be free.
            bytes += SCAN_STEP as usize;
            below = from;
        }
        Ok(newest)
    }
}
