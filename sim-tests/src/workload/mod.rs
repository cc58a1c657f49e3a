//! The clients: publishers, a consumer group, observers, callers, registry writers and auditors. They run on one host
//! and record their requests and results in the history.

mod audit;
pub mod backups;
pub mod calls;
mod consume;
pub mod counter;
pub mod durable;
pub mod expiry;
mod gauges;
mod jobs;
pub mod kafka;
pub mod locks;
mod mixed;
mod operator;
pub mod pipeline;
pub mod progress;
mod publish;
pub mod queries;
mod registry;
pub mod selective;
pub mod thrift;
mod work;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::sync::watch;
use weft_sdk::{Builder, Client, Connector, Event, StartAt, Token};

pub(crate) use self::consume::GROUP;
use self::mixed::MixedWorkloads;
use self::operator::Operations;
use crate::guarantees;
use crate::history::{History, HistoryEvent, LogPosition};
use crate::node::ADMIN_TOKEN;
use crate::plan::{Expectation, Plan};

/// The topic of the events.
pub const TOPIC: &str = "events";
/// The number of distinct keys. It is small, so that events often share a key.
const KEYS: u64 = 12;
/// The delay between retries of an operation that must eventually succeed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The SDK's default request timeout.
const SDK_TIMEOUT: Duration = Duration::from_secs(10);

/// Longer than any run.
const DEDUP_WINDOW: Duration = Duration::from_secs(3_600);

/// How long dead letters may take to reach their topic after the faults have ended.
const PARKED_MAX: Duration = Duration::from_secs(40);

/// Returns a duration in milliseconds.
pub const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn now_us() -> u64 {
    turmoil::sim_elapsed().unwrap_or_default().as_micros() as u64
}

/// The phases of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The cluster is bootstrapping.
    Bootstrap,
    /// Clients run while faults are injected.
    Storm,
    /// No more faults or new events. Every stored event must reach the group.
    Drain,
    /// The final log is read.
    Read,
    /// The history is complete.
    Done,
}

/// The state that all clients share.
#[derive(Clone)]
pub struct WorkloadContext {
    /// The run's history.
    pub history: History,
    /// The current phase, which both the harness and the clients advance.
    pub phase: watch::Sender<Phase>,
    /// Each node's client address.
    pub servers: Vec<String>,
    instances: Vec<IpAddr>,
    plan: Arc<Plan>,
    /// Set if the nodes enforce access control.
    token: Option<Token>,
    next_id: Arc<AtomicU64>,
    /// The number of publishes and calls that have no outcome yet.
    open: Arc<AtomicU64>,
    operations: Arc<Mutex<Operations>>,
}

impl WorkloadContext {
    /// Creates the context for a run of `plan`, with nodes at `servers` and service instances at `instances`.
    pub fn new(plan: &Plan, servers: Vec<String>, instances: Vec<IpAddr>, history: History) -> WorkloadContext {
        let phase = watch::Sender::new(Phase::Bootstrap);
        let token = plan.enforces_access.then(|| Token::new(ADMIN_TOKEN).expect("the admin token is well formed"));
        WorkloadContext {
            history,
            phase,
            servers,
            instances,
            plan: Arc::new(plan.clone()),
            token,
            next_id: Arc::default(),
            open: Arc::default(),
            operations: Arc::default(),
        }
    }

    /// Returns the seed of the run.
    pub fn seed(&self) -> u64 {
        self.plan.seed
    }

    fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Begins the storm and ends it after `lasts`, for a scenario that runs a workload by itself.
    pub fn begin_storm(&self, lasts: Duration) {
        self.phase.send_replace(Phase::Storm);
        let phase = self.phase.clone();
        tokio::spawn(async move {
            tokio::time::sleep(lasts).await;
            phase.send_replace(Phase::Drain);
        });
    }

    /// Waits until the run has reached `phase`.
    async fn reached(&self, phase: Phase) {
        self.phase.subscribe().wait_for(|current| *current >= phase).await.expect("the context holds the sender");
    }

    /// Returns the state that the operator shares with the clients and the harness.
    pub(crate) fn operations(&self) -> MutexGuard<'_, Operations> {
        self.operations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an error that is allowed only under faults.
    fn client_error(&self, who: &str, error: impl std::fmt::Display) {
        self.history.add(who, HistoryEvent::ClientError { error: error.to_string() });
    }

    /// Waits between two requests of a client.
    async fn pause(&self, pause_ms: u64) {
        tokio::time::sleep(ms(pause_ms) * self.plan.slowdown).await;
    }

    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// The random generator of one client.
    fn rng(&self, client: u64) -> StdRng {
        StdRng::seed_from_u64(self.plan.seed.wrapping_mul(1000) + client)
    }

    /// Connects to node `first`. Unless `pinned`, the client fails over to other nodes.
    async fn connect(&self, first: usize, pinned: bool, timeout: Duration) -> Result<Client, weft_sdk::Error> {
        let mut servers = self.servers.clone();
        servers.rotate_left(first % self.servers.len());
        servers.truncate(if pinned { 1 } else { servers.len() });
        let connector = Connector::new(dial);
        let builder = self.token.iter().cloned().fold(Client::builder(), Builder::token);
        builder
            .servers(servers)
            .connector(connector)
            .seed(self.plan.seed ^ first as u64)
            .clock(|| turmoil::since_epoch().unwrap_or_default().as_millis() as i64)
            .timeout(timeout)
            .keep_alive(Duration::from_secs(1))
            .ignore_redirects()
            .connect()
            .await
    }

    /// Connects to one node only, and authenticates with `token`.
    ///
    /// # Errors
    /// The node does not respond within 2 s, or rejects the token.
    pub async fn connect_as(&self, node: usize, token: &Token) -> Result<Client, weft_sdk::Error> {
        let other = WorkloadContext { token: Some(token.clone()), ..self.clone() };
        other.connect(node, true, Duration::from_secs(2)).await
    }

    /// Connects to one node only, and retries until that succeeds.
    pub async fn connect_pinned(&self, node: usize) -> Client {
        loop {
            if let Ok(client) = self.connect(node, true, Duration::from_secs(2)).await {
                return client;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Connects to any node, starting with `first`, and retries until that succeeds.
    pub async fn connect_with_retry(&self, first: usize) -> Client {
        // A short timeout keeps clients active under faults. P10 assumes the SDK's default.
        let timeout = if self.plan.expects == Expectation::NoErrors { SDK_TIMEOUT } else { Duration::from_secs(2) };
        for turn in 0.. {
            if let Ok(client) = self.connect(first + turn, false, timeout).await {
                return client;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        unreachable!("the loop has no end")
    }
}

/// Opens a simulated TCP connection.
///
/// # Errors
/// The address is unknown, or nothing listens there.
pub async fn dial(address: String) -> std::io::Result<impl weft_sdk::Io> {
    crate::net::connect(None, crate::host::resolve(&address)?).await
}

/// Returns event number `id`, whose data is derived from the number.
fn event(id: u64, rng: &mut StdRng) -> Event {
    let key = format!("k{}", rng.random_range(0..KEYS));
    let mut event = weft_sdk::event(key, data(id));
    event.id = id.to_string();
    event
}

fn data(id: u64) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(id);
    let count = rng.random_range(8..400);
    (0..count).map(|_| rng.random()).collect()
}

/// Returns a received event's number and key, and whether its data is intact.
fn identify(event: &Event) -> (u64, String, bool) {
    let id: Option<u64> = event.id.parse().ok();
    let intact = id.is_some_and(|id| data(id) == event.data);
    (id.unwrap_or(u64::MAX), String::from_utf8_lossy(&event.key).into_owned(), intact)
}

/// Runs all clients through all phases. The harness advances the phase from `Storm` to `Drain`.
pub async fn run_clients(mut shared: WorkloadContext, partitions: u32) -> Result<()> {
    let client = shared.connect_with_retry(0).await;
    let window = if shared.plan.work { DEDUP_WINDOW } else { Duration::ZERO };
    while let Err(error) = client.topics().create_with(TOPIC, partitions, 0, window).await {
        if error.code() == weft_sdk::ErrorCode::TopicExists {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if shared.plan.selective {
        selective::create_group(&shared, &client).await;
    }
    let has_activities = !shared.plan.activities.is_empty() || shared.plan.expects != Expectation::Recovery;
    let mixed = match has_activities {
        true => Some(MixedWorkloads::start(&mut shared).await.context("start the optional workloads")?),
        false => None,
    };

    shared.phase.send_replace(Phase::Storm);
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..shared.plan.producers {
        tasks.spawn(publish::idempotent(shared.clone(), number as usize));
    }
    match shared.plan.selective {
        true => tasks.spawn(selective::publisher(shared.clone())),
        false => tasks.spawn(publish::plain(shared.clone(), 2)),
    };
    if shared.plan.work {
        tasks.spawn(work::waiting(shared.clone(), 0));
        tasks.spawn(work::repeating(shared.clone()));
    }
    for number in 0..3 {
        tasks.spawn(consume::consumer(shared.clone(), number));
    }
    tasks.spawn(consume::observer(shared.clone(), 0));
    for number in 0..2 {
        tasks.spawn(registry::writer(shared.clone(), number));
    }
    tasks.spawn(calls::register(shared.clone(), shared.instances.clone()));
    for number in 0..2 {
        tasks.spawn(calls::caller(shared.clone(), number));
    }
    if shared.plan.counter_callers > 0 {
        tasks.spawn(counter::run(shared.clone()));
    }
    if shared.plan.thrift {
        tasks.spawn(thrift::register(shared.clone(), shared.instances.clone()));
        tasks.spawn(thrift::caller(shared.clone()));
    }
    for node in 0..shared.servers.len() {
        tasks.spawn(audit::auditor(shared.clone(), node));
        if shared.plan.gauges {
            tasks.spawn(gauges::watcher(shared.clone(), node));
        }
    }

    shared.reached(Phase::Read).await;
    tasks.shutdown().await;
    drop(client);
    read_final(&shared).await?;
    if let Some(mixed) = mixed {
        mixed.finish().await;
    }
    shared.phase.send_replace(Phase::Done);
    Ok(())
}

/// Waits until all clients have finished and the group has acked every stored event, then advances to `Read`. It
/// uses the leaders' cursors, because an ack may be committed even if its consumer got an error.
pub async fn drained(shared: WorkloadContext) {
    while shared.open.load(Ordering::Relaxed) > 0
        || !shared.operations().unfinished.is_empty()
        || !matches!(group_is_done(&shared).await, Ok(true))
    {
        tokio::time::sleep(RETRY_DELAY * 5).await;
    }
    shared.phase.send_replace(Phase::Read);
}

async fn group_is_done(shared: &WorkloadContext) -> Result<bool, weft_sdk::Error> {
    let client = shared.connect(1, false, Duration::from_secs(5)).await?;
    let topic = client.topics().describe(TOPIC).await?;
    let cursors = topic.groups.iter().find(|group| group.name == GROUP).map(|group| &group.cursors);
    Ok(cursors
        .is_some_and(|cursors| cursors.len() == topic.partitions.len() && cursors.iter().all(|cursor| cursor.lag == 0)))
}

type Stored = Vec<(LogPosition, (u64, Event))>;

/// Reads the whole log from the shard leaders.
async fn stored(shared: &WorkloadContext) -> Result<Stored, weft_sdk::Error> {
    let client = shared.connect(1, false, Duration::from_secs(5)).await?;
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut stored = Stored::new();
    while let Some(observed) = observer.next().await? {
        stored.push(((observed.partition, observed.offset), (observed.epoch, observed.event()?)));
    }
    stored.sort_by_key(|(place, _)| *place);
    Ok(stored)
}

async fn read_final(shared: &WorkloadContext) -> Result<()> {
    let stored = loop {
        match stored(shared).await {
            Ok(stored) => break stored,
            Err(error) => tracing::warn!(%error, "read the final log again"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    for ((partition, offset), (epoch, event)) in stored {
        let (id, key, intact) = identify(&event);
        shared.history.add("reader", HistoryEvent::Final { partition, offset, epoch, id, key, intact });
    }
    read_parked(shared).await;
    if shared.plan.selective {
        selective::read_spared(shared).await;
    }
    Ok(())
}

/// Records the dead-letter topic. Waits until it has every event that was never acked, then reads once more to catch
/// duplicates. An event that is still missing after `PARKED_MAX` is a violation.
async fn read_parked(shared: &WorkloadContext) {
    let mut settled = false;
    let began = tokio::time::Instant::now();
    let parked = loop {
        let client = shared.connect_with_retry(1).await;
        match consume::parked(&client).await {
            Ok(parked) if settled => break parked,
            Ok(parked) => {
                let there: BTreeSet<LogPosition> = parked.iter().map(|(place, ..)| *place).collect();
                let never_acked = guarantees::p4_at_least_once_out::never_acked(&shared.history.entries());
                settled = never_acked.is_subset(&there) || began.elapsed() > PARKED_MAX;
            }
            Err(error) => tracing::warn!(%error, "read the dead-letter topic again"),
        }
        tokio::time::sleep(RETRY_DELAY * 5).await;
    };
    for ((partition, offset), id, intact) in parked {
        shared.history.add("reader", HistoryEvent::Parked { partition, offset, id, intact });
    }
}
