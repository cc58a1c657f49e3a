//! Decides whether a static member of the classic protocol can keep its assignment when it restarts.
//!
//! Members request rebalances themselves, but a new process does not know what its predecessor subscribed to, which partitions
//! there were, or which rebalance it had left unfinished.

use std::collections::{BTreeMap, BTreeSet};

use weft_kafka_wire::consumer::{self, Assignment};
use weft_proto::internal::v1::{KafkaGroupDescription, KafkaJoin};
use weft_proto::v1::KafkaGroupState;

use super::authorization::subscription_topics;

/// Returns whether the restart that `join` may be needs a rebalance. `partitions_of` returns a topic's partition count.
pub(super) fn is_assignment_outdated(
    group: &KafkaGroupDescription,
    join: &KafkaJoin,
    partitions_of: impl Fn(&str) -> Option<u32>,
) -> bool {
    if group.protocol_type != consumer::PROTOCOL_TYPE {
        return false;
    }
    let topics = |metadata| BTreeSet::from_iter(subscription_topics(&group.protocol_type, metadata));
    let instance_id = join.member.as_ref().map(|member| &member.instance_id);
    let previous = group.members.iter().find(|member| Some(&member.instance_id) == instance_id);
    let offered = join.protocols.iter().find(|protocol| protocol.name == group.protocol);
    let is_same = previous.zip(offered).is_some_and(|(old, new)| topics(&old.metadata) == topics(&new.metadata));
    if !is_same || group.state() != KafkaGroupState::Stable {
        return true;
    }

    let mut assigned = BTreeMap::<String, BTreeSet<i32>>::new();
    for member in &group.members {
        let Ok(assignment) = Assignment::decode(member.assignment.clone()) else { return false };
        for topic in assignment.assigned_partitions {
            assigned.entry(topic.topic).or_default().extend(topic.partitions);
        }
    }
    let subscribed: BTreeSet<String> = group.members.iter().flat_map(|member| topics(&member.metadata)).collect();
    subscribed.iter().any(|topic| {
        let existing = 0..partitions_of(topic).unwrap_or(0).cast_signed();
        !existing.eq(assigned.get(topic).into_iter().flatten().copied())
    })
}

#[cfg(test)]
mod tests {
    use weft_kafka_wire::consumer::{Subscription, TopicPartition};
    use weft_proto::internal::v1::{KafkaMemberDescription, KafkaMemberRef, KafkaProtocol};

    use super::*;

    fn subscription(topics: &str, user_data: &'static str) -> bytes::Bytes {
        Subscription { topics: topics.split(' ').map(str::to_owned).collect(), user_data: Some(user_data.into()) }
            .encode()
    }

    fn member(instance_id: &str, topics: &str, (topic, partitions): (&str, &[i32])) -> KafkaMemberDescription {
        let assigned_partitions = vec![TopicPartition { topic: topic.into(), partitions: partitions.to_vec() }];
        KafkaMemberDescription {
            instance_id: instance_id.into(),
            metadata: subscription(topics, "before"),
            assignment: Assignment { assigned_partitions, user_data: None }.encode(),
            ..KafkaMemberDescription::default()
        }
    }

    #[test]
    fn a_restart_needs_a_rebalance_only_if_topics_or_partitions_have_changed() {
        // The member's topics, its partitions of `a`, and the partition counts of `a`, `b` and the other member's topic `c`.
        for (case, topics, owned, counts, expected) in [
            ("unchanged", "a b", &[0, 1][..], [Some(2), None, Some(1)], false),
            ("reordered", "b a a", &[1, 0], [Some(2), None, Some(1)], false),
            ("another topic", "a b d", &[0, 1], [Some(2), None, Some(1)], true),
            ("a topic less", "a", &[0, 1], [Some(2), None, Some(1)], true),
            ("more partitions", "a b", &[0, 1], [Some(3), None, Some(1)], true),
            ("more partitions of the other member's topic", "a b", &[0, 1], [Some(2), None, Some(2)], true),
            ("recreated with fewer", "a b", &[0, 1], [Some(1), None, Some(1)], true),
            ("created", "a b", &[0, 1], [Some(2), Some(1), Some(1)], true),
            ("deleted", "a b", &[0, 1], [None, None, Some(1)], true),
            ("between the two rounds of a cooperative rebalance", "a b", &[1], [Some(2), None, Some(1)], true),
        ] {
            let group = KafkaGroupDescription {
                state: KafkaGroupState::Stable.into(),
                protocol_type: "consumer".into(),
                protocol: "range".into(),
                members: vec![member("pod-0", "a b", ("a", owned)), member("pod-1", "c", ("c", &[0]))],
                ..KafkaGroupDescription::default()
            };
            let join = KafkaJoin {
                member: Some(KafkaMemberRef { instance_id: "pod-0".into(), ..KafkaMemberRef::default() }),
                protocols: vec![KafkaProtocol { name: "range".into(), metadata: subscription(topics, "after") }],
                ..KafkaJoin::default()
            };
            let partitions_of = |topic: &str| counts["abc".find(topic)?];
            assert_eq!(is_assignment_outdated(&group, &join, partitions_of), expected, "{case}");
        }
    }
}
