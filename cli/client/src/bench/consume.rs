//! `weft bench consume`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::future::try_join_all;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_cli_base::args::BenchConsume;
use weft_cli_base::failure::Failure;
use weft_load::{Events, LoadClient, Progress};
use weft_sdk::{Client, Consumer, Delivery, Producer};

use super::publish::Publisher;
use super::session::{Ending, REQUEST_TIMEOUT, Session, interrupted};
use super::summary::{Summary, Workload};
use super::topic::{Deletes, producers, with_topic};

const GROUP: &str = "bench";

pub(super) async fn run(args: &BenchConsume, session: &mut Session<'_>) -> Result<(), Failure> {
    let workload = Workload { name: "consume", unit: "event", size_bytes: args.publish.load.size as usize };
    with_topic(session, args.publish.partitions, Deletes::Acked, async |session, topic| {
        let clients = session.connect().await?;
        let producers = session.prepare(producers(&clients, topic)).await?;
        if let Some(count) = args.backlog {
            store(session, &producers[0], count).await?;
            return drain(session, workload, &clients, topic, count).await;
        }

        let consumers = session.prepare(join(&clients, topic, session.concurrency)).await?;
        measure_deliveries(session, workload, producers, consumers).await
    })
    .await
}

async fn join(clients: &[Client], topic: &str, concurrency: usize) -> Result<Vec<Consumer>, Failure> {
    let credit = concurrency.div_ceil(clients.len()) as u64;
    Ok(try_join_all(clients.iter().map(|client| client.subscriber(topic).credit(credit).group(GROUP))).await?)
}

async fn measure_deliveries(
    session: &mut Session<'_>,
    workload: Workload,
    producers: Vec<Producer>,
    consumers: Vec<Consumer>,
) -> Result<(), Failure> {
    let mut round_trips = Vec::new();
    let mut arrivals = Vec::new();
    for (index, publisher) in Publisher::all(session, producers).into_iter().enumerate() {
        let (arrival, delivered) = watch::channel(0);
        round_trips.push(RoundTrip { publisher, index, published: 0, delivered });
        arrivals.push(arrival);
    }

    let arrivals: Arc<[watch::Sender<u64>]> = arrivals.into();
    let mut readers = JoinSet::from_iter(consumers.into_iter().map(|consumer| read(consumer, arrivals.clone())));
    tokio::select! {
        result = session.measure(workload, round_trips) => result,
        Some(Ok(failure)) = readers.join_next() => Err(failure),
    }
}

/// Publishes an event, and waits until a consumer has it. The event's ID is `INDEX.NUMBER`.
struct RoundTrip {
    publisher: Publisher,
    index: usize,
    published: u64,
    /// The highest number of this client that was delivered.
    delivered: watch::Receiver<u64>,
}

impl LoadClient<Failure> for RoundTrip {
    async fn send_request(&mut self, _turn: usize) -> Result<(), Failure> {
        self.published += 1;
        let number = self.published;
        let mut event = self.publisher.next_event();
        event.id = format!("{}.{number}", self.index);

        let delivery = async { self.delivered.wait_for(|delivered| *delivered >= number).await.is_ok() };
        tokio::select! {
            biased;
            Err(failure) = self.publisher.publish(event) => Err(failure),
            delivered = timeout(REQUEST_TIMEOUT, delivery) => match delivered {
                Ok(true) => Ok(()),
                _ => Err(Failure::timed_out("an event was not delivered", REQUEST_TIMEOUT)),
            },
        }
    }
}

/// Acks deliveries and tells their publishers, until the consumer fails.
async fn read(mut consumer: Consumer, arrivals: Arc<[watch::Sender<u64>]>) -> Failure {
    loop {
        let delivery = match consumer.next().await {
            Ok(delivery) => delivery,
            Err(error) => return Failure::from(error).context("a consumer failed"),
        };
        delivery.handle.ack();
        if let Some((index, number)) = sender_of(&delivery)
            && let Some(arrival) = arrivals.get(index)
        {
            arrival.send_modify(|highest| *highest = number.max(*highest));
        }
    }
}

fn sender_of(delivery: &Delivery) -> Option<(usize, u64)> {
    let (index, number) = delivery.event.id.split_once('.')?;
    Some((index.parse().ok()?, number.parse().ok()?))
}

async fn store(session: &mut Session<'_>, producer: &Producer, count: u64) -> Result<(), Failure> {
    session.announce("Storing the backlog");
    let events = Events::of(session.flags.size as usize);
    let mut result = Ok(());
    let storing = async { result = push_all(producer, &events, count).await };
    let progress = || Progress { succeeded: producer.published().events, failed: 0 };
    if session.watch("event", storing, progress).await == Ending::Interrupted {
        return Err(interrupted());
    }
    Ok(result?)
}

async fn push_all(producer: &Producer, events: &Events, count: u64) -> Result<(), weft_sdk::Error> {
    for number in 0..count {
        producer.push(events.make(number)).await?;
        if let Some(error) = producer.failure() {
            return Err(error);
        }
    }
    producer.flush().await.map(drop)
}

/// The consumers' progress through a backlog.
struct Backlog {
    count: u64,
    acked: AtomicU64,
    emptied: Notify,
}

/// Measures the time until all acks are committed.
async fn drain(
    session: &mut Session<'_>,
    workload: Workload,
    clients: &[Client],
    topic: &str,
    count: u64,
) -> Result<(), Failure> {
    session.announce("Consuming it");
    let start = Instant::now();
    let consumers = session.prepare(join(clients, topic, session.concurrency)).await?;
    let backlog = Arc::new(Backlog { count, acked: AtomicU64::new(0), emptied: Notify::new() });
    let mut readers = JoinSet::from_iter(consumers.into_iter().map(|consumer| backlog.clone().ack_all(consumer)));

    let mut result = Ok(());
    let reading = async {
        while result.is_ok()
            && let Some(ended) = readers.join_next().await
        {
            result = ended.unwrap_or_else(|error| Err(Failure::failed(error.to_string())));
        }
    };
    let acked = || backlog.acked.load(Ordering::Relaxed);
    let ending = session.watch(workload.unit, reading, || Progress { succeeded: acked(), failed: 0 }).await;
    result?;
    let succeeded = acked().min(count);
    let elapsed = start.elapsed();
    let per_second = succeeded as f64 / elapsed.as_secs_f64();
    session.print(&Summary { workload, succeeded, per_second, elapsed, micros: None, failed: 0, unsent: 0 }, ending)
}

impl Backlog {
    async fn ack_all(self: Arc<Self>, mut consumer: Consumer) -> Result<(), Failure> {
        let mut emptied = std::pin::pin!(self.emptied.notified());
        while self.acked.load(Ordering::Acquire) < self.count {
            tokio::select! {
                biased;
                delivery = consumer.next() => delivery?.handle.ack(),
                () = &mut emptied => break,
            }
            if self.acked.fetch_add(1, Ordering::AcqRel) + 1 == self.count {
                self.emptied.notify_waiters();
            }
        }
        Ok(consumer.flush_acks().await?)
    }
}
