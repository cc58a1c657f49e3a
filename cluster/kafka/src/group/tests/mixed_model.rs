//! Random rolling deployments that change the protocol, with lost responses, crashes and failovers.

use std::collections::BTreeSet;

use proptest::prelude::*;
use weft_kafka_wire::consumer::{Assignment, Subscription};
use weft_proto::internal::v1::KafkaConsumerHeartbeat;

use super::consumer_protocol::{beat, join, looked_up, owning};
use super::mixed::{assignment, indexes, keeping, registry};
use super::*;

const CLIENTS: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Protocol {
    #[default]
    Eager,
    Cooperative,
    Consumer,
}

#[derive(Clone, Debug)]
enum Step {
    Poll { client: usize, loses_response: bool },
    Restart { client: usize, protocol: Protocol, leaves: bool },
    AddPartition,
    FailOver,
}

fn step() -> impl Strategy<Value = Step> {
    let protocol = prop::sample::select(&[Protocol::Eager, Protocol::Cooperative, Protocol::Consumer][..]);
    prop_oneof![
        60 => (0..CLIENTS, prop::bool::weighted(0.1)).prop_map(|(client, loses_response)| Step::Poll { client, loses_response }),
        6 => (0..CLIENTS, protocol, prop::bool::weighted(0.95))
            .prop_map(|(client, protocol, leaves)| Step::Restart { client, protocol, leaves }),
        1 => Just(Step::AddPartition),
        1 => Just(Step::FailOver),
    ]
}

/// The request that a classic member sends next.
#[derive(Clone, Default)]
enum Next {
    #[default]
    Join,
    Sync(KafkaJoined),
    Heartbeat,
}

#[derive(Default)]
struct Client {
    protocol: Protocol,
    id: String,
    instance_id: String,
    epoch: i32,
    next: Next,
    waiting: Option<RequestId>,
    /// The partitions that the application consumes. It releases the revoked ones in its next poll.
    owned: BTreeSet<u32>,
    assignment: Vec<u32>,
    /// The partition count that it has divided as the group's leader.
    divided: Option<u32>,
}

impl Client {
    /// Client 0 is static.
    fn new(number: usize, process: u64, protocol: Protocol) -> Client {
        let instance_id = if number == 0 { "host".into() } else { String::new() };
        Client { protocol, id: format!("{number}-{process}"), instance_id, ..Client::default() }
    }

    fn request(&mut self, partitions: u32) -> Request {
        self.owned.retain(|index| self.assignment.contains(index));
        if self.divided.take_if(|count| *count != partitions).is_some() {
            self.next = Next::Join;
        }
        if self.protocol == Protocol::Eager && matches!(self.next, Next::Join) {
            self.owned.clear();
        }
        let owned = Vec::from_iter(self.owned.iter().copied());
        if self.protocol == Protocol::Consumer {
            let heartbeat =
                if self.epoch == 0 { join(&self.id, &self.instance_id) } else { owning(&self.id, self.epoch, &owned) };
            return Request::ConsumerHeartbeat(looked_up(heartbeat, partitions.into(), (1, partitions)));
        }

        let sender = instance(&self.id, &self.instance_id, self.epoch);
        match &self.next {
            Next::Join => {
                let member = Some(if self.epoch == 0 { instance("", &self.instance_id, -1) } else { sender });
                Request::Join(keeping(
                    KafkaJoin { member, assignment_is_outdated: true, ..first_join(&self.id) },
                    &owned,
                ))
            }
            Next::Sync(joined) => {
                self.divided = (!joined.members.is_empty()).then_some(partitions);
                Request::Sync(KafkaSync {
                    member: Some(sender),
                    assignments: divide(joined, partitions),
                    ..Default::default()
                })
            }
            Next::Heartbeat => Request::Heartbeat(sender),
        }
    }

    fn receive(&mut self, response: KafkaGroupResponse) {
        match response.error() {
            Code::None => {}
            Code::UnreleasedInstanceId => return,
            Code::RebalanceInProgress => return self.next = Next::Join,
            error => panic!("the live member {} failed with {error:?}", self.id),
        }
        if let Some(consumer) = response.consumer {
            self.epoch = consumer.member_epoch;
            self.assignment = consumer.assignment.unwrap().topics.into_iter().flat_map(|it| it.partitions).collect();
            self.owned.extend(&self.assignment);
        } else if let Some(joined) = response.joined {
            self.epoch = joined.generation;
            self.next = Next::Sync(joined);
        } else if let Next::Sync(_) = self.next {
            self.assignment = indexes(Assignment::decode(response.assignment).unwrap().assigned_partitions);
            self.owned.extend(&self.assignment);
            self.next = if self.owned.len() > self.assignment.len() { Next::Join } else { Next::Heartbeat };
        }
    }
}

/// Assigns like a cooperative leader: a partition that another member still owns goes to nobody.
fn divide(joined: &KafkaJoined, partitions: u32) -> BTreeMap<String, Bytes> {
    let mut owners = BTreeMap::new();
    for member in &joined.members {
        let (_, owned) = Subscription::decode_with_owned(member.metadata.clone()).unwrap();
        owners.extend(indexes(owned).into_iter().map(|index| (index, &member.member_id)));
    }
    let mut assignments = BTreeMap::new();
    for (first, member) in (0..).zip(&joined.members) {
        let mut share = Vec::from_iter((first..partitions).step_by(joined.members.len()));
        share.retain(|index| owners.get(index).is_none_or(|owner| **owner == member.member_id));
        assignments.insert(member.member_id.clone(), assignment(&share).encode());
    }
    assignments
}

struct World {
    shard: Shard,
    clients: [Client; CLIENTS],
    partitions: u32,
}

impl World {
    fn poll(&mut self, number: usize, loses_response: bool) {
        let client = &mut self.clients[number];
        if !client.owned.is_empty() && (client.protocol == Protocol::Consumer || matches!(client.next, Next::Heartbeat))
        {
            assert_eq!(self.shard.commit_as(&client.id, client.epoch), Code::None, "an owner can commit");
        }
        let waiting = client.waiting.take().filter(|id| !self.shard.replaced.contains(id));
        let id = waiting.unwrap_or_else(|| self.shard.send(client.request(self.partitions)));
        match self.shard.response(id) {
            Some(_) if loses_response && client.protocol != Protocol::Consumer => {}
            Some(response) => client.receive(response),
            None => client.waiting = Some(id),
        }
    }

    fn stop(&mut self, number: usize) {
        let Client { id, instance_id, protocol, .. } = &self.clients[number];
        if *protocol == Protocol::Consumer {
            let heartbeat = KafkaConsumerHeartbeat { instance_id: instance_id.clone(), ..beat(id, AWAY_EPOCH) };
            self.shard.send(Request::ConsumerHeartbeat(heartbeat));
        } else if instance_id.is_empty() {
            self.shard.send(leave(member(id, -1)));
        }
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Poll { client, loses_response } => self.poll(client, loses_response),
            Step::Restart { client, protocol, leaves } => {
                if leaves {
                    self.stop(client);
                }
                self.clients[client] = Client::new(client, self.shard.stamp().sequence, protocol);
            }
            Step::AddPartition => {
                self.partitions += 1;
                self.shard.registry = registry(self.partitions.into(), (1, self.partitions));
            }
            Step::FailOver => {
                self.shard.fail_over();
                self.clients.iter_mut().for_each(|client| client.waiting = None);
            }
        }
        self.shard.advance(30);
        let owned = Vec::from_iter(self.clients.iter().flat_map(|client| &client.owned));
        assert_eq!(BTreeSet::from_iter(&owned).len(), owned.len(), "a partition has two owners: {owned:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_partition_never_has_two_owners_and_no_live_member_fails(steps in prop::collection::vec(step(), 0..200)) {
        let clients = std::array::from_fn(|number| Client::new(number, 0, Protocol::Cooperative));
        let mut world = World { shard: Shard::new(), clients, partitions: 4 };
        world.run(&Step::AddPartition);
        steps.iter().for_each(|step| world.run(step));

        for _ in 0..40 {
            (0..CLIENTS).for_each(|client| world.run(&Step::Poll { client, loses_response: false }));
            world.shard.advance(2_000);
        }
        prop_assert_eq!(world.shard.summary().0, Phase::Stable);
        prop_assert_eq!(world.shard.is_classic(), world.clients.iter().all(|client| client.protocol != Protocol::Consumer));
        prop_assert_eq!(world.clients.iter().map(|client| client.owned.len()).sum::<usize>(), world.partitions as usize);
    }
}
