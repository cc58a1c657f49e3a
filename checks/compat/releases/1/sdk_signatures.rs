//! Calls every function of the Rust SDK of release 1, with its types. `Services::configure` is absent: release 2 changed it.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_sdk::*;

fn any<T>() -> T {
    unreachable!("this code is compiled and never run")
}

#[allow(dead_code)]
async fn signatures() {
    let _: Builder = Builder::servers(any::<Builder>(), any::<Vec<String>>());
    let _: Builder = Builder::namespace(any::<Builder>(), any::<&str>());
    let _: Builder = Builder::connector(any::<Builder>(), any::<Connector>());
    let _: Builder = Builder::seed(any::<Builder>(), any::<u64>());
    let _: Builder = Builder::clock(any::<Builder>(), any::<fn() -> i64>());
    let _: Builder = Builder::connect_timeout(any::<Builder>(), any::<Duration>());
    let _: Builder = Builder::patience(any::<Builder>(), any::<Duration>());
    let _: Builder = Builder::keep_alive(any::<Builder>(), any::<Duration>());
    let _: Result<Client, Error> = Builder::connect(any::<Builder>()).await;
    let _: Result<Client, Error> = Builder::start(any::<Builder>());
    let _: Result<Client, Error> = Client::connect(any::<Vec<String>>()).await;
    let _: Builder = Client::builder();
    let _: Topics = Client::topics(any::<&Client>());
    let _: Groups = Client::groups(any::<&Client>());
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
    let _: Result<u64, Error> = Cluster::transfer(any::<&Cluster>(), any::<u32>(), any::<&str>()).await;
    let _: Result<Version, Error> = Cluster::version(any::<&Cluster>()).await;
    let _: Connector = Connector::tcp();
    let _: Retry = Error::retry(any::<&Error>());
    let _: ErrorCode = Error::code(any::<&Error>());
    let _: &'static str = Error::code_name(any::<&Error>());
    let _: &'static str = Error::retry_name(any::<&Error>());
    let _: Result<Vec<Group>, Error> = Groups::list(any::<&Groups>(), any::<Option<&str>>()).await;
    let _: Result<GroupDescription, Error> = Groups::describe(any::<&Groups>(), any::<&str>(), any::<&str>()).await;
    let _: Result<(), Error> = Groups::delete(any::<&Groups>(), any::<&str>(), any::<&str>()).await;
    let _: ProducerBuilder = ProducerBuilder::name(any::<ProducerBuilder>(), any::<&str>());
    let _: ProducerBuilder = ProducerBuilder::ack(any::<ProducerBuilder>(), any::<Ack>());
    let _: ProducerBuilder = ProducerBuilder::linger(any::<ProducerBuilder>(), any::<Duration>());
    let _: ProducerBuilder = ProducerBuilder::batch_bytes(any::<ProducerBuilder>(), any::<usize>());
    let _: ProducerBuilder = ProducerBuilder::in_flight_bytes_max(any::<ProducerBuilder>(), any::<usize>());
    let _: ProducerBuilder = ProducerBuilder::patience(any::<ProducerBuilder>(), any::<Duration>());
    let _: Result<Producer, Error> = ProducerBuilder::open(any::<ProducerBuilder>()).await;
    let _: &Topic = Producer::topic(any::<&Producer>());
    let _: Result<Pending, Error> = Producer::send(any::<&Producer>(), any::<Event>()).await;
    let _: Result<(), Error> = Producer::push(any::<&Producer>(), any::<Event>()).await;
    let _: Option<Error> = Producer::failure(any::<&Producer>());
    let _: Error = Producer::ended(any::<&Producer>()).await;
    let _: Published = Producer::published(any::<&Producer>());
    let _: Option<Error> = Producer::waits_for(any::<&Producer>());
    let _: Result<Published, Error> = Producer::flush(any::<&Producer>()).await;
    let _: Result<Published, Error> = Producer::close(any::<&Producer>()).await;
    let _: InstanceBuilder = Services::instance(any::<&Services>(), any::<&str>(), any::<&str>());
    let _: Result<Vec<Service>, Error> = Services::list(any::<&Services>()).await;
    let _: Result<ServiceDescription, Error> = Services::describe(any::<&Services>(), any::<&str>()).await;
    let _: Result<(), Error> = Services::deregister(any::<&Services>(), any::<&str>(), any::<&str>()).await;
    let _: InstanceBuilder = InstanceBuilder::grpc_services(any::<InstanceBuilder>(), any::<Vec<String>>());
    let _: InstanceBuilder = InstanceBuilder::weight(any::<InstanceBuilder>(), any::<u32>());
    let _: InstanceBuilder = InstanceBuilder::zone(any::<InstanceBuilder>(), any::<&str>());
    let _: InstanceBuilder = InstanceBuilder::metadata(any::<InstanceBuilder>(), any::<&str>(), any::<&str>());
    let _: InstanceBuilder = InstanceBuilder::check(any::<InstanceBuilder>(), any::<HealthCheck>());
    let _: InstanceBuilder = InstanceBuilder::tls(any::<InstanceBuilder>(), any::<&str>(), any::<&str>());
    let _: InstanceBuilder = InstanceBuilder::ttl(any::<InstanceBuilder>(), any::<Duration>());
    let _: Result<RegisterInstanceResponse, Error> = InstanceBuilder::register_once(any::<&InstanceBuilder>()).await;
    let _: Result<Registration, Error> = InstanceBuilder::register(any::<InstanceBuilder>()).await;
    let _: u64 = Registration::instance(any::<&Registration>());
    let _: Result<(), Error> = Registration::close(any::<Registration>()).await;
    let _: Result<Delivery, Error> = Consumer::next(any::<&mut Consumer>()).await;
    let _: Result<(), Error> = Consumer::flush_acks(any::<&Consumer>()).await;
    let _: Result<(), Error> = Consumer::close(any::<Consumer>()).await;
    Handle::ack(any::<&Handle>());
    let _: Result<(), Error> = Handle::ack_confirmed(any::<&Handle>()).await;
    Handle::nack(any::<&Handle>(), any::<Duration>());
    Handle::extend(any::<&Handle>());
    let _: bool = Handle::is_valid(any::<&Handle>());
    Handle::voided(any::<&Handle>()).await;
    let _: SubscriberBuilder = SubscriberBuilder::start(any::<SubscriberBuilder>(), any::<StartAt>());
    let _: SubscriberBuilder = SubscriberBuilder::partition(any::<SubscriberBuilder>(), any::<u32>());
    let _: SubscriberBuilder = SubscriberBuilder::until_end(any::<SubscriberBuilder>());
    let _: SubscriberBuilder = SubscriberBuilder::credit(any::<SubscriberBuilder>(), any::<u64>());
    let _: SubscriberBuilder = SubscriberBuilder::ack_deadline(any::<SubscriberBuilder>(), any::<Duration>());
    let _: Result<Observer, Error> = SubscriberBuilder::observe(any::<SubscriberBuilder>()).await;
    let _: Result<Consumer, Error> = SubscriberBuilder::group(any::<SubscriberBuilder>(), any::<&str>()).await;
    let _: Result<Event, Error> = Observed::event(any::<&Observed>());
    let _: &Topic = Observer::topic(any::<&Observer>());
    let _: &BTreeMap<u32, u64> = Observer::ended(any::<&Observer>());
    let _: Result<Option<Observed>, Error> = Observer::next(any::<&mut Observer>()).await;
    let _: Result<Option<ObservedBatch>, Error> = Observer::next_batch(any::<&mut Observer>()).await;
    let _: Result<Topic, Error> = Topics::create(any::<&Topics>(), any::<&str>(), any::<u32>()).await;
    let _: Result<Topic, Error> =
        Topics::create_sized(any::<&Topics>(), any::<&str>(), any::<u32>(), any::<u32>()).await;
    let _: Result<TopicDescription, Error> = Topics::describe(any::<&Topics>(), any::<&str>()).await;
    let _: Result<Vec<Topic>, Error> = Topics::list(any::<&Topics>()).await;
    let _: Result<(), Error> = Topics::delete(any::<&Topics>(), any::<&str>()).await;
    let _: Connector = Connector::new(tokio::net::TcpStream::connect::<String>);
    let _: Result<String, Error> = server_address(any::<&str>());
    let _: String = explain(any::<&str>(), any::<&Error>());
}
