//! Random histories of clients, delayed copies of their requests, timeouts and failovers, checked against what the clients have seen.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const CLIENTS: usize = 4;

#[derive(Clone, Debug)]
enum Step {
    /// Each of these clients sends its next request, all in one round.
    Act(Vec<usize>),
    Commit(usize),
    Leave(usize),
    Restart(usize),
    /// A copy of an earlier request arrives.
    Repeat(usize),
    Advance(u64),
    /// The leader fails after it has handled this client's request, before anything is committed.
    FailOver(usize),
}

#[derive(Default)]
struct Client {
    /// Empty for a dynamic member.
    instance_id: String,
    member_id: String,
    generation: i32,
    /// The members to which it must assign partitions.
    followers: Vec<String>,
    next: NextRequest,
    /// The request that its node repeats until there is a response, and the ID of its latest copy.
    outstanding: Option<(Request, RequestId)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum NextRequest {
    #[default]
    Join,
    Sync,
    Heartbeat,
}

struct World {
    shard: Shard,
    clients: Vec<Client>,
    sent: Vec<(Request, KafkaStamp)>,
    /// The model of assignments: all members of a generation get theirs from the same sync.
    assigners: BTreeMap<i32, Bytes>,
    /// The model of offsets: the accepted commit that began last. Offsets are numbered in that order.
    committed: Option<i64>,
}

impl World {
    fn new() -> World {
        let instance_id = |index: usize| if index < 2 { format!("host-{index}") } else { String::new() };
        let clients = (0..CLIENTS).map(|index| Client { instance_id: instance_id(index), ..Client::default() });
        World {
            shard: Shard::new(),
            clients: clients.collect(),
            sent: Vec::new(),
            assigners: BTreeMap::new(),
            committed: None,
        }
    }

    fn sender(&self, index: usize) -> KafkaMemberRef {
        let client = &self.clients[index];
        instance(&client.member_id, &client.instance_id, client.generation)
    }

    fn next_request(&mut self, index: usize) -> (Request, KafkaStamp) {
        let stamp = self.shard.stamp();
        let unique = format!("{index}-{}", stamp.sequence);
        let client = &self.clients[index];
        let member = Some(self.sender(index));
        let request = match (&client.outstanding, client.next) {
            (Some((request, _)), _) => request.clone(),
            (None, NextRequest::Join) => {
                Request::Join(KafkaJoin { member, requires_member_id: index != CLIENTS - 1, ..first_join(&unique) })
            }
            (None, NextRequest::Sync) => {
                let assignments = client.followers.iter().map(|id| (id.clone(), Bytes::from(unique.clone())));
                Request::Sync(KafkaSync { member, assignments: assignments.collect(), ..Default::default() })
            }
            (None, NextRequest::Heartbeat) => Request::Heartbeat(self.sender(index)),
        };
        (request, stamp)
    }

    fn act(&mut self, indexes: &BTreeSet<usize>) {
        let requests: Vec<_> = indexes.iter().map(|index| self.next_request(*index)).collect();
        let ids = self.shard.round(requests.clone());
        for ((index, id), (request, _)) in indexes.iter().zip(ids).zip(&requests) {
            self.clients[*index].outstanding = Some((request.clone(), id));
        }
        self.sent.extend(requests);
    }

    /// Sends a request that no client waits for, and checks commits against the replicated generation.
    fn send(&mut self, request: Request, stamp: KafkaStamp) {
        let before = self.shard.describe().unwrap_or_default();
        self.sent.push((request.clone(), stamp));
        let id = self.shard.round(vec![(request.clone(), stamp)])[0];
        let Request::Commit(KafkaCommit { member: Some(sender), offsets, .. }) = request else { return };
        let Ok(response) = &self.shard.responses[&id] else {
            return assert!(stamp.epoch < self.shard.term, "only a commit that spans a failover is rejected");
        };
        let is_member = before.members.iter().any(|member| member.member_id == sender.member_id);
        let is_current =
            is_member && sender.generation == before.generation && before.state() != Phase::CompletingRebalance;
        let is_standalone = before.members.is_empty() && sender.generation < 0;
        assert_eq!(response.error() == Code::None, is_current || is_standalone);
        if response.error() == Code::None {
            self.committed = self.committed.max(Some(offsets[0].offset));
        }
    }

    fn restart(&mut self, index: usize) {
        let instance_id = self.clients[index].instance_id.clone();
        self.clients[index] = Client { instance_id, generation: -1, ..Client::default() };
    }

    fn receive(&mut self, index: usize) {
        let outstanding = self.clients[index].outstanding.as_ref();
        let Some(response) = outstanding.and_then(|(_, id)| self.shard.response(*id)) else { return };
        let client = &mut self.clients[index];
        let request = client.outstanding.take().map(|(request, _)| request);
        match (response.error(), response.joined) {
            (Code::MemberIdRequired, Some(joined)) => client.member_id = joined.member_id,
            (Code::None, Some(joined)) => {
                assert_eq!(joined.generation, self.shard.summary().1, "a client sees only a replicated generation");
                assert_eq!(joined.leader == joined.member_id, !joined.members.is_empty());
                client.followers = joined.members.into_iter().map(|member| member.member_id).collect();
                client.member_id = joined.member_id;
                client.generation = joined.generation;
                client.next = NextRequest::Sync;
            }
            (Code::None, None) if matches!(request, Some(Request::Sync(_))) => {
                assert!(!response.assignment.is_empty());
                let assigner = self.assigners.entry(client.generation).or_insert(response.assignment.clone());
                assert_eq!(*assigner, response.assignment, "a generation has one assignment");
                client.next = NextRequest::Heartbeat;
            }
            (Code::None, None) => {}
            (Code::RebalanceInProgress | Code::IllegalGeneration, _) => client.next = NextRequest::Join,
            (Code::UnknownMemberId | Code::FencedInstanceId, _) => self.restart(index),
            unexpected => panic!("{unexpected:?} for {request:?}"),
        }
    }

    fn step(&mut self, step: Step) {
        let generation = self.shard.describe().map_or(0, |group| group.generation);
        let stamp = self.shard.stamp();
        match step {
            Step::Act(indexes) => self.act(&indexes.into_iter().collect()),
            Step::Commit(index) => {
                self.send(commit(self.sender(index), vec![offset(0, i64::try_from(stamp.sequence).unwrap())]), stamp);
            }
            Step::Leave(index) => {
                self.send(leave(self.sender(index)), stamp);
                self.restart(index);
            }
            Step::Restart(index) => self.restart(index),
            Step::Repeat(age) => {
                if let Some((request, stamp)) = self.sent.iter().rev().nth(age).cloned() {
                    self.send(request, stamp);
                }
            }
            // Clients receive their responses before the next deadline.
            Step::Advance(ms) => {
                let next = self.shard.coordinator.next_deadline().map(|deadline| deadline - self.shard.now());
                self.shard.advance(next.map_or(ms, |next| ms.min(u64::try_from(next.as_millis()).unwrap())));
            }
            Step::FailOver(index) => {
                let lost = self.next_request(index);
                self.shard.decide(vec![lost]);
                self.shard.fail_over();
            }
        }
        (0..CLIENTS).for_each(|index| self.receive(index));
        assert_eq!(self.shard.offsets(), Vec::from_iter(self.committed));
        assert!(self.shard.describe().map_or(0, |group| group.generation) >= generation);
    }

    fn is_settled(&self) -> bool {
        let Some(group) = self.shard.describe() else { return false };
        let is_current = |client: &Client| {
            client.next == NextRequest::Heartbeat
                && client.generation == group.generation
                && group.members.iter().any(|member| member.member_id == client.member_id)
        };
        group.state() == Phase::Stable && group.members.len() == CLIENTS && self.clients.iter().all(is_current)
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        12 => prop::collection::vec(0..CLIENTS, 1..8).prop_map(Step::Act),
        4 => (0..CLIENTS).prop_map(Step::Commit),
        1 => (0..CLIENTS).prop_map(Step::Leave),
        1 => (0..CLIENTS).prop_map(Step::Restart),
        3 => (0..12_usize).prop_map(Step::Repeat),
        3 => (0..SESSION_MS).prop_map(Step::Advance),
        1 => (0..CLIENTS).prop_map(Step::FailOver),
    ];
    prop::collection::vec(step, 0..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn generations_and_offsets_stay_consistent_and_the_group_settles(steps in steps()) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));

        for _ in 0..200 {
            if world.is_settled() {
                break;
            }
            world.step(Step::Act((0..CLIENTS).collect()));
            world.step(Step::Advance(1_000));
        }
        prop_assert!(world.is_settled(), "{:?}", world.shard.summary());

        world.shard.advance(REBALANCE_MS + SESSION_MS);
        prop_assert_eq!(world.shard.summary().0, Phase::Empty);
        prop_assert_eq!(world.shard.coordinator.next_deadline(), None);
    }
}
