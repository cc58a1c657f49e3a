//! Random histories of the consumer protocol, with lost and delayed heartbeats, crashes, failovers and changing topics.

use std::collections::BTreeSet;

use proptest::prelude::*;
use weft_proto::internal::v1::{
    KafkaAssignor, KafkaConsumerHeartbeat, KafkaPartitions, KafkaSubscription, KafkaTopicNames, KafkaTopicPartitions,
};

use super::*;

const CLIENTS: usize = 4;
const NAMES: usize = 2;

/// Pairs of a topic ID and a partition.
type Partitions = BTreeSet<(u32, u32)>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Delivered,
    ResponseLost,
    /// The client gives up, and the request arrives at a later `Replay`.
    Delayed,
}

#[derive(Clone, Debug)]
enum Step {
    Heartbeat(usize, Fate),
    Leave(usize, Fate),
    /// The client's revocation callback returns.
    Release(usize),
    /// The bits select topic names.
    Subscribe(usize, u8),
    Crash(usize),
    Replay(usize),
    AddPartition(usize),
    Recreate(usize),
    Advance(u64),
    FailOver,
}

fn step() -> impl Strategy<Value = Step> {
    let client = || 0..CLIENTS;
    let fate = || prop_oneof![6 => Just(Fate::Delivered), 1 => Just(Fate::ResponseLost), 1 => Just(Fate::Delayed)];
    prop_oneof![
        24 => (client(), fate()).prop_map(|(client, fate)| Step::Heartbeat(client, fate)),
        2 => (client(), fate()).prop_map(|(client, fate)| Step::Leave(client, fate)),
        6 => client().prop_map(Step::Release),
        2 => (client(), 0..4_u8).prop_map(|(client, names)| Step::Subscribe(client, names)),
        1 => client().prop_map(Step::Crash),
        3 => (0..8_usize).prop_map(Step::Replay),
        1 => (0..NAMES).prop_map(Step::AddPartition),
        1 => (0..NAMES).prop_map(Step::Recreate),
        2 => (0..20_000_u64).prop_map(Step::Advance),
        1 => Just(Step::FailOver),
    ]
}

/// Behaves like Kafka's Java client: it sends only what has changed, and everything after a failure.
#[derive(Default)]
struct Client {
    process: u32,
    epoch: i32,
    names: u8,
    /// The partitions that the application consumes.
    owned: Partitions,
    assignment: Partitions,
    sent: Option<(u8, Partitions)>,
}

struct World {
    shard: Shard,
    clients: [Client; CLIENTS],
    /// The ID and partition count for each name.
    topics: [(u32, u32); NAMES],
    registry_index: u32,
    delayed: Vec<(Request, KafkaStamp)>,
}

impl World {
    fn member_id(&self, client: usize) -> String {
        format!("{client}-{}", self.clients[client].process)
    }

    fn subscribed(&self, client: usize) -> impl Iterator<Item = usize> {
        let names = self.clients[client].names;
        (0..NAMES).filter(move |name| names & (1 << name) != 0)
    }

    /// Clients 0 and 1 are static, and client 3 prefers the range assignor.
    fn request(&self, client: usize, member_epoch: i32) -> KafkaConsumerHeartbeat {
        let Client { names: selected, owned, sent, .. } = &self.clients[client];
        let names: Vec<String> = self.subscribed(client).map(|name| name.to_string()).collect();
        let topics = self.subscribed(client).map(|name| self.topics[name]).collect();
        let reported =
            owned.iter().map(|(topic, index)| KafkaTopicPartitions { topic: *topic, partitions: vec![*index] });
        KafkaConsumerHeartbeat {
            member_id: self.member_id(client),
            instance_id: if client < 2 { client.to_string() } else { String::new() },
            member_epoch,
            rebalance_timeout_ms: Some(REBALANCE_MS as u32),
            names: sent.as_ref().is_none_or(|it| it.0 != *selected).then(|| KafkaTopicNames { names: names.clone() }),
            assignor: (client == 3 && sent.is_none()).then_some(KafkaAssignor::Range.into()),
            owned: sent
                .as_ref()
                .is_none_or(|it| it.1 != *owned)
                .then(|| KafkaPartitions { topics: reported.collect() }),
            registry_index: self.registry_index.into(),
            resolved: Some(KafkaSubscription { names, topics, ..Default::default() }),
            ..Default::default()
        }
    }

    fn exchange(&mut self, heartbeat: KafkaConsumerHeartbeat, fate: Fate) -> Option<KafkaGroupResponse> {
        let request = (Request::ConsumerHeartbeat(heartbeat), self.shard.stamp());
        if fate == Fate::Delayed {
            self.delayed.push(request);
            return None;
        }
        let id = self.shard.round(vec![request])[0];
        self.shard.response(id).filter(|_| fate == Fate::Delivered)
    }

    fn heartbeat(&mut self, index: usize, fate: Fate) {
        let response = self.exchange(self.request(index, self.clients[index].epoch), fate);
        let client = &mut self.clients[index];
        client.sent = None;
        let Some(response) = response else { return };
        match (response.error(), response.consumer) {
            (Code::None, Some(consumer)) if consumer.unresolved.is_none() => {
                client.epoch = consumer.member_epoch;
                client.sent = Some((client.names, client.owned.clone()));
                if let Some(assignment) = consumer.assignment {
                    let topics = assignment.topics.into_iter();
                    client.assignment =
                        topics.flat_map(|it| it.partitions.into_iter().map(move |index| (it.topic, index))).collect();
                    client.owned.extend(&client.assignment);
                }
            }
            (Code::None | Code::UnreleasedInstanceId, _) => {}
            (error, _) => {
                assert!(client.owned.is_empty(), "a live member failed with {error:?}");
                *client = Client { process: client.process, names: client.names, ..Client::default() };
            }
        }
    }

    fn restart(&mut self, index: usize, is_new_process: bool) {
        let client = &mut self.clients[index];
        *client =
            Client { process: client.process + u32::from(is_new_process), names: client.names, ..Client::default() };
    }

    /// A member that has timed out no longer counts as an owner. Its commits must be rejected.
    fn advance(&mut self, ms: u64) {
        self.shard.advance(ms);
        let members = self.shard.describe().unwrap_or_default().members;
        for index in 0..CLIENTS {
            let id = self.member_id(index);
            if !self.clients[index].owned.is_empty() && members.iter().all(|it| it.member_id != id) {
                let zombie = commit(member(&id, self.clients[index].epoch), vec![offset(0, 1)]);
                assert_eq!(self.shard.call(zombie).error(), Code::UnknownMemberId);
                self.clients[index].owned.clear();
            }
        }
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Heartbeat(client, fate) => self.heartbeat(client, fate),
            Step::Leave(client, fate) => {
                self.clients[client].owned.clear();
                self.exchange(self.request(client, if client < 2 { AWAY_EPOCH } else { -1 }), fate);
                // A consumer that subscribes again keeps its member ID.
                self.restart(client, client == 0);
            }
            Step::Release(client) => {
                let Client { owned, assignment, .. } = &mut self.clients[client];
                owned.retain(|partition| assignment.contains(partition));
            }
            Step::Subscribe(client, names) => self.clients[client].names = names,
            Step::Crash(client) => self.restart(client, true),
            Step::Replay(age) => {
                let request = self.delayed.iter().rev().nth(age).cloned();
                self.shard.round(request.into_iter().collect());
            }
            Step::AddPartition(name) => {
                self.registry_index += 1;
                self.topics[name].1 += 1;
            }
            Step::Recreate(name) => {
                self.registry_index += 1;
                self.topics[name] = (100 + self.registry_index, 3);
            }
            Step::Advance(ms) => self.advance(ms),
            Step::FailOver => self.shard.fail_over(),
        }
        let owned = Vec::from_iter(self.clients.iter().flat_map(|client| &client.owned));
        assert_eq!(BTreeSet::from_iter(&owned).len(), owned.len(), "a partition has two owners: {owned:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_partition_never_has_two_owners_and_finally_has_one(steps in prop::collection::vec(step(), 0..200)) {
        let mut world = World {
            shard: Shard::new(),
            clients: std::array::from_fn(|_| Client { names: 0b11, ..Client::default() }),
            topics: [(1, 5), (2, 3)],
            registry_index: 0,
            delayed: Vec::new(),
        };
        steps.iter().for_each(|step| world.run(step));

        for _ in 0..24 {
            for client in 0..CLIENTS {
                world.run(&Step::Release(client));
                world.run(&Step::Heartbeat(client, Fate::Delivered));
            }
            world.run(&Step::Advance(5_000));
        }
        prop_assert_eq!(world.shard.summary().0, Phase::Stable);
        let mut expected = Partitions::new();
        for client in 0..CLIENTS {
            let topics = world.subscribed(client).map(|name| world.topics[name]);
            let subscribed: Partitions = topics.flat_map(|(id, count)| (0..count).map(move |index| (id, index))).collect();
            prop_assert!(world.clients[client].owned.is_subset(&subscribed));
            expected.extend(subscribed);
        }
        prop_assert_eq!(Partitions::from_iter(world.clients.iter().flat_map(|client| client.owned.clone())), expected);
    }
}
