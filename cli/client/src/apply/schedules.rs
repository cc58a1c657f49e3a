//! The `[[schedules]]` entries of a file.

use weft_api::checks;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_declarative::syntax::{
    Choice, Flag, List, Map, Milliseconds, Number, Optional, Syntax, Table, Text, expected,
};
use weft_declarative::{Entries, Fields, Section, Setting, SettingError, Value, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{CreateSchedule, DeleteSchedule, PauseSchedule, TopicRecord};
use weft_proto::v1::schedule::When;
use weft_proto::v1::{CatchUp, Cron, Error, Event, RawHeader, Schedule};

use super::binary::text_or_base64;
use super::resource::{PlanContext, Resource, invalid};

const CATCH_UPS: Choice =
    Choice(&[("none", CatchUp::None as i32), ("last", CatchUp::Last as i32), ("all", CatchUp::All as i32)]);

#[derive(Clone, Default, PartialEq)]
pub(super) struct ScheduleEntry {
    name: String,
    topic: String,
    cron: Option<String>,
    time_zone: String,
    every_ms: Option<u64>,
    at_ms: Option<i64>,
    /// A [`CatchUp`]. 0 stands for the default.
    catch_up: i32,
    catch_up_max: u32,
    /// `None` leaves an existing schedule as it is.
    paused: Option<bool>,
    event: EventEntry,
}

impl Section for ScheduleEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("name", &mut self.name, &Text);
        fields.required("topic", &mut self.topic, &Text);
        fields.field("cron", &mut self.cron, &Optional(Text));
        fields.field("time_zone", &mut self.time_zone, &Text);
        fields.field("every", &mut self.every_ms, &Optional(Milliseconds));
        fields.field("at", &mut self.at_ms, &Optional(Timestamp));
        fields.field("catch_up", &mut self.catch_up, &CATCH_UPS);
        fields.field("catch_up_max", &mut self.catch_up_max, &Number);
        fields.field("paused", &mut self.paused, &Optional(Flag));
        fields.field("event", &mut self.event, &Table);

        let timings = [self.cron.is_some(), self.every_ms.is_some(), self.at_ms.is_some()];
        if timings.into_iter().filter(|is_set| *is_set).count() != 1 {
            fields.reject("cron", "set exactly one of `cron`, `every` and `at`");
        }
        if self.cron.is_none() && !self.time_zone.is_empty() {
            fields.reject("time_zone", "applies only to `cron`; remove it");
        }
        if self.catch_up == CatchUp::Last as i32 {
            self.catch_up = 0;
        }
    }
}

#[derive(Clone, Default, PartialEq)]
struct EventEntry(Event);

impl Section for EventEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        let event = &mut self.0;
        fields.field("type", &mut event.r#type, &Text);
        text_or_base64(fields, "key", "key_base64", &mut event.key);
        text_or_base64(fields, "data", "data_base64", &mut event.data);
        fields.field("datacontenttype", &mut event.datacontenttype, &Text);
        fields.field("id", &mut event.id, &Text);
        fields.field("source", &mut event.source, &Text);
        fields.field("subject", &mut event.subject, &Text);
        fields.field("time", &mut event.time_ms, &Timestamp);
        fields.field("ttl", &mut event.ttl_s, &Seconds);
        fields.field("headers", &mut event.headers, &Map(Text));
        fields.field("empty_key", &mut event.empty_key, &Flag);
        fields.field("null_data", &mut event.null_data, &Flag);
        let mut raw_headers: Vec<_> = event.raw_headers.drain(..).map(RawHeaderEntry).collect();
        fields.field("raw_headers", &mut raw_headers, &List(Table));
        event.raw_headers = raw_headers.into_iter().map(|entry| entry.0).collect();
    }
}

#[derive(Clone, Default, PartialEq)]
struct RawHeaderEntry(RawHeader);

impl Section for RawHeaderEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("name", &mut self.0.name, &Text);
        fields.field("value_base64", &mut self.0.value, &Optional(super::binary::Base64));
    }
}

/// An RFC 3339 time with an offset, stored as Unix time in milliseconds.
struct Timestamp;

impl Syntax<i64> for Timestamp {
    fn read(&self, setting: &Setting) -> Result<i64, SettingError> {
        let time = Text.read(setting).ok().and_then(|text| text.parse::<jiff::Timestamp>().ok());
        let time = time.ok_or_else(|| expected(setting, "a time with an offset, such as \"2035-03-01T08:00:00Z\""))?;
        Ok(time.as_millisecond())
    }

    fn write(&self, ms: &i64) -> Value {
        jiff::Timestamp::from_millisecond(*ms)
            .map_or(Value::Integer((*ms).into()), |time| Value::Text(time.to_string()))
    }
}

/// A duration, stored in seconds.
struct Seconds;

impl Syntax<u32> for Seconds {
    fn read(&self, setting: &Setting) -> Result<u32, SettingError> {
        let ms: u64 = Milliseconds.read(setting)?;
        let seconds = u32::try_from(ms / 1_000).ok().filter(|_| ms.is_multiple_of(1_000));
        seconds.ok_or_else(|| expected(setting, "a whole number of seconds, below 136 years"))
    }

    fn write(&self, seconds: &u32) -> Value {
        Milliseconds.write(&(u64::from(*seconds) * 1_000))
    }
}

impl ScheduleEntry {
    fn of(schedule: &Schedule) -> ScheduleEntry {
        let mut entry = ScheduleEntry {
            name: schedule.name.clone(),
            topic: schedule.topic.clone(),
            catch_up: if schedule.catch_up() == CatchUp::Last { 0 } else { schedule.catch_up },
            catch_up_max: schedule.catch_up_max,
            paused: schedule.paused.then_some(true),
            event: EventEntry(schedule.event.clone().unwrap_or_default()),
            ..ScheduleEntry::default()
        };
        match schedule.when.clone() {
            Some(When::Cron(Cron { expression, time_zone })) => {
                entry.cron = Some(expression);
                entry.time_zone = time_zone;
            }
            Some(When::EveryMs(every_ms)) => entry.every_ms = Some(every_ms),
            Some(When::AtMs(at_ms)) => entry.at_ms = Some(at_ms),
            None => {}
        }
        entry
    }

    fn schedule(&self, namespace: &str, paused: bool) -> Schedule {
        let cron =
            self.cron.clone().map(|expression| When::Cron(Cron { expression, time_zone: self.time_zone.clone() }));
        Schedule {
            name: self.name.clone(),
            namespace: namespace.to_owned(),
            topic: self.topic.clone(),
            when: cron.or(self.every_ms.map(When::EveryMs)).or(self.at_ms.map(When::AtMs)),
            event: Some(self.event.0.clone()),
            catch_up: self.catch_up,
            catch_up_max: self.catch_up_max,
            paused,
            created_ms: 0,
        }
    }

    fn check_schema(&self, registry: &State, topic: &TopicRecord) -> Result<(), Error> {
        let latest = registry.schema_of(TopicId(topic.id)).and_then(|record| record.versions.last());
        let Some(latest) = latest else { return Ok(()) };
        let schema = checks::schema(&latest.definition.clone().unwrap_or_default());
        checks::matches_schema(&schema.map_err(|fault| invalid(fault.to_string()))?, latest.version, &self.event.0)
    }
}

impl Resource for ScheduleEntry {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn subject(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        Some(write_section(&ScheduleEntry::of(registry.schedule(namespace, &self.name)?.schedule.as_ref()?)))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let topic = context.topic(&self.topic)?;
        let namespace = context.namespace.to_owned();
        let name = self.name.clone();
        let current = context.registry.schedule(&namespace, &name).and_then(|record| record.schedule.as_ref());
        let paused = self.paused.unwrap_or(current.is_some_and(|current| current.paused));
        if current.is_some_and(|current| ScheduleEntry { paused: self.paused, ..ScheduleEntry::of(current) } == *self) {
            return Ok(vec![Command::PauseSchedule(PauseSchedule { namespace, name, paused })]);
        }

        let schedule = self.schedule(&namespace, paused);
        checks::schedule(&schedule, context.now, context.schedule_interval_ms_min, topic.event_bytes_max)?;
        self.check_schema(context.registry, topic)?;
        if !paused && schedule.catch_up() != CatchUp::None && self.at_ms.is_some_and(|at_ms| at_ms < context.now.0) {
            context
                .warnings
                .push("`at` is in the past, so it fires immediately unless catch_up is \"none\"".to_owned());
        }
        let mut commands = Vec::new();
        if current.is_some() {
            context
                .warnings
                .push("this change recreates the schedule, so its ticks are numbered from 1 again".to_owned());
            commands.push(Command::DeleteSchedule(DeleteSchedule { namespace, name }));
        }
        commands.push(Command::CreateSchedule(CreateSchedule { topic: topic.id, schedule: Some(schedule) }));
        Ok(commands)
    }
}

/// Omits the schedules whose event may be hidden from the caller, because applying their entries would erase it.
pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    let schedules = registry.schedules(namespace).filter_map(|record| record.schedule.as_ref());
    let complete = schedules.filter(|schedule| schedule.event.is_some());
    complete.map(|schedule| write_section(&ScheduleEntry::of(schedule))).collect()
}
