//! Random combinations of features under a seed's faults, with events at the size and header limits.
//!
//! Once the faults stop, every internal queue must drain, and each event must be handled or listed as a dead letter exactly once. The
//! dead letters are then retried, and must arrive unchanged.

mod events;
mod features;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::sleep;
use weft_sdk::{Client, Event};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::scenarios::{ms, random, run_scenario, seeds};
use features::{EVENT_BYTES_MAX, Features, GROUP, WANTED};

const TOPICS: usize = 4;
const EVENTS_PER_TOPIC: usize = 24;
/// Faults begin only within this time, during which the events are published.
const STORM: Duration = ms(8_000);
const PUBLISH_TIMEOUT: Duration = ms(60_000);
/// The gauges of the queues that must be empty in the end. Awaited results have drained when every publish has its receipt.
const QUEUES: [&str; 4] = [
    "weft_shard_outbox_events",
    "weft_shard_delayed_events",
    "weft_shard_stalled_partitions",
    "weft_storage_queue_bytes",
];

/// One topic with its producer and its consumer. Events are identified by their IDs.
struct Workload {
    features: Features,
    client: Client,
    published: RefCell<BTreeMap<String, Event>>,
    handled: RefCell<BTreeSet<String>>,
    /// Set when the dead letters are retried: no event fails any more.
    is_repaired: Cell<bool>,
}

/// Whether the consumer fails an event. Three is coprime to the number of limits, so events fail at each limit.
fn fails(id: &str) -> bool {
    !id.parse::<usize>().expect("IDs are numbers").is_multiple_of(3)
}

impl Workload {
    fn event(&self, number: usize, rng: &mut StdRng) -> Event {
        let features = &self.features;
        let mut event = weft_sdk::event(format!("k{}", rng.random_range(0..8)), "");
        event.id = number.to_string();
        event.time_ms = 1;
        event.r#type = if features.filters && rng.random_bool(0.2) { "other" } else { WANTED }.into();
        if features.expires && rng.random_bool(0.3) {
            event.ttl_s = 1;
        }
        if features.delays && rng.random_bool(0.4) {
            let now_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64;
            event.deliver_at_ms = now_ms + rng.random_range(100..3_000);
        }
        events::at_limit(event, number, EVENT_BYTES_MAX, rng)
    }

    async fn publish(&self, mut rng: StdRng) -> Result<(), weft_sdk::Error> {
        let Features { topic, compression, awaits, deduplicates, .. } = &self.features;
        let open = async || {
            let builder = self.client.producer(topic).compression(*compression).timeout(PUBLISH_TIMEOUT);
            let builder = if *awaits { builder.handled(&[GROUP], PUBLISH_TIMEOUT / 2) } else { builder };
            builder.open().await.ok()
        };
        let producer = eventually("the producer is open", open).await;
        let mut receipts = Vec::new();
        for number in 0..EVENTS_PER_TOPIC {
            let event = self.event(number, &mut rng);
            self.published.borrow_mut().insert(event.id.clone(), event.clone());
            if *deduplicates && rng.random_bool(0.3) {
                receipts.push(producer.send(event.clone()).await?);
            }
            receipts.push(producer.send(event).await?);
            sleep(STORM / EVENTS_PER_TOPIC as u32).await;
        }
        try_join_all(receipts).await.map(drop)
    }

    async fn consume(&self) {
        loop {
            let join = async || self.client.subscriber(&self.features.topic).group(GROUP).await.ok();
            let mut consumer = eventually("the consumer has joined", join).await;
            while let Ok(delivery) = consumer.next().await {
                if delivery.event.r#type == weft_batch::TOMBSTONE {
                    self.assert_key_expired(&delivery.event);
                    delivery.handle.ack();
                    continue;
                }
                let id = delivery.event.id.clone();
                self.assert_intact(delivery.event);
                if !fails(&id) || self.is_repaired.get() {
                    self.handled.borrow_mut().insert(id);
                    delivery.handle.ack();
                } else if self.features.limits_deliveries {
                    delivery.handle.nack_because(ms(50), "é".repeat(600));
                } else {
                    delivery.handle.park("é".repeat(600));
                }
            }
        }
    }

    /// A copy has no TTL and no delay.
    fn assert_intact(&self, event: Event) {
        let timeless = |event: Event| Event { ttl_s: 0, deliver_at_ms: 0, ..event };
        let published = self.published.borrow()[&event.id].clone();
        let id = event.id.clone();
        assert!(timeless(event) == timeless(published), "event {id} has changed: {:?}", self.features);
    }

    /// The only tombstones are those that a compacted topic stores when the TTL of a key's value ends.
    fn assert_key_expired(&self, tombstone: &Event) {
        let has_ttl = self.published.borrow().values().any(|event| event.key == tombstone.key && event.ttl_s > 0);
        let cause = tombstone.headers.get("weft-expired").map(String::as_str);
        let is_expected = self.features.retention.compacted() && has_ttl && cause == Some("ttl");
        assert!(is_expected, "unexpected tombstone {tombstone:?}: {:?}", self.features);
    }

    async fn is_dispatched(&self) -> bool {
        let Ok(group) = self.client.groups().describe(&self.features.topic, GROUP).await else { return false };
        let is_idle = |cursor: &weft_sdk::GroupCursor| (cursor.lag, cursor.retrying, cursor.in_flight) == (0, 0, 0);
        group.cursors.len() == self.features.partitions as usize && group.cursors.iter().all(is_idle)
    }

    async fn dead_letters(&self) -> weft_sdk::Parked {
        let list = async || self.client.groups().parked(&self.features.topic, GROUP, "").await.ok();
        eventually("the dead letters are listed", list).await
    }

    /// Checks that each event is accounted for, then retries the dead letters. Returns their number.
    async fn verify_and_retry(&self) -> Result<usize, weft_sdk::Error> {
        let features = &self.features;
        let list = self.dead_letters().await;
        let mut parked = BTreeSet::new();
        for listed in &list.events {
            let mut copy = listed.event.clone();
            copy.headers.retain(|name, _| !name.starts_with("weft-"));
            assert!(parked.insert(copy.id.clone()), "event {} is listed twice: {features:?}", copy.id);
            self.assert_intact(copy);
        }
        for (id, event) in self.published.borrow().iter() {
            let is_seen = parked.contains(id) || self.handled.borrow().contains(id);
            if event.r#type != WANTED {
                assert!(!is_seen, "event {id} passed the filter: {features:?}");
            } else if event.ttl_s == 0 && !features.may_drop_events() {
                assert!(is_seen, "event {id} is neither handled nor listed: {features:?}");
            }
        }

        self.is_repaired.set(true);
        self.handled.borrow_mut().clear();
        assert!(list.retry().await?.is_empty(), "some dead letters were not retried: {features:?}");
        let has_arrived = async || (*self.handled.borrow() == parked).then_some(());
        eventually(&format!("exactly the dead letters are delivered again: {features:?}"), has_arrived).await;
        assert!(self.dead_letters().await.events.is_empty(), "retried events are still listed: {features:?}");
        Ok(parked.len())
    }
}

/// Returns the queues that are not empty.
async fn backlog(shared: &WorkloadContext, workloads: &[Workload]) -> Vec<String> {
    let mut backlog = Vec::new();
    for workload in workloads {
        if !workload.is_dispatched().await {
            backlog.push(format!("the group of {:?}", workload.features));
        }
    }
    for node in 0..shared.servers.len() {
        match shared.gauges(node, QUEUES).await {
            Ok(lengths) => {
                let waiting = QUEUES.into_iter().zip(lengths).filter(|(_, length)| *length != 0);
                backlog.extend(waiting.map(|(queue, length)| format!("{queue} of node {node}: {length}")));
            }
            Err(error) => backlog.push(format!("node {node}: {error}")),
        }
    }
    backlog
}

/// One queue feeds the next, so all must be empty in several consecutive samples.
async fn assert_queues_drain(shared: &WorkloadContext, workloads: &[Workload]) {
    let mut empty_samples = 0;
    let mut last = Vec::new();
    for _ in 0..60 {
        let waiting = backlog(shared, workloads).await;
        if waiting.is_empty() {
            empty_samples += 1;
        } else {
            empty_samples = 0;
            last = waiting;
        }
        if empty_samples == 3 {
            return;
        }
        sleep(ms(1_000)).await;
    }
    panic!("queues do not drain: {last:#?}");
}

async fn run(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    let mut rng = StdRng::seed_from_u64(shared.seed());
    let mut workloads = Vec::new();
    for number in 0..TOPICS {
        let features = Features::draw(number, &mut rng);
        features.create(&client).await?;
        workloads.push(Workload {
            features,
            client: shared.connect_with_retry(number).await,
            published: RefCell::default(),
            handled: RefCell::default(),
            is_repaired: Cell::new(false),
        });
    }
    shared.phase.send_replace(Phase::Storm);

    let checks = async {
        try_join_all(workloads.iter().map(|workload| workload.publish(StdRng::seed_from_u64(rng.random())))).await?;
        sleep(faults_end(&plan(shared.seed())).saturating_sub(STORM)).await;
        assert_queues_drain(&shared, &workloads).await;
        let retried = try_join_all(workloads.iter().map(Workload::verify_and_retry)).await?;
        assert!(retried.iter().sum::<usize>() > 0, "no event was dead-lettered");
        assert_queues_drain(&shared, &workloads).await;
        connect(&shared).await;
        Ok(())
    };
    tokio::select! {
        biased;
        outcome = checks => outcome,
        _ = join_all(workloads.iter().map(Workload::consume)) => unreachable!("consumers do not end"),
    }
}

fn plan(seed: u64) -> Plan {
    let mut plan = Plan { gauges: true, ..random(seed) };
    // A damaged disk takes a minute of simulated time to rebuild, and has scenarios of its own.
    plan.faults.retain(|(at, fault)| *at < STORM && !matches!(fault, Fault::BitFlip { .. } | Fault::OldDisk { .. }));
    plan
}

fn faults_end(plan: &Plan) -> Duration {
    plan.faults.iter().map(|(at, fault)| *at + fault.lasts()).max().unwrap_or_default()
}

#[test]
fn queues_drain_in_random_combinations_of_features() {
    for seed in seeds::<u64, 24>(std::array::from_fn(|index| 400 + index as u64)) {
        println!("seed {seed}");
        run_scenario(plan(seed), run);
    }
}
