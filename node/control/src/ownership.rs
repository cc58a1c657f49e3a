//! The background tasks of key ownership: the home node's lease and releases, and the registry leader's slot planning.
//!
//! Without owned services they only wake when the registry or the view changes.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_cluster_registry::registry;
use weft_cluster_routing::ownership::{LEASE, PlannedChange, SlotPlanner};
use weft_host::Tasks;
use weft_mesh::HeldSlots;
use weft_proto::internal::v1::registry_command::Command;
use weft_registry::RegistryHandle;
use weft_shard::StallTracker;
use weft_telemetry::decisions::DecisionLog;

/// The interval between lease renewals.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// How long a slot change may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a slot change has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of slot changes in flight from one task.
const CHANGES_IN_FLIGHT_MAX: usize = 16;
/// The subjects of stalls.
const RELEASES: &str = "releases of key ownership slots";
const MOVES: &str = "moves of key ownership slots";

/// Starts the tasks. They run until the node stops.
pub fn start(
    registry: RegistryHandle,
    slots: Arc<HeldSlots>,
    decisions: DecisionLog,
    stalls: StallTracker,
    tasks: &Tasks,
) {
    let driver = OwnershipDriver { registry, slots, decisions, stalls };
    tasks.spawn_vital("slot gate", driver.clone().follow_registry());
    tasks.spawn_vital("slot lease", driver.clone().renew_lease());
    tasks.spawn_vital("slot releases", driver.clone().release_slots());
    tasks.spawn_vital("slot planner", driver.plan_slots());
}

#[derive(Clone)]
struct OwnershipDriver {
    registry: RegistryHandle,
    slots: Arc<HeldSlots>,
    decisions: DecisionLog,
    stalls: StallTracker,
}

// The senders of all watch channels below live as long as the driver, so waiting on them cannot fail.
impl OwnershipDriver {
    /// Feeds the gate with the registry's state and with its timer.
    async fn follow_registry(self) {
        let mut states = self.registry.states();
        let mut changes = self.slots.changes();
        loop {
            changes.mark_unchanged();
            let state = states.borrow_and_update().clone();
            let deadline = self.slots.update(|gate, now, effects| {
                gate.observe(now, &state, effects);
                gate.tick(now, effects);
                gate.next_deadline()
            });
            tokio::select! {
                biased;
                _ = states.changed() => {}
                _ = changes.changed() => {}
                () = sleep_until_some(deadline) => {}
            }
        }
    }

    /// Renewals overlap, so that neither a slow registry nor a read that is stuck at a failed leader delays the next one.
    async fn renew_lease(self) {
        let mut changes = self.slots.changes();
        let mut renewals = FuturesUnordered::new();
        let mut next_renewal = Instant::now();
        let mut has_lapsed = false;
        loop {
            changes.mark_unchanged();
            let needs_lease = self.slots.update(|gate, _, _| gate.needs_lease());
            tokio::select! {
                biased;
                Some(()) = renewals.next(), if !renewals.is_empty() => {
                    let has_lease = self.slots.update(|gate, now, _| gate.has_lease(now));
                    if needs_lease && has_lease == has_lapsed {
                        has_lapsed = !has_lease;
                        self.report_lease(has_lease);
                    }
                }
                () = sleep_until_some(needs_lease.then(|| next_renewal.into_std())) => {
                    next_renewal = Instant::now() + RENEW_INTERVAL;
                    renewals.push(self.renew_once());
                }
                _ = changes.changed() => {}
            }
        }
    }

    async fn renew_once(&self) {
        let began = Instant::now().into_std();
        if let Ok(Ok(state)) = timeout(LEASE, self.registry.read(LEASE)).await {
            self.slots.update(|gate, now, effects| gate.renew(now, began, &state, effects));
        } else {
            self.slots.metrics().registry_failures.inc();
        }
    }

    fn report_lease(&self, has_lease: bool) {
        let text = if has_lease {
            tracing::info!("renewed the lease on this node's slots");
            "has renewed its lease, and forwards calls to owners again"
        } else {
            tracing::warn!("cannot renew the lease on this node's slots: the registry's leader is not responding");
            "forwards no calls to owners: it cannot renew its lease with the registry's leader"
        };
        let view = self.registry.view().borrow().clone();
        let tables = view.registry.slot_tables();
        for table in tables.filter(|table| table.slots.iter().any(|record| record.home == view.me.0)) {
            self.decisions.record_for_service(&table.namespace, &table.service, text);
        }
    }

    /// Reports the slots that this node has stopped using to the registry.
    async fn release_slots(self) {
        let mut changes = self.slots.changes();
        loop {
            changes.mark_unchanged();
            let releases = self.slots.update(|gate, _, _| gate.releasable());
            if releases.is_empty() {
                self.stalls.recovered(RELEASES);
                let _ = changes.changed().await;
                continue;
            }
            let state = self.registry.state();
            let count: usize = releases.iter().map(|release| release.slots.len()).sum();
            let planned = releases.into_iter().map(|release| PlannedChange::of_release(&state, release)).collect();
            if self.commit_all(RELEASES, planned).await {
                self.slots.metrics().released.inc_by(count as u64);
            }
            let state = self.registry.state();
            self.slots.update(|gate, now, effects| gate.observe(now, &state, effects));
        }
    }

    /// Moves slots while this node leads the registry.
    async fn plan_slots(self) {
        let mut views = self.registry.view();
        let mut planner = SlotPlanner::default();
        loop {
            let view = views.borrow_and_update().clone();
            if view.registry_leader == Some(view.me) {
                let planned = planner.plan(Instant::now().into_std(), &view);
                if !planned.is_empty() {
                    self.commit_all(MOVES, planned).await;
                    continue;
                }
            } else {
                planner = SlotPlanner::default();
            }
            self.stalls.recovered(MOVES);
            tokio::select! {
                biased;
                _ = views.changed() => {}
                () = sleep_until_some(planner.next_deadline()) => {}
            }
        }
    }

    /// Commits changes and returns whether all succeeded. After a failure it pauses, because the caller tries again.
    async fn commit_all(&self, subject: &str, planned: Vec<PlannedChange>) -> bool {
        let commits = futures::stream::iter(planned).map(|change| self.commit(change));
        let results: Vec<bool> = commits.buffered(CHANGES_IN_FLIGHT_MAX).collect().await;
        let succeeded = results.into_iter().all(|is_committed| is_committed);
        if succeeded {
            self.stalls.recovered(subject);
        } else {
            self.stalls.failed(subject, "the registry does not commit them; see the log for the reason");
            sleep(RETRY_INTERVAL).await;
        }
        succeeded
    }

    /// Commits a change and waits until this node's view includes it, so that it is not planned again.
    async fn commit(&self, change: PlannedChange) -> bool {
        let PlannedChange { namespace, service, command, notes } = change;
        let index = match self.propose(command).await {
            Ok(index) => index,
            Err(failure) => {
                self.slots.metrics().registry_failures.inc();
                tracing::warn!(namespace, service, error = failure.message, "cannot move slots yet; retrying");
                return false;
            }
        };
        for note in notes {
            tracing::info!(namespace, service, "this node {note}");
            self.decisions.record_for_service(&namespace, &service, note);
        }
        let mut views = self.registry.view();
        let applied = views.wait_for(|view| view.registry.applied().is_some_and(|at| at.index >= index));
        timeout(CHANGE_TIMEOUT, async { applied.await.is_ok() }).await.unwrap_or(false)
    }

    async fn propose(&self, command: Command) -> Result<u64, weft_proto::v1::Error> {
        let caller = self.registry.node_caller();
        Ok(self.registry.propose(&caller, registry::command(command), CHANGE_TIMEOUT).await?.index)
    }
}

async fn sleep_until_some(deadline: Option<std::time::Instant>) {
    match deadline {
        Some(deadline) => sleep_until(Instant::from_std(deadline)).await,
        None => pending().await,
    }
}
