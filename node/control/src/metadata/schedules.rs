//! Schedules, and the tickets of delayed events, in no protocol.

use std::sync::Arc;
use std::time::Duration;

use weft_api::{checks, error};
use weft_broker::forward::Forwarder;
use weft_broker::sessions::SessionManager;
use weft_cluster::access::{self, On};
use weft_cluster::caller::Caller;
use weft_cluster::ids::{Millis, TopicId};
use weft_cluster::registry::{names, place_of};
use weft_cluster::schedule;
use weft_cluster::view::ClusterView;
use weft_host::Host;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{AskTicket, CreateSchedule, DeleteSchedule, PauseSchedule, ScheduleRecord};
use weft_proto::v1::{self, ErrorCode, Permission, publish_result};

use super::{CHANGE_TIMEOUT, MetadataStore, unexpected};

/// How long a description waits for the owner of the schedule's partition before it does without.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// All schedules and tickets. Cheap to clone.
///
/// Each method is `NOT_READY` while this node does not know its cluster: its client goes on to another one.
#[derive(Clone)]
pub struct ScheduleAdmin {
    catalogue: MetadataStore,
    forward: Forwarder,
    sessions: SessionManager,
    host: Arc<dyn Host>,
    /// `events.schedule_interval_min`.
    interval_min: Duration,
}

impl ScheduleAdmin {
    /// Of this node.
    pub fn new(
        catalogue: MetadataStore,
        forward: Forwarder,
        sessions: SessionManager,
        host: Arc<dyn Host>,
        interval_min: Duration,
    ) -> ScheduleAdmin {
        ScheduleAdmin { catalogue, forward, sessions, host, interval_min }
    }

    /// Makes a schedule.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `SCHEMA_MISMATCH` or `UNKNOWN_TOPIC`; `FAILED_PRECONDITION` if there is one of this name.
    pub async fn create(&self, caller: &Caller, schedule: v1::Schedule) -> Result<v1::Schedule, v1::Error> {
        self.catalogue.settled()?;
        checks::name("schedule", &schedule.name)?;
        let topic = self.topic(&schedule.namespace, &schedule.topic).await?;
        let interval = i64::try_from(self.interval_min.as_millis()).unwrap_or(i64::MAX);
        checks::schedule(&schedule, self.host.wall(), interval, topic.1)?;
        self.sessions.fits(TopicId(topic.0), &schedule.event.clone().unwrap_or_default())?;
        let command = CreateSchedule { topic: topic.0, schedule: Some(schedule) };
        match self.catalogue.change(caller, Command::CreateSchedule(command)).await? {
            Outcome::Schedule(record) => Ok(record.schedule.unwrap_or_default()),
            _ => Err(unexpected()),
        }
    }

    /// The schedules of a namespace, by name.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: that is no namespace.
    pub async fn list(&self, caller: &Caller, namespace: &str) -> Result<Vec<v1::Schedule>, v1::Error> {
        self.catalogue.settled()?;
        checks::name("namespace", names::namespace_or_default(namespace))?;
        let registry = self.catalogue.newest().await;
        let view = self.catalogue.view();
        let seen = |record: &ScheduleRecord| seen_by(caller, &view, record.schedule.clone().unwrap_or_default());
        Ok(registry.schedules(namespace).map(seen).collect())
    }

    /// Stops a schedule for a while, or has it go on.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub async fn pause(&self, caller: &Caller, request: v1::PauseScheduleRequest) -> Result<v1::Schedule, v1::Error> {
        self.catalogue.settled()?;
        let v1::PauseScheduleRequest { name, namespace, paused } = request;
        match self.catalogue.change(caller, Command::PauseSchedule(PauseSchedule { namespace, name, paused })).await? {
            Outcome::Schedule(record) => Ok(record.schedule.unwrap_or_default()),
            _ => Err(unexpected()),
        }
    }

    /// Deletes a schedule. What it has published stays.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub async fn delete(&self, caller: &Caller, request: v1::ScheduleRequest) -> Result<(), v1::Error> {
        self.catalogue.settled()?;
        let v1::ScheduleRequest { name, namespace } = request;
        self.catalogue.change(caller, Command::DeleteSchedule(DeleteSchedule { namespace, name })).await.map(drop)
    }

    /// A schedule, how far it is and when it fires next.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub async fn describe(
        &self,
        caller: &Caller,
        request: v1::ScheduleRequest,
    ) -> Result<v1::ScheduleDescription, v1::Error> {
        self.catalogue.settled()?;
        let (record, partitions) = self.find(&request).await?;
        let place = place_of(&record, partitions);
        let stats = self.forward.stats(caller, &[place], None, STATS_TIMEOUT).await;
        // A shard that has not heard of the schedule yet has published none of its ticks.
        let progress = stats.first().map(|stat| {
            let found = stat.schedules.iter().find(|progress| progress.schedule == record.id);
            found.map_or((0, 0), |progress| (progress.ticks, progress.last_ms))
        });
        let last_ms = progress.map_or(0, |(_, last_ms)| last_ms);
        let next = checks::plan(&record)?.next(Millis(last_ms), self.host.wall());
        Ok(v1::ScheduleDescription {
            partition: place.index,
            next_ms: next.map(|next| next.0),
            ticks: progress.map(|(ticks, _)| ticks),
            last_ms,
            schedule: record.schedule.map(|schedule| seen_by(caller, &self.catalogue.view(), schedule)),
        })
    }

    /// Publishes a schedule's event now.
    ///
    /// # Errors
    /// `NOT_FOUND`, and those of a publish.
    pub async fn fire(&self, caller: Caller, request: v1::ScheduleRequest) -> Result<v1::Receipt, v1::Error> {
        self.catalogue.settled()?;
        let (record, _) = self.find(&request).await?;
        let schedule = record.schedule.unwrap_or_default();
        let mut event = schedule.event.unwrap_or_default();
        event.headers.insert(schedule::SCHEDULE.to_owned(), schedule.name);
        let (topic, namespace, events) = (schedule.topic, schedule.namespace, vec![event]);
        let publish =
            v1::PublishRequest { topic, namespace, ack: v1::Ack::Committed.into(), events, ..Default::default() };
        let published = self.sessions.publish(caller, publish, None).await?;
        match published.results.into_iter().next().and_then(|result| result.result) {
            Some(publish_result::Result::Receipt(receipt)) => Ok(receipt),
            Some(publish_result::Result::Error(error)) => Err(error),
            None => Err(error(ErrorCode::Internal, "the publish has no outcome")),
        }
    }

    /// What has become of a delayed event. `cancel`: it is not to be delivered, unless it has been.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, or `NOT_FOUND`.
    pub async fn ticket(&self, caller: &Caller, ask: v1::TicketRequest, cancel: bool) -> Result<v1::Ticket, v1::Error> {
        let v1::TicketRequest { topic, namespace, partition, ticket } = ask;
        if cancel {
            self.catalogue.check(caller, Permission::Publish, On::Topic(&namespace, &topic))?;
        }
        let (topic, _, partitions) = self.topic(&namespace, &topic).await?;
        if partition >= partitions {
            let message = format!("the topic has {partitions} partitions, there is no {partition}");
            return Err(error(ErrorCode::UnknownPartition, message));
        }
        let ask = AskTicket { topic, partition, ticket, cancel, caller: None };
        self.forward.ticket(caller, ask, CHANGE_TIMEOUT).await
    }

    /// A schedule, and how many partitions its topic has.
    async fn find(&self, request: &v1::ScheduleRequest) -> Result<(ScheduleRecord, u32), v1::Error> {
        let v1::ScheduleRequest { name, namespace } = request;
        checks::name("schedule", name)?;
        checks::name("namespace", names::namespace_or_default(namespace))?;
        let registry = self.catalogue.with(|registry| registry.schedule(namespace, name).is_some()).await?;
        let found = registry.schedule(namespace, name);
        let found = found.and_then(|record| Some((record, registry.topic_by_id(TopicId(record.topic))?)));
        let unknown = || error(ErrorCode::NotFound, format!("there is no schedule named {name:?}"));
        found.map(|(record, topic)| (record.clone(), topic.partitions)).ok_or_else(unknown)
    }

    /// A topic's id, largest event and partitions.
    async fn topic(&self, namespace: &str, name: &str) -> Result<(u32, u32, u32), v1::Error> {
        checks::topic(namespace, name)?;
        let registry = self.catalogue.with(|registry| registry.topic(namespace, name).is_some()).await?;
        let unknown = || error(ErrorCode::UnknownTopic, format!("there is no topic named {name:?}"));
        let topic = registry.topic(namespace, name).ok_or_else(unknown)?;
        Ok((topic.id, topic.event_bytes_max, topic.partitions))
    }
}

/// What a caller is told of a schedule: its event only if it may read or write those of the topic.
fn seen_by(caller: &Caller, view: &ClusterView, schedule: v1::Schedule) -> v1::Schedule {
    let may = |wants| access::check(view, caller, wants, On::Topic(&schedule.namespace, &schedule.topic)).is_ok();
    if may(Permission::Subscribe) || may(Permission::Publish) {
        schedule
    } else {
        v1::Schedule { event: None, ..schedule }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::testing::FakeRegistry;

    #[test]
    fn the_event_of_a_schedule_is_for_those_who_may_have_the_events_of_its_topic() {
        let open = FakeRegistry::founded().catalogue().view();
        let guarded = ClusterView { enforces_access: true, ..ClusterView::clone(&open) };
        let schedule = v1::Schedule { event: Some(v1::Event::default()), ..v1::Schedule::default() };
        let sees = |caller, view| seen_by(&caller, view, schedule.clone()).event.is_some();
        assert!(sees(Caller::anonymous(), &open) && sees(Caller::node("n1"), &guarded));
        assert!(!sees(Caller::anonymous(), &guarded));
    }
}
