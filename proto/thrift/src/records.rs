//! The structs of the IDL. A `weft.v1` message is reused if it has the same fields.

use std::collections::BTreeMap;

use weft_proto::v1;
use weft_thrift_wire::{Kind, Tree};

use crate::value::{Fields, Form, IdlMismatch, Value};

/// Implements `Value` from a mapping of Thrift fields to Rust fields: `ID FIELD`, or `ID FIELD as "NAME"` if the IDL's
/// name differs.
macro_rules! records {
    (@name $field:ident) => { stringify!($field) };
    (@name $field:ident $name:literal) => { $name };
    ($($idl:literal $type:ty { $($id:literal $field:ident $(as $name:literal)?),* $(,)? })*) => {
        $(impl Value for $type {
            const KIND: Kind = Kind::Struct;

            fn idl() -> String {
                $idl.to_owned()
            }

            fn absent() -> Option<Self> {
                None
            }

            fn read(tree: Tree, form: Form) -> Result<Self, IdlMismatch> {
                let mut fields = Fields::of(tree, form)?;
                let mut record = Self::default();
                $(record.$field = fields.take($id, records!(@name $field $($name)?))?;)*
                Ok(record)
            }

            fn write(self, form: Form) -> Option<Tree> {
                let fields = [$(($id, self.$field.write(form))),*];
                Some(Tree::Struct(fields.into_iter().filter_map(|(id, value)| Some((id, value?))).collect()))
            }
        })*

        /// Returns every struct with the ID, name and type of each field.
        #[cfg(test)]
        pub(crate) fn all() -> Vec<(&'static str, Vec<(i16, &'static str, String)>)> {
            fn idl<T, V: Value>(_: impl Fn(&T) -> &V) -> String {
                V::idl()
            }
            vec![$(($idl, vec![
                $(($id, records!(@name $field $($name)?), idl(|record: &$type| &record.$field))),*
            ])),*]
        }
    };
}

/// The result of publishing one event. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct PublishResult {
    pub receipt: Option<v1::Receipt>,
    pub failure: Option<v1::Error>,
}

/// An event that was delivered.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct Delivery {
    pub event: Option<v1::Event>,
    pub partition: u32,
    pub offset: u64,
    pub attempt: u32,
    pub token: String,
}

/// A group consumer's request for events.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct PollRequest {
    pub topic: String,
    pub group: String,
    pub events_max: u32,
    pub wait_ms: u32,
    pub start: i32,
    pub filter: String,
}

/// An ack with the events that it publishes.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct AckPublish {
    pub tokens: Vec<String>,
    pub outputs: Vec<v1::Output>,
    pub result: bytes::Bytes,
}

/// An observer's request for events.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct ObserveRequest {
    pub topic: String,
    pub offsets: BTreeMap<u32, u64>,
    pub start: i32,
    pub last: u64,
    pub time_ms: i64,
    pub events_max: u32,
    pub wait_ms: u32,
    pub filter: String,
}

/// The response to an `ObserveRequest`.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct Observed {
    pub events: Vec<Delivery>,
    pub offsets: BTreeMap<u32, u64>,
}

/// A topic with its partitions and groups.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct TopicDescription {
    pub topic: Option<v1::Topic>,
    pub partitions: Vec<v1::PartitionDescription>,
    pub groups: Vec<String>,
}

/// The handler that a group's events are pushed to.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct Handler {
    pub topic: String,
    pub group: String,
    pub handler: String,
    pub state: i32,
    pub problem: String,
    pub since_ms: i64,
}

/// The origin of a pushed event.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct EventContext {
    pub topic: String,
    pub group: String,
    pub partition: u32,
    pub offset: u64,
    pub attempt: u32,
    pub token: String,
}

/// The exception that a handler throws to have an event redelivered.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct TryAgain {
    pub reason: String,
    pub delay_ms: u32,
}

/// A service instance to register.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct Instance {
    pub service_name: String,
    pub address: String,
    pub ttl_ms: u32,
    pub speaks: String,
    pub check: String,
    pub weight: u32,
    pub zone: String,
    pub metadata: BTreeMap<String, String>,
    pub tls: bool,
    pub tls_name: String,
    pub tls_ca_pem: String,
}

/// The response of a gRPC method.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct CallResult {
    pub json: String,
    pub status: String,
    pub detail: String,
}

/// An event that is published at certain times.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct Schedule {
    pub name: String,
    pub topic: String,
    pub event: Option<v1::Event>,
    pub cron: String,
    pub time_zone: String,
    pub every_ms: u64,
    pub at_ms: i64,
    pub catch_up: i32,
    pub catch_up_max: u32,
    pub paused: bool,
    pub created_ms: i64,
}

/// A schedule and its progress.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "documented in weft.thrift")]
pub struct ScheduleDescription {
    pub schedule: Option<Schedule>,
    pub partition: u32,
    pub next_ms: Option<i64>,
    pub ticks: Option<u64>,
    pub last_ms: i64,
}

records! {
    "Failure" v1::Error { 1 code, 2 message, 3 retry as "retry_rule", 4 limit, 5 limit_max }
    "Event" v1::Event {
        1 key, 2 data, 3 id, 4 source, 5 r#type as "type", 6 subject, 7 datacontenttype, 8 time_ms, 9 headers, 10 ttl_s,
        11 deliver_at_ms,
    }
    "PublishRequest" v1::PublishRequest { 1 topic, 2 events, 3 ack, 4 groups, 5 handled_timeout_ms }
    "Handled" v1::Handled { 1 group, 2 outcome, 3 result, 4 reason }
    "Receipt" v1::Receipt { 1 partition, 2 offset, 3 ack, 4 fsynced_nodes, 5 duplicate, 6 ticket, 7 handled }
    "PublishResult" PublishResult { 1 receipt, 2 failure }
    "Delivery" Delivery { 1 event, 2 partition, 3 offset, 4 attempt, 5 token }
    "PollRequest" PollRequest { 1 topic, 2 group, 3 events_max, 4 wait_ms, 5 start, 6 filter }
    "ObserveRequest" ObserveRequest {
        1 topic, 2 offsets, 3 start, 4 last, 5 time_ms, 6 events_max, 7 wait_ms, 8 filter,
    }
    "Observed" Observed { 1 events, 2 offsets }
    "Retention" v1::Retention {
        1 age_ms, 2 partition_bytes, 3 acked, 4 compacted, 5 compact_after_ms, 6 tombstones_ms, 7 compact_within_ms,
    }
    "Topic" v1::Topic {
        1 name, 2 partitions, 3 event_bytes_max, 4 dedup_window_ms, 5 created_ms, 6 retention, 7 partitioner,
    }
    "Partition" v1::PartitionDescription {
        1 partition, 2 shard, 3 owner, 4 replicas, 5 start_offset, 6 end_offset, 7 bytes, 8 delayed,
    }
    "TopicDescription" TopicDescription { 1 topic, 2 partitions, 3 groups }
    "GroupSettings" v1::GroupSettings {
        1 ack_deadline_ms, 2 max_deliveries, 3 backoff_first_ms, 4 backoff_max_ms, 5 backoff_factor, 6 backoff_jitter,
        7 max_in_flight, 8 order, 9 paused, 10 dead_letter_topic, 11 filter, 12 accept, 13 max_concurrent,
        14 rate_limit, 15 rate_period_ms, 16 fair_header,
    }
    "Group" v1::Group { 1 topic, 2 name, 3 start, 4 settings, 5 handler, 6 created_ms }
    "GroupCursor" v1::GroupCursor { 1 partition, 2 acked_below, 3 lag, 4 end_offset, 5 retrying }
    "GroupMember" v1::GroupMember { 1 node, 2 address, 3 principal }
    "GroupDescription" v1::GroupDescription { 1 group, 2 cursors, 3 members }
    "Output" v1::Output { 1 topic, 2 event, 3 namespace as "name_space" }
    "AckPublish" AckPublish { 1 tokens, 2 outputs, 3 result }
    "HandleResult" v1::HandleResponse { 1 verdict, 2 delay_ms, 3 reason, 4 result, 5 outputs }
    "TryAgain" TryAgain { 1 reason, 2 delay_ms }
    "EventContext" EventContext { 1 topic, 2 group, 3 partition, 4 offset, 5 attempt, 6 token }
    "Handler" Handler { 1 topic, 2 group, 3 handler, 4 state, 5 problem, 6 since_ms }
    "Instance" Instance {
        1 service_name, 2 address, 3 ttl_ms, 4 speaks, 5 check, 6 weight, 7 zone, 8 metadata, 9 tls, 10 tls_name,
        11 tls_ca_pem,
    }
    "Registration" v1::RegisterInstanceResponse { 1 instance, 2 home, 3 ttl_ms, 4 healthy, 5 reason }
    "InstanceStatus" v1::Instance {
        1 id as "instance", 2 address, 3 weight, 4 zone, 5 metadata, 6 home, 7 healthy, 8 reason, 9 ttl_ms,
    }
    "Service" v1::Service { 1 name, 2 instances, 3 instances_healthy }
    "CallResult" CallResult { 1 json, 2 status, 3 detail }
    "CallSubmission" v1::SubmitCallRequest {
        1 service as "service_name", 2 method, 3 path, 4 headers, 5 body, 6 idempotency_key, 7 key,
    }
    "CallResponse" v1::CallResponse { 1 status, 2 message, 3 headers, 4 body }
    "QueuedCall" v1::QueuedCall { 1 id, 2 state, 3 submitted_ms, 4 ended_ms, 5 response, 6 error as "failure" }
    "Schedule" Schedule {
        1 name, 2 topic, 3 event, 4 cron, 5 time_zone, 6 every_ms, 7 at_ms, 8 catch_up, 9 catch_up_max, 10 paused,
        11 created_ms,
    }
    "ScheduleDescription" ScheduleDescription { 1 schedule, 2 partition, 3 next_ms, 4 ticks, 5 last_ms }
    "Ticket" v1::Ticket { 1 state, 2 deliver_at_ms, 3 offset }
    "ClusterStatus" v1::ClusterStatus {
        1 healthy, 2 problems, 3 node, 4 members_alive, 5 members_total, 6 registry_leader, 7 shards_total, 8 shards_owned,
        9 shards_underreplicated, 10 topics, 11 shards_failures_max,
    }
}
