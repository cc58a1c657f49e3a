//! Computes the members' targets. Every subscribed partition goes to exactly one member that subscribes to its topic.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::{KafkaAssignor, KafkaConsumerRecord, KafkaSubscription};

use super::partitions::{PartitionSet, partitions_in};

/// Limits the time spent on balancing members with different subscriptions. Members with equal ones need one pass.
const BALANCING_PASSES_MAX: usize = 16;

#[derive(Default)]
struct SubscribedTopic {
    partitions: u32,
    subscriptions: BTreeSet<u32>,
}

type Topics = BTreeMap<TopicId, SubscribedTopic>;

/// Runs the assignor that most members prefer, by default `uniform`. Returns its name and each member's target.
pub(super) fn assign(
    subscriptions: &BTreeMap<u32, KafkaSubscription>,
    members: &[&KafkaConsumerRecord],
) -> (&'static str, Vec<PartitionSet>) {
    let mut topics = Topics::new();
    for (id, subscription) in subscriptions {
        for (topic, partitions) in &subscription.topics {
            let topic = topics.entry(TopicId(*topic)).or_default();
            // Partition counts only grow, so the highest is the most recent.
            topic.partitions = topic.partitions.max(*partitions);
            topic.subscriptions.insert(*id);
        }
    }
    let votes = |assignor| members.iter().filter(|member| member.assignor() == assignor).count();
    if votes(KafkaAssignor::Range) > votes(KafkaAssignor::Uniform) {
        ("range", range(&topics, members))
    } else {
        ("uniform", uniform(&topics, members))
    }
}

/// Divides each topic into consecutive ranges, so that topics with equal counts and subscribers are co-partitioned.
fn range(topics: &Topics, members: &[&KafkaConsumerRecord]) -> Vec<PartitionSet> {
    let mut targets = vec![PartitionSet::new(); members.len()];
    for (&topic, SubscribedTopic { partitions, subscriptions }) in topics {
        let subscribers: Vec<_> =
            (0..members.len()).filter(|at| subscriptions.contains(&members[*at].subscription)).collect();
        let count = subscribers.len() as u32;
        let mut indexes = 0..*partitions;
        for (position, member) in (0..count).zip(subscribers) {
            let share = partitions / count + u32::from(position < partitions % count);
            targets[member].extend(indexes.by_ref().take(share as usize).map(|index| PartitionId { topic, index }));
        }
    }
    targets
}

/// Gives the members equally many partitions as far as their subscriptions allow, and moves as few as it can.
fn uniform(topics: &Topics, members: &[&KafkaConsumerRecord]) -> Vec<PartitionSet> {
    let mut balancer =
        Balancer { topics, members, targets: vec![PartitionSet::new(); members.len()], loads: BTreeMap::new() };
    let mut retained = PartitionSet::new();
    for (at, member) in members.iter().enumerate() {
        let is_subscribed = |partition: &PartitionId| {
            let topic = topics.get(&partition.topic);
            topic.is_some_and(|it| partition.index < it.partitions && it.subscriptions.contains(&member.subscription))
        };
        let previous = partitions_in(member.target.as_ref()).filter(is_subscribed);
        balancer.change(at, |target| target.extend(previous.filter(|partition| retained.insert(*partition))));
    }

    // The topics with the fewest candidates come first.
    let mut ordered: Vec<_> = topics.iter().collect();
    ordered.sort_by_key(|(_, topic)| topic.subscriptions.len());
    for (&topic, subscribed) in ordered {
        let partitions = (0..subscribed.partitions).map(|index| PartitionId { topic, index });
        for partition in partitions.filter(|partition| !retained.contains(partition)) {
            if let Some((_, member)) = balancer.least_loaded(topic) {
                balancer.change(member, |target| target.extend([partition]));
            }
        }
    }
    for _ in 0..BALANCING_PASSES_MAX {
        if !balancer.balance() {
            break;
        }
    }
    balancer.targets
}

struct Balancer<'a> {
    topics: &'a Topics,
    members: &'a [&'a KafkaConsumerRecord],
    targets: Vec<PartitionSet>,
    /// For each subscription, the partition count and position of each of its members.
    loads: BTreeMap<u32, BTreeSet<(usize, usize)>>,
}

impl Balancer<'_> {
    fn change(&mut self, member: usize, change: impl FnOnce(&mut PartitionSet)) {
        let loads = self.loads.entry(self.members[member].subscription).or_default();
        let target = &mut self.targets[member];
        loads.remove(&(target.len(), member));
        change(target);
        loads.insert((target.len(), member));
    }

    /// Returns the partition count and position of the topic's subscriber with the fewest partitions.
    fn least_loaded(&self, topic: TopicId) -> Option<(usize, usize)> {
        let subscriptions = self.topics.get(&topic)?.subscriptions.iter();
        subscriptions.filter_map(|id| self.loads.get(id)?.first().copied()).min()
    }

    /// Offers each partition once to a member with at least two fewer, always from the member that has the most. Returns
    /// whether any partition has moved.
    fn balance(&mut self) -> bool {
        // Topics take turns, so that a new member does not get one topic whole.
        let in_turns = |target: &PartitionSet| {
            let mut offers = Vec::from_iter(target.iter().copied());
            offers.sort_by_key(|partition| partition.index);
            offers
        };
        let mut offers: Vec<_> = self.targets.iter().map(in_turns).collect();
        let mut donors: BinaryHeap<_> = offers.iter().enumerate().map(|(at, it)| (it.len(), Reverse(at))).collect();
        let mut has_moved = false;
        while let Some((_, Reverse(donor))) = donors.pop() {
            let Some(partition) = offers[donor].pop() else { continue };
            let load = self.targets[donor].len();
            if let Some((_, receiver)) = self.least_loaded(partition.topic).filter(|(lowest, _)| lowest + 1 < load) {
                self.change(donor, |target| _ = target.remove(&partition));
                self.change(receiver, |target| target.extend([partition]));
                has_moved = true;
            }
            donors.push((self.targets[donor].len(), Reverse(donor)));
        }
        has_moved
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::super::partitions::stored;
    use super::*;

    type Subscriptions = BTreeMap<u32, KafkaSubscription>;

    fn subscriptions(topics: Vec<BTreeMap<u32, u32>>) -> Subscriptions {
        (0..).zip(topics.into_iter().map(|topics| KafkaSubscription { topics, ..Default::default() })).collect()
    }

    /// Runs an assignor for members with these subscriptions and previous targets.
    fn run(
        assignor: KafkaAssignor,
        all: &Subscriptions,
        members: &[u32],
        previous: &[PartitionSet],
    ) -> Vec<PartitionSet> {
        let member = |(at, subscription): (usize, &u32)| KafkaConsumerRecord {
            subscription: *subscription,
            assignor: assignor.into(),
            target: previous.get(at).and_then(stored),
            ..KafkaConsumerRecord::default()
        };
        let members: Vec<_> = members.iter().enumerate().map(member).collect();
        assign(all, &Vec::from_iter(&members)).1
    }

    fn shown(target: &PartitionSet) -> String {
        target.iter().map(|it| format!("{}:{}", it.topic.0, it.index)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn range_gives_a_member_the_same_partitions_of_each_topic() {
        let targets = run(KafkaAssignor::Range, &subscriptions(vec![[(1, 3), (2, 3)].into()]), &[0, 0], &[]);
        assert_eq!(Vec::from_iter(targets.iter().map(shown)), ["1:0 1:1 2:0 2:1", "1:2 2:2"]);
    }

    #[test]
    fn uniform_gives_a_new_member_a_share_of_each_topic() {
        let all = subscriptions(vec![[(1, 4), (2, 4)].into()]);
        let alone = run(KafkaAssignor::Unspecified, &all, &[0], &[]);
        assert_eq!(shown(&run(KafkaAssignor::Unspecified, &all, &[0, 0], &alone)[1]), "1:2 1:3 2:2 2:3");
    }

    proptest! {
        #[test]
        fn uniform_moves_only_what_a_new_member_needs(topics in btree_map(0..5_u32, 1..30_u32, 1..5), count in 1..12_usize) {
            let total = topics.values().sum::<u32>() as usize;
            let all = subscriptions(vec![topics]);
            let before = run(KafkaAssignor::Uniform, &all, &vec![0; count], &[]);
            let after = run(KafkaAssignor::Uniform, &all, &vec![0; count + 1], &before);
            prop_assert!(after.iter().zip(&before).all(|(after, before)| after.is_subset(before)));
            prop_assert_eq!(after[count].len(), total / (count + 1));
            prop_assert!(after.iter().all(|target| target.len() <= total.div_ceil(count + 1)));
        }

        #[test]
        fn each_partition_gets_one_subscriber(
            topics in vec(btree_map(0..5_u32, Just(7_u32), 0..4), 3),
            earlier in vec(0..3_u32, 1..6),
            more in vec(0..3_u32, 0..5),
        ) {
            let all = subscriptions(topics);
            let members = [more, vec![2, 1, 0]].concat();
            let subscribes = |at: usize, it: &PartitionId| all[&members[at]].topics.contains_key(&it.topic.0);
            let expected = all.values().flat_map(|it| it.topics.keys()).collect::<BTreeSet<_>>().len() * 7;
            for assignor in [KafkaAssignor::Uniform, KafkaAssignor::Range] {
                let targets = run(assignor, &all, &members, &run(assignor, &all, &earlier, &[]));
                prop_assert_eq!(targets.iter().flatten().count(), expected);
                prop_assert_eq!(targets.iter().flatten().collect::<BTreeSet<_>>().len(), expected);
                for (owner, target) in targets.iter().enumerate() {
                    prop_assert!(target.iter().all(|partition| subscribes(owner, partition)));
                    let mut poorer = (0..members.len()).filter(|other| targets[*other].len() + 1 < target.len());
                    let could_move = poorer.any(|other| target.iter().any(|partition| subscribes(other, partition)));
                    prop_assert!(assignor == KafkaAssignor::Range || !could_move);
                }
                prop_assert_eq!(&run(assignor, &all, &members, &targets), &targets);
            }
        }
    }
}
