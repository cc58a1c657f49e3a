//! A coordinator together with the shard state that it writes to.

mod consumer_model;
mod consumer_protocol;
mod eviction;
mod formats;
mod mixed;
mod mixed_model;
mod model;
mod offsets;
mod rebalances;
mod static_members;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_cluster_base::errors::Refusal;
use weft_cluster_base::ids::{Epoch, Millis};
use weft_cluster_base::testing;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::KafkaGroupError as Code;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaCommit, KafkaDescribe, KafkaGroupCommand, KafkaGroupDescription, KafkaGroupRequest, KafkaJoin, KafkaJoined,
    KafkaLeave, KafkaMemberRef, KafkaOffset, KafkaProtocol, KafkaStamp, KafkaSync,
};
use weft_proto::v1::KafkaGroupState as Phase;

use super::*;

const SESSION_MS: u64 = 10_000;
const REBALANCE_MS: u64 = 30_000;
const INITIAL_DELAY_MS: u64 = 300;

struct Shard {
    store: GroupStore,
    registry: State,
    coordinator: Coordinator,
    term: u64,
    /// The number of commands applied.
    applied: u64,
    origin: Instant,
    elapsed_ms: u64,
    /// The group that requests go to.
    group: String,
    requests: u64,
    responses: BTreeMap<RequestId, Result<KafkaGroupResponse, Refusal>>,
    replaced: Vec<RequestId>,
}

impl Shard {
    fn new() -> Shard {
        let origin = testing::origin();
        Shard {
            store: GroupStore::default(),
            registry: State::default(),
            coordinator: Coordinator::new(origin, Epoch(1), &GroupStore::default()),
            term: 1,
            applied: 0,
            origin,
            elapsed_ms: 0,
            group: "billing".to_owned(),
            requests: 0,
            responses: BTreeMap::new(),
            replaced: Vec::new(),
        }
    }

    /// Returns a stable group in generation 1, led by the first member. Each member's assignment is its ID.
    fn stable(joins: &[KafkaJoin]) -> Shard {
        let mut shard = Shard::new();
        for join in joins {
            shard.send(Request::Join(join.clone()));
        }
        shard.advance(INITIAL_DELAY_MS);
        let ids: Vec<&str> = joins.iter().map(|join| join.new_member_id.as_str()).collect();
        for id in &ids {
            assert_eq!(shard.call(sync(member(id, 1), &ids)).assignment, id.as_bytes());
        }
        shard
    }

    fn now(&self) -> Instant {
        self.origin + Duration::from_millis(self.elapsed_ms)
    }

    fn stamp(&mut self) -> KafkaStamp {
        self.requests += 1;
        KafkaStamp { epoch: self.term, sequence: self.requests }
    }

    /// Runs a round without applying its effects.
    fn decide(&mut self, requests: Vec<(Request, KafkaStamp)>) -> (Vec<RequestId>, CoordinatorEffects) {
        let mut effects = CoordinatorEffects::default();
        let mut ids = Vec::new();
        let now = self.now();
        for (request, stamp) in requests {
            self.requests += 1;
            let id = RequestId(self.requests);
            let request =
                KafkaGroupRequest { namespace: "default".into(), group: self.group.clone(), request: Some(request) };
            self.coordinator.handle(now, &self.store, &self.registry, id, (request, Some(stamp)), &mut effects);
            ids.push(id);
        }
        self.coordinator.finish_round(now, &self.registry, &mut effects);
        (ids, effects)
    }

    fn round(&mut self, requests: Vec<(Request, KafkaStamp)>) -> Vec<RequestId> {
        let (ids, effects) = self.decide(requests);
        let mut responses: Vec<_> = effects.responses.into_iter().map(|(id, response)| (id, Ok(response))).collect();
        for (id, command) in effects.commands {
            let result = self.apply(command);
            responses.extend(id.map(|id| (id, result.map(response_with))));
        }
        for (id, response) in responses {
            assert!(self.responses.insert(id, response).is_none(), "a request has one response");
        }
        self.replaced.extend(effects.replaced);
        ids
    }

    fn apply(&mut self, command: KafkaGroupCommand) -> Result<Code, Refusal> {
        self.applied += 1;
        self.store.apply(Epoch(self.term), Millis(i64::try_from(self.elapsed_ms).unwrap()), command)
    }

    fn send(&mut self, request: Request) -> RequestId {
        let stamp = self.stamp();
        self.round(vec![(request, stamp)])[0]
    }

    fn response(&self, id: RequestId) -> Option<KafkaGroupResponse> {
        self.responses.get(&id).cloned().map(Result::unwrap)
    }

    fn joined(&self, id: RequestId) -> KafkaJoined {
        self.response(id).expect("the join has a response").joined.expect("the join has succeeded")
    }

    /// Sends a request that does not wait.
    fn call(&mut self, request: Request) -> KafkaGroupResponse {
        let id = self.send(request);
        self.response(id).expect("the response is immediate")
    }

    fn heartbeat(&mut self, id: &str, generation: i32) -> Code {
        self.call(Request::Heartbeat(member(id, generation))).error()
    }

    /// Lets time pass, and runs a round at each deadline.
    fn advance(&mut self, ms: u64) {
        let end_ms = self.elapsed_ms + ms;
        let end = self.now() + Duration::from_millis(ms);
        while let Some(deadline) = self.coordinator.next_deadline().filter(|deadline| *deadline <= end) {
            self.elapsed_ms = self.elapsed_ms.max(u64::try_from((deadline - self.origin).as_millis()).unwrap());
            self.round(Vec::new());
            assert!(
                self.coordinator.next_deadline().is_none_or(|next| next > self.now()),
                "a round handles its timers"
            );
        }
        self.elapsed_ms = end_ms;
    }

    /// Lets time pass while a member sends heartbeats.
    fn advance_with_heartbeats(&mut self, ms: u64, id: &str, generation: i32) {
        for _ in 0..ms / 1_000 {
            self.heartbeat(id, generation);
            self.advance(1_000);
        }
    }

    /// Replaces the leader with one that has only a snapshot.
    fn fail_over(&mut self) {
        let restored = GroupStore::from_proto(self.store.to_proto());
        assert_eq!(restored, self.store);
        self.term += 1;
        self.coordinator = Coordinator::new(self.now(), Epoch(self.term), &restored);
    }

    fn describe(&self) -> Option<KafkaGroupDescription> {
        let parts = KafkaDescribe { members: true, offsets: true };
        self.store.describe("default", &self.group, parts).description
    }

    /// Returns the replicated phase, generation and member IDs.
    fn summary(&self) -> (Phase, i32, String) {
        let group = self.describe().expect("the group exists");
        let ids: Vec<_> = group.members.iter().map(|member| member.member_id.as_str()).collect();
        (group.state(), group.generation, ids.join(" "))
    }

    fn offsets(&self) -> Vec<i64> {
        self.describe().into_iter().flat_map(|group| group.offsets).map(|offset| offset.offset).collect()
    }
}

fn member(id: &str, generation: i32) -> KafkaMemberRef {
    KafkaMemberRef { member_id: id.to_owned(), instance_id: String::new(), generation }
}

fn instance(id: &str, instance_id: &str, generation: i32) -> KafkaMemberRef {
    KafkaMemberRef { instance_id: instance_id.to_owned(), ..member(id, generation) }
}

/// Returns protocols whose metadata is their name.
fn protocols(names: &[&'static str]) -> Vec<KafkaProtocol> {
    let protocol = |name: &&'static str| KafkaProtocol { name: (*name).to_owned(), metadata: Bytes::from(*name) };
    names.iter().map(protocol).collect()
}

/// Returns the first join of a client that does not understand MEMBER_ID_REQUIRED.
fn first_join(id: &str) -> KafkaJoin {
    KafkaJoin {
        member: Some(member("", -1)),
        session_timeout_ms: SESSION_MS as i32,
        rebalance_timeout_ms: REBALANCE_MS as i32,
        protocol_type: "consumer".to_owned(),
        protocols: protocols(&["range"]),
        new_member_id: id.to_owned(),
        ..KafkaJoin::default()
    }
}

fn static_join(id: &str, instance_id: &str) -> KafkaJoin {
    KafkaJoin { member: Some(instance("", instance_id, -1)), requires_member_id: true, ..first_join(id) }
}

fn rejoin(id: &str) -> KafkaJoin {
    KafkaJoin { member: Some(member(id, -1)), ..first_join("unused") }
}

/// Returns a sync that assigns each of these members its own ID.
fn sync(sender: KafkaMemberRef, ids: &[&str]) -> Request {
    let assignments = ids.iter().map(|id| ((*id).to_owned(), Bytes::from((*id).to_owned()))).collect();
    Request::Sync(KafkaSync { member: Some(sender), assignments, ..Default::default() })
}

fn leave(sender: KafkaMemberRef) -> Request {
    Request::Leave(KafkaLeave { members: vec![sender] })
}

fn offset(partition: u32, offset: i64) -> KafkaOffset {
    KafkaOffset { topic: 1, partition, offset, ..Default::default() }
}

fn commit(sender: KafkaMemberRef, offsets: Vec<KafkaOffset>) -> Request {
    Request::Commit(KafkaCommit { member: Some(sender), offsets, ..Default::default() })
}
