//! Runs the transactional workload by itself.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;
use weft_sim::plan::Plan;
use weft_sim::workload::Phase;
use weft_sim::workload::kafka::transactions::TransactionClients;
pub(super) use weft_sim::workload::kafka::transactions::{LATEST, LEDGER, LEDGER_PARTITIONS, Storm, WRITERS};

use super::harness;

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
    let clients = TransactionClients::start(&storm, client).await;
    storm.native.phase.send_replace(Phase::Storm);
    sleep(duration).await;
    storm.native.phase.send_replace(Phase::Read);
    clients.finish().await;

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
