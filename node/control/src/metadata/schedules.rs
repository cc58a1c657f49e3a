//! The admin API for schedules and the tickets of delayed events.

mod delayed;

pub use delayed::WaitingEvent;

use std::sync::Arc;
use std::time::Duration;

use weft_api::{checks, error};
use weft_broker::forward::Forwarder;
use weft_broker::sessions::SessionManager;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_events::schedule;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{names, schedule_partition};
use weft_cluster_registry::view::ClusterView;
use weft_host::{BoxFuture, Host};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{AskTicket, CreateSchedule, DeleteSchedule, PauseSchedule, ScheduleRecord};
use weft_proto::v1::{self, ErrorCode, Permission, publish_result};

use super::{CHANGE_TIMEOUT, MetadataStore, unexpected};

/// Timeout for the leader of a schedule's partition, after which the description omits the progress.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// Manages schedules and tickets. Cheap to clone.
///
/// Every method returns `NOT_READY` until this node has caught up with its cluster. Clients then try another node.
#[derive(Clone)]
pub struct ScheduleAdmin {
    store: MetadataStore,
    forward: Forwarder,
    sessions: SessionManager,
    host: Arc<dyn Host>,
    /// `events.schedule_interval_min`.
    interval_min: Duration,
}

impl ScheduleAdmin {
    /// Creates the API. `interval_min` is `events.schedule_interval_min`.
    pub fn new(
        store: MetadataStore,
        forward: Forwarder,
        sessions: SessionManager,
        host: Arc<dyn Host>,
        interval_min: Duration,
    ) -> ScheduleAdmin {
        ScheduleAdmin { store, forward, sessions, host, interval_min }
    }

    /// Returns the shortest accepted interval between ticks, in milliseconds.
    pub fn interval_ms_min(&self) -> u64 {
        u64::try_from(self.interval_min.as_millis()).unwrap_or(u64::MAX)
    }

    /// Creates a schedule.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `SCHEMA_MISMATCH` or `UNKNOWN_TOPIC`. `FAILED_PRECONDITION` if the name is in use.
    pub fn create<'a>(
        &'a self,
        caller: &'a Caller,
        schedule: v1::Schedule,
    ) -> BoxFuture<'a, Result<v1::Schedule, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::name("schedule", &schedule.name)?;
            let topic = self.topic(&schedule.namespace, &schedule.topic).await?;
            let interval = i64::try_from(self.interval_ms_min()).unwrap_or(i64::MAX);
            checks::schedule(&schedule, self.host.wall(), interval, topic.1)?;
            self.sessions.validate_event(TopicId(topic.0), &schedule.event.clone().unwrap_or_default()).await?;
            let command = CreateSchedule { topic: topic.0, schedule: Some(schedule) };
            match self.store.change(caller, Command::CreateSchedule(command)).await? {
                Outcome::Schedule(record) => Ok(record.schedule.unwrap_or_default()),
                _ => Err(unexpected()),
            }
        })
    }

    /// Lists a namespace's schedules, sorted by name.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the namespace name is invalid.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<v1::Schedule>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::name("namespace", names::namespace_or_default(namespace))?;
            self.store.check_namespace(caller, namespace)?;
            let registry = self.store.newest().await;
            let view = self.store.view();
            let seen = |record: &ScheduleRecord| redact_for(caller, &view, record.schedule.clone().unwrap_or_default());
            Ok(registry.schedules(namespace).map(seen).collect())
        })
    }

    /// Pauses or resumes a schedule.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub fn pause<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::PauseScheduleRequest,
    ) -> BoxFuture<'a, Result<v1::Schedule, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::PauseScheduleRequest { name, namespace, paused } = request;
            match self.store.change(caller, Command::PauseSchedule(PauseSchedule { namespace, name, paused })).await? {
                Outcome::Schedule(record) => Ok(record.schedule.unwrap_or_default()),
                _ => Err(unexpected()),
            }
        })
    }

    /// Deletes a schedule. Events that it has published are kept.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub fn delete<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ScheduleRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::ScheduleRequest { name, namespace } = request;
            self.store.change(caller, Command::DeleteSchedule(DeleteSchedule { namespace, name })).await.map(drop)
        })
    }

    /// Returns a schedule with its progress and next firing time.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ScheduleRequest,
    ) -> BoxFuture<'a, Result<v1::ScheduleDescription, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.check_namespace(caller, &request.namespace)?;
            let (record, partition) = self.find(&request).await?;
            let stats = self.forward.stats(caller, &[partition], None, STATS_TIMEOUT).await;
            // A shard that does not have the schedule yet has published none of its ticks.
            let progress = stats.first().map(|stat| {
                let found = stat.schedules.iter().find(|progress| progress.schedule == record.id);
                found.map_or((0, 0), |progress| (progress.ticks, progress.last_ms))
            });
            let last_ms = progress.map_or(0, |(_, last_ms)| last_ms);
            let next = checks::plan(&record)?.next(Millis(last_ms), self.host.wall());
            Ok(v1::ScheduleDescription {
                partition: partition.index,
                next_ms: next.map(|next| next.0),
                ticks: progress.map(|(ticks, _)| ticks),
                last_ms,
                schedule: record.schedule.map(|schedule| redact_for(caller, &self.store.view(), schedule)),
            })
        })
    }

    /// Publishes a schedule's event immediately.
    ///
    /// # Errors
    /// `NOT_FOUND`, and the errors of a publish.
    pub fn fire(&self, caller: Caller, request: v1::ScheduleRequest) -> BoxFuture<'_, Result<v1::Receipt, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let (record, _) = self.find(&request).await?;
            let schedule = record.schedule.unwrap_or_default();
            let mut event = schedule.event.unwrap_or_default();
            event.headers.insert(schedule::SCHEDULE.to_owned(), schedule.name);
            let topic = schedule.topic;
            let namespace = schedule.namespace;
            let events = vec![event];
            let publish =
                v1::PublishRequest { topic, namespace, ack: v1::Ack::Committed.into(), events, ..Default::default() };
            let published = self.sessions.publish(caller, publish, None).await?;
            match published.results.into_iter().next().and_then(|result| result.result) {
                Some(publish_result::Result::Receipt(receipt)) => Ok(receipt),
                Some(publish_result::Result::Error(error)) => Err(error),
                None => Err(error(ErrorCode::Internal, "the publish returned no result")),
            }
        })
    }

    /// Returns the state of a delayed event. `cancel` cancels it, unless it has already been delivered.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, or `NOT_FOUND`.
    pub fn ticket<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::TicketRequest,
        cancel: bool,
    ) -> BoxFuture<'a, Result<v1::Ticket, v1::Error>> {
        Box::pin(async move {
            let v1::TicketRequest { topic, namespace, partition, ticket } = request;
            if cancel {
                self.store.check(caller, Permission::Publish, Resource::Topic(&namespace, &topic))?;
            }
            self.store.check_topic(caller, &namespace, &topic)?;
            let (topic, _, partitions) = self.topic(&namespace, &topic).await?;
            if partition >= partitions {
                let message =
                    format!("partition {partition} does not exist: the topic's partition count is {partitions}");
                return Err(error(ErrorCode::UnknownPartition, message));
            }
            let query = AskTicket { topic, partition, ticket, cancel, ..AskTicket::default() };
            self.forward.ticket(caller, query, CHANGE_TIMEOUT).await
        })
    }

    /// Returns a schedule and the partition that it publishes to.
    async fn find(&self, request: &v1::ScheduleRequest) -> Result<(ScheduleRecord, PartitionId), v1::Error> {
        let v1::ScheduleRequest { name, namespace } = request;
        checks::name("schedule", name)?;
        checks::name("namespace", names::namespace_or_default(namespace))?;
        let registry = self.store.with(|registry| registry.schedule(namespace, name).is_some()).await?;
        let found = registry.schedule(namespace, name);
        let found = found.and_then(|record| Some((record, registry.topic_by_id(TopicId(record.topic))?)));
        let unknown = || error(ErrorCode::NotFound, format!("there is no schedule named {name:?}"));
        found.map(|(record, topic)| (record.clone(), schedule_partition(record, topic))).ok_or_else(unknown)
    }

    /// Returns a topic's ID, `event_bytes_max` and partition count.
    async fn topic(&self, namespace: &str, name: &str) -> Result<(u32, u32, u32), v1::Error> {
        checks::topic(namespace, name)?;
        let registry = self.store.with(|registry| registry.topic(namespace, name).is_some()).await?;
        let unknown = || error(ErrorCode::UnknownTopic, format!("there is no topic named {name:?}"));
        let topic = registry.topic(namespace, name).ok_or_else(unknown)?;
        Ok((topic.id, topic.event_bytes_max, topic.partitions))
    }
}

/// Removes a schedule's event unless the caller may publish or subscribe to its topic.
fn redact_for(caller: &Caller, view: &ClusterView, schedule: v1::Schedule) -> v1::Schedule {
    let may = |wants| access::check(view, caller, wants, Resource::Topic(&schedule.namespace, &schedule.topic)).is_ok();
    if may(Permission::Read) || may(Permission::Publish) { schedule } else { v1::Schedule { event: None, ..schedule } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::testing::FakeRegistry;

    #[test]
    fn hides_schedule_event_without_topic_permission() {
        let open = FakeRegistry::bootstrapped().store().view();
        let guarded = ClusterView { enforces_access: true, ..ClusterView::clone(&open) };
        let schedule = v1::Schedule { event: Some(v1::Event::default()), ..v1::Schedule::default() };
        let sees = |caller, view| redact_for(&caller, view, schedule.clone()).event.is_some();
        assert!(sees(Caller::anonymous(), &open) && sees(Caller::node("n1"), &guarded));
        assert!(!sees(Caller::anonymous(), &guarded));
    }
}
