//! An owned, serial counter service. Calls and events increment a few keys while an operator moves their slots.

mod server;

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};
use weft_proto::v1::{Balance, ConfigureServiceRequest, HealthCheck, KeyOwnership, Policy, health_check};
use weft_sdk::handlers::Binding;
use weft_sdk::{Ack, ErrorCode};

pub use server::{CounterServer, CounterStore};

use super::calls::{Call, Caller, Outcome, record};
use super::{Phase, RETRY_DELAY, WorkloadContext};
use crate::mix::Activity;

const SERVICE: &str = "sim.Counter";
const TOPIC: &str = "increments";
const PORT: u16 = 50_052;
/// Few keys and slots, so that calls meet and every handoff moves a busy slot.
const KEYS: u64 = 6;
const SLOTS: u32 = 8;
/// The duration of calls that their client abandons. The instance keeps running them.
pub const ABANDONED_WORK_MS: u64 = 400;
const ABANDON_AFTER: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between an instance's planned departure and its return, and the reverse.
const HANDOFF_INTERVAL: Duration = Duration::from_millis(2_500);

/// Runs the workload until the faults have ended and every key has been incremented once more.
pub(super) async fn run(shared: WorkloadContext) {
    shared.open.fetch_add(1, Ordering::Relaxed);
    create(&shared).await;
    let callers = join_all((0..shared.plan.counter_callers).map(|number| call(&shared, number)));
    tokio::join!(callers, publish(&shared), hand_off(&shared));
    increment_every_key(&shared).await;
    shared.open.fetch_sub(1, Ordering::Relaxed);
}

async fn until_done<T, F: Future<Output = Result<T, weft_sdk::Error>>>(attempt: impl Fn() -> F) {
    while let Err(error) = attempt().await {
        if error.code() == ErrorCode::TopicExists {
            return;
        }
        tracing::warn!(%error, "retrying a change of the counter service");
        sleep(RETRY_DELAY).await;
    }
}

async fn create(shared: &WorkloadContext) {
    let client = shared.connect_with_retry(0).await;
    let ownership = Some(KeyOwnership { serial: true, slots: SLOTS, ..KeyOwnership::default() });
    let request = ConfigureServiceRequest {
        service: SERVICE.into(),
        create: true,
        balance: Balance::Owned.into(),
        policies: vec![Policy { ownership, ..Policy::default() }],
        set_policies: true,
        ..ConfigureServiceRequest::default()
    };
    until_done(|| async { client.services().update(request.clone()).await }).await;
    for instance in 0..shared.instances.len() {
        register(shared, instance).await;
    }
    until_done(|| async { client.topics().create_with(TOPIC, 2, 0, Duration::ZERO).await }).await;
    let handler = format!("{SERVICE}/HandleBatch");
    until_done(|| async { client.handlers().bind(TOPIC, "counter", &handler, Binding::default()).await }).await;
}

fn address(shared: &WorkloadContext, instance: usize) -> String {
    format!("{}:{PORT}", shared.instances[instance])
}

/// Registers an instance through the node with the same number, which becomes its home node if it is up.
async fn register(shared: &WorkloadContext, instance: usize) {
    let client = shared.connect_with_retry(instance).await;
    let check = HealthCheck { kind: Some(health_check::Kind::Tcp(true)), interval_ms: 500, ..HealthCheck::default() };
    let builder = client.services().instance(SERVICE, &address(shared, instance)).check(check).ttl(Duration::ZERO);
    shared.deployed(instance, SERVICE, &address(shared, instance), &builder);
    until_done(|| builder.register_once()).await;
}

/// Deregisters each instance in turn, and registers it again.
async fn hand_off(shared: &WorkloadContext) {
    for instance in (0..shared.instances.len()).cycle() {
        sleep(HANDOFF_INTERVAL).await;
        // With two operators, both instances could be away at once.
        if shared.phase() != Phase::Storm || shared.plan.has(Activity::RestartInstances) {
            return;
        }
        let client = shared.connect_with_retry(2).await;
        if let Err(error) = client.services().deregister(SERVICE, &address(shared, instance)).await {
            tracing::warn!(%error, "cannot deregister a counter instance");
        }
        sleep(HANDOFF_INTERVAL).await;
        register(shared, instance).await;
    }
}

fn increment(shared: &WorkloadContext, key: u64) -> Call {
    Call {
        id: shared.next_id(),
        service: Some(SERVICE),
        key: Some(key),
        timeout: Some(CALL_TIMEOUT),
        ..Call::default()
    }
}

async fn connect(shared: &WorkloadContext, node: usize) -> Caller {
    let server = &shared.servers[node % shared.servers.len()];
    loop {
        if let Ok(Ok(caller)) = timeout(Duration::from_secs(1), Caller::connect(server)).await {
            return caller;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Each caller stays with one node, so that a node that is cut off keeps receiving calls.
async fn call(shared: &WorkloadContext, number: usize) {
    let who = format!("counter-{number}");
    let mut rng = shared.rng(70 + number as u64);
    let mut caller = connect(shared, number).await;
    while shared.phase() == Phase::Storm {
        let mut call = increment(shared, rng.random_range(0..KEYS));
        call.idempotent = rng.random_bool(0.3);
        call.work_ms = rng.random_range(1..20);
        match rng.random_range(0..60) {
            0 => call = Call { work_ms: ABANDONED_WORK_MS, timeout: Some(ABANDON_AFTER), ..call },
            1 => call = Call { work_ms: ABANDONED_WORK_MS, cancel_after: Some(ABANDON_AFTER), ..call },
            // A short deadline keeps the caller active while some keys have no owner.
            2..30 => call.timeout = Some(CALL_TIMEOUT / 3),
            _ => {}
        }
        if !matches!(record(&shared.history, &who, &caller, call).await, Outcome::Answered(_)) {
            caller = connect(shared, number).await;
        }
        shared.pause(rng.random_range(0..60)).await;
    }
}

async fn publish(shared: &WorkloadContext) {
    let mut rng = shared.rng(69);
    let client = shared.connect_with_retry(1).await;
    while shared.phase() == Phase::Storm {
        let events = (0..3).map(|_| {
            let mut event = weft_sdk::event(rng.random_range(0..KEYS).to_string(), "+1");
            event.id = shared.next_id().to_string();
            event
        });
        if let Err(error) = client.publish(TOPIC, events.collect::<Vec<_>>(), Ack::Committed).await {
            shared.client_error("increments", error);
        }
        shared.pause(rng.random_range(100..500)).await;
    }
}

/// A slot that never gets an owner again keeps the run from ending, which fails it.
async fn increment_every_key(shared: &WorkloadContext) {
    for key in 0..KEYS {
        for node in key as usize.. {
            let caller = connect(shared, node).await;
            let outcome = record(&shared.history, "counter-audit", &caller, increment(shared, key)).await;
            if matches!(outcome, Outcome::Answered(_)) {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
