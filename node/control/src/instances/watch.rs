//! The task that drives the `weft_cluster_routing::home` state machine and performs its effects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use weft_cluster_base::ids::{InstanceId, Millis, NodeId};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::home::{CheckFailure, Effect, Holder, Home, Homes, Input};
use weft_host::instants::interval;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{InstanceFlip, InstanceHealth, InstanceRecord, RemoveInstance};
use weft_proto::v1::ErrorCode;

use super::InstanceManager;
use super::leases::TRANSFER_TIME;

/// Interval between checks for dead home nodes, in addition to the check on each view change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for writing a health change or a lease expiry to the registry.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A message for the monitor task.
pub(super) enum MonitorMessage {
    Input(Input),
    /// Gets no reply unless this node is the instance's home.
    Lease(InstanceId, LeaseRequest),
    /// An attempt to move the instances of this dead home node has finished, successfully or not.
    Rehomed(NodeId),
}

/// A request about an instance's lease.
pub(super) enum LeaseRequest {
    /// Renews the lease, for the holder with this ID unless it is 0. The reply is false if the lease has already expired.
    Renew(u64, oneshot::Sender<bool>),
    /// Ends a holder's share of the lease. The reply is true if other holders remain.
    Release(Holder, oneshot::Sender<bool>),
    /// Asks until when further holders may arrive.
    TransferDeadline(oneshot::Sender<Option<Instant>>),
}

pub(super) struct InstanceMonitor {
    instances: InstanceManager,
    home: Home,
    homes: Homes,
    /// The state that `home` and `homes` have seen.
    seen: Arc<State>,
    view: watch::Receiver<Arc<ClusterView>>,
    rehoming: BTreeSet<NodeId>,
    transfer_deadlines: BTreeMap<InstanceId, Instant>,
    effects: Vec<Effect>,
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Whether an instance has just moved or was registered again.
fn may_have_unknown_holders(was: Option<&Arc<InstanceRecord>>, is: &InstanceRecord) -> bool {
    match was {
        Some(was) => was.home != is.home || was.registered_ms != is.registered_ms,
        // One state can contain several registrations. The first sets both times.
        None => is.health_since_ms != is.registered_ms,
    }
}

impl InstanceMonitor {
    pub(super) fn new(instances: InstanceManager) -> InstanceMonitor {
        let view = instances.inner.registry.view();
        InstanceMonitor {
            home: Home::new(now(), instances.inner.config.checks_max as usize),
            instances,
            homes: Homes::default(),
            seen: Arc::default(),
            view,
            rehoming: BTreeSet::new(),
            transfer_deadlines: BTreeMap::new(),
            effects: Vec::new(),
        }
    }

    /// Runs until the node stops.
    pub(super) async fn run(mut self, mut messages: mpsc::Receiver<MonitorMessage>) {
        let inner = self.instances.inner.clone();
        let mut states = inner.registry.states();
        let mut poll = interval(POLL_INTERVAL);
        loop {
            let due = self.home.next_deadline();
            let due = async {
                match due {
                    Some(at) => sleep_until(Instant::from_std(at)).await,
                    None => std::future::pending().await,
                }
            };
            let message = tokio::select! {
                biased;
                changed = states.changed() => if changed.is_err() { return } else { None },
                changed = self.view.changed() => if changed.is_err() { return } else { None },
                () = inner.urgent_check_requested.notified() => None,
                message = messages.recv() => if message.is_none() { return } else { message },
                _ = poll.tick() => None,
                () = due => None,
            };
            // Apply the registry's state first, so that the state machine sees a write's effect before its
            // confirmation.
            let state = states.borrow_and_update().clone();
            self.follow(state);
            match message {
                Some(MonitorMessage::Input(input)) => self.handle(input),
                Some(MonitorMessage::Lease(id, request)) => self.serve(id, request),
                Some(MonitorMessage::Rehomed(home)) => drop(self.rehoming.remove(&home)),
                None => {}
            }
            for id in inner.take_urgent_checks() {
                self.handle(Input::CheckNow(id));
            }
            self.handle(Input::Tick);
            self.rehome();
            self.act();
            inner.metrics.set_counts(self.home.counts());
        }
    }

    fn handle(&mut self, input: Input) {
        self.home.handle(now(), input, &mut self.effects);
    }

    fn serve(&mut self, id: InstanceId, request: LeaseRequest) {
        if self.home.record(id).is_none() {
            return;
        }
        match request {
            LeaseRequest::Renew(holder, reply) => drop(reply.send(self.renew(id, holder))),
            LeaseRequest::Release(holder, reply) => drop(reply.send(self.home.release(now(), id, holder))),
            LeaseRequest::TransferDeadline(reply) => drop(reply.send(self.transfer_deadlines.get(&id).copied())),
        }
    }

    fn renew(&mut self, id: InstanceId, holder: u64) -> bool {
        let is_renewed = self.home.renew(now(), id);
        if is_renewed && holder != 0 {
            self.home.hold(now(), id, holder);
        }
        is_renewed
    }

    /// Passes the instance changes in a new registry state to the state machines.
    fn follow(&mut self, state: Arc<State>) {
        let seen = std::mem::replace(&mut self.seen, state.clone());
        let me = self.instances.inner.me;
        for (was, is) in state.instances_since(&seen) {
            let Some(id) = was.or(is).map(|record| InstanceId(record.id)) else { continue };
            let home = |record: Option<&Arc<InstanceRecord>>| record.map(|record| NodeId(record.home));
            self.homes.moved(id, home(was), home(is));
            match is.filter(|_| home(is) == Some(me)) {
                Some(record) => {
                    if may_have_unknown_holders(was, record) {
                        self.transfer_deadlines.insert(id, Instant::now() + TRANSFER_TIME);
                    }
                    self.handle(Input::Put(record.clone()));
                }
                None if home(was) == Some(me) => {
                    let holders = self.home.holders(now(), id);
                    // A registration through another node may have added a holder there.
                    let is_registered_again =
                        was.zip(is).is_some_and(|(was, is)| was.registered_ms != is.registered_ms);
                    if is.is_some() && holders.len() + usize::from(is_registered_again) > 1 {
                        self.instances.transfer_holders(id, holders);
                    }
                    self.transfer_deadlines.remove(&id);
                    self.handle(Input::Gone(id));
                }
                None => {}
            }
        }
    }

    /// If this node leads the registry, moves the instances of dead home nodes to new ones.
    fn rehome(&mut self) {
        let inner = &self.instances.inner;
        if !inner.registry.acting() {
            return;
        }
        let view = self.view.borrow_and_update().clone();
        for ended in self.homes.ended(now(), &view) {
            if self.rehoming.contains(&ended) {
                continue;
            }
            let left: Vec<InstanceId> = self.homes.of(ended).take(super::REHOMED_MAX).collect();
            self.rehoming.insert(ended);
            let instances = self.instances.clone();
            let messages = inner.messages.clone();
            inner.tasks.spawn("rehome instances", async move {
                instances.rehome(ended, &left).await;
                let _ = messages.send(MonitorMessage::Rehomed(ended)).await;
            });
        }
    }

    fn act(&mut self) {
        for effect in std::mem::take(&mut self.effects) {
            match effect {
                Effect::Check { id, number } => self.check(id, number),
                Effect::Write(flips) => self.write(flips),
                Effect::Overdue(id) => self.review_overdue(id),
                Effect::Remove(id, registered) => self.remove(id, registered),
            }
        }
    }

    fn review_overdue(&self, id: InstanceId) {
        let inner = &self.instances.inner;
        let view = inner.registry.view().borrow().clone();
        if self.home.record(id).is_some_and(|record| !weft_cluster_routing::home::may_outlast_lease(&view, record)) {
            // If the queue is full, the instance is overdue again soon.
            let _ = inner.messages.try_send(MonitorMessage::Input(Input::Revoked(id)));
        }
    }

    fn check(&self, id: InstanceId, number: u64) {
        let inner = self.instances.inner.clone();
        let record = self.home.record(id).cloned();
        inner.tasks.clone().spawn("instance check", async move {
            let result = match &record {
                Some(record) => inner.check(record).await,
                // The instance was removed in the same turn. The state machine still expects a result for the check.
                None => Ok(()),
            };
            inner.metrics.checks.inc();
            if let Err(CheckFailure { reason, .. }) = &result {
                inner.metrics.checks_failed.inc();
                tracing::debug!(instance = %id, reason, "a health check failed");
            }
            let _ = inner.messages.send(MonitorMessage::Input(Input::Checked { id, number, result })).await;
        });
    }

    fn write(&self, flips: Vec<InstanceFlip>) {
        let instances = self.instances.clone();
        let inner = self.instances.inner.clone();
        for flip in &flips {
            let address = self.home.record(InstanceId(flip.id)).map(|record| record.address.clone());
            let healthy = flip.healthy;
            let reason = &flip.reason;
            tracing::info!(
                instance = flip.id,
                address,
                healthy,
                busy = flip.is_busy,
                reason,
                "instance health changed"
            );
        }
        inner.tasks.clone().spawn("instance flips", async move {
            let count = flips.len() as u64;
            let command = Command::InstanceHealth(InstanceHealth { home: inner.me.0, flips });
            let written = match instances.change(&inner.registry.node_caller(), command, WRITE_TIMEOUT).await {
                Ok(_) => true,
                Err(refusal) => {
                    tracing::warn!(
                        error = refusal.message,
                        "cannot write instance health changes to the registry; retrying"
                    );
                    false
                }
            };
            inner.metrics.flips.inc_by(if written { count } else { 0 });
            let _ = inner.messages.send(MonitorMessage::Input(Input::Written(written))).await;
        });
    }

    fn remove(&self, id: InstanceId, registered: Millis) {
        let instances = self.instances.clone();
        let inner = self.instances.inner.clone();
        inner.tasks.clone().spawn("instance lease", async move {
            let remove = RemoveInstance {
                id: id.0,
                home: inner.me.0,
                reason: "lease expired".into(),
                registered_ms: registered.0,
            };
            let answered = match instances
                .change(&inner.registry.node_caller(), Command::RemoveInstance(remove), WRITE_TIMEOUT)
                .await
            {
                Ok(_) => {
                    inner.metrics.leases_ended.inc();
                    tracing::info!(instance = %id, "instance lease expired");
                    true
                }
                Err(refusal) => refusal.code() == ErrorCode::NotFound,
            };
            let _ = inner.messages.send(MonitorMessage::Input(Input::Removed(id, answered))).await;
        });
    }
}
