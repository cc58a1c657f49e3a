//! Keeps the workload's new connections in its own TCP while they would not reach their server.
//!
//! The kernel accepts a connection before the agent has reached the server, and a client that only writes takes that for delivery. So each
//! destination has a gate. It holds new connections while an earlier one is stalled, and refuses them from a failure until the destination
//! works again. Either way clients keep their data, and can try their next server.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_agent::NodeLink;
use weft_tunnel::TunnelRequest;

use crate::AgentTasks;
use crate::bypasses::MeshAddresses;
use crate::capture::{CaptureRules, RulesState, RulesUpdate};
use crate::services::{IfUnknown, ServiceDialer};
use crate::weak_map::WeakMap;

/// A connection is stalled if it has waited for this long, and no other to its destination has opened meanwhile.
const STALL_TIME: Duration = Duration::from_secs(1);
/// The maximum number of destinations that are refused at one time.
const REFUSED_MAX: usize = 256;
/// The interval at which a refused destination is probed. It grows with the age of the refusal.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(250);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The rules forget a refusal after a few seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The most refused connections that nodes count per second. A client that reconnects in a loop would otherwise overload them.
const COUNTED_PER_SECOND: usize = 16;

/// What the kernel does with the first packet of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Accepts it.
    Open,
    /// Drops it, so that the client sends it again.
    Held,
    /// Responds with a reset.
    Refused,
}

/// Applies an [`Admission`] to the connections to one address, before it returns.
pub type Entrance = Box<dyn Fn(Admission) + Send + Sync>;

pub(crate) struct Gates {
    services: Arc<ServiceDialer>,
    rules: Option<Arc<dyn CaptureRules>>,
    mesh_addresses: Arc<MeshAddresses>,
    tasks: AgentTasks,
    redirected: WeakMap<SocketAddr, Gate>,
    /// The refused addresses, each with the request that reaches it.
    refused: Mutex<BTreeMap<SocketAddr, TunnelRequest>>,
    counting: Arc<Semaphore>,
}

pub(crate) struct Gate {
    gates: Arc<Gates>,
    /// The address that the workload dials.
    address: SocketAddr,
    entrance: Option<Entrance>,
    if_unknown: IfUnknown,
    admission: watch::Sender<Admission>,
    /// Counts the connections that have opened.
    opened: AtomicU64,
    retries: tokio::sync::Mutex<()>,
}

/// Opens a gate when it is dropped, unless the gate has another admission by then.
struct Closure<'a>(&'a Gate, Admission);

impl Drop for Closure<'_> {
    fn drop(&mut self) {
        let Closure(gate, admission) = *self;
        if admission == Admission::Refused {
            gate.gates.refused.lock().remove(&gate.address);
        }
        gate.change(Admission::Open, |current| current == admission);
    }
}

impl Gates {
    pub(crate) fn new(
        services: Arc<ServiceDialer>,
        rules: Option<Arc<dyn CaptureRules>>,
        mesh_addresses: Arc<MeshAddresses>,
        tasks: AgentTasks,
    ) -> Gates {
        let counting = Arc::new(Semaphore::new(COUNTED_PER_SECOND));
        Gates {
            services,
            rules,
            mesh_addresses,
            tasks,
            redirected: WeakMap::default(),
            refused: Mutex::default(),
            counting,
        }
    }

    /// Returns a gate for the listener of a fixed destination.
    pub(crate) fn of_listener(self: &Arc<Self>, address: SocketAddr, entrance: Option<Entrance>) -> Arc<Gate> {
        Arc::new(self.new_gate(address, entrance, IfUnknown::Fails))
    }

    /// Returns the gate of an address whose connections the rules redirect.
    pub(crate) fn of_redirected(self: &Arc<Self>, address: SocketAddr) -> Arc<Gate> {
        let entrance = |rules: Arc<dyn CaptureRules>| -> Entrance {
            Box::new(move |admission| {
                if rules.state() != RulesState::Fixed {
                    // The next renewal repeats it, or the previous admission expires.
                    let _ = rules.update(RulesUpdate::Set(address, admission));
                }
            })
        };
        let create = || self.new_gate(address, self.rules.clone().map(entrance), IfUnknown::LeavesMesh);
        self.redirected.get_or_insert(address, |_| true, create)
    }

    fn new_gate(self: &Arc<Self>, address: SocketAddr, entrance: Option<Entrance>, if_unknown: IfUnknown) -> Gate {
        let admission = watch::Sender::new(Admission::Open);
        Gate {
            gates: self.clone(),
            address,
            entrance,
            if_unknown,
            admission,
            opened: AtomicU64::new(0),
            retries: Default::default(),
        }
    }

    /// Has a node count a connection that the rules have refused. The kernel reports its port as 0 if the socket was blocking.
    pub(crate) fn count_refusal(&self, remote: SocketAddr) {
        let is_meant =
            |address: &SocketAddr| address.ip() == remote.ip() && [0, address.port()].contains(&remote.port());
        let request = self.refused.lock().iter().find(|(address, _)| is_meant(address)).map(|(_, it)| it.clone());
        if let Some(request) = request
            && let Ok(permit) = self.counting.clone().try_acquire_owned()
        {
            let control = self.services.control.clone();
            self.tasks.all.spawn("refused connection", async move {
                // A grant would leave an unused connection at the server.
                if control.would_fail(&request, IfUnknown::LeavesMesh).await {
                    drop(control.open(&request).await);
                }
                sleep(Duration::from_secs(1)).await;
                drop(permit);
            });
        }
    }
}

impl Gate {
    fn change(&self, admission: Admission, replaces: impl FnOnce(Admission) -> bool) {
        self.admission.send_if_modified(|current| {
            if !replaces(*current) {
                return false;
            }
            self.entrance.iter().for_each(|entrance| entrance(admission));
            std::mem::replace(current, admission) != admission
        });
    }

    /// Runs an attempt to open a connection, and holds new ones while that is stalled.
    pub(crate) async fn hold_during<T, E>(&self, attempt: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let _hold = Closure(self, Admission::Held);
        tokio::select! {
            biased;
            result = attempt => result.inspect(|_| {
                self.opened.fetch_add(1, Ordering::Relaxed);
            }),
            never = self.hold_if_stalled() => match never {},
        }
    }

    async fn hold_if_stalled(&self) -> Infallible {
        loop {
            let opened = self.opened.load(Ordering::Relaxed);
            sleep(STALL_TIME).await;
            if self.opened.load(Ordering::Relaxed) == opened {
                self.change(Admission::Held, |current| current != Admission::Refused);
            }
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        *self.admission.borrow() == Admission::Refused
    }

    /// Waits for the end of a refusal. Connections retry one at a time, because together they could exceed their server's limit.
    pub(crate) async fn await_turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.retries.lock().await;
        let _ = self.admission.subscribe().wait_for(|admission| *admission != Admission::Refused).await;
        turn
    }

    /// Returns whether a connection would fail now.
    pub(crate) async fn would_fail(&self, request: &TunnelRequest) -> bool {
        self.gates.services.would_fail(request, self.if_unknown).await
    }

    /// Refuses new connections until one can succeed.
    pub(crate) fn refuse(self: &Arc<Self>, request: &TunnelRequest) {
        let mut refused = self.gates.refused.lock();
        if refused.len() < REFUSED_MAX && !refused.contains_key(&self.address) {
            refused.insert(self.address, request.clone());
            self.change(Admission::Refused, |_| true);
            drop(refused);
            self.gates.tasks.all.spawn("refusal", self.clone().keep_refusal(request.clone()));
        }
    }

    async fn keep_refusal(self: Arc<Self>, request: TunnelRequest) {
        let _in_mesh = self.gates.mesh_addresses.track(self.address);
        let _refusal = Closure(&self, Admission::Refused);
        let renewals = async {
            loop {
                self.change(Admission::Refused, |_| true);
                sleep(RENEWAL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            // A successor may be permitted where this agent is not.
            () = self.gates.tasks.released.cancelled() => {}
            () = renewals => {}
            () = self.await_recovery(&request) => {}
        }
    }

    async fn await_recovery(&self, request: &TunnelRequest) {
        let control = &self.gates.services.control;
        let mut captured = control.captured.subscribe();
        let started_at = Instant::now();
        loop {
            // A new control connection, or a change of the addresses that are down, ends the wait.
            let interval = (started_at.elapsed() / 40).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX);
            let _ = timeout(interval, captured.changed()).await;
            let is_listed = control.captured.borrow().as_ref().is_some_and(|it| it.down.contains(&self.address));
            let is_down = is_listed && control.link() == NodeLink::Current;
            if !is_down && !self.would_fail(request).await {
                return;
            }
        }
    }
}
