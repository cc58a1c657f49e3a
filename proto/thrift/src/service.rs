//! The IDL's service as a trait, and the dispatch of calls to it.

use bytes::Bytes;
use weft_proto::v1;
use weft_thrift_wire::Tree;

use crate::records::{
    CallResult, Delivery, Handler, Instance, ObserveRequest, Observed, PollRequest, PublishResult, Schedule,
    ScheduleDescription, TopicDescription,
};
use crate::value::{Fields, Form, IdlMismatch, Value};

/// The field IDs of the return value and of the exception in a result struct.
pub(crate) const RETURNED: i16 = 0;
pub(crate) const THROWN: i16 = 1;

/// Why a call has no result.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    /// The arguments do not match the IDL.
    Arguments(IdlMismatch),
    /// The service returned an error.
    Thrown(v1::Error),
}

/// Builds the result struct of a failed call, which holds the `WeftError` exception.
pub fn thrown(error: v1::Error, form: Form) -> Tree {
    Tree::Struct(error.write(form).map(|error| (THROWN, error)).into_iter().collect())
}

/// Generates the `Weft` trait and `serve` from each method's IDL name, numbered arguments and return type.
macro_rules! service {
    ($($name:literal $method:ident($($id:literal $argument:ident: $type:ty),*) -> $result:ty;)*) => {
        /// The `Weft` service. Its methods are documented in `weft.thrift`.
        #[expect(missing_docs, reason = "documented in weft.thrift")]
        pub trait Weft: Send {
            $(fn $method(
                &mut self,
                $($argument: $type),*
            ) -> impl Future<Output = Result<$result, v1::Error>> + Send;)*
        }

        /// Dispatches a call and returns its result struct, or `None` if the method is unknown.
        ///
        /// # Errors
        /// The arguments are invalid, or the method failed.
        pub async fn serve(
            server: &mut impl Weft,
            method: &str,
            arguments: Tree,
            form: Form,
        ) -> Option<Result<Tree, Failure>> {
            Some(match method {
                $($name => {
                    let read = || {
                        #[allow(unused_mut, reason = "some methods have no arguments")]
                        let mut _fields = Fields::of(arguments, form)?;
                        Ok::<_, IdlMismatch>(($(_fields.take::<$type>($id, stringify!($argument))?,)*))
                    };
                    match read() {
                        Ok(($($argument,)*)) => match server.$method($($argument),*).await {
                            Ok(result) => {
                                let result = Value::write(result, form).map(|result| (RETURNED, result));
                                Ok(Tree::Struct(result.into_iter().collect()))
                            }
                            Err(error) => Err(Failure::Thrown(error)),
                        },
                        Err(mismatch) => Err(Failure::Arguments(mismatch)),
                    }
                })*
                _ => return None,
            })
        }

        /// All methods, with the id, the name and the type of each argument, and the type of the result.
        #[cfg(test)]
        pub(crate) fn methods() -> Vec<(&'static str, Vec<(i16, &'static str, String)>, String)> {
            vec![$((
                $name,
                vec![$(($id, stringify!($argument), <$type>::idl())),*],
                <$result>::idl(),
            )),*]
        }
    };
}

service! {
    "ping" ping() -> ();
    "publish" publish(1 topic: String, 2 event: v1::Event) -> v1::Receipt;
    "publishMany" publish_many(1 publish: v1::PublishRequest) -> Vec<PublishResult>;
    "request" request(1 topic: String, 2 event: v1::Event, 3 timeout_ms: u32) -> v1::Event;
    "requestMany" request_many(
        1 topic: String, 2 event: v1::Event, 3 timeout_ms: u32, 4 replies_max: u32
    ) -> Vec<v1::Event>;
    "reply" reply(1 reply_to: String, 2 event: v1::Event) -> ();
    "poll" poll(1 poll: PollRequest) -> Vec<Delivery>;
    "ack" ack(1 tokens: Vec<String>) -> ();
    "ackWithResult" ack_with_result(1 tokens: Vec<String>, 2 result: Bytes) -> ();
    "ackAndPublish" ack_and_publish(1 acks: Vec<crate::AckPublish>) -> ();
    "nack" nack(1 tokens: Vec<String>, 2 delay_ms: u32, 3 reason: String) -> ();
    "park" park(1 tokens: Vec<String>, 2 reason: String) -> ();
    "extend" extend(1 tokens: Vec<String>) -> ();
    "leave" leave(1 topic: String, 2 group: String) -> ();
    "observe" observe(1 observe: ObserveRequest) -> Observed;
    "createTopic" create_topic(1 topic: v1::Topic) -> v1::Topic;
    "describeTopic" describe_topic(1 topic: String) -> TopicDescription;
    "listTopics" list_topics(1 name_space: String) -> Vec<v1::Topic>;
    "configureTopic" configure_topic(1 topic: String, 2 dedup_window_ms: u32) -> v1::Topic;
    "addPartitions" add_partitions(1 topic: String, 2 total: u32) -> v1::Topic;
    "truncateTopic" truncate_topic(1 topic: String, 2 partition: u32, 3 before_offset: i64) -> u64;
    "deleteTopic" delete_topic(1 topic: String) -> ();
    "createGroup" create_group(1 group: v1::Group) -> v1::Group;
    "describeGroup" describe_group(1 topic: String, 2 group: String) -> v1::GroupDescription;
    "listGroups" list_groups(1 topic: String) -> Vec<v1::Group>;
    "configureGroup" configure_group(1 topic: String, 2 group: String, 3 settings: v1::GroupSettings) -> v1::Group;
    "deleteGroup" delete_group(1 topic: String, 2 group: String) -> ();
    "skipEvents" skip_events(1 topic: String, 2 group: String, 3 partition: u32, 4 first: u64, 5 last: u64) -> u64;
    "redeliverEvents" redeliver_events(
        1 topic: String, 2 group: String, 3 partition: u32, 4 first: u64, 5 last: u64
    ) -> u64;
    "bindHandler" bind_handler(1 topic: String, 2 group: String, 3 handler: String) -> Handler;
    "unbindHandler" unbind_handler(1 topic: String, 2 group: String) -> ();
    "listHandlers" list_handlers(1 topic: String) -> Vec<Handler>;
    "finishEvent" finish_event(1 token: String, 2 result: v1::HandleResponse) -> ();
    "registerInstance" register_instance(1 instance: Instance) -> v1::RegisterInstanceResponse;
    "renewInstance" renew_instance(1 instance: u64) -> u32;
    "deregisterInstance" deregister_instance(1 instance: u64) -> ();
    "listInstances" list_instances(1 service_name: String) -> Vec<v1::Instance>;
    "listServices" list_services(1 name_space: String) -> Vec<v1::Service>;
    "callMethod" call_method(1 method: String, 2 json: String, 3 timeout_ms: u32) -> CallResult;
    "submitCall" submit_call(1 submission: v1::SubmitCallRequest) -> v1::QueuedCall;
    "getCall" get_call(1 id: String, 2 wait_ms: u32) -> v1::QueuedCall;
    "cancelCall" cancel_call(1 id: String) -> v1::QueuedCall;
    "createSchedule" create_schedule(1 schedule: Schedule) -> Schedule;
    "describeSchedule" describe_schedule(1 schedule: String) -> ScheduleDescription;
    "listSchedules" list_schedules(1 name_space: String) -> Vec<Schedule>;
    "pauseSchedule" pause_schedule(1 schedule: String, 2 paused: bool) -> Schedule;
    "deleteSchedule" delete_schedule(1 schedule: String) -> ();
    "fireSchedule" fire_schedule(1 schedule: String) -> v1::Receipt;
    "describeTicket" describe_ticket(1 topic: String, 2 partition: u32, 3 ticket: u64) -> v1::Ticket;
    "cancelTicket" cancel_ticket(1 topic: String, 2 partition: u32, 3 ticket: u64) -> v1::Ticket;
    "getStatus" get_status() -> v1::ClusterStatus;
}
