//! Implements the methods of `weft.thrift` for one connection.

use std::convert::Infallible;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use weft_api::{checks, error};
use weft_batch::service_and_method;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::names::shown;
use weft_control::metadata::services::Holder;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{self, Error, ErrorCode, ExtendFrame, NackFrame, Settlement};
use weft_thrift::{
    CallResult, Delivery, Handler, Instance, ObserveRequest, Observed, PollRequest, PublishResult, Schedule,
    ScheduleDescription, TopicDescription, Weft,
};

use super::names::{GroupName, Names, QualifiedName};
use super::subscriptions::Subscriptions;
use super::{ThriftApi, call, registry};

/// The state of one caller's use of the API on a connection.
pub(crate) struct ApiSession {
    api: ThriftApi,
    caller: Caller,
    names: Names,
    subscriptions: Subscriptions,
}

impl ApiSession {
    /// Creates a session without subscriptions. `stop` is cancelled when the node shuts down.
    pub(crate) fn new(api: ThriftApi, caller: Caller, stop: CancellationToken) -> ApiSession {
        let subscriptions = Subscriptions::new(api.clone(), caller.clone(), stop);
        ApiSession { api, caller, names: Names::default(), subscriptions }
    }

    /// Whether the session was opened by the same principal, authenticated in the same way.
    pub(crate) fn belongs_to(&self, caller: &Caller) -> bool {
        self.caller.principal == caller.principal && self.caller.credential == caller.credential
    }

    /// Sets the namespace of unqualified names.
    pub(crate) fn set_namespace(&mut self, namespace: &str) {
        self.names = Names::with_namespace(namespace);
    }

    /// Returns the size of the events that are buffered for the client.
    pub(crate) fn bytes(&self) -> usize {
        self.subscriptions.bytes()
    }

    /// Drives the session's consumers between calls. Cancel safe.
    pub(crate) async fn drive(&mut self) -> Infallible {
        self.subscriptions.drive().await
    }

    async fn settle(
        &mut self,
        (topic, group): (String, String),
        range: v1::OffsetRange,
        settlement: Settlement,
    ) -> Result<u64, Error> {
        let QualifiedName { namespace, name: topic } = self.names.read(&topic);
        let ranges = vec![range];
        let settlement = settlement.into();
        let request = v1::SettleEventsRequest { topic, namespace, group, ranges, settlement };
        self.api.topics.settle(&self.caller, request).await
    }

    fn ticket(&self, topic: &str, partition: u32, ticket: u64) -> v1::TicketRequest {
        let QualifiedName { namespace, name: topic } = self.names.read(topic);
        v1::TicketRequest { topic, namespace, partition, ticket }
    }

    fn schedule(&self, name: &str) -> v1::ScheduleRequest {
        let QualifiedName { namespace, name } = self.names.read(name);
        v1::ScheduleRequest { name, namespace }
    }
}

impl Weft for ApiSession {
    async fn ping(&mut self) -> Result<(), Error> {
        Ok(())
    }

    async fn publish(&mut self, topic: String, event: v1::Event) -> Result<v1::Receipt, Error> {
        let request = v1::PublishRequest { topic, events: vec![event], ..v1::PublishRequest::default() };
        let result = self.publish_many(request).await?.pop().unwrap_or_default();
        let none = || error(ErrorCode::Internal, "the publish has no outcome");
        result.receipt.ok_or_else(|| result.failure.unwrap_or_else(none))
    }

    async fn publish_many(&mut self, publish: v1::PublishRequest) -> Result<Vec<PublishResult>, Error> {
        let QualifiedName { namespace, name: topic } = self.names.read(&publish.topic);
        let request = v1::PublishRequest { topic, namespace, ..publish };
        let published = self.api.sessions.publish(self.caller.clone(), request, None).await?;
        Ok(published.results.into_iter().map(registry::publish_result).collect())
    }

    async fn request(&mut self, topic: String, event: v1::Event, timeout_ms: u32) -> Result<v1::Event, Error> {
        let replies = self.request_many(topic, event, timeout_ms, 1).await?;
        replies.into_iter().next().ok_or_else(|| error(ErrorCode::Internal, "the request has no reply"))
    }

    async fn request_many(
        &mut self,
        topic: String,
        event: v1::Event,
        timeout_ms: u32,
        replies_max: u32,
    ) -> Result<Vec<v1::Event>, Error> {
        let QualifiedName { namespace, name: topic } = self.names.read(&topic);
        let request = v1::RequestEvent { topic, namespace, event: Some(event), timeout_ms, replies_max, ack: 0 };
        Ok(self.api.sessions.request(self.caller.clone(), request).await?.replies)
    }

    async fn reply(&mut self, reply_to: String, event: v1::Event) -> Result<(), Error> {
        self.api.sessions.reply(&self.caller, v1::ReplyEvent { reply_to, event: Some(event) }).await
    }

    async fn poll(&mut self, poll: PollRequest) -> Result<Vec<Delivery>, Error> {
        let group = GroupName { topic: self.names.read(&poll.topic), name: poll.group.clone() };
        self.subscriptions.poll(group, poll).await
    }

    async fn ack(&mut self, tokens: Vec<String>) -> Result<(), Error> {
        self.ack_with_result(tokens, Bytes::new()).await
    }

    async fn ack_with_result(&mut self, tokens: Vec<String>, result: Bytes) -> Result<(), Error> {
        self.subscriptions.ack(&tokens, result).await
    }

    async fn ack_and_publish(&mut self, acks: Vec<weft_thrift::AckPublish>) -> Result<(), Error> {
        self.subscriptions.ack_publish(acks).await
    }

    async fn nack(&mut self, tokens: Vec<String>, delay_ms: u32, reason: String) -> Result<(), Error> {
        let nack = |ranges| Frame::Nack(NackFrame { ranges, delay_ms, reason: reason.clone(), ..NackFrame::default() });
        self.subscriptions.settle(&tokens, nack).await
    }

    async fn park(&mut self, tokens: Vec<String>, reason: String) -> Result<(), Error> {
        let park =
            |ranges| Frame::Nack(NackFrame { ranges, park: true, reason: reason.clone(), ..NackFrame::default() });
        self.subscriptions.settle(&tokens, park).await
    }

    async fn extend(&mut self, tokens: Vec<String>) -> Result<(), Error> {
        self.subscriptions.settle(&tokens, |ranges| Frame::Extend(ExtendFrame { ranges })).await
    }

    async fn leave(&mut self, topic: String, group: String) -> Result<(), Error> {
        self.subscriptions.leave(&GroupName { topic: self.names.read(&topic), name: group })
    }

    async fn observe(&mut self, observe: ObserveRequest) -> Result<Observed, Error> {
        self.subscriptions.observe(self.names.read(&observe.topic), observe).await
    }

    async fn create_topic(&mut self, topic: v1::Topic) -> Result<v1::Topic, Error> {
        let QualifiedName { namespace, name } = self.names.read(&topic.name);
        let v1::Topic { partitions, event_bytes_max, dedup_window_ms, retention, partitioner, .. } = topic;
        let request = v1::CreateTopicRequest {
            name,
            partitions,
            event_bytes_max,
            namespace,
            dedup_window_ms: Some(dedup_window_ms).filter(|window_ms| *window_ms != 0),
            retention,
            partitioner,
            ..Default::default()
        };
        self.api.topics.create(&self.caller, request).await.map(|topic| self.names.topic(topic))
    }

    async fn describe_topic(&mut self, topic: String) -> Result<TopicDescription, Error> {
        let QualifiedName { namespace, name } = self.names.read(&topic);
        let request = v1::DescribeTopicRequest { name, namespace };
        let described = self.api.topics.describe(&self.caller, request).await?;
        Ok(TopicDescription {
            topic: described.topic.map(|topic| self.names.topic(topic)),
            partitions: described.partitions,
            groups: described.groups.into_iter().map(|group| group.name).collect(),
        })
    }

    async fn list_topics(&mut self, name_space: String) -> Result<Vec<v1::Topic>, Error> {
        let topics = self.api.topics.list(&self.caller, self.names.namespace(&name_space)).await?;
        Ok(topics.into_iter().map(|topic| self.names.topic(topic)).collect())
    }

    async fn configure_topic(&mut self, topic: String, dedup_window_ms: u32) -> Result<v1::Topic, Error> {
        let QualifiedName { namespace, name } = self.names.read(&topic);
        let dedup_window_ms = Some(dedup_window_ms);
        let request = v1::ConfigureTopicRequest { name, namespace, dedup_window_ms, ..Default::default() };
        self.api.topics.configure(&self.caller, request).await.map(|topic| self.names.topic(topic))
    }

    async fn add_partitions(&mut self, topic: String, total: u32) -> Result<v1::Topic, Error> {
        let QualifiedName { namespace, name } = self.names.read(&topic);
        let request = v1::ConfigureTopicRequest { name, namespace, partitions: Some(total), ..Default::default() };
        self.api.topics.configure(&self.caller, request).await.map(|topic| self.names.topic(topic))
    }

    async fn truncate_topic(&mut self, topic: String, partition: u32, before_offset: i64) -> Result<u64, Error> {
        let QualifiedName { namespace, name } = self.names.read(&topic);
        let (before, offset) = match u64::try_from(before_offset) {
            Ok(offset) => (v1::StartAt::Offset.into(), offset),
            Err(_) if before_offset == -1 => (v1::StartAt::Now.into(), 0),
            Err(_) => {
                let message = format!("before_offset is {before_offset}; use an offset, or -1 for the end");
                return Err(weft_api::error(v1::ErrorCode::InvalidArgument, message));
            }
        };
        let partition = Some(partition);
        let request = v1::TruncateTopicRequest { name, namespace, partition, before, offset, time_ms: 0 };
        let truncated = self.api.topics.truncate(&self.caller, request).await?;
        Ok(truncated.first().map_or(0, |partition| partition.start_offset))
    }

    async fn delete_topic(&mut self, topic: String) -> Result<(), Error> {
        let QualifiedName { namespace, name } = self.names.read(&topic);
        self.api.topics.delete(&self.caller, v1::DeleteTopicRequest { name, namespace }).await
    }

    async fn create_group(&mut self, group: v1::Group) -> Result<v1::Group, Error> {
        let qualified = self.names.read(&group.topic);
        let v1::Group { name: group, start, settings, .. } = group;
        let QualifiedName { namespace, name: topic } = qualified.clone();
        let request = v1::CreateGroupRequest { topic, namespace, group, start, settings, owner: String::new() };
        self.api.topics.create_group(&self.caller, request).await.map(|group| self.names.group(&qualified, group))
    }

    async fn describe_group(&mut self, topic: String, group: String) -> Result<v1::GroupDescription, Error> {
        let qualified = self.names.read(&topic);
        let QualifiedName { namespace, name: topic } = qualified.clone();
        let request = v1::DescribeGroupRequest { topic, namespace, group };
        let described = self.api.topics.describe_group(&self.caller, request).await?;
        let group = described.group.map(|group| self.names.group(&qualified, group));
        Ok(v1::GroupDescription { group, ..described })
    }

    async fn list_groups(&mut self, topic: String) -> Result<Vec<v1::Group>, Error> {
        let qualified = self.names.read(&topic);
        checks::topic(&qualified.namespace, &qualified.name)?;
        let QualifiedName { namespace, name: topic } = qualified.clone();
        let groups = self
            .api
            .topics
            .groups(&self.caller, v1::ListGroupsRequest { namespace, topic, ..Default::default() })
            .await?;
        Ok(groups.into_iter().map(|group| self.names.group(&qualified, group)).collect())
    }

    async fn configure_group(
        &mut self,
        topic: String,
        group: String,
        settings: v1::GroupSettings,
    ) -> Result<v1::Group, Error> {
        let qualified = self.names.read(&topic);
        let QualifiedName { namespace, name: topic } = qualified.clone();
        let request =
            v1::ConfigureGroupRequest { topic, namespace, group, settings: Some(settings), widen_only: false };
        self.api.topics.configure_group(&self.caller, request).await.map(|group| self.names.group(&qualified, group))
    }

    async fn delete_group(&mut self, topic: String, group: String) -> Result<(), Error> {
        let QualifiedName { namespace, name: topic } = self.names.read(&topic);
        self.api.topics.delete_group(&self.caller, v1::DeleteGroupRequest { topic, namespace, group }).await
    }

    async fn skip_events(
        &mut self,
        topic: String,
        group: String,
        partition: u32,
        first: u64,
        last: u64,
    ) -> Result<u64, Error> {
        let range = v1::OffsetRange { partition, first, last, ..v1::OffsetRange::default() };
        self.settle((topic, group), range, Settlement::Skip).await
    }

    async fn redeliver_events(
        &mut self,
        topic: String,
        group: String,
        partition: u32,
        first: u64,
        last: u64,
    ) -> Result<u64, Error> {
        let range = v1::OffsetRange { partition, first, last, ..v1::OffsetRange::default() };
        self.settle((topic, group), range, Settlement::Redeliver).await
    }

    async fn bind_handler(&mut self, topic: String, group: String, handler: String) -> Result<Handler, Error> {
        let Some((service, method)) = service_and_method(&handler) else {
            let message = format!(
                "{} is not a handler: use SERVICE/METHOD, such as thrift:Billing/handle, or the URL of a webhook",
                shown(&handler)
            );
            return Err(error(ErrorCode::InvalidArgument, message));
        };
        let qualified = self.names.read(&topic);
        let QualifiedName { namespace, name: topic } = qualified.clone();
        let service = service.to_owned();
        let method = method.to_owned();
        let request =
            v1::BindHandlerRequest { topic, namespace, group, service, method, ..v1::BindHandlerRequest::default() };
        let bound = self.api.bindings.bind(&self.caller, request).await?;
        Ok(registry::handler(&self.names, &qualified, bound))
    }

    async fn unbind_handler(&mut self, topic: String, group: String) -> Result<(), Error> {
        let QualifiedName { namespace, name: topic } = self.names.read(&topic);
        self.api.bindings.unbind(&self.caller, v1::UnbindHandlerRequest { topic, namespace, group }).await
    }

    async fn list_handlers(&mut self, topic: String) -> Result<Vec<Handler>, Error> {
        let qualified = self.names.read(&topic);
        checks::topic(&qualified.namespace, &qualified.name)?;
        let QualifiedName { namespace, name: topic } = qualified.clone();
        let request = v1::ListHandlersRequest { namespace, topic, ..Default::default() };
        let handlers = self.api.bindings.list(&self.caller, request).await?;
        Ok(handlers.into_iter().map(|handler| registry::handler(&self.names, &qualified, handler)).collect())
    }

    async fn finish_event(&mut self, token: String, result: v1::HandleResponse) -> Result<(), Error> {
        self.api.bindings.finish(&self.caller, v1::FinishEventRequest { token, response: Some(result) }).await
    }

    async fn register_instance(&mut self, instance: Instance) -> Result<v1::RegisterInstanceResponse, Error> {
        let qualified = self.names.read(&instance.service_name);
        let holder = self.caller.remote.map(Holder::of_connection);
        self.api.services.register(&self.caller, registry::registration(qualified, instance)?, holder).await
    }

    async fn renew_instance(&mut self, instance: u64) -> Result<u32, Error> {
        self.api.services.renew(&self.caller, InstanceId(instance), self.caller.remote.map(Holder::of_connection)).await
    }

    async fn deregister_instance(&mut self, instance: u64) -> Result<(), Error> {
        let request = v1::DeregisterInstanceRequest { instance, ..v1::DeregisterInstanceRequest::default() };
        self.api.services.deregister(&self.caller, request, self.caller.remote.map(Holder::of_connection)).await
    }

    async fn list_instances(&mut self, service_name: String) -> Result<Vec<v1::Instance>, Error> {
        let QualifiedName { namespace, name } = self.names.read(&service_name);
        Ok(self.api.services.describe(&self.caller, &namespace, &name).await?.instances)
    }

    async fn list_services(&mut self, name_space: String) -> Result<Vec<v1::Service>, Error> {
        let services = self.api.services.list(&self.caller, self.names.namespace(&name_space)).await?;
        let named =
            |service: v1::Service| v1::Service { name: self.names.write(&service.namespace, &service.name), ..service };
        Ok(services.into_iter().map(named).collect())
    }

    async fn call_method(&mut self, method: String, json: String, timeout_ms: u32) -> Result<CallResult, Error> {
        let request = call::request(&self.names, &method, json, timeout_ms)?;
        call::send(self.api.json.clone(), self.caller.clone(), request).await
    }

    async fn submit_call(&mut self, submission: v1::SubmitCallRequest) -> Result<v1::QueuedCall, Error> {
        let QualifiedName { namespace, name: service } = self.names.read(&submission.service);
        let request = v1::SubmitCallRequest { service, namespace, ..submission };
        Ok(self.api.durable()?.submit(self.caller.clone(), request).await?.call)
    }

    async fn get_call(&mut self, id: String, wait_ms: u32) -> Result<v1::QueuedCall, Error> {
        let wait = std::time::Duration::from_millis(wait_ms.into());
        Ok(self.api.durable()?.get(&self.caller, &id, wait).await?.call)
    }

    async fn cancel_call(&mut self, id: String) -> Result<v1::QueuedCall, Error> {
        Ok(self.api.durable()?.cancel(&self.caller, &id).await?.call)
    }

    async fn create_schedule(&mut self, schedule: Schedule) -> Result<Schedule, Error> {
        let schedule = registry::to_schedule(&self.names, schedule)?;
        let created = self.api.schedules.create(&self.caller, schedule).await?;
        Ok(registry::from_schedule(&self.names, created))
    }

    async fn describe_schedule(&mut self, schedule: String) -> Result<ScheduleDescription, Error> {
        let described = self.api.schedules.describe(&self.caller, self.schedule(&schedule)).await?;
        let v1::ScheduleDescription { schedule, partition, next_ms, ticks, last_ms } = described;
        let schedule = schedule.map(|schedule| registry::from_schedule(&self.names, schedule));
        Ok(ScheduleDescription { schedule, partition, next_ms, ticks, last_ms })
    }

    async fn list_schedules(&mut self, name_space: String) -> Result<Vec<Schedule>, Error> {
        let schedules = self.api.schedules.list(&self.caller, self.names.namespace(&name_space)).await?;
        Ok(schedules.into_iter().map(|schedule| registry::from_schedule(&self.names, schedule)).collect())
    }

    async fn pause_schedule(&mut self, schedule: String, paused: bool) -> Result<Schedule, Error> {
        let QualifiedName { namespace, name } = self.names.read(&schedule);
        let request = v1::PauseScheduleRequest { name, namespace, paused };
        let schedule = self.api.schedules.pause(&self.caller, request).await?;
        Ok(registry::from_schedule(&self.names, schedule))
    }

    async fn delete_schedule(&mut self, schedule: String) -> Result<(), Error> {
        self.api.schedules.delete(&self.caller, self.schedule(&schedule)).await
    }

    async fn fire_schedule(&mut self, schedule: String) -> Result<v1::Receipt, Error> {
        self.api.schedules.fire(self.caller.clone(), self.schedule(&schedule)).await
    }

    async fn describe_ticket(&mut self, topic: String, partition: u32, ticket: u64) -> Result<v1::Ticket, Error> {
        self.api.schedules.ticket(&self.caller, self.ticket(&topic, partition, ticket), false).await
    }

    async fn cancel_ticket(&mut self, topic: String, partition: u32, ticket: u64) -> Result<v1::Ticket, Error> {
        self.api.schedules.ticket(&self.caller, self.ticket(&topic, partition, ticket), true).await
    }

    async fn get_status(&mut self) -> Result<v1::ClusterStatus, Error> {
        self.api.cluster.status(&self.caller)
    }
}
