//! What becomes of the records in shards' outboxes, as far as the registry decides it.

use weft_cluster_base::ids::{GroupId, TopicId};
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::OutboxRecord;

/// The feature level that adds redrives, copies above the maximum event size, and reports of lost consumers.
pub const DEAD_LETTERS_LEVEL: u32 = 3;

/// What may be done about a record now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The registry's copy here is older than the record: after a power cut, or at a node that has just come back.
    Wait,
    /// Its group is gone: where that was is forgotten, and what it had given up as well.
    Forget,
    /// It has no place, or that one's topic is gone.
    Route,
    /// It has a place.
    Publish,
}

/// What may be done about `record`, as a copy of the registry shows it that may be older than the record.
pub fn step(registry: &State, record: &OutboxRecord) -> Step {
    let source = TopicId(record.topic);
    let group = GroupId(record.group);
    let place = record.place.map(|place| TopicId(place.topic)).filter(|topic| !registry.topic_gone(*topic));
    let knows = |topic: TopicId| registry.topic_by_id(topic).is_some();
    let gone = registry.topic_gone(source) || registry.group_gone(group);
    match place {
        // Its number is taken at that partition: left out, it would be a gap there. All that is told of it is its name.
        Some(topic) if gone && knows(topic) => Step::Publish,
        None if gone => Step::Forget,
        _ if !gone && (!knows(source) || registry.group_by_id(group).is_none()) => Step::Wait,
        // A second number for what may be stored under the first would be a second copy.
        Some(topic) if !knows(topic) => Step::Wait,
        Some(_) => Step::Publish,
        None => Step::Route,
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::registry_outcome::Outcome;
    use weft_proto::internal::v1::{
        Bootstrap, CreateGroup, CreateTopic, DeleteGroup, DeleteTopic, NodeRecord, OutboxPlace, RegistryEntry,
    };

    use super::*;
    use weft_cluster_base::ids::LogPosition;
    use weft_cluster_registry::registry;

    /// A registry after some commands, in a cluster of one node.
    fn after(commands: &[Command]) -> State {
        let node =
            NodeRecord { id: 1, name: "n1".into(), level_max: 1, registry_replica_id: 1, ..NodeRecord::default() };
        let bootstrap = Bootstrap { cluster_id: 7, shards: 1, replication: 1, nodes: vec![node], level: 1 };
        let mut state = State::default();
        for (command, index) in [Command::Bootstrap(bootstrap)].iter().chain(commands).zip(1..) {
            let command = Some(registry::command(command.clone()));
            let entry = RegistryEntry { log_time_ms: 5, command };
            let outcome = state.apply(LogPosition { term: 1, index }, &entry).outcome;
            assert!(!matches!(outcome, Some(Outcome::Error(_))), "{outcome:?}");
        }
        state
    }

    fn topic(name: &str) -> Command {
        let name = name.to_owned();
        let partitions = 1;
        let event_bytes_max = 1 << 20;
        Command::CreateTopic(CreateTopic { name, partitions, event_bytes_max, ..CreateTopic::default() })
    }

    #[test]
    fn what_the_copy_does_not_know_yet_is_not_what_is_gone() {
        let group = Command::CreateGroup(CreateGroup { topic: 1, name: "g".into(), ..CreateGroup::default() });
        let all = [topic("source"), group, topic("parked")];
        let no_group = Command::DeleteGroup(DeleteGroup { topic: 1, name: "g".into() });
        let no_target = Command::DeleteTopic(DeleteTopic { name: "parked".into(), ..DeleteTopic::default() });
        let place = OutboxPlace { topic: 2, ..OutboxPlace::default() };
        let new = OutboxRecord { topic: 1, group: 1, ..OutboxRecord::default() };
        let placed = OutboxRecord { place: Some(place), ..new.clone() };
        // With the copy after so many commands, and what came later: a record without a place, and one with.
        let check = |commands: &[Command], fresh: Step, known: Step| {
            let registry = after(commands);
            assert_eq!((step(&registry, &new), step(&registry, &placed)), (fresh, known), "{commands:?}");
        };
        check(&[], Step::Wait, Step::Wait);
        check(&all[..1], Step::Wait, Step::Wait);
        check(&all[..2], Step::Route, Step::Wait);
        check(&all, Step::Route, Step::Publish);
        check(&[&all[..], std::slice::from_ref(&no_target)].concat(), Step::Route, Step::Route);
        check(&[&all[..], std::slice::from_ref(&no_group)].concat(), Step::Forget, Step::Publish);
        check(&[&all[..], &[no_target, no_group]].concat(), Step::Forget, Step::Forget);
    }
}
