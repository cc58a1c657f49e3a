//! Pins the types of the Rust SDK's core: functions, fields, variants, traits and import paths. `usage.rs` pins the rest.

#![allow(dead_code)]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use weft_batch::Batch;
use weft_proto::v1::{self, PartitionExport, RestoreChunk, RestoreProgress, RestoreTopicRequest, RestoredTicks};
use weft_sdk::backups::Backups;
use weft_sdk::handlers::{Binding, Each, EventHandler, EventHandlerServer, HandleResponse, Handler, PushedEvent};
use weft_sdk::kafka_groups::{KafkaGroup, KafkaGroupOffset, KafkaGroupSummary};
use weft_sdk::key_value::{Expected, KeyEntry, KeyWatch};
use weft_sdk::ownership::{DescribeSlotsResponse, FenceError, SlotEpoch};
use weft_sdk::testing::DevCluster;
use weft_sdk::traffic::{GetTrafficRequest, Tap, TapBatch, TapServiceRequest, TrafficReport};
use weft_sdk::*;

#[allow(unused_imports)]
mod root_paths {
    use weft_sdk::{
        Access, Ack, Balance, Builder, CatchUp, Channel, CircuitBreaker, Client, Cluster, ClusterStatus, Compatibility,
        Compression, ConcurrencyLimit, ConfigureServiceRequest, Connector, Consumer, ConsumerBuilder,
        CreateTopicRequest, Cron, Decision, Decisions, Delivery, EpochFence, Error, ErrorCode, Event, EventReceipt,
        EventsWay, FailoverChannel, FaultInjection, FlowPrediction, Grant, Group, GroupCursor, GroupDescription,
        GroupFlow, GroupPosition, GroupSettings, Groups, Handle, Handled, HandledAs, HandlerError, Handlers,
        HeaderRoute, HealthCheck, Instance, InstanceBuilder, Io, KafkaGroups, KeyOwnership, KeyValue, Member,
        MemberState, Mirror, Observed, ObservedBatch, Observer, OutlierDetection, Parked, ParkedEvent,
        PartitionDescription, Partitioner, Pending, Permission, Policy, Producer, ProducerBuilder, ProtobufSchema,
        Published, Quota, RateLimit, RawHeader, Receipt, RegisterInstanceResponse, Registration, Retention, Retry,
        RetryPolicy, Role, Schedule, ScheduleDescription, Schedules, Schema, SchemaDefinition, Schemas, Service,
        ServiceDescription, ServiceSettings, Services, Shard, SlotChange, SlotWatch, SplitTarget, StartAt,
        SubscriberBuilder, Subset, ThriftInstance, ThriftProtocol, ThriftSchema, ThriftTransport, Ticket, TicketState,
        Tls, Token, Topic, TopicDescription, Topics, Traffic, Version, ZonePreference, channel, event, explain,
        health_check, schedule, schema_definition, server_address, tombstone, traced, traceparent,
    };
}

#[allow(unused_imports)]
mod module_paths {
    use weft_sdk::access::Access;
    use weft_sdk::backups::Backups;
    use weft_sdk::cluster::Cluster;
    use weft_sdk::groups::Groups;
    use weft_sdk::handlers::{
        Binding, Each, EventHandler, EventHandlerServer, HandleBatchRequest, HandleBatchResponse, HandleRequest,
        HandleResponse, Handler, HandlerState, Handlers, PushedEvent, Verdict, accepted, handled, park, retry, service,
    };
    use weft_sdk::kafka_groups::{
        KafkaAssignment, KafkaGroup, KafkaGroupMember, KafkaGroupOffset, KafkaGroupState, KafkaGroupSummary,
        KafkaGroups,
    };
    use weft_sdk::key_value::{Expected, KeyEntry, KeyValue, KeyWatch};
    use weft_sdk::ownership::{
        DescribeSlotsResponse, EpochFence, FenceError, SlotChange, SlotEpoch, SlotOwner, SlotState, SlotWatch,
    };
    use weft_sdk::parked::{Parked, ParkedEvent};
    use weft_sdk::producer::{EventReceipt, Pending, Producer, ProducerBuilder, Published};
    use weft_sdk::schedules::Schedules;
    use weft_sdk::schemas::Schemas;
    use weft_sdk::services::{InstanceBuilder, Registration, ServiceSettings, Services};
    use weft_sdk::subscriber::{
        Consumer, ConsumerBuilder, Delivery, Handle, HandlerError, Observed, ObservedBatch, Observer, StartAt,
        SubscriberBuilder,
    };
    use weft_sdk::testing::DevCluster;
    use weft_sdk::topics::Topics;
    use weft_sdk::traffic::{
        CallResult, CallSummary, GetTrafficRequest, InstanceTraffic, MissingNode, OpenCircuit, ServiceTraffic,
        SubsetTraffic, Tap, TapBatch, TapServiceRequest, Traffic, TrafficReport, TrafficStats,
    };
}

fn any<T>() -> T {
    unreachable!("this code is compiled and never run")
}

// These arguments have opaque types, so a generic parameter cannot be narrowed to one type.
fn convertible<T: Send>() -> impl Into<T> + Send {
    any::<T>()
}

fn strings() -> impl IntoIterator<Item = impl Into<String> + Send, IntoIter: Send> + Send {
    any::<Vec<String>>()
}

fn path() -> impl AsRef<Path> {
    any::<PathBuf>()
}

async fn handler(_: Delivery) -> Result<(), HandlerError> {
    Ok(())
}

/// Programs spawn the SDK's futures.
fn futures_are_send() -> impl Send {
    functions()
}

async fn functions() {
    let _: Result<Role, Error> = Access::set_role(any::<&Access>(), any::<Role>()).await;
    let _: Result<Vec<Role>, Error> = Access::roles(any::<&Access>()).await;
    let _: Result<(), Error> = Access::delete_role(any::<&Access>(), any::<&str>()).await;
    let _: Result<(), Error> = Access::grant(any::<&Access>(), any::<&str>(), any::<&str>()).await;
    let _: Result<(), Error> = Access::revoke(any::<&Access>(), any::<&str>(), any::<&str>()).await;
    let _: Result<Vec<Grant>, Error> = Access::grants(any::<&Access>()).await;
    let _: Result<v1::CreateTokenResponse, Error> =
        Access::create_token(any::<&Access>(), any::<&str>(), any::<Vec<String>>(), any::<Option<Duration>>()).await;
    let _: Result<Vec<v1::Token>, Error> = Access::tokens(any::<&Access>()).await;
    let _: Result<(), Error> = Access::revoke_token(any::<&Access>(), any::<&str>(), any::<bool>()).await;
    let _: Result<Quota, Error> = Access::set_quota(any::<&Access>(), any::<Quota>()).await;
    let _: Result<Vec<Quota>, Error> = Access::quotas(any::<&Access>()).await;
    let _: Backups = Client::backups(any::<&Client>());
    let _: Result<PartitionExport, Error> =
        Backups::export_partition(any::<&Backups>(), any::<&str>(), any::<u32>(), any::<u64>()).await;
    let _: Result<u32, Error> = Backups::restore_topic(any::<&Backups>(), any::<RestoreTopicRequest>()).await;
    let _: Result<RestoreProgress, Error> =
        Backups::restore_partition(any::<&Backups>(), any::<&str>(), any::<u32>(), any::<RestoreChunk>()).await;
    let _: Result<(), Error> =
        Backups::restore_ticks(any::<&Backups>(), any::<&str>(), any::<u32>(), any::<u64>(), any::<RestoredTicks>())
            .await;
    let _: Builder = Builder::servers(any::<Builder>(), strings());
    let _: Builder = Builder::seeds_only(any::<Builder>());
    let _: Builder = Builder::namespace(any::<Builder>(), convertible::<String>());
    let _: Builder = Builder::connector(any::<Builder>(), any::<Connector>());
    let _: Builder = Builder::tls(any::<Builder>(), any::<Tls>());
    let _: Builder = Builder::token(any::<Builder>(), any::<Token>());
    let _: Builder = Builder::seed(any::<Builder>(), any::<u64>());
    let _: Builder = Builder::clock(any::<Builder>(), || 0);
    let _: Builder = Builder::connect_timeout(any::<Builder>(), any::<Duration>());
    let _: Builder = Builder::timeout(any::<Builder>(), any::<Duration>());
    let _: Builder = Builder::keep_alive(any::<Builder>(), any::<Duration>());
    let _: Builder = Builder::refused_at_once(any::<Builder>());
    let _: Result<Client, Error> = Builder::connect(any::<Builder>()).await;
    let _: Result<Client, Error> = Builder::start(any::<Builder>());
    let _: Result<Client, Error> = Client::connect(strings()).await;
    let _: Builder = Client::builder();
    let _: Client = Client::in_namespace(any::<&Client>(), any::<&str>());
    let _: Topics = Client::topics(any::<&Client>());
    let _: Access = Client::access(any::<&Client>());
    let _: Groups = Client::groups(any::<&Client>());
    let _: Schemas = Client::schemas(any::<&Client>());
    let _: Schedules = Client::schedules(any::<&Client>());
    let _: Handlers = Client::handlers(any::<&Client>());
    let _: Cluster = Client::cluster(any::<&Client>());
    let _: Services = Client::services(any::<&Client>());
    let _: ProducerBuilder = Client::producer(any::<&Client>(), any::<&str>());
    let _: SubscriberBuilder = Client::subscriber(any::<&Client>(), any::<&str>());
    let _: Result<Vec<Result<Receipt, Error>>, Error> =
        Client::publish(any::<&Client>(), any::<&str>(), any::<Vec<Event>>(), any::<Ack>()).await;
    let _: Option<String> = Client::connected_to(any::<&Client>());
    let _: Result<(), Error> = Client::connected(any::<&Client>()).await;
    let _: Option<String> = Client::waits_for(any::<&Client>());
    let _: &str = Client::namespace(any::<&Client>());
    let _: Result<Vec<Member>, Error> = Cluster::members(any::<&Cluster>()).await;
    let _: Result<ClusterStatus, Error> = Cluster::status(any::<&Cluster>()).await;
    let _: Result<Vec<Shard>, Error> = Cluster::shards(any::<&Cluster>()).await;
    let _: Result<Decisions, Error> = Cluster::decisions(any::<&Cluster>(), any::<&str>(), any::<i64>()).await;
    let _: Result<u64, Error> = Cluster::transfer(any::<&Cluster>(), any::<u32>(), any::<&str>()).await;
    let _: Result<Vec<String>, Error> = Cluster::drain(any::<&Cluster>(), any::<&str>()).await;
    let _: Result<(), Error> = Cluster::undrain(any::<&Cluster>(), any::<&str>()).await;
    let _: Result<(), Error> = Cluster::replace(any::<&Cluster>(), any::<&str>(), any::<&str>()).await;
    let _: Result<u32, Error> = Cluster::rebalance(any::<&Cluster>()).await;
    let _: Result<u32, Error> = Cluster::finalize_upgrade(any::<&Cluster>()).await;
    let _: Result<(), Error> = Cluster::remove(any::<&Cluster>(), any::<&str>()).await;
    let _: Result<Version, Error> = Cluster::version(any::<&Cluster>()).await;
    let _: Connector = Connector::new(tokio::net::TcpStream::connect::<String>);
    let _: Connector = Connector::tcp();
    let _: Result<String, Error> = server_address(any::<&str>());
    let _: Result<Channel, Error> =
        channel(any::<&str>(), any::<&Tls>(), any::<Option<Token>>(), any::<Duration>()).await;
    let _: String = explain(any::<&str>(), any::<&(dyn std::error::Error + 'static)>());
    let _: Result<Client, Error> = Client::from_env().await;
    let _: Result<Builder, Error> = Builder::from_env();
    let _: Retry = Error::retry(any::<&Error>());
    let _: ErrorCode = Error::code(any::<&Error>());
    let _: &'static str = Error::code_name(any::<&Error>());
    let _: &'static str = Error::retry_name(any::<&Error>());
    let _: FailoverChannel = Client::channel(any::<&Client>());
    let _: Result<Vec<Group>, Error> = Groups::list(any::<&Groups>(), any::<Option<&str>>()).await;
    let _: Result<GroupDescription, Error> = Groups::describe(any::<&Groups>(), any::<&str>(), any::<&str>()).await;
    let _: Result<Vec<GroupFlow>, Error> =
        Groups::flow(any::<&Groups>(), any::<&str>(), any::<Option<&str>>(), any::<Option<Duration>>()).await;
    let _: Result<Group, Error> =
        Groups::create(any::<&Groups>(), any::<&str>(), any::<&str>(), any::<StartAt>(), any::<GroupSettings>()).await;
    let _: Result<Group, Error> =
        Groups::configure(any::<&Groups>(), any::<&str>(), any::<&str>(), any::<GroupSettings>()).await;
    let _: Result<u64, Error> =
        Groups::skip(any::<&Groups>(), any::<&str>(), any::<&str>(), any::<&[(u32, u64, u64)]>()).await;
    let _: Result<u64, Error> =
        Groups::redeliver(any::<&Groups>(), any::<&str>(), any::<&str>(), any::<&[(u32, u64, u64)]>()).await;
    let _: Result<Parked, Error> = Groups::parked(any::<&Groups>(), any::<&str>(), any::<&str>(), any::<&str>()).await;
    let _: Result<Vec<GroupPosition>, Error> =
        Groups::seek(any::<&Groups>(), any::<&str>(), any::<&str>(), any::<Option<u32>>(), any::<StartAt>()).await;
    let _: Result<(), Error> = Groups::delete(any::<&Groups>(), any::<&str>(), any::<&str>()).await;
    let _: Result<Handler, Error> =
        Handlers::bind(any::<&Handlers>(), any::<&str>(), any::<&str>(), any::<&str>(), any::<Binding>()).await;
    let _: Result<(), Error> = Handlers::unbind(any::<&Handlers>(), any::<&str>(), any::<&str>()).await;
    let _: Result<Vec<Handler>, Error> = Handlers::list(any::<&Handlers>(), any::<Option<&str>>()).await;
    let _: Result<(), Error> = Handlers::finish(any::<&Handlers>(), any::<&str>(), any::<HandleResponse>()).await;
    let _: HandleResponse = handlers::handled();
    let _: HandleResponse = handlers::retry(any::<Duration>());
    let _: HandleResponse = handlers::park(convertible::<String>());
    let _: HandleResponse = handlers::accepted();
    let _: EventHandlerServer<Each<_>> = handlers::service(|_: PushedEvent| async { any::<HandleResponse>() });
    let _: KafkaGroups = Client::kafka_groups(any::<&Client>());
    let _: Result<Vec<KafkaGroupSummary>, Error> = KafkaGroups::list(any::<&KafkaGroups>()).await;
    let _: Result<KafkaGroup, Error> = KafkaGroups::describe(any::<&KafkaGroups>(), any::<&str>()).await;
    let _: Result<(), Error> =
        KafkaGroups::set_offsets(any::<&KafkaGroups>(), any::<&str>(), any::<Vec<KafkaGroupOffset>>()).await;
    let _: Result<(), Error> = KafkaGroups::delete(any::<&KafkaGroups>(), any::<&str>()).await;
    let _: KeyValue = Client::key_value(any::<&Client>(), any::<&str>());
    let _: Result<Receipt, Error> =
        Client::publish_if(any::<&Client>(), any::<&str>(), any::<Event>(), any::<Expected>(), any::<Ack>()).await;
    let _: Result<Option<KeyEntry>, Error> = KeyValue::get(any::<&KeyValue>(), convertible::<Bytes>()).await;
    let _: Result<u64, Error> = KeyValue::put(any::<&KeyValue>(), convertible::<Bytes>(), convertible::<Bytes>()).await;
    let _: Result<u64, Error> = KeyValue::delete(any::<&KeyValue>(), convertible::<Bytes>()).await;
    let _: Result<u64, Error> =
        KeyValue::create(any::<&KeyValue>(), convertible::<Bytes>(), convertible::<Bytes>()).await;
    let _: Result<u64, Error> =
        KeyValue::compare_and_set(any::<&KeyValue>(), convertible::<Bytes>(), any::<u64>(), convertible::<Bytes>())
            .await;
    let _: Result<KeyWatch, Error> = KeyValue::watch(any::<&KeyValue>(), convertible::<Bytes>()).await;
    let _: Result<KeyWatch, Error> = KeyValue::watch_all(any::<&KeyValue>()).await;
    let _: bool = KeyEntry::is_deleted(any::<&KeyEntry>());
    let _: Result<KeyEntry, Error> = KeyWatch::next(any::<&mut KeyWatch>()).await;
    let _: Event = event(convertible::<Bytes>(), convertible::<Bytes>());
    let _: Event = traced(any::<Event>(), convertible::<String>());
    let _: Option<&str> = traceparent(any::<&Event>());
    let _: Event = tombstone(convertible::<Bytes>());
    let _: Result<DescribeSlotsResponse, Error> =
        Services::slots(any::<&Services>(), any::<&str>(), any::<Option<&[u8]>>()).await;
    let _: SlotWatch = Services::watch_slots(any::<&Services>(), any::<&str>(), any::<&str>());
    let _: Result<(), FenceError> = EpochFence::admit(any::<&EpochFence>(), any::<u32>(), any::<u64>());
    EpochFence::apply(any::<&EpochFence>(), any::<&SlotChange>());
    let _: Result<SlotChange, Error> = SlotWatch::next(any::<&mut SlotWatch>()).await;
    let _: Option<SlotEpoch> = SlotWatch::owned(any::<&SlotWatch>()).next();
    let _: Result<Vec<ParkedEvent>, Error> = Parked::retry(any::<Parked>()).await;
    let _: Result<(), Error> = Parked::discard(any::<Parked>()).await;
    let _: ProducerBuilder = ProducerBuilder::name(any::<ProducerBuilder>(), convertible::<String>());
    let _: ProducerBuilder = ProducerBuilder::first_session(any::<ProducerBuilder>());
    let _: ProducerBuilder = ProducerBuilder::ack(any::<ProducerBuilder>(), any::<Ack>());
    let _: ProducerBuilder = ProducerBuilder::handled(any::<ProducerBuilder>(), any::<&[&str]>(), any::<Duration>());
    let _: ProducerBuilder = ProducerBuilder::linger(any::<ProducerBuilder>(), any::<Duration>());
    let _: ProducerBuilder = ProducerBuilder::batch_bytes(any::<ProducerBuilder>(), any::<usize>());
    let _: ProducerBuilder = ProducerBuilder::compression(any::<ProducerBuilder>(), any::<Compression>());
    let _: ProducerBuilder = ProducerBuilder::in_flight_bytes_max(any::<ProducerBuilder>(), any::<usize>());
    let _: ProducerBuilder = ProducerBuilder::timeout(any::<ProducerBuilder>(), any::<Duration>());
    let _: Result<Producer, Error> = ProducerBuilder::open(any::<ProducerBuilder>()).await;
    let _: &Topic = Producer::topic(any::<&Producer>());
    let _: u64 = Producer::id(any::<&Producer>());
    let _: Result<Pending, Error> = Producer::send(any::<&Producer>(), any::<Event>()).await;
    let _: Result<(), Error> = Producer::push(any::<&Producer>(), any::<Event>()).await;
    let _: Result<(), Error> = Producer::copy(any::<&Producer>(), any::<u32>(), any::<u64>(), any::<&Batch>()).await;
    let _: Option<Error> = Producer::failure(any::<&Producer>());
    let _: Error = Producer::ended(any::<&Producer>()).await;
    let _: Published = Producer::published(any::<&Producer>());
    let _: Option<Error> = Producer::waits_for(any::<&Producer>());
    let _: Result<Published, Error> = Producer::flush(any::<&Producer>()).await;
    let _: Result<Published, Error> = Producer::close(any::<&Producer>()).await;
    let _: Result<Pending, Error> = Client::send(any::<&Client>(), any::<&str>(), any::<Event>()).await;
    let _: Result<Pending, Error> =
        Client::send_with(any::<&Client>(), any::<&str>(), any::<Event>(), any::<Ack>()).await;
    let _: Result<Event, Error> =
        Client::request(any::<&Client>(), any::<&str>(), any::<Event>(), any::<Duration>()).await;
    let _: Result<Vec<Event>, Error> =
        Client::request_many(any::<&Client>(), any::<&str>(), any::<Event>(), any::<Duration>(), any::<u32>()).await;
    let _: Result<Vec<Event>, Error> = Client::request_with(
        any::<&Client>(),
        any::<&str>(),
        any::<Event>(),
        any::<Duration>(),
        any::<u32>(),
        any::<Ack>(),
    )
    .await;
    let _: Result<(), Error> = Client::reply(any::<&Client>(), any::<&Event>(), any::<Event>()).await;
    let _: Result<Schedule, Error> = Schedules::create(any::<&Schedules>(), any::<Schedule>()).await;
    let _: Result<Vec<Schedule>, Error> = Schedules::list(any::<&Schedules>()).await;
    let _: Result<Duration, Error> = Schedules::interval_min(any::<&Schedules>()).await;
    let _: Result<ScheduleDescription, Error> = Schedules::describe(any::<&Schedules>(), any::<&str>()).await;
    let _: Result<Schedule, Error> = Schedules::pause(any::<&Schedules>(), any::<&str>(), any::<bool>()).await;
    let _: Result<(), Error> = Schedules::delete(any::<&Schedules>(), any::<&str>()).await;
    let _: Result<Receipt, Error> = Schedules::fire(any::<&Schedules>(), any::<&str>()).await;
    let _: Result<Ticket, Error> =
        Schedules::ticket(any::<&Schedules>(), any::<&str>(), any::<u32>(), any::<u64>()).await;
    let _: Result<Ticket, Error> =
        Schedules::cancel(any::<&Schedules>(), any::<&str>(), any::<u32>(), any::<u64>()).await;
    let _: Result<Schema, Error> =
        Schemas::set(any::<&Schemas>(), any::<&str>(), any::<SchemaDefinition>(), any::<Compatibility>()).await;
    let _: Result<Schema, Error> = Schemas::restore(any::<&Schemas>(), any::<&str>(), any::<SchemaDefinition>()).await;
    let _: Result<Vec<Schema>, Error> = Schemas::list(any::<&Schemas>()).await;
    let _: Result<Schema, Error> = Schemas::describe(any::<&Schemas>(), any::<&str>(), any::<Option<u32>>()).await;
    let _: Result<(), Error> = Schemas::delete(any::<&Schemas>(), any::<&str>()).await;
    let _: Result<u32, Error> = Schemas::check(any::<&Schemas>(), any::<&str>(), any::<Event>()).await;
    let _: Result<u32, Error> =
        Schemas::check_next(any::<&Schemas>(), any::<&str>(), any::<SchemaDefinition>(), any::<Compatibility>()).await;
    let _: InstanceBuilder = Services::instance(any::<&Services>(), any::<&str>(), any::<&str>());
    let _: Result<Vec<Service>, Error> = Services::list(any::<&Services>()).await;
    let _: Result<ServiceDescription, Error> = Services::describe(any::<&Services>(), any::<&str>()).await;
    let _: Result<Bytes, Error> = Services::descriptors(any::<&Services>(), any::<&str>()).await;
    let _: Result<(), Error> = Services::delete(any::<&Services>(), any::<&str>()).await;
    let _: Result<Service, Error> =
        Services::configure(any::<&Services>(), any::<&str>(), any::<ServiceSettings>()).await;
    let _: Result<Service, Error> =
        Services::set_oneway_methods(any::<&Services>(), any::<&str>(), any::<Vec<String>>()).await;
    let _: Result<(), Error> = Services::deregister(any::<&Services>(), any::<&str>(), any::<&str>()).await;
    let _: InstanceBuilder = InstanceBuilder::grpc_services(any::<InstanceBuilder>(), strings());
    let _: InstanceBuilder = InstanceBuilder::weight(any::<InstanceBuilder>(), any::<u32>());
    let _: InstanceBuilder = InstanceBuilder::zone(any::<InstanceBuilder>(), convertible::<String>());
    let _: InstanceBuilder =
        InstanceBuilder::metadata(any::<InstanceBuilder>(), convertible::<String>(), convertible::<String>());
    let _: InstanceBuilder = InstanceBuilder::check(any::<InstanceBuilder>(), any::<HealthCheck>());
    let _: InstanceBuilder =
        InstanceBuilder::tls(any::<InstanceBuilder>(), convertible::<String>(), convertible::<String>());
    let _: InstanceBuilder = InstanceBuilder::thrift(any::<InstanceBuilder>(), any::<ThriftInstance>());
    let _: InstanceBuilder = InstanceBuilder::ttl(any::<InstanceBuilder>(), any::<Duration>());
    let _: Result<RegisterInstanceResponse, Error> = InstanceBuilder::register_once(any::<&InstanceBuilder>()).await;
    let _: Result<Registration, Error> = InstanceBuilder::register(any::<InstanceBuilder>()).await;
    let _: u64 = Registration::instance(any::<&Registration>());
    let _: Result<(), Error> = Registration::close(any::<Registration>()).await;
    let _: Result<Service, Error> =
        Services::split(any::<&Services>(), any::<&str>(), any::<&str>(), any::<&[(&str, u32)]>()).await;
    let _: Result<Service, Error> =
        Services::set_policy(any::<&Services>(), any::<&str>(), any::<Policy>(), any::<&[&str]>()).await;
    let _: Result<Service, Error> = Services::update(any::<&Services>(), any::<ConfigureServiceRequest>()).await;
    let _: Result<Delivery, Error> = Consumer::next(any::<&mut Consumer>()).await;
    let _: Result<(), Error> = Consumer::flush_acks(any::<&Consumer>()).await;
    let _: Result<(), Error> = Consumer::close(any::<Consumer>()).await;
    let _: &str = Delivery::topic(any::<&Delivery>());
    Handle::ack(any::<&Handle>());
    let _: Result<(), Error> = Handle::ack_with(any::<&Handle>(), convertible::<Bytes>());
    let _: Result<(), Error> = Handle::ack_confirmed(any::<&Handle>()).await;
    Handle::nack(any::<&Handle>(), any::<Duration>());
    Handle::nack_because(any::<&Handle>(), any::<Duration>(), convertible::<String>());
    Handle::park(any::<&Handle>(), convertible::<String>());
    Handle::extend(any::<&Handle>());
    let _: bool = Handle::is_valid(any::<&Handle>());
    Handle::voided(any::<&Handle>()).await;
    let _: ConsumerBuilder = Client::consumer(any::<&Client>(), strings(), any::<&str>());
    let _: ConsumerBuilder = ConsumerBuilder::concurrency(any::<ConsumerBuilder>(), any::<usize>());
    let _: ConsumerBuilder = ConsumerBuilder::prefetch(any::<ConsumerBuilder>(), any::<u64>());
    let _: ConsumerBuilder = ConsumerBuilder::auto_extend(any::<ConsumerBuilder>(), any::<Duration>());
    let _: ConsumerBuilder = ConsumerBuilder::start(any::<ConsumerBuilder>(), any::<StartAt>());
    let _: ConsumerBuilder = ConsumerBuilder::ack_deadline(any::<ConsumerBuilder>(), any::<Duration>());
    let _: ConsumerBuilder = ConsumerBuilder::filter(any::<ConsumerBuilder>(), any::<&str>());
    let _: Result<Consumer, Error> = ConsumerBuilder::open(any::<ConsumerBuilder>()).await;
    let _: Result<(), Error> = ConsumerBuilder::run(any::<ConsumerBuilder>(), handler).await;
    let _: Result<(), Error> = ConsumerBuilder::run_until(any::<ConsumerBuilder>(), async { 0 }, handler).await;
    let _: SubscriberBuilder = SubscriberBuilder::start(any::<SubscriberBuilder>(), any::<StartAt>());
    let _: SubscriberBuilder = SubscriberBuilder::partition(any::<SubscriberBuilder>(), any::<u32>());
    let _: SubscriberBuilder = SubscriberBuilder::until_end(any::<SubscriberBuilder>());
    let _: SubscriberBuilder = SubscriberBuilder::credit(any::<SubscriberBuilder>(), any::<u64>());
    let _: SubscriberBuilder = SubscriberBuilder::ack_deadline(any::<SubscriberBuilder>(), any::<Duration>());
    let _: SubscriberBuilder = SubscriberBuilder::auto_extend(any::<SubscriberBuilder>(), any::<Duration>());
    let _: SubscriberBuilder = SubscriberBuilder::filter(any::<SubscriberBuilder>(), any::<&str>());
    let _: SubscriberBuilder = SubscriberBuilder::name(any::<SubscriberBuilder>(), any::<&str>());
    let _: Result<Observer, Error> = SubscriberBuilder::observe(any::<SubscriberBuilder>()).await;
    let _: Result<Consumer, Error> = SubscriberBuilder::group(any::<SubscriberBuilder>(), any::<&str>()).await;
    let _: Result<Event, Error> = Observed::event(any::<&Observed>());
    let _: &Topic = Observer::topic(any::<&Observer>());
    let _: &BTreeMap<u32, u64> = Observer::ended(any::<&Observer>());
    let _: u64 = Observer::skipped(any::<&Observer>());
    let _: Result<Option<Observed>, Error> = Observer::next(any::<&mut Observer>()).await;
    let _: Result<Option<ObservedBatch>, Error> = Observer::next_batch(any::<&mut Observer>()).await;
    let _: io::Result<DevCluster> = DevCluster::start().await;
    let _: &str = DevCluster::address(any::<&DevCluster>());
    let _: Tls = Tls::ca_file(any::<Tls>(), convertible::<PathBuf>());
    let _: Tls = Tls::certificate_files(any::<Tls>(), convertible::<PathBuf>(), convertible::<PathBuf>());
    let _: bool = Tls::is_set(any::<&Tls>());
    let _: Result<Arc<rustls::ClientConfig>, Error> = Tls::config(any::<&Tls>(), any::<&[&[u8]]>());
    let _: Result<Token, Error> = Token::new(any::<&str>());
    let _: &str = Token::text(any::<&Token>());
    let _: Result<Token, Error> = Token::read(path());
    let _: Result<Token, Error> = Token::follow(path());
    let _: Result<(), Error> = Channel::accepted(any::<&Channel>()).await;
    let _: Result<Topic, Error> = Topics::create(any::<&Topics>(), any::<&str>(), any::<u32>()).await;
    let _: Result<Topic, Error> =
        Topics::create_sized(any::<&Topics>(), any::<&str>(), any::<u32>(), any::<u32>()).await;
    let _: Result<Topic, Error> =
        Topics::create_with(any::<&Topics>(), any::<&str>(), any::<u32>(), any::<u32>(), any::<Duration>()).await;
    let _: Result<Topic, Error> = Topics::create_kept(
        any::<&Topics>(),
        any::<&str>(),
        any::<u32>(),
        any::<u32>(),
        any::<Duration>(),
        any::<Retention>(),
    )
    .await;
    let _: Result<Topic, Error> = Topics::create_from(any::<&Topics>(), any::<CreateTopicRequest>()).await;
    let _: Result<Topic, Error> = Topics::dedup_window(any::<&Topics>(), any::<&str>(), any::<Duration>()).await;
    let _: Result<Topic, Error> = Topics::retention(any::<&Topics>(), any::<&str>(), any::<Retention>()).await;
    let _: Result<Topic, Error> = Topics::event_bytes_max(any::<&Topics>(), any::<&str>(), any::<u32>()).await;
    let _: Result<Topic, Error> = Topics::change(any::<&Topics>(), any::<v1::ConfigureTopicRequest>()).await;
    let _: Result<TopicDescription, Error> = Topics::describe(any::<&Topics>(), any::<&str>()).await;
    let _: Result<Vec<Topic>, Error> = Topics::list(any::<&Topics>()).await;
    let _: Result<(), Error> = Topics::delete(any::<&Topics>(), any::<&str>()).await;
    let _: Traffic = Client::traffic(any::<&Client>());
    let _: Result<TrafficReport, Error> = Traffic::service(any::<&Traffic>(), any::<&str>()).await;
    let _: Result<TrafficReport, Error> = Traffic::report(any::<&Traffic>(), any::<GetTrafficRequest>()).await;
    let _: Result<Tap, Error> = Traffic::tap(any::<&Traffic>(), any::<TapServiceRequest>()).await;
    let _: Result<TapBatch, Error> = Tap::next_batch(any::<&mut Tap>()).await;
}

fn fields() {
    let _ = Binding { start: any::<Option<StartAt>>(), filter: any::<String>(), structured: any::<bool>() };
    let _ = KeyEntry { key: any::<Bytes>(), partition: any::<u32>(), offset: any::<u64>(), event: any::<Event>() };
    let _: Vec<SlotEpoch> = any::<SlotChange>().lost;
    let _: Vec<SlotEpoch> = any::<SlotChange>().gained;
    let _: Vec<ParkedEvent> = any::<Parked>().events;
    let _: String = any::<Parked>().dead_letter_topic;
    let _: u32 = any::<ParkedEvent>().partition;
    let _: u64 = any::<ParkedEvent>().offset;
    let _: u32 = any::<ParkedEvent>().failures;
    let _: String = any::<ParkedEvent>().reason;
    let _: u64 = any::<ParkedEvent>().parked_ms;
    let _: Event = any::<ParkedEvent>().event;
    let _ = Published { events: any::<u64>(), failed: any::<u64>(), unknown: any::<u64>() };
    let _ = EventReceipt {
        partition: any::<u32>(),
        offset: any::<Option<u64>>(),
        ticket: any::<Option<u64>>(),
        epoch: any::<u64>(),
        handled: any::<Vec<Handled>>(),
        batch: any::<Arc<Receipt>>(),
    };
    let _ = ServiceSettings {
        balance: any::<Option<Balance>>(),
        idempotent_methods: any::<Option<Vec<String>>>(),
        call_keys: any::<Option<Vec<String>>>(),
        routes: any::<Option<Vec<String>>>(),
        descriptors: any::<Option<Bytes>>(),
        timeout: any::<Option<Duration>>(),
    };
    let _ = Delivery {
        partition: any::<u32>(),
        offset: any::<u64>(),
        epoch: any::<u64>(),
        dispatch: any::<u32>(),
        attempt: any::<u32>(),
        event: any::<Event>(),
        handle: any::<Handle>(),
    };
    let _ = Observed { partition: any::<u32>(), offset: any::<u64>(), epoch: any::<u64>(), record: any::<Bytes>() };
    let _ = ObservedBatch {
        partition: any::<u32>(),
        from_offset: any::<u64>(),
        batch: any::<Batch>(),
        places: any::<Vec<u32>>(),
    };
    let _: Box<dyn std::error::Error + Send + Sync> = any::<HandlerError>();
}

fn variants() {
    let _ = Error::Refused {
        code: any::<ErrorCode>(),
        message: any::<Arc<str>>(),
        retry: any::<Retry>(),
        owner: any::<u64>(),
        lost: None,
    };
    let _: [fn(Arc<str>) -> Error; 3] = [Error::Lost, Error::Deadline, Error::Invalid];
    let _ = Error::Unreachable(any::<&str>().into());
    let _ = [FenceError::Stale { slot: any::<u32>(), epoch: any::<u64>() }, FenceError::Invalid];
    let _ = [StartAt::Offset(any::<u64>()), StartAt::Last(any::<u64>()), StartAt::Time(any::<i64>())];

    // Programs can match these enums without a wildcard arm.
    match any::<Error>() {
        Error::Refused { .. } | Error::Unreachable(_) | Error::Lost(_) => {}
        Error::Deadline(_) | Error::Invalid(_) | Error::Closed => {}
    }
    match any::<StartAt>() {
        StartAt::Earliest | StartAt::Now | StartAt::Offset(_) | StartAt::Last(_) | StartAt::Time(_) => {}
    }
}

macro_rules! implements {
    ([$($bounds:tt)+] $($type:ty),+) => {{
        fn check<T: $($bounds)+>() {}
        $(check::<$type>();)+
    }};
}

fn traits() {
    implements!([Clone + Send + Sync] Access, Backups, Builder, Client, Cluster);
    implements!([Clone + Send + Sync] Connector, FailoverChannel, Groups, Handlers, KafkaGroups);
    implements!([Clone + Send + Sync] KeyValue, ProducerBuilder, Producer, Schedules, Schemas);
    implements!([Clone + Send + Sync] Services, InstanceBuilder, Handle, ConsumerBuilder, SubscriberBuilder);
    implements!([Clone + Send + Sync] Topics, Traffic);
    implements!([Clone + Debug + std::error::Error + Send + Sync] Error);
    implements!([Clone + Debug + Default + Send + Sync] Binding, EpochFence, ServiceSettings, Tls);
    implements!([Clone + Debug + PartialEq + Send + Sync] KeyEntry, EventReceipt);
    implements!([Send + Sync] SlotWatch, Parked, Pending, Registration);
    implements!([Send + Sync] Consumer, Delivery, DevCluster, Tap);
    implements!([Send] KeyWatch, Observer);
    implements!([Clone + Debug + PartialEq + Eq + std::error::Error + Send + Sync] FenceError);
    implements!([Clone + Debug + Default + PartialEq + Eq + Send + Sync] SlotChange);
    implements!([Clone + Debug + Send + Sync] ParkedEvent, Observed, ObservedBatch, Token, Channel);
    implements!([Clone + Copy + Debug + Default + PartialEq + Eq + Send + Sync] Published);
    implements!([Clone + Copy + Debug + PartialEq + Eq + Send + Sync] StartAt);
    implements!([From<v1::Error> + From<tonic::Status>] Error);
    implements!([Into<tonic::Status>] FenceError);
    implements!([tonic::service::Interceptor] EpochFence);
    implements!([Future<Output = Result<EventReceipt, Error>> + Unpin] Pending);
    implements!([Io] tokio::net::TcpStream, tokio::io::DuplexStream, Box<dyn Io>);
    implements!([EventHandler] Each<fn(PushedEvent) -> std::future::Ready<HandleResponse>>);
    implements!([tonic::codegen::Service<Request<Body>, Response = Response<Body>, Future: Send>] Channel, FailoverChannel);
    implements!([tonic::codegen::Service<Request<Body>, Error = tonic::transport::Error>] Channel);
    implements!([tonic::codegen::Service<Request<Body>, Error = tonic::codegen::StdError>] FailoverChannel);
}
