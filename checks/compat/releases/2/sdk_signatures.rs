//! Calls every function that the Rust SDK of release 2 added or changed, with its types.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weft_batch::Batch;
use weft_proto::v1;
use weft_sdk::handlers::Binding;
use weft_sdk::*;

fn any<T>() -> T {
    unreachable!("this code is compiled and never run")
}

#[allow(dead_code)]
async fn signatures() {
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
    let _: Builder = Builder::tls(any::<Builder>(), any::<Tls>());
    let _: Builder = Builder::token(any::<Builder>(), any::<Token>());
    let _: Builder = Builder::timeout(any::<Builder>(), any::<Duration>());
    let _: Builder = Builder::refused_at_once(any::<Builder>());
    let _: Client = Client::in_namespace(any::<&Client>(), any::<&str>());
    let _: Access = Client::access(any::<&Client>());
    let _: Schemas = Client::schemas(any::<&Client>());
    let _: Schedules = Client::schedules(any::<&Client>());
    let _: Handlers = Client::handlers(any::<&Client>());
    let _: Result<Decisions, Error> = Cluster::decisions(any::<&Cluster>(), any::<&str>(), any::<i64>()).await;
    let _: Result<Vec<String>, Error> = Cluster::drain(any::<&Cluster>(), any::<&str>()).await;
    let _: Result<(), Error> = Cluster::undrain(any::<&Cluster>(), any::<&str>()).await;
    let _: Result<(), Error> = Cluster::replace(any::<&Cluster>(), any::<&str>(), any::<&str>()).await;
    let _: Result<u32, Error> = Cluster::rebalance(any::<&Cluster>()).await;
    let _: Result<u32, Error> = Cluster::finalize_upgrade(any::<&Cluster>()).await;
    let _: Result<(), Error> = Cluster::remove(any::<&Cluster>(), any::<&str>()).await;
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
    let _: Result<v1::Handler, Error> =
        Handlers::bind(any::<&Handlers>(), any::<&str>(), any::<&str>(), any::<&str>(), any::<Binding>()).await;
    let _: Result<(), Error> = Handlers::unbind(any::<&Handlers>(), any::<&str>(), any::<&str>()).await;
    let _: Result<Vec<v1::Handler>, Error> = Handlers::list(any::<&Handlers>(), any::<Option<&str>>()).await;
    let _: Result<(), Error> = Handlers::finish(any::<&Handlers>(), any::<&str>(), any::<v1::HandleResponse>()).await;
    let _: Result<Vec<ParkedEvent>, Error> = Parked::retry(any::<Parked>()).await;
    let _: Result<(), Error> = Parked::discard(any::<Parked>()).await;
    let _: ProducerBuilder = ProducerBuilder::first_session(any::<ProducerBuilder>());
    let _: ProducerBuilder = ProducerBuilder::handled(any::<ProducerBuilder>(), any::<&[&str]>(), any::<Duration>());
    let _: ProducerBuilder = ProducerBuilder::compression(any::<ProducerBuilder>(), any::<Compression>());
    let _: ProducerBuilder = ProducerBuilder::timeout(any::<ProducerBuilder>(), any::<Duration>());
    let _: u64 = Producer::id(any::<&Producer>());
    let _: Result<(), Error> = Producer::copy(any::<&Producer>(), any::<u32>(), any::<u64>(), any::<&Batch>()).await;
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
    let _: Result<Vec<Schema>, Error> = Schemas::list(any::<&Schemas>()).await;
    let _: Result<Schema, Error> = Schemas::describe(any::<&Schemas>(), any::<&str>(), any::<Option<u32>>()).await;
    let _: Result<(), Error> = Schemas::delete(any::<&Schemas>(), any::<&str>()).await;
    let _: Result<u32, Error> = Schemas::check(any::<&Schemas>(), any::<&str>(), any::<Event>()).await;
    let _: Result<u32, Error> =
        Schemas::check_next(any::<&Schemas>(), any::<&str>(), any::<SchemaDefinition>(), any::<Compatibility>()).await;
    let _: Result<Bytes, Error> = Services::descriptors(any::<&Services>(), any::<&str>()).await;
    let _: Result<(), Error> = Services::delete(any::<&Services>(), any::<&str>()).await;
    let _: Result<Service, Error> =
        Services::configure(any::<&Services>(), any::<&str>(), any::<ServiceSettings>()).await;
    let _: InstanceBuilder = InstanceBuilder::thrift(any::<InstanceBuilder>(), any::<ThriftInstance>());
    let _: Result<(), Error> = Handle::ack_with(any::<&Handle>(), any::<Vec<u8>>());
    Handle::nack_because(any::<&Handle>(), any::<Duration>(), any::<&str>());
    Handle::park(any::<&Handle>(), any::<&str>());
    let _: SubscriberBuilder = SubscriberBuilder::filter(any::<SubscriberBuilder>(), any::<&str>());
    let _: SubscriberBuilder = SubscriberBuilder::name(any::<SubscriberBuilder>(), any::<&str>());
    let _: Tls = Tls::ca_file(any::<Tls>(), any::<&str>());
    let _: Tls = Tls::certificate_files(any::<Tls>(), any::<&str>(), any::<&str>());
    let _: bool = Tls::is_set(any::<&Tls>());
    let _: Result<Arc<rustls::ClientConfig>, Error> = Tls::config(any::<&Tls>(), any::<&[&[u8]]>());
    let _: Result<Token, Error> = Token::new(any::<&str>());
    let _: &str = Token::text(any::<&Token>());
    let _: Result<Token, Error> = Token::read(any::<&str>());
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
    let _: Result<Topic, Error> = Topics::dedup_window(any::<&Topics>(), any::<&str>(), any::<Duration>()).await;
    let _: Result<Topic, Error> = Topics::retention(any::<&Topics>(), any::<&str>(), any::<Retention>()).await;
    let _: Result<Topic, Error> = Topics::event_bytes_max(any::<&Topics>(), any::<&str>(), any::<u32>()).await;
    let _: Result<Topic, Error> = Topics::change(any::<&Topics>(), any::<v1::ConfigureTopicRequest>()).await;
    let _: Event = traced(any::<Event>(), any::<&str>());
    let _: Option<&str> = traceparent(any::<&Event>());
    let _: Event = tombstone(any::<&str>());
}
