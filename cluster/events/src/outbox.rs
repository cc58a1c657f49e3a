//! Decides the next step for an outbox record (a parked event) from the registry.
//!
//! The local copy of the registry may be older than the record. A topic or group that it does not know yet must not be
//! mistaken for a deleted one, or the event would be lost or stored twice. The records themselves are in
//! [`crate::shard::Outbox`].

use weft_cluster_base::ids::{GroupId, TopicId};
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::OutboxRecord;

/// The next step for an outbox record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The local registry is older than the record, for example after a power failure or a restart.
    Wait,
    /// Drop the record: its group or source topic was deleted, and it has no sequence number in an existing topic.
    Forget,
    /// Assign a destination: it has none, or that topic was deleted.
    Route,
    /// Publish it to its destination.
    Publish,
}

/// Returns the next step for `record`. `registry` may be older than the record.
pub fn step(registry: &State, record: &OutboxRecord) -> Step {
    let source = TopicId(record.topic);
    let group = GroupId(record.group);
    let destination =
        record.place.map(|destination| TopicId(destination.topic)).filter(|topic| !registry.topic_gone(*topic));
    let knows = |topic: TopicId| registry.topic_by_id(topic).is_some();
    let gone = registry.topic_gone(source) || registry.group_gone(group);
    match destination {
        // The record holds a sequence number at its destination, so dropping it would leave a gap. Only its name is
        // published.
        Some(topic) if gone && knows(topic) => Step::Publish,
        None if gone => Step::Forget,
        _ if !gone && (!knows(source) || registry.group_by_id(group).is_none()) => Step::Wait,
        // The record may be stored under its first sequence number, so a second would duplicate it.
        Some(topic) if !knows(topic) => Step::Wait,
        Some(_) => Step::Publish,
        None => Step::Route,
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::LogPosition;
    use weft_cluster_registry::registry;
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::registry_outcome::Outcome;
    use weft_proto::internal::v1::{
        Bootstrap, CreateGroup, CreateTopic, DeleteGroup, DeleteTopic, NodeRecord, OutboxPlace, RegistryEntry,
    };

    use super::*;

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
    fn an_outdated_registry_is_not_mistaken_for_a_deletion() {
        let group = Command::CreateGroup(CreateGroup { topic: 1, name: "g".into(), ..CreateGroup::default() });
        let all = [topic("source"), group, topic("parked")];
        let no_group = Command::DeleteGroup(DeleteGroup { topic: 1, name: "g".into() });
        let no_target = Command::DeleteTopic(DeleteTopic { name: "parked".into(), ..DeleteTopic::default() });
        let place = OutboxPlace { topic: 2, ..OutboxPlace::default() };
        let new = OutboxRecord { topic: 1, group: 1, ..OutboxRecord::default() };
        let placed = OutboxRecord { place: Some(place), ..new.clone() };
        // Checks the steps for an unrouted and a routed record, with a registry that has applied only `commands`.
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
