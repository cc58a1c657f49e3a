//! The state, result and cancellation of single jobs.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::time::Instant;
use weft_api::error;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::key_partition;
use weft_cluster_events::jobs::{has_ended, result_key};
use weft_cluster_events::rejections::invalid;
use weft_cluster_events::shard::deduplication_key;
use weft_cluster_registry::access::{GroupRequest, GroupUse, Resource, permits};
use weft_cluster_registry::registry::limits::EVENT_BYTES_DEFAULT;
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_cluster_registry::registry::results_topic;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{AskTicket, CreateTopic, GroupRecord, JobQuery, KeyQuery, TopicRecord, job_query};
use weft_proto::v1::{Error, ErrorCode, GroupSettings, Job, JobRequest, JobState, Permission, Retention};

use super::TopicAdmin;
use super::groups::{check, find};

const WAIT_MS_MAX: u32 = 60_000;
/// How long one request to a leader waits, so that a change of leader is noticed.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// The partitions that are searched for an ID at once.
const SEARCHES_MAX: usize = 16;

impl TopicAdmin {
    /// Returns a job's state, after waiting for its end if the request asks for that.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED`, `UNKNOWN_TOPIC`, `UNKNOWN_GROUP` or `NOT_FOUND`.
    pub fn describe_job<'a>(&'a self, caller: &'a Caller, request: JobRequest) -> BoxFuture<'a, Result<Job, Error>> {
        Box::pin(async move {
            let readable = Resource::Topic(namespace_or_default(&request.namespace), &request.topic);
            self.store.check(caller, Permission::Read, readable)?;
            if request.wait_ms > WAIT_MS_MAX {
                return Err(invalid(format!(
                    "wait_ms is {}: use at most {WAIT_MS_MAX}, and ask again",
                    request.wait_ms
                )));
            }
            let until = Instant::now() + Duration::from_millis(request.wait_ms.into());
            let (topic, group) = self.job_group(&request).await?;

            let mut job = self.find_job(&topic, &group, &request).await?;
            while !has_ended(&job) && Instant::now() < until {
                let wait_ms = (until - Instant::now()).min(LEADER_WAIT).as_millis() as u32 + 1;
                job = self.owners.job(JobQuery { wait_ms, ..query_of(&group, &job) }).await?;
            }
            self.add_result(caller, &topic, &group, job).await
        })
    }

    /// Cancels a job unless it has ended, and returns its state.
    ///
    /// # Errors
    /// As for `describe_job`.
    pub fn cancel_job<'a>(&'a self, caller: &'a Caller, request: JobRequest) -> BoxFuture<'a, Result<Job, Error>> {
        Box::pin(async move {
            self.store.check_topic(caller, &request.namespace, &request.topic)?;
            let (topic, group) = self.job_group(&request).await?;
            self.store.check_group(caller, GroupRequest::of(&topic, &group, GroupUse::Manage))?;

            let job = self.find_job(&topic, &group, &request).await?;
            if let Some(ticket) = job.ticket.filter(|_| !has_ended(&job)) {
                self.store.check(caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
                let query = AskTicket {
                    topic: topic.id,
                    partition: job.partition,
                    ticket,
                    cancel: true,
                    ..AskTicket::default()
                };
                self.owners.ticket(caller, query).await?;
            }
            // A delayed event may have fallen due meanwhile.
            let job = self.owners.job(JobQuery { cancels: true, ..query_of(&group, &job) }).await?;
            self.store.audit.record(
                caller,
                "cancel job",
                || format!("group {} of topic {}", group.name, topic.name),
                None,
            );
            Ok(job)
        })
    }

    /// Creates the topic for a group's results, if its new settings keep them.
    pub(super) async fn prepare_results(
        &self,
        topic: &TopicRecord,
        group: &str,
        settings: Option<&GroupSettings>,
    ) -> Result<(), Error> {
        let view = self.store.view();
        // Below its level, the registry rejects the setting.
        if settings.is_none_or(|it| it.keep_results_ms() == 0) || !view.registry.supports(Feature::JobStates) {
            return Ok(());
        }
        let name = results_topic(&topic.name, group);
        match self.store.read().await?.topic(&topic.namespace, &name) {
            Some(results) if results.retention.is_some_and(|retention| retention.compacted()) => Ok(()),
            Some(_) => Err(error(
                ErrorCode::FailedPrecondition,
                format!(
                    "topic {name} exists and is not compacted, so it cannot keep results; delete it, or use another group"
                ),
            )),
            None => {
                let create = CreateTopic {
                    namespace: topic.namespace.clone(),
                    name,
                    partitions: topic.partitions,
                    partitioner: topic.partitioner,
                    event_bytes_max: EVENT_BYTES_DEFAULT,
                    retention: Some(Retention { compacted: Some(true), ..Retention::default() }),
                    ..CreateTopic::default()
                };
                // Like a dead-letter topic, it needs no permission beyond that for the group.
                self.store.change(&Caller::node(&view.name_of(view.me)), Command::CreateTopic(create)).await.map(drop)
            }
        }
    }

    async fn job_group(&self, request: &JobRequest) -> Result<(TopicRecord, GroupRecord), Error> {
        self.store.settled()?;
        let JobRequest { topic, namespace, group, .. } = request;
        check(namespace, topic, group)?;
        let registry = self.store.with(|registry| find(registry, namespace, topic, group).is_ok()).await?;
        if !registry.supports(Feature::JobStates) {
            let message = "the states of jobs need feature level 7; run `weft cluster upgrade finalize`";
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        find(&registry, namespace, topic, group).map(|(topic, group)| (topic.clone(), group.clone()))
    }

    async fn find_job(&self, topic: &TopicRecord, group: &GroupRecord, request: &JobRequest) -> Result<Job, Error> {
        let query = JobQuery { topic: topic.id, partition: request.partition, group: group.id, ..JobQuery::default() };
        let job = match (request.offset, request.ticket, request.id.is_empty()) {
            (Some(offset), None, true) => job_query::Job::Offset(offset),
            (None, Some(ticket), true) => job_query::Job::Ticket(ticket),
            (None, None, false) => return self.search(topic, query, request).await,
            _ => return Err(invalid("name the job by exactly one of offset, ticket and id")),
        };
        if request.partition >= topic.partitions {
            let message =
                format!("topic {} has no partition {}; it has {}", topic.name, request.partition, topic.partitions);
            return Err(invalid(message));
        }
        self.owners.job(JobQuery { job: Some(job), ..query }).await
    }

    /// Asks all partitions for an ID, because the event's key is not known. They read events only if no index has it.
    async fn search(&self, topic: &TopicRecord, query: JobQuery, request: &JobRequest) -> Result<Job, Error> {
        let key = Bytes::copy_from_slice(&deduplication_key(&request.source, &request.id).to_le_bytes());
        let job = Some(job_query::Job::IdKey(key));
        for scans in [false, true] {
            let ask = |partition| self.owners.job(JobQuery { partition, scans, job: job.clone(), ..query.clone() });
            let mut answers = stream::iter(0..topic.partitions).map(ask).buffer_unordered(SEARCHES_MAX);
            let mut failure = None;
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(job) => return Ok(job),
                    Err(error) if error.code() == ErrorCode::NotFound => {}
                    Err(error) => failure = Some(error),
                }
            }
            failure.map_or(Ok(()), Err)?;
        }
        let message = format!(
            "topic {} has no recent event with ID {:?} and source {:?}; check both, or name the job by its receipt",
            topic.name, request.id, request.source
        );
        Err(error(ErrorCode::NotFound, message))
    }

    async fn add_result(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        group: &GroupRecord,
        mut job: Job,
    ) -> Result<Job, Error> {
        let may_be_done = matches!(job.state(), JobState::Done | JobState::Ended);
        if !may_be_done || group.settings.as_ref().is_none_or(|it| it.keep_results_ms() == 0) {
            return Ok(job);
        }
        let name = results_topic(&topic.name, &group.name);
        let view = self.store.view();
        match view.registry.topic(&topic.namespace, &name) {
            _ if !permits(&view, caller, Permission::Read, Resource::Topic(&topic.namespace, &name)) => {
                job.result_error = format!("{} may not read topic {name}", caller.principal);
            }
            None => job.result_error = format!("topic {name} does not exist; set keep_results_ms again to create it"),
            Some(results) => {
                let key = result_key(&topic.name, job.partition, job.offset());
                let query = KeyQuery { topic: results.id, partition: key_partition(results, &key), key };
                job.result = self.owners.get_key(query).await?.latest.and_then(|it| it.event).map(|event| event.data);
            }
        }
        // The result proves what the shard may have forgotten.
        if job.result.is_some() {
            job.set_state(JobState::Done);
        }
        Ok(job)
    }
}

fn query_of(group: &GroupRecord, job: &Job) -> JobQuery {
    let position = job.offset.map(job_query::Job::Offset).or(job.ticket.map(job_query::Job::Ticket));
    JobQuery { topic: group.topic, partition: job.partition, group: group.id, job: position, ..JobQuery::default() }
}
