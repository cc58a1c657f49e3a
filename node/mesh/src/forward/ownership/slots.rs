//! Shares this node's `SlotGate` between its calls and the task that follows the registry.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weft_cluster_base::ids::NodeId;
use weft_cluster_routing::ownership::{
    Admission, CallEnd, CallGrant, CallId, GateEffect, KEY_QUEUE_MAX, SlotGate, enclosing_call,
};
use weft_host::capacity;
use weft_proto::internal::v1::{InstanceRecord, SlotRoute};
use weft_proto::v1::ErrorCode;
use weft_telemetry::GaugeGuard;

use super::{OwnershipMetrics, redirect};
use crate::CallRouter;
use crate::call::failure::CallError;

/// How long a call waits at the home node for the registry or the lease, before the client's node routes it again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a nested call waits for the call that made it, which may not be waiting for the response.
const NESTED_WAIT: Duration = Duration::from_millis(250);

/// The slots that this node holds as a home node.
pub struct HeldSlots {
    state: Mutex<GateState>,
    changed: watch::Sender<()>,
    next_call: AtomicU64,
    metrics: OwnershipMetrics,
}

struct GateState {
    gate: SlotGate,
    /// The queued and running calls.
    calls: BTreeMap<CallId, watch::Sender<CallPhase>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallPhase {
    Queued,
    Running,
    Stopped,
}

/// A call's place in its slot. Dropping it lets the key's next call start, or the slot be released.
pub(crate) struct SlotTicket {
    slots: Arc<HeldSlots>,
    pub(super) id: CallId,
    phase: watch::Receiver<CallPhase>,
    pub(super) route: SlotRoute,
    /// How many calls were waiting for the key when this one arrived.
    queued_ahead: usize,
    /// The result that is reported to the gate when the ticket is dropped.
    pub(super) end: CallEnd,
}

impl HeldSlots {
    /// Creates the slots of the process whose `NodeRecord.start` is `start`.
    pub(crate) fn new(me: NodeId, start: u64) -> Arc<HeldSlots> {
        let state = GateState { gate: SlotGate::new(me, start), calls: BTreeMap::new() };
        Arc::new(HeldSlots {
            state: Mutex::new(state),
            changed: watch::Sender::new(()),
            next_call: AtomicU64::new(0),
            metrics: OwnershipMetrics::default(),
        })
    }

    /// Runs `step` on the gate with the current time, and performs its effects.
    pub fn update<T>(&self, step: impl FnOnce(&mut SlotGate, std::time::Instant, &mut Vec<GateEffect>) -> T) -> T {
        let mut state = self.state.lock();
        let mut effects = Vec::new();
        let result = step(&mut state.gate, Instant::now().into_std(), &mut effects);
        self.perform(&state, effects);
        result
    }

    fn perform(&self, state: &GateState, effects: Vec<GateEffect>) {
        for effect in effects {
            let (call, phase) = match effect {
                GateEffect::Start(call) => (call, CallPhase::Running),
                GateEffect::Stop(call) => (call, CallPhase::Stopped),
                GateEffect::Changed => {
                    self.metrics.slots.set(state.gate.slots() as i64);
                    self.changed.send_replace(());
                    continue;
                }
            };
            if let Some(sender) = state.calls.get(&call) {
                sender.send_replace(phase);
            }
        }
    }

    /// Returns a receiver that is notified of each `GateEffect::Changed`.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &OwnershipMetrics {
        &self.metrics
    }

    /// Returns the owner of the route's slot, even if it has been deregistered.
    pub(crate) fn owner(&self, route: SlotRoute) -> Option<Arc<InstanceRecord>> {
        self.state.lock().gate.owner(route)
    }

    /// Returns the gate's response, with a ticket if the call is running or queued.
    fn enter(self: &Arc<Self>, route: SlotRoute) -> Result<SlotTicket, Admission> {
        let id = CallId(self.next_call.fetch_add(1, Ordering::Relaxed));
        let mut state = self.state.lock();
        let queued_ahead = state.gate.queued(route);
        let phase = match state.gate.enter(Instant::now().into_std(), id, route) {
            Admission::Running => CallPhase::Running,
            Admission::Queued => CallPhase::Queued,
            rejected => return Err(rejected),
        };
        let (sender, phase) = watch::channel(phase);
        state.calls.insert(id, sender);
        Ok(SlotTicket { slots: self.clone(), id, phase, route, queued_ahead, end: CallEnd::Finished })
    }

    /// Waits briefly for the end of a call that has called its own key.
    async fn await_enclosing(&self, id: CallId) -> Result<(), CallError> {
        let Some(mut phase) = self.state.lock().calls.get(&id).map(watch::Sender::subscribe) else { return Ok(()) };
        let message = "deadlock: the call is nested in a serial call with the same key; call the code directly, or queue the call";
        timeout(NESTED_WAIT, phase.changed()).await.map(drop).map_err(|_| CallError::refused(ErrorCode::Loop, message))
    }

    /// Enters a call as soon as this node knows the route's epoch and has a lease.
    async fn enter_when_ready(self: &Arc<Self>, route: SlotRoute) -> Result<SlotTicket, Admission> {
        let mut changes = self.changes();
        let ready = timeout(CATCH_UP_TIMEOUT, async {
            loop {
                match self.enter(route) {
                    Err(Admission::Behind | Admission::NoLease) if changes.changed().await.is_ok() => {}
                    entered => return entered,
                }
            }
        });
        ready.await.unwrap_or(Err(Admission::NoLease))
    }
}

impl CallRouter {
    /// Waits until a call may be sent to its slot's owner. `chain` is its `CALL_CHAIN` header.
    ///
    /// # Errors
    /// A redirect, `LOOP` for a deadlock, or `OVERLOADED` if too many calls wait. The call has not been sent.
    pub(crate) async fn admit_to_slot(
        &self,
        route: SlotRoute,
        chain: Option<&[u8]>,
    ) -> Result<(SlotTicket, CallGrant), CallError> {
        let entered = match self.slots.enter(route) {
            Err(Admission::Behind | Admission::NoLease) => {
                let _waiting = self.enter_wait_queue().ok_or_else(|| self.too_many_waiting())?;
                self.slots.enter_when_ready(route).await
            }
            entered => entered,
        };
        let mut ticket = entered.map_err(rejection)?;

        if *ticket.phase.borrow() == CallPhase::Queued {
            // A queue may not outgrow the capacity that is left, so that a few hot keys cannot take all of it.
            let _waiting = self.enter_wait_queue_leaving(ticket.queued_ahead).ok_or_else(|| self.too_many_waiting())?;
            let _queued = GaugeGuard::new(&self.slots.metrics.queued);
            if let Some(enclosing) = enclosing_call(chain, route) {
                self.slots.await_enclosing(enclosing).await?;
            }
            // The sender lives as long as the ticket.
            let _ = ticket.phase.wait_for(|phase| *phase != CallPhase::Queued).await;
        }
        let is_running = *ticket.phase.borrow() == CallPhase::Running;
        let grant = self.slots.state.lock().gate.grant(ticket.id, route).filter(|_| is_running);
        grant.map(|grant| (ticket, grant)).ok_or_else(|| rejection(Admission::Outdated))
    }

    pub(super) fn too_many_waiting(&self) -> CallError {
        let max = self.shared.config.waiting_max;
        let message = format!("too many calls are waiting for their keys (calls.waiting_max is {max})");
        capacity::overloaded("calls.waiting_max", max as u64, message).into()
    }
}

fn rejection(admission: Admission) -> CallError {
    match admission {
        Admission::QueueFull => {
            let message = format!(
                "{KEY_QUEUE_MAX} calls are already waiting for this key, whose calls run one at a time; retry later"
            );
            capacity::overloaded("key_queue_max", KEY_QUEUE_MAX as u64, message).into()
        }
        Admission::NoLease | Admission::Behind => {
            redirect("its owner's home node cannot renew its lease with the registry")
        }
        _ => redirect("its slot is moving to another instance"),
    }
}

impl SlotTicket {
    /// Resolves when the call must be cancelled.
    ///
    /// Each poll checks the lease, so a call that polls this first sends nothing after its process resumes from a long pause.
    pub(super) async fn stopped(&mut self) {
        let slots = &self.slots;
        let mut stopped = pin!(self.phase.wait_for(|phase| *phase == CallPhase::Stopped));
        poll_fn(|context| {
            slots.update(|gate, now, effects| gate.enforce_lease(now, effects));
            stopped.as_mut().poll(context).map(drop)
        })
        .await;
    }
}

impl Drop for SlotTicket {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        let mut effects = Vec::new();
        state.calls.remove(&self.id);
        state.gate.leave(Instant::now().into_std(), self.id, self.route, self.end, &mut effects);
        self.slots.perform(&state, effects);
    }
}
