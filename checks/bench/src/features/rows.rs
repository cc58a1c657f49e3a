//! Measures a feature and its reference in alternating rounds, and prints their ratios.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Client, Event};

use super::input::Input;
use crate::events::{topic, unique_name};
use crate::figure::Figure;
use crate::parts::with_timeout;
use crate::peers::nats::Nats;
use crate::peers::nats_client::{Connection, publish};
use crate::process::Threads;
use crate::rounds::median;
use crate::table;

const ROUNDS: usize = 3;
const ROW_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of operations that wait for each other.
pub(super) const SEQUENTIAL: usize = 40;

/// The servers and the input that the rows share.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    pub(super) nats: Option<Nats>,
    pub(super) input: Input,
}

/// The seconds that one operation takes, and that the servers spend on it.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    pub(super) wall: f64,
    pub(super) cpu: f64,
}

pub(super) async fn cost_at(
    servers: &[u32],
    operations: usize,
    work: impl Future<Output = Result<()>>,
) -> Result<Cost> {
    let before = Threads::of(servers)?;
    let began = Instant::now();
    work.await?;
    let wall = began.elapsed().as_secs_f64();
    let cpu_ns: u64 = Threads::of(servers)?.cpu_since(&before).iter().map(|(_, cpu_ns)| cpu_ns).sum();
    Ok(Cost { wall: wall / operations as f64, cpu: cpu_ns as f64 / 1e9 / operations as f64 })
}

/// Measures [`SEQUENTIAL`] operations, one after the other, after one that opens their streams.
pub(super) async fn cost_of_each_at(
    servers: &[u32],
    mut operation: impl AsyncFnMut(usize) -> Result<()>,
) -> Result<Cost> {
    operation(SEQUENTIAL).await?;
    let all = async {
        for number in 0..SEQUENTIAL {
            operation(number).await?;
        }
        Ok(())
    };
    Box::pin(cost_at(servers, SEQUENTIAL, all)).await
}

impl Site {
    pub(super) fn cost(
        &self,
        operations: usize,
        work: impl Future<Output = Result<()>>,
    ) -> impl Future<Output = Result<Cost>> {
        Box::pin(async move { cost_at(&self.cluster.pids(), operations, work).await })
    }

    pub(super) async fn cost_of_each(&self, operation: impl AsyncFnMut(usize) -> Result<()>) -> Result<Cost> {
        cost_of_each_at(&self.cluster.pids(), operation).await
    }

    pub(super) async fn new_topic(&self) -> Result<String> {
        topic(&self.client, &unique_name("topic")).await
    }

    /// Creates a topic with `count` events. `change` gets each one's number.
    pub(super) async fn filled_topic(&self, count: usize, change: impl Fn(usize, &mut Event)) -> Result<String> {
        let topic = self.new_topic().await?;
        let producer = self.client.producer(&topic).open().await?;
        for number in 0..count {
            let mut event = self.input.event(number);
            change(number, &mut event);
            producer.push(event).await?;
        }
        producer.close().await?;
        Ok(topic)
    }

    /// Measures single publishes to NATS, through a client that adds no cost of its own.
    pub(super) async fn cost_at_nats(&self, nats: &Nats) -> Result<Cost> {
        let stream = unique_name("stream");
        let mut connection = Connection::open(nats.stream(&stream).await?, "receipts").await?;
        let all = async {
            for number in 0..SEQUENTIAL {
                connection.send(&publish(&stream, "receipts", self.input.record(number).1.as_bytes())).await?;
                connection.next().await?.receipt()?;
            }
            Ok(())
        };
        cost_at(&nats.pids(), SEQUENTIAL, all).await
    }
}

pub(super) struct Rows {
    /// The interface and the input of the next rows.
    pub(super) interface: String,
    only: String,
    figures: Vec<Figure>,
    failed: Vec<String>,
}

impl Rows {
    pub(super) fn new(only: &str) -> Rows {
        Rows { interface: String::new(), only: only.to_owned(), figures: Vec::new(), failed: Vec::new() }
    }

    /// Adds a row. `measure` gets true for the feature, and false for its reference.
    pub(super) async fn compare(&mut self, feature: &str, against: &str, measure: impl AsyncFn(bool) -> Result<Cost>) {
        let name = format!("{feature}, {} / {against}", self.interface);
        if !name.contains(&self.only) {
            return;
        }
        let rounds = async {
            let mut rounds = Vec::new();
            for _ in 0..ROUNDS {
                rounds.push((Box::pin(measure(true)).await?, Box::pin(measure(false)).await?));
            }
            Ok(rounds)
        };
        match with_timeout(ROW_TIMEOUT, rounds).await {
            Ok(rounds) => {
                let mut figure = Figure::new(name);
                figure.set("time_ratio", median(rounds.iter().map(|(own, other)| own.wall / other.wall)));
                figure.set("cpu_ratio", median(rounds.iter().map(|(own, other)| own.cpu / other.cpu)));
                figure.set("time_us", median(rounds.iter().map(|(own, _)| own.wall * 1e6)));
                println!("{}", figure.to_json());
                self.figures.push(figure);
            }
            Err(error) => {
                eprintln!("{name} failed: {error:#}");
                self.failed.push(name);
            }
        }
    }

    /// Prints the rows, the worst first. Fails if one has failed, or there is none.
    pub(super) fn end(mut self) -> Result<()> {
        let ratio = |figure: &Figure| figure.get("time_ratio").unwrap_or_default();
        self.figures.sort_by(|one, other| ratio(other).total_cmp(&ratio(one)));
        table::print(&self.figures, &[("Time", "time_ratio"), ("Server CPU", "cpu_ratio"), ("µs each", "time_us")]);
        ensure!(self.failed.is_empty(), "failed rows: {}", self.failed.join("; "));
        ensure!(!self.figures.is_empty(), "--only `{}` matches no row", self.only);
        Ok(())
    }
}
