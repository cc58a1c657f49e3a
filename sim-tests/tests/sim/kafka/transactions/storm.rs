//! The workload for the checker: competing writers, and one reader of each kind.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_sdk::Retention;
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use super::super::workload::{KafkaWorkload, now};
use super::checker::{RecordId, TransactionHistory};
use super::client::Broker;
use super::harness::{self, create_topic};
use super::{readers, writer};
use crate::scenarios::ms;

pub(super) const LEDGER: &str = "ledger";
pub(super) const LEDGER_PARTITIONS: i32 = 3;
/// A compacted topic with one key per writer.
pub(super) const LATEST: &str = "latest";
pub(super) const WRITERS: usize = 4;
/// How long readers may take to catch up after the last transaction.
const CATCH_UP_MAX: Duration = Duration::from_secs(40);

/// The state that the writers and readers share.
pub(super) struct Storm {
    pub(super) kafka: Rc<KafkaWorkload>,
    pub(super) native: WorkloadContext,
    pub(super) history: RefCell<TransactionHistory>,
}

impl Storm {
    /// Records that a reader has received a value.
    pub(super) fn saw(&self, reader: &'static str, value: &[u8]) {
        self.history.borrow_mut().seen.entry(reader).or_default().entry(decode(value)).or_insert_with(now);
    }
}

pub(super) fn encode((attempt, position): RecordId) -> Vec<u8> {
    [attempt.to_be_bytes(), position.to_be_bytes()].concat()
}

pub(super) fn decode(value: &[u8]) -> RecordId {
    let ([attempt, position], []) = value.as_chunks::<4>() else { panic!("the value {value:?} is damaged") };
    (u32::from_be_bytes(*attempt), u32::from_be_bytes(*position))
}

/// Runs the workload under a plan's faults, and checks its history.
pub(super) fn run(plan: Plan) {
    let duration = plan.storm;
    harness::run(plan, move |native, kafka| {
        run_clients(Rc::new(Storm { kafka, native, history: RefCell::default() }), duration)
    });
}

async fn run_clients(storm: Rc<Storm>, duration: Duration) -> turmoil::Result {
    let seed = storm.native.seed();
    let client = storm.native.connect_with_retry(0).await;
    create_topic(&client, LEDGER, LEDGER_PARTITIONS.unsigned_abs(), Retention::default()).await;
    create_topic(&client, LATEST, 1, Retention { compacted: Some(true), ..Retention::default() }).await;
    let mut running_readers = readers::start(&storm);
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        writers.spawn_local(writer::run(storm.clone(), number));
    }
    storm.native.phase.send_replace(Phase::Storm);
    sleep(duration).await;
    storm.native.phase.send_replace(Phase::Read);
    storm.kafka.producing.set(false);
    writers.join_all().await;

    // Abandoned transactions end by their timeout.
    let mut broker = Broker::new(&storm.kafka);
    let mut ledger = BTreeSet::new();
    for partition in (0..LEDGER_PARTITIONS).map(|index| (LEDGER, index)).chain([(LATEST, 0)]) {
        while broker.fetch(partition, 0, true).await.is_held_back() {
            sleep(ms(200)).await;
        }
        let records: Vec<RecordId> =
            broker.read_all(partition, 0, true).await.iter().map(|value| decode(value)).collect();
        ledger.extend(records.iter().copied().filter(|_| partition.0 == LEDGER));
        storm.history.borrow_mut().log.extend(records);
    }
    for number in 0..WRITERS {
        let offset = broker.stable_offset(&writer::name(number), LEDGER).await;
        storm.history.borrow_mut().offsets.push(offset);
    }
    let deadline = now() + CATCH_UP_MAX;
    let is_behind = |reader: &&str| !storm.history.borrow().has_seen(reader, &ledger);
    while readers::OF_LEDGER.iter().any(is_behind) || !readers::group_has_no_lag(&client).await {
        assert!(
            now() < deadline,
            "seed {seed}: a group has lag, or {:?} lacks records",
            readers::OF_LEDGER.into_iter().find(is_behind)
        );
        sleep(ms(200)).await;
    }
    assert!(running_readers.try_join_next().is_none(), "a reader panicked");

    let history = storm.history.borrow();
    let violations = history.violations();
    assert!(
        violations.is_empty(),
        "seed {seed}: P16 has {} violations: {:#?}",
        violations.len(),
        &violations[..violations.len().min(5)]
    );
    let committed: i64 = history.offsets.iter().sum();
    let aborted = history.attempts.len() as i64 - committed;
    tracing::info!(seed, committed, aborted, lookups = history.lookups.len());
    assert!(
        committed >= 10 && aborted > 0 && !history.lookups.is_empty(),
        "seed {seed}: {committed} commits, {aborted} aborts"
    );
    Ok(())
}
