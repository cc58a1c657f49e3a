//! Consumer groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::filter::Filter;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ConfigureGroup, CreateGroup, DeleteGroup, GroupRecord, TopicRecord};
use weft_proto::v1::{Error, ErrorCode, GroupOrder, GroupSettings, OriginalGroupIds, StartAt};

use super::apply::{CommandResult, DONE, full, invalid};
use super::limits::{
    ACCEPT_BYTES_MAX, ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN, BACKOFF_FACTOR_MAX, BACKOFF_MS_MAX, DELIVERIES_MAX,
    FAIR_HEADER_BYTES_MAX, GROUP_LIMIT_MAX, GROUPS_PER_TOPIC_MAX, IN_FLIGHT_MAX, NAME_CHARS_MAX, RATE_PERIOD_MS_MAX,
    RATE_PERIOD_MS_MIN, TOPIC_NAME_CHARS_MAX,
};
use super::reserves::SharedLimit;
use super::{State, migrate_group, names, stored_group_settings};
use crate::group_config::Config;

impl State {
    /// Creates a group. If it exists, returns its record unchanged.
    pub(super) fn create_group(&mut self, command: &CreateGroup) -> CommandResult {
        names::check("group", &command.name).map_err(invalid)?;
        let topic = TopicId(command.topic);
        let Some(record) = self.topic_by_id(topic) else {
            return Err(error(ErrorCode::UnknownTopic, format!("there is no topic with ID {topic}")));
        };
        if let Some(group) = self.group(topic, &command.name) {
            return Ok(Outcome::Group(group.clone()));
        }
        let start = match command.start {
            0 => StartAt::Earliest as u32,
            start if start == StartAt::Earliest as u32 || start == StartAt::Now as u32 => start,
            start => return Err(invalid(format!("start is {start}: use 1 (earliest) or 2 (now)"))),
        };
        let settings = stored_group_settings(command.settings.clone(), command.ack_deadline_ms);
        check_settings(&settings, record)?;
        self.check_parking(
            record,
            &GroupRecord { name: command.name.clone(), settings: Some(settings.clone()), ..GroupRecord::default() },
        )?;
        if self.group_names.get(&topic).is_some_and(|groups| groups.len() >= GROUPS_PER_TOPIC_MAX) {
            return Err(full("groups of this topic", GROUPS_PER_TOPIC_MAX));
        }
        self.check_shared(SharedLimit::Groups, &record.namespace, 1)?;
        let id = self.next_group_id;
        self.next_group_id = id.checked_add(1).ok_or_else(|| full("group ids", u32::MAX))?;
        let record = GroupRecord {
            id,
            topic: topic.0,
            name: command.name.clone(),
            start,
            created_ms: self.log_time.0,
            settings: Some(settings),
            owner: command.owner.clone(),
            ..GroupRecord::default()
        };
        Ok(Outcome::Group(self.put_group(record)))
    }

    /// Changes the settings that the command specifies. Shards adopt them when they see the new record.
    pub(super) fn configure_group(&mut self, command: &ConfigureGroup) -> CommandResult {
        let topic = TopicId(command.topic);
        let (Some(record), Some(group)) = (self.topic_by_id(topic), self.group(topic, &command.name)) else {
            return Err(unknown_group(topic, &command.name));
        };
        let settings =
            changed(group.settings.clone().unwrap_or_default(), command.settings.clone().unwrap_or_default());
        check_settings(&settings, record)?;
        let group = GroupRecord { settings: Some(settings), ..group.clone() };
        self.check_parking(record, &group)?;
        Ok(Outcome::Group(self.put_group(group)))
    }

    /// Records the IDs by which clients know the groups that a promotion has restored.
    pub(super) fn put_original_group_ids(&mut self, original: &OriginalGroupIds) -> CommandResult {
        if original.names.len() != original.ids.len() {
            return Err(invalid("each group needs one original ID"));
        }
        for (name, id) in original.names.iter().zip(&original.ids) {
            if let Some(group) = self.group(TopicId(original.topic), name) {
                self.put_group(GroupRecord { original_id: *id, ..group.clone() });
            }
        }
        DONE
    }

    /// Rejects a group whose parked events could return to its topic through the groups of dead-letter topics.
    fn check_parking(&self, topic: &TopicRecord, group: &GroupRecord) -> Result<(), Error> {
        if !self.supports(Feature::DeadLetterTopicChecks) {
            return Ok(());
        }
        let first = dead_letter_topic(&topic.name, group);
        let mut seen = BTreeSet::from([first.clone()]);
        let mut next = vec![first.clone()];
        while let Some(name) = next.pop() {
            let Some(on) = self.topic(&topic.namespace, &name) else { continue };
            for other in self.groups_of(TopicId(on.id)) {
                let target = dead_letter_topic(&name, other);
                if target == topic.name {
                    return Err(invalid(format!(
                        "the group's parked events go to {first} and could loop back: group {} of {name} parks into {}; use \
             another dead_letter_topic",
                        other.name, topic.name
                    )));
                }
                if seen.insert(target.clone()) {
                    next.push(target);
                }
            }
        }
        Ok(())
    }

    /// Deletes a group. Shards drop its cursors when they see the deletion.
    pub(super) fn delete_group(&mut self, command: &DeleteGroup) -> CommandResult {
        let topic = TopicId(command.topic);
        let id = self.group_names.get_mut(&topic).and_then(|groups| groups.remove(&command.name));
        let id = id.ok_or_else(|| unknown_group(topic, &command.name))?;
        if self.group_names.get(&topic).is_some_and(OrdMap::is_empty) {
            self.group_names.remove(&topic);
        }
        self.groups.remove(&id);
        self.index_handler(id, None);
        DONE
    }

    /// Stores a group, and returns its record as stored.
    pub(super) fn put_group(&mut self, mut group: GroupRecord) -> GroupRecord {
        migrate_group(&mut group);
        let id = GroupId(group.id);
        self.index_handler(id, group.handler.as_ref());
        self.group_names.entry(TopicId(group.topic)).or_default().insert(group.name.clone(), id);
        self.groups.insert(id, Arc::new(group.clone()));
        group
    }
}

pub(super) fn unknown_group(topic: TopicId, name: &str) -> Error {
    error(ErrorCode::UnknownGroup, format!("the topic with ID {topic} has no group {name:?}"))
}

/// Returns `settings`, overridden by the values that `change` specifies.
fn changed(settings: GroupSettings, change: GroupSettings) -> GroupSettings {
    GroupSettings {
        ack_deadline_ms: change.ack_deadline_ms.or(settings.ack_deadline_ms),
        max_deliveries: change.max_deliveries.or(settings.max_deliveries),
        backoff_first_ms: change.backoff_first_ms.or(settings.backoff_first_ms),
        backoff_max_ms: change.backoff_max_ms.or(settings.backoff_max_ms),
        backoff_factor: change.backoff_factor.or(settings.backoff_factor),
        backoff_jitter: change.backoff_jitter.or(settings.backoff_jitter),
        max_in_flight: change.max_in_flight.or(settings.max_in_flight),
        order: change.order.or(settings.order),
        paused: change.paused.or(settings.paused),
        dead_letter_topic: change.dead_letter_topic.or(settings.dead_letter_topic),
        filter: change.filter.or(settings.filter),
        accept: change.accept.or(settings.accept),
        max_concurrent: change.max_concurrent.or(settings.max_concurrent),
        rate_limit: change.rate_limit.or(settings.rate_limit),
        rate_period_ms: change.rate_period_ms.or(settings.rate_period_ms),
        fair_header: change.fair_header.or(settings.fair_header),
        keep_results_ms: change.keep_results_ms.or(settings.keep_results_ms),
    }
}

/// Validates the settings that a group would have after a command.
fn check_settings(settings: &GroupSettings, topic: &TopicRecord) -> Result<(), Error> {
    let ranges = [
        ("ack_deadline_ms", settings.ack_deadline_ms, ACK_DEADLINE_MS_MIN, ACK_DEADLINE_MS_MAX),
        ("max_deliveries", settings.max_deliveries, 0, DELIVERIES_MAX),
        ("backoff_first_ms", settings.backoff_first_ms, 1, BACKOFF_MS_MAX),
        ("backoff_max_ms", settings.backoff_max_ms, 1, BACKOFF_MS_MAX),
        ("backoff_factor", settings.backoff_factor, 1, BACKOFF_FACTOR_MAX),
        ("max_in_flight", settings.max_in_flight, 0, IN_FLIGHT_MAX),
        ("max_concurrent", settings.max_concurrent, 0, GROUP_LIMIT_MAX),
        ("rate_limit", settings.rate_limit, 0, GROUP_LIMIT_MAX),
        ("rate_period_ms", settings.rate_period_ms, RATE_PERIOD_MS_MIN, RATE_PERIOD_MS_MAX),
    ];
    for (name, value, min, max) in ranges {
        if let Some(value) = value.filter(|value| !(min..=max).contains(value)) {
            return Err(invalid(format!("{name} is {value}: use {min} to {max}")));
        }
    }
    if let Some(jitter) = settings.backoff_jitter.filter(|jitter| !(0.0..=1.0).contains(jitter)) {
        return Err(invalid(format!("backoff_jitter is {jitter}: use 0 to 1")));
    }
    let config = Config::of(settings);
    if config.backoff.first > config.backoff.max {
        let first = config.backoff.first.as_millis();
        let max = config.backoff.max.as_millis();
        return Err(invalid(format!("backoff_first_ms is {first}: use at most backoff_max_ms, which is {max}")));
    }
    if let Some(order) =
        settings.order.filter(|order| !matches!(GroupOrder::try_from(*order), Ok(GroupOrder::Keyed | GroupOrder::None)))
    {
        return Err(invalid(format!("order is {order}: use 1 (keyed) or 2 (none)")));
    }
    if settings.accept().len() > ACCEPT_BYTES_MAX {
        return Err(invalid(format!("accept has {} bytes: use at most {ACCEPT_BYTES_MAX}", settings.accept().len())));
    }
    if settings.fair_header().len() > FAIR_HEADER_BYTES_MAX {
        let bytes = settings.fair_header().len();
        return Err(invalid(format!("fair_header has {bytes} bytes: use at most {FAIR_HEADER_BYTES_MAX}")));
    }
    if let Some(name) = settings.fair_header().strip_prefix("header.") {
        return Err(invalid(format!("fair_header is the name of a header, without a filter's prefix: use {name:?}")));
    }
    Filter::of(settings).map_err(|wrong| invalid(wrong.to_string()))?;
    match settings.dead_letter_topic.as_deref() {
        None | Some("") => Ok(()),
        Some(name) if name == topic.name => Err(invalid(
            "dead_letter_topic is the group's own topic, so parked events would be redelivered forever; use another topic",
        )),
        Some(name) => names::check_topic("dead-letter topic", name).map_err(invalid),
    }
}

/// Returns the name of the topic in which a group keeps the results of its jobs.
pub fn results_topic(topic: &str, group: &str) -> String {
    format!("{topic}.{group}.results")
}

/// Returns the name of a group's dead-letter topic. If the default name would be too long, it is made of the group's ID.
pub fn dead_letter_topic(topic: &str, group: &GroupRecord) -> String {
    let named = group.settings.as_ref().and_then(|settings| settings.dead_letter_topic.clone());
    named.filter(|name| !name.is_empty()).unwrap_or_else(|| {
        let name = format!("{topic}.{}.parked", group.name);
        // A topic that older releases could create keeps their limit, because its dead-letter topics may already exist.
        let chars_max = if names::is_extended_topic(topic) { TOPIC_NAME_CHARS_MAX } else { NAME_CHARS_MAX };
        if name.len() <= chars_max { name } else { format!("group-{}.parked", group.id) }
    })
}
