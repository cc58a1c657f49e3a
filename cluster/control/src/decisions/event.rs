//! Describes the state of one event in each group of its topic.

use weft_proto::v1::{GroupCursor, GroupDescription, TopicDescription};

/// An event's address, such as `orders/3/17`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventAddress<'a> {
    /// Its topic.
    pub topic: &'a str,
    /// Its topic and partition, such as `orders/3`.
    pub within: &'a str,
    partition: u32,
    offset: u64,
}

impl<'a> EventAddress<'a> {
    /// Parses `ListDecisionsRequest.about`. Returns `None` if it does not name an event.
    pub fn read(about: &'a str) -> Option<EventAddress<'a>> {
        let address = about.strip_prefix("event:").unwrap_or(about);
        let (within, offset) = address.rsplit_once('/')?;
        let (topic, partition) = within.rsplit_once('/')?;
        Some(EventAddress { topic, within, partition: partition.parse().ok()?, offset: offset.parse().ok()? })
    }

    /// Returns one sentence on whether the event is stored, and one for each group. `topic` is the current description
    /// from its leaders.
    pub fn describe(&self, topic: &TopicDescription) -> Vec<String> {
        let name = format!("{}/{}", self.within, self.offset);
        let offset = self.offset;
        let held = topic.partitions.iter().find(|partition| partition.partition == self.partition);
        let Some((start, end)) = held.and_then(|held| held.start_offset.zip(held.end_offset)) else {
            return vec![format!("the state of {name} is not known: the owner of its partition is not responding")];
        };
        if offset >= end {
            return vec![format!("there is no event {name} yet: the next offset is {end}")];
        }
        if held.is_some_and(|held| held.gaps.iter().any(|gap| (gap.start..gap.end).contains(&offset))) {
            return vec![format!("there is no event {name}: its offset was skipped after a restore or a recovery")];
        }
        let there = match offset < start {
            true => format!("{name} was deleted: the first retained offset is {start}"),
            false => format!("{name} is stored"),
        };
        std::iter::once(there).chain(topic.groups.iter().map(|group| self.of_group(group))).collect()
    }

    fn of_group(&self, group: &GroupDescription) -> String {
        let name = &group.name;
        let Some(cursor) = group.cursors.iter().find(|cursor| cursor.partition == self.partition) else {
            return format!("the position of group {name} is not known");
        };
        let record = group.group.as_ref();
        let settings = record.and_then(|record| record.settings.as_ref());
        if is_settled(cursor, self.offset) {
            let filter = settings.map(|settings| settings.filter()).filter(|filter| !filter.is_empty());
            let filter = filter.map_or_else(String::new, |filter| format!("; its filter is {filter}"));
            return format!("group {name} has finished processing it: it was acked, parked or skipped{filter}");
        }
        let is_pushed = record.is_some_and(|record| !record.handler.is_empty());
        let why = match waiting_before(cursor, self.offset) {
            _ if settings.is_some_and(|settings| settings.paused()) => "the group is paused".to_owned(),
            _ if group.members.is_empty() && !is_pushed => "the group has no consumers".to_owned(),
            0 => "it is next in line, in flight, or waiting for redelivery".to_owned(),
            before => format!("earlier events are also unhandled ({before})"),
        };
        format!("group {name} has not handled it: {why}")
    }
}

fn is_settled(cursor: &GroupCursor, offset: u64) -> bool {
    offset < cursor.acked_below || cursor.acked.iter().any(|range| (range.first..=range.last).contains(&offset))
}

/// Events before `offset` that are not acked.
fn waiting_before(cursor: &GroupCursor, offset: u64) -> u64 {
    let acked = cursor.acked.iter().filter(|range| range.last < offset).map(|range| range.last - range.first + 1);
    offset.saturating_sub(cursor.acked_below).saturating_sub(acked.sum())
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{AckedRange, Group, GroupMember, GroupSettings, PartitionDescription};

    use super::*;

    /// Partition 3 holds the events 10 to 99, and its groups are at 20, with 22 to 24 handled, too.
    fn topic(groups: Vec<GroupDescription>) -> TopicDescription {
        let held = PartitionDescription {
            partition: 3,
            start_offset: Some(10),
            end_offset: Some(100),
            ..PartitionDescription::default()
        };
        TopicDescription { partitions: vec![held], groups, ..TopicDescription::default() }
    }

    fn group(settings: GroupSettings, handler: &str, consumers: usize) -> GroupDescription {
        let acked = vec![AckedRange { first: 22, last: 24 }];
        GroupDescription {
            name: "billing".into(),
            cursors: vec![GroupCursor { partition: 3, acked_below: 20, acked, ..GroupCursor::default() }],
            group: Some(Group { settings: Some(settings), handler: handler.into(), ..Group::default() }),
            members: vec![GroupMember::default(); consumers],
            failing: None,
        }
    }

    fn describe(about: &str, groups: Vec<GroupDescription>) -> String {
        EventAddress::read(about).expect("an event").describe(&topic(groups)).join("; ")
    }

    #[test]
    fn parses_event_addresses() {
        let place = EventAddress { topic: "orders", within: "orders/3", partition: 3, offset: 17 };
        assert_eq!(EventAddress::read("orders/3/17"), Some(place));
        assert_eq!(EventAddress::read("event:orders/3/17"), Some(place));
        for other in ["orders/3", "3", "orders", "orders/x/17", "orders/3/x", "orders/3/", ""] {
            assert_eq!(EventAddress::read(other), None, "{other}");
        }
    }

    #[test]
    fn reports_whether_an_event_is_stored() {
        assert_eq!(describe("orders/3/17", Vec::new()), "orders/3/17 is stored");
        assert_eq!(describe("orders/3/100", Vec::new()), "there is no event orders/3/100 yet: the next offset is 100");
        assert_eq!(describe("orders/3/9", Vec::new()), "orders/3/9 was deleted: the first retained offset is 10");
        assert!(describe("orders/2/9", Vec::new()).contains("is not known"));
    }

    #[test]
    fn reports_the_state_of_an_event_in_each_group() {
        let none = GroupSettings::default;
        let paused = GroupSettings { paused: Some(true), ..none() };
        let filtered = GroupSettings { filter: Some("type = a".into()), ..none() };
        for (about, group, wanted) in [
            ("orders/3/19", group(none(), "", 0), "has finished processing it"),
            ("orders/3/23", group(filtered, "", 0), "skipped; its filter is type = a"),
            ("orders/3/25", group(paused, "", 1), "has not handled it: the group is paused"),
            ("orders/3/25", group(none(), "", 0), "has not handled it: the group has no consumers"),
            ("orders/3/25", group(none(), "shop.Billing/Handle", 0), "earlier events are also unhandled (2)"),
            ("orders/3/20", group(none(), "", 1), "it is next in line, in flight, or waiting for redelivery"),
        ] {
            let text = describe(about, vec![group]);
            assert!(text.contains("is stored; group billing ") && text.contains(wanted), "{about}: {text}");
        }
    }
}
