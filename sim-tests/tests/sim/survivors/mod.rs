//! Clients that outlive a restore, a recovery or the re-creation of their topic.
//!
//! The clients use a topic, and its latest events are then lost. Other clients repeat the same steps, so that the same numbers would
//! be assigned again. Only then do the survivors reconnect. Each must continue correctly or get an error.

mod kafka;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use weft_proto::v1::{RestoreChunk, RestoreHistoriesRequest, RestoreTopicRequest};
use weft_sdk::{Ack, Client, Connector, Consumer, Error, Event, Observer, Retention, StartAt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{WorkloadContext, dial};

use self::kafka::{KafkaConsumer, KafkaProducer};
use crate::dead_letters::{connect, eventually};
use crate::host::seeded;
use crate::scenarios::{ms, seeds, transfer_leadership};

const TOPIC: &str = "orders";
const KEY: &str = "setting";
/// The events that a history stores in each phase.
const EVENTS: usize = 5;
/// A reader that receives nothing for this long has read everything.
const IDLE: Duration = ms(10_000);
const RUN_MAX: Duration = ms(300_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disaster {
    /// All nodes are lost, and a backup is restored into a new cluster at the same addresses.
    Restore,
    /// Only the first node survives, which had missed the latest events.
    Recovery,
    Recreation,
    /// All nodes are lost, and the events are published again into a new cluster, which knows nothing of the earlier history.
    Republication,
}

/// A request to the loop that drives the simulation.
type Command = fn(&mut Cluster<'_>);

/// Returns the kinds of identifiers that were mistaken for current ones.
fn run(seed: u64, disaster: Disaster) -> Vec<&'static str> {
    let plan = Plan { kafka_port: Some(kafka::PORT), ..Plan::calm(seed) };
    seeded(seed, move || {
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        let (commands, mut received) = mpsc::unbounded_channel::<Command>();
        let violations = Rc::new(RefCell::new(Vec::new()));
        let found = violations.clone();
        cluster.sim.client(CLIENTS, async move {
            found.replace(Box::pin(outlive(shared, disaster, commands)).await?);
            Ok(())
        });
        while !cluster.tick(true).unwrap_or_else(|error| panic!("{disaster:?}, seed {seed}: {error:#}")) {
            assert!(cluster.sim.elapsed() < RUN_MAX, "{disaster:?}, seed {seed} is stuck");
            if let Ok(command) = received.try_recv() {
                command(&mut cluster);
            }
        }
        violations.take()
    })
}

/// The numbers that a history has given to a client.
struct Issued {
    version: u64,
    ticket: u64,
    instance: u64,
}

/// Stores events whose data starts with `phase`, a value of `KEY` and a delayed event, and registers an instance.
async fn work(client: &Client, phase: &str) -> Result<Issued, Error> {
    for index in 0..EVENTS {
        let data = format!("{phase}-{index}");
        client.key_value(TOPIC).put(data.clone(), data).await?;
    }
    let version = client.key_value(TOPIC).put(KEY, format!("{phase}-value")).await?;
    let now_ms = turmoil::since_epoch().expect("clients run in the simulation").as_millis() as i64;
    let delayed = Event { deliver_at_ms: now_ms + 3_600_000, ..weft_sdk::event("delayed", "") };
    let ticket = client.publish(TOPIC, vec![delayed], Ack::Committed).await?.remove(0)?.ticket.expect("it is delayed");
    let instance =
        client.services().instance("shop.Cart", &format!("i1:{}", 100 + phase.len())).register_once().await?;
    Ok(Issued { version, ticket, instance: instance.instance })
}

async fn create_topic(client: &Client) -> Result<u32, Error> {
    Ok(client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, compacted()).await?.id)
}

fn compacted() -> Retention {
    Retention { compacted: Some(true), ..Retention::default() }
}

async fn back_up(client: &Client) -> Result<RestoreChunk, Error> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut chunk = RestoreChunk { source: 1, ..RestoreChunk::default() };
    while let Some(stored) = observer.next_batch().await? {
        chunk.batches.push(stored.batch.bytes().clone());
    }
    Ok(chunk)
}

async fn restore(client: &Client, id: u32, backup: RestoreChunk) -> Result<(), Error> {
    let name = TOPIC.into();
    let topic = RestoreTopicRequest {
        name,
        partitions: 1,
        event_bytes_max: 1 << 20,
        former_ids: vec![id],
        ..Default::default()
    };
    client.backups().restore_topic(topic).await?;
    let histories = RestoreHistoriesRequest { topic: TOPIC.into(), ends: vec![1], ..Default::default() };
    client
        .backups()
        .call("restore histories", histories, |mut rpc, request| async move { rpc.restore_histories(request).await })
        .await?;
    client.backups().restore_partition(TOPIC, 0, backup).await?;
    client.topics().retention(TOPIC, compacted()).await.map(drop)
}

/// Returns a client that cannot open connections while `is_cut_off` is set.
async fn surviving_client(servers: Vec<String>, is_cut_off: Arc<AtomicBool>) -> Result<Client, Error> {
    let connector = Connector::new(move |address: String| {
        let is_cut_off = is_cut_off.load(Ordering::Relaxed);
        async move { if is_cut_off { Err(io::ErrorKind::ConnectionRefused.into()) } else { dial(address).await } }
    });
    Client::builder().servers(servers).connector(connector).seed(1).timeout(RUN_MAX).connect().await
}

fn text(event: &Event) -> String {
    String::from_utf8_lossy(&event.data).into_owned()
}

async fn observe(observer: &mut Observer, count: usize) -> Result<Vec<String>, Error> {
    let mut values = Vec::new();
    while values.len() < count
        && let Ok(observed) = timeout(IDLE, observer.next()).await
        && let Some(observed) = observed?
    {
        values.push(text(&observed.event()?));
    }
    Ok(values)
}

/// Acks deliveries until one has the data `last`.
async fn consume(consumer: &mut Consumer, last: &str) -> Result<Vec<String>, Error> {
    let mut values = Vec::new();
    while !values.iter().any(|value| value == last)
        && let Ok(delivery) = timeout(IDLE, consumer.next()).await
    {
        let delivery = delivery?;
        values.push(text(&delivery.event));
        delivery.handle.ack();
    }
    Ok(values)
}

async fn outlive(
    shared: WorkloadContext,
    disaster: Disaster,
    commands: mpsc::UnboundedSender<Command>,
) -> Result<Vec<&'static str>, Error> {
    let command = |command: Command| commands.send(command).expect("the simulation is running");
    let client = connect(&shared).await;
    let topic_id = create_topic(&client).await?;
    let mut kafka_producer = KafkaProducer::open().await;
    assert!(kafka_producer.send("kept").await);
    let backup = back_up(&client).await?;

    let is_cut_off = Arc::new(AtomicBool::new(false));
    let survivor = surviving_client(shared.servers[1..].to_vec(), is_cut_off.clone()).await?;
    let mut consumer = survivor.subscriber(TOPIC).group("billing").await?;
    let mut observer = survivor.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
    if disaster == Disaster::Recovery {
        sleep(ms(500)).await;
        command(|cluster| cluster.inject(Fault::Kill { node: 0, away: RUN_MAX }));
        sleep(ms(2_000)).await;
    }
    // The consumer sees a higher epoch than the next history starts with.
    for node in ["n2", "n3", "n2", "n3", "n2", "n3"] {
        transfer_leadership(&survivor, TOPIC, node).await;
    }
    let lost = work(&survivor, "lost").await?;
    let mut kafka_consumer = KafkaConsumer::default();
    assert_eq!(kafka_consumer.drain().await.map(|values| values.len()), Ok(EVENTS + 2));
    assert_eq!(observe(&mut observer, EVENTS + 2).await?.len(), EVENTS + 2);
    consume(&mut consumer, "lost-value").await?;

    is_cut_off.store(true, Ordering::Relaxed);
    match disaster {
        Disaster::Restore | Disaster::Republication => command(|cluster| cluster.destroy(None)),
        Disaster::Recovery => command(|cluster| cluster.destroy(Some(0))),
        Disaster::Recreation => client.topics().delete(TOPIC).await?,
    }
    sleep(ms(1_000)).await;
    let client = shared.connect_with_retry(0).await;
    let is_up = async || client.cluster().members().await.ok().filter(|members| members.len() == shared.servers.len());
    eventually("all nodes have joined", is_up).await;
    match disaster {
        Disaster::Restore => restore(&connect(&shared).await, topic_id, backup).await?,
        Disaster::Recovery => {}
        Disaster::Recreation | Disaster::Republication => {
            let client = connect(&shared).await;
            create_topic(&client).await?;
            client.key_value(TOPIC).put("first", "new-first").await?;
        }
    }
    let mut fresh_producer = KafkaProducer::open().await;
    let new = work(&client, "new").await?;
    let mut acknowledged = Vec::new();
    for value in ["new-kafka-0", "new-kafka-1"] {
        acknowledged.extend(fresh_producer.send(value).await.then_some(value));
    }
    acknowledged.extend(kafka_producer.send("new-survivor").await.then_some("new-survivor"));
    let conditional = client.key_value(TOPIC).compare_and_set(KEY, lost.version, "stale").await;
    client.key_value(TOPIC).put("last", "new-last").await?;

    let mut all = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let stored = observe(&mut all, usize::MAX).await?;
    let is_complete = |received: &[String]| {
        let received: BTreeSet<_> = received.iter().collect();
        stored.iter().filter(|value| value.starts_with("new")).all(|value| received.contains(value))
    };
    let continues_or_fails = |received: Result<Vec<String>, Error>| match received {
        Ok(received) => is_complete(&received),
        // Only a recreated topic ends a subscription.
        Err(error) => disaster == Disaster::Recreation && error.code() == weft_sdk::ErrorCode::UnknownTopic,
    };
    is_cut_off.store(false, Ordering::Relaxed);
    let new_count = stored.iter().filter(|value| value.starts_with("new")).count();
    let hides_gap = disaster != Disaster::Recovery;
    let checks = [
        ("producer ID", acknowledged.iter().all(|value| stored.iter().any(|it| it == value))),
        ("Kafka position", kafka_consumer.drain().await.is_ok_and(|received| is_complete(&received))),
        ("Kafka offsets", !hides_gap || kafka_consumer.position == stored.len() as i64),
        ("observer position", continues_or_fails(observe(&mut observer, new_count).await)),
        ("consumer epoch", continues_or_fails(consume(&mut consumer, "new-last").await)),
        ("key version", conditional.is_err() && new.version != lost.version),
        ("ticket", client.schedules().ticket(TOPIC, 0, lost.ticket).await.is_err() && new.ticket != lost.ticket),
        ("instance ID", new.instance != lost.instance),
    ];
    Ok(checks.into_iter().filter(|(_, holds)| !holds).map(|(kind, _)| kind).collect())
}

fn assert_survived(disaster: Disaster) {
    for seed in seeds([523, 520, 521, 522]) {
        assert_eq!(run(seed, disaster), [""; 0], "seed {seed}");
    }
}

#[test]
fn clients_outlive_a_restore() {
    assert_survived(Disaster::Restore);
}

#[test]
fn clients_outlive_a_recovery() {
    assert_survived(Disaster::Recovery);
}

#[test]
fn clients_outlive_the_recreation_of_their_topic() {
    assert_survived(Disaster::Recreation);
}

/// The checks' negative test.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn identifiers_repeat_in_a_cluster_that_was_not_restored() {
    assert_eq!(run(520, Disaster::Republication), ["Kafka position", "key version"]);
}
