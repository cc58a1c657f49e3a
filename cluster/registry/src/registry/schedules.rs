//! Schedules.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use prost::Message;
use weft_cluster_base::errors::error;
use weft_cluster_base::hashing::partition_with;
use weft_cluster_base::ids::{PartitionId, ScheduleId, TopicId};
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{CreateSchedule, DeleteSchedule, PauseSchedule, ScheduleRecord, TopicRecord};
use weft_proto::v1::{CatchUp, Error, ErrorCode, Schedule, schedule};

use super::apply::{CommandResult, DONE, failed_precondition, full, invalid};
use super::limits::{CRON_BYTES_MAX, SCHEDULE_EVENT_BYTES_MAX};
use super::reserves::SharedLimit;
use super::{State, names};
use crate::registry::limits::CATCH_UP_MAX;

impl State {
    /// A schedule by name. An empty namespace stands for "default".
    pub fn schedule(&self, namespace: &str, name: &str) -> Option<&ScheduleRecord> {
        let id = self.schedule_names.get(names::namespace_or_default(namespace))?.get(name)?;
        self.schedule_by_id(*id).map(Arc::as_ref)
    }

    /// A schedule by ID. The `Arc` stays the same until the schedule changes.
    pub fn schedule_by_id(&self, id: ScheduleId) -> Option<&Arc<ScheduleRecord>> {
        self.schedules.get(&id)
    }

    /// The schedules of a namespace, by name. An empty namespace stands for "default".
    pub fn schedules(&self, namespace: &str) -> impl Iterator<Item = &ScheduleRecord> {
        let ids = self.schedule_names.get(names::namespace_or_default(namespace));
        ids.into_iter().flat_map(OrdMap::values).filter_map(|id| self.schedule_by_id(*id).map(Arc::as_ref))
    }

    /// The schedules that publish to a topic, by id.
    pub fn schedules_of(&self, topic: TopicId) -> impl Iterator<Item = &ScheduleRecord> {
        let ids = self.topic_schedules.get(&topic);
        ids.into_iter().flat_map(OrdSet::iter).filter_map(|id| self.schedule_by_id(*id).map(Arc::as_ref))
    }

    /// Whether a schedule was deleted. False for an ID that this state has not assigned yet.
    pub fn schedule_gone(&self, id: ScheduleId) -> bool {
        id.0 < self.next_schedule_id && !self.schedules.contains_key(&id)
    }

    /// The schedule's times are validated before the proposal, because replicas may have different time zone databases.
    pub(super) fn create_schedule(&mut self, command: &CreateSchedule) -> CommandResult {
        let schedule = command.schedule.clone().unwrap_or_default();
        let namespace = names::namespace_or_default(&schedule.namespace).to_owned();
        check(&schedule)?;
        let topic = TopicId(command.topic);
        let Some(record) = self.topic_by_id(topic).filter(|topic| topic.namespace == namespace) else {
            let message = format!("there is no topic with ID {topic} in namespace {namespace}");
            return Err(error(ErrorCode::UnknownTopic, message));
        };
        let topic_name = record.name.clone();
        if self.schedule(&namespace, &schedule.name).is_some() {
            return Err(failed_precondition(format!(
                "schedule {namespace}/{} already exists; delete it first",
                schedule.name
            )));
        }
        self.check_shared(SharedLimit::Schedules, &namespace, 1)?;
        let id = self.next_schedule_id.max(1);
        self.next_schedule_id = id.checked_add(1).ok_or_else(|| full("schedule ids", u32::MAX))?;
        let now = self.log_time.0;
        let schedule = Schedule { namespace, topic: topic_name, created_ms: now, ..schedule };
        let record = ScheduleRecord { id, topic: topic.0, schedule: Some(schedule), since_ms: now, partitions: 0 };
        self.put_schedule(record.clone());
        Ok(Outcome::Schedule(record))
    }

    /// Pauses or resumes a schedule. Ticks that were due during a pause are not caught up.
    pub(super) fn pause_schedule(&mut self, command: &PauseSchedule) -> CommandResult {
        let unknown = || unknown(&command.namespace, &command.name);
        let mut record = self.schedule(&command.namespace, &command.name).ok_or_else(unknown)?.clone();
        let schedule = record.schedule.get_or_insert_default();
        if schedule.paused && !command.paused {
            record.since_ms = self.log_time.0;
        }
        schedule.paused = command.paused;
        self.put_schedule(record.clone());
        Ok(Outcome::Schedule(record))
    }

    /// Deletes a schedule. Its shard drops it when it sees the deletion.
    pub(super) fn delete_schedule(&mut self, command: &DeleteSchedule) -> CommandResult {
        let record = self.schedule(&command.namespace, &command.name).cloned();
        let record = record.ok_or_else(|| unknown(&command.namespace, &command.name))?;
        self.drop_schedule(&record);
        DONE
    }

    /// Keeps a topic's schedules in their partitions when it grows beyond `partitions`. Only that shard knows their progress.
    pub(super) fn pin_schedules_of(&mut self, topic: TopicId, partitions: u32) {
        let unpinned: Vec<_> = self.schedules_of(topic).filter(|record| record.partitions == 0).cloned().collect();
        for record in unpinned {
            self.put_schedule(ScheduleRecord { partitions, ..record });
        }
    }

    /// Starts the schedules that were created or resumed after the current log time.
    pub(super) fn rewind_schedules(&mut self) {
        let now = self.log_time.0;
        let ahead: Vec<_> = self.schedules.values().filter(|record| record.since_ms > now).cloned().collect();
        for record in ahead {
            let mut record = ScheduleRecord { since_ms: now, ..ScheduleRecord::clone(&record) };
            let schedule = record.schedule.get_or_insert_default();
            schedule.created_ms = schedule.created_ms.min(now);
            self.put_schedule(record);
        }
    }

    pub(super) fn drop_schedules_of(&mut self, topic: TopicId) {
        for record in self.schedules_of(topic).cloned().collect::<Vec<_>>() {
            self.drop_schedule(&record);
        }
    }

    fn drop_schedule(&mut self, record: &ScheduleRecord) {
        let id = ScheduleId(record.id);
        let topic = TopicId(record.topic);
        let (namespace, name) = record.schedule.as_ref().map(|it| (&it.namespace, &it.name)).unzip();
        self.schedules.remove(&id);
        if let (Some(namespace), Some(name)) = (namespace, name)
            && let Some(names) = self.schedule_names.get_mut(namespace)
        {
            names.remove(name);
            if names.is_empty() {
                self.schedule_names.remove(namespace);
            }
        }
        if let Some(of_topic) = self.topic_schedules.get_mut(&topic) {
            of_topic.remove(&id);
            if of_topic.is_empty() {
                self.topic_schedules.remove(&topic);
            }
        }
    }

    pub(super) fn put_schedule(&mut self, record: ScheduleRecord) {
        let id = ScheduleId(record.id);
        let schedule = record.schedule.clone().unwrap_or_default();
        self.schedule_names.entry(schedule.namespace).or_default().insert(schedule.name, id);
        self.topic_schedules.entry(TopicId(record.topic)).or_default().insert(id);
        self.schedules.insert(id, Arc::new(record));
    }
}

fn unknown(namespace: &str, name: &str) -> Error {
    let namespace = names::namespace_or_default(namespace);
    error(ErrorCode::NotFound, format!("there is no schedule {namespace}/{name}"))
}

fn check(schedule: &Schedule) -> Result<(), Error> {
    names::check("namespace", names::namespace_or_default(&schedule.namespace)).map_err(invalid)?;
    names::check("schedule", &schedule.name).map_err(invalid)?;
    let bytes = schedule.event.as_ref().map_or(0, Message::encoded_len);
    if bytes > SCHEDULE_EVENT_BYTES_MAX {
        return Err(invalid(format!("the schedule's event has {bytes} bytes; use at most {SCHEDULE_EVENT_BYTES_MAX}")));
    }
    if let Some(schedule::When::Cron(cron)) = &schedule.when
        && cron.expression.len().max(cron.time_zone.len()) > CRON_BYTES_MAX
    {
        return Err(invalid(format!("cron.expression and cron.time_zone must be at most {CRON_BYTES_MAX} bytes")));
    }
    if schedule.when.is_none() {
        return Err(invalid("the schedule specifies no time"));
    }
    if CatchUp::try_from(schedule.catch_up).is_err() {
        return Err(invalid(format!("catch_up is {}: use 1 (none), 2 (last) or 3 (all)", schedule.catch_up)));
    }
    if schedule.catch_up_max > CATCH_UP_MAX {
        return Err(invalid(format!("catch_up_max is {}: use at most {CATCH_UP_MAX}", schedule.catch_up_max)));
    }
    Ok(())
}

/// Returns the partition that a schedule publishes to. It is chosen by the event's key, or by the schedule's name if
/// there is no key.
pub fn schedule_partition(record: &ScheduleRecord, topic: &TopicRecord) -> PartitionId {
    let schedule = record.schedule.as_ref();
    let key = schedule.and_then(|schedule| schedule.event.as_ref()).map(|event| &event.key[..]);
    let name = schedule.map_or(&b""[..], |schedule| schedule.name.as_bytes());
    let key = key.filter(|key| !key.is_empty()).unwrap_or(name);
    let partitions = if record.partitions == 0 { topic.partitions } else { record.partitions };
    PartitionId { topic: TopicId(record.topic), index: partition_with(topic.partitioner(), key, partitions) }
}
