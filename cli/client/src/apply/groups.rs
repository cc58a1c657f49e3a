//! The `[[groups]]` entries of a file.

use weft_cluster_base::filter::Filter;
use weft_cluster_base::ids::TopicId;
use weft_cluster_events::delivery::Config;
use weft_cluster_registry::group_config::{
    LIMITED_BACKOFF, RATE_PERIOD_MS_DEFAULT, add_default_backoff, has_backoff, names_backoff,
};
use weft_cluster_registry::registry::{State, dead_letter_topic};
use weft_declarative::syntax::{Choice, Flag, Milliseconds, Number, Optional, Text};
use weft_declarative::{Entries, Fields, Section, check_accept, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureGroup, CreateGroup, GroupRecord, TopicRecord};
use weft_proto::v1::{Error, GroupOrder, GroupSettings, StartAt};

use super::resource::{PlanContext, Resource, invalid};

const STARTS: Choice = Choice(&[("earliest", StartAt::Earliest as i32), ("now", StartAt::Now as i32)]);
const ORDERS: Choice = Choice(&[("keyed", GroupOrder::Keyed as i32), ("none", GroupOrder::None as i32)]);

#[derive(Clone, Default, PartialEq)]
pub(super) struct GroupEntry {
    topic: String,
    name: String,
    /// A [`StartAt`]. Applies only when the group is created.
    start: i32,
    settings: GroupSettings,
}

impl Section for GroupEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        let settings = &mut self.settings;
        fields.required("topic", &mut self.topic, &Text);
        fields.required("name", &mut self.name, &Text);
        fields.field("start", &mut self.start, &STARTS);
        fields.field("filter", &mut settings.filter, &Optional(Text));
        fields.field("order", &mut settings.order, &Optional(ORDERS));
        fields.field("ack_deadline", &mut settings.ack_deadline_ms, &Optional(Milliseconds));
        fields.field("max_deliveries", &mut settings.max_deliveries, &Optional(Number));
        fields.field("max_in_flight", &mut settings.max_in_flight, &Optional(Number));
        fields.field("max_concurrent", &mut settings.max_concurrent, &Optional(Number));
        fields.field("rate_limit", &mut settings.rate_limit, &Optional(Number));
        fields.field("rate_period", &mut settings.rate_period_ms, &Optional(Milliseconds));
        fields.field("fair_header", &mut settings.fair_header, &Optional(Text));
        fields.field("keep_results", &mut settings.keep_results_ms, &Optional(Milliseconds));
        fields.field("backoff_first", &mut settings.backoff_first_ms, &Optional(Milliseconds));
        fields.field("backoff_max", &mut settings.backoff_max_ms, &Optional(Milliseconds));
        fields.field("backoff_factor", &mut settings.backoff_factor, &Optional(Number));
        fields.field("backoff_jitter", &mut settings.backoff_jitter, &Optional(Number));
        fields.field("dead_letter_topic", &mut settings.dead_letter_topic, &Optional(Text));
        fields.field("accept", &mut settings.accept, &Optional(Text));
        fields.field("paused", &mut settings.paused, &Optional(Flag));
    }
}

impl GroupEntry {
    fn of(topic: &TopicRecord, group: &GroupRecord) -> GroupEntry {
        let effective = effective(topic, group);
        let mut settings = difference(&effective, &with_defaults(&GroupSettings::default()));
        // With a delivery limit, an entry without a backoff stands for the limit's.
        if effective.max_deliveries() > 0 && has_backoff(&effective, LIMITED_BACKOFF) {
            settings = GroupSettings { backoff_first_ms: None, backoff_max_ms: None, backoff_factor: None, ..settings };
        } else if effective.max_deliveries() > 0 && !names_backoff(&settings) {
            settings.backoff_first_ms = effective.backoff_first_ms;
        }
        GroupEntry {
            topic: topic.name.clone(),
            name: group.name.clone(),
            start: if group.start == StartAt::Now as u32 { StartAt::Now.into() } else { 0 },
            settings,
        }
    }
}

/// Returns a group's settings with every field set. The default dead-letter topic is empty.
fn effective(topic: &TopicRecord, group: &GroupRecord) -> GroupSettings {
    let mut settings = with_defaults(&group.settings.clone().unwrap_or_default());
    if settings.dead_letter_topic() == dead_letter_topic(&topic.name, &GroupRecord { settings: None, ..group.clone() })
    {
        settings.dead_letter_topic = Some(String::new());
    }
    settings
}

fn with_defaults(settings: &GroupSettings) -> GroupSettings {
    GroupSettings {
        dead_letter_topic: Some(settings.dead_letter_topic().to_owned()),
        filter: Some(settings.filter().to_owned()),
        accept: Some(settings.accept().to_owned()),
        max_concurrent: Some(settings.max_concurrent()),
        rate_limit: Some(settings.rate_limit()),
        rate_period_ms: Some(settings.rate_period_ms.unwrap_or(RATE_PERIOD_MS_DEFAULT)),
        fair_header: Some(settings.fair_header().to_owned()),
        keep_results_ms: Some(settings.keep_results_ms()),
        ..Config::of(settings).settings()
    }
}

/// Returns the fields of `settings` that differ from `base`.
fn difference(settings: &GroupSettings, base: &GroupSettings) -> GroupSettings {
    fn unless<T: Clone + PartialEq>(value: &Option<T>, base: &Option<T>) -> Option<T> {
        value.clone().filter(|_| value != base)
    }
    GroupSettings {
        ack_deadline_ms: unless(&settings.ack_deadline_ms, &base.ack_deadline_ms),
        max_deliveries: unless(&settings.max_deliveries, &base.max_deliveries),
        backoff_first_ms: unless(&settings.backoff_first_ms, &base.backoff_first_ms),
        backoff_max_ms: unless(&settings.backoff_max_ms, &base.backoff_max_ms),
        backoff_factor: unless(&settings.backoff_factor, &base.backoff_factor),
        backoff_jitter: unless(&settings.backoff_jitter, &base.backoff_jitter),
        max_in_flight: unless(&settings.max_in_flight, &base.max_in_flight),
        order: unless(&settings.order, &base.order),
        paused: unless(&settings.paused, &base.paused),
        dead_letter_topic: unless(&settings.dead_letter_topic, &base.dead_letter_topic),
        filter: unless(&settings.filter, &base.filter),
        accept: unless(&settings.accept, &base.accept),
        max_concurrent: unless(&settings.max_concurrent, &base.max_concurrent),
        rate_limit: unless(&settings.rate_limit, &base.rate_limit),
        rate_period_ms: unless(&settings.rate_period_ms, &base.rate_period_ms),
        fair_header: unless(&settings.fair_header, &base.fair_header),
        keep_results_ms: unless(&settings.keep_results_ms, &base.keep_results_ms),
    }
}

impl Resource for GroupEntry {
    fn name(&self) -> String {
        format!("{}/{}", self.topic, self.name)
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        let topic = registry.topic(namespace, &self.topic)?;
        Some(write_section(&GroupEntry::of(topic, registry.group(TopicId(topic.id), &self.name)?)))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let topic = context.topic(&self.topic)?;
        let name = self.name.clone();
        check_accept(Some(&self.settings))?;
        let current = context.registry.group(TopicId(topic.id), &self.name);
        let stored = current.map(|group| effective(topic, group)).unwrap_or_default();
        if let Err(error) = Filter::check(self.settings.filter()) {
            // A group keeps a filter that an older release accepted.
            if stored.filter != self.settings.filter {
                return Err(invalid(error.to_string()));
            }
            context.warnings.push(error.to_string());
        }
        let mut settings = self.settings.clone();
        // An unchanged file leaves a group its short backoff, which older releases gave to groups with a delivery limit too.
        if stored.max_deliveries() == 0 || !has_backoff(&stored, Config::default().backoff) {
            add_default_backoff(&mut settings, &GroupSettings::default());
        }
        let Some(current) = current else {
            let start = self.start.unsigned_abs();
            let settings = Some(settings);
            return Ok(vec![Command::CreateGroup(CreateGroup {
                topic: topic.id,
                name,
                start,
                settings,
                ..CreateGroup::default()
            })]);
        };
        if self.start != 0 && self.start.unsigned_abs() != current.start {
            context.warnings.push("start applies only to a new group; move this one with `weft group seek`".to_owned());
        }

        // A group that an operator has paused stays paused unless the file sets `paused`.
        let wanted = GroupSettings { paused: self.settings.paused, ..with_defaults(&settings) };
        let mut changes = difference(&wanted, &stored);
        if changes.max_deliveries.is_some() {
            // Otherwise the node would choose the backoff.
            changes.backoff_first_ms = wanted.backoff_first_ms;
        }
        if changes == GroupSettings::default() {
            return Ok(Vec::new());
        }
        Ok(vec![Command::ConfigureGroup(ConfigureGroup { topic: topic.id, name, settings: Some(changes) })])
    }
}

pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    let mut entries = Vec::new();
    for topic in registry.topics(namespace) {
        entries.extend(registry.groups_of(TopicId(topic.id)).map(|group| write_section(&GroupEntry::of(topic, group))));
    }
    entries
}
