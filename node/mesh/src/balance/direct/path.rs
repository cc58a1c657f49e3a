//! This node's direct path to one instance: whether it works, and the loan under which calls use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weft_cluster_registry::registry::names;
use weft_cluster_routing::home::LOAN_TERM;
use weft_net::endpoint::{AppProtocol, InstanceEndpoint};
use weft_proto::internal::v1::{InstanceRecord, LoanDemand};

use super::reach::is_host_scoped;
use crate::PoolContext;
use crate::call::protocol::{DivisibleLimit, Protocol};

/// How long the first calls wait for the probe and the loan, so that a long connection need not pass through the home node.
const OPENING_WAIT: Duration = Duration::from_millis(50);
/// The number of sweeps between the probes of a path that keeps failing.
const PROBE_SWEEPS_MAX: u32 = 16;
/// A path without calls is dropped after this many sweeps.
const UNUSED_SWEEPS_MAX: u32 = 30;

pub(crate) struct DirectPath<P> {
    pub(crate) pool: Arc<P>,
    pub(super) instance: Arc<InstanceRecord>,
    pub(super) shares_host: bool,
    is_open: AtomicBool,
    /// Whether a call has asked for the path since the last sweep.
    is_wanted: AtomicBool,
    /// Whether a call has completed on it since then.
    has_worked: AtomicBool,
    /// Whether the first probe and the first request for a loan have decided `is_open`.
    is_settled: watch::Sender<bool>,
    created: Instant,
    state: Mutex<PathState>,
}

#[derive(Default)]
struct PathState {
    is_reachable: bool,
    is_probing: bool,
    /// The sweeps with calls since the path last worked.
    failing_sweeps: u32,
    unused_sweeps: u32,
    wanted: u32,
    granted: u32,
    /// When the request that got `granted` was sent.
    requested: Option<Instant>,
}

impl<P: Protocol> DirectPath<P> {
    /// The caller must run [`DirectPath::probe`].
    pub(super) fn new(instance: &Arc<InstanceRecord>, shares_host: bool, context: Arc<PoolContext>) -> Self {
        DirectPath {
            pool: P::new(instance, context),
            instance: instance.clone(),
            shares_host,
            is_open: AtomicBool::new(false),
            is_wanted: AtomicBool::new(false),
            has_worked: AtomicBool::new(false),
            is_settled: watch::Sender::new(false),
            created: Instant::now(),
            state: Mutex::new(PathState { is_probing: true, ..PathState::default() }),
        }
    }

    fn limit(&self) -> &dyn DivisibleLimit {
        self.pool.limit().expect("only a protocol with a divisible limit has direct paths")
    }

    /// Returns whether a call can take the path.
    pub(super) async fn admits(&self) -> bool {
        raise(&self.is_wanted);
        if !self.is_open.load(Ordering::Relaxed) && self.created.elapsed() < OPENING_WAIT {
            let settled = async { drop(self.is_settled.subscribe().wait_for(|is_settled| *is_settled).await) };
            // After the timeout, the path is simply not open.
            let _ = Box::pin(tokio::time::timeout_at(self.created + OPENING_WAIT, settled)).await;
        }
        self.is_open.load(Ordering::Relaxed)
    }

    pub(super) fn record_success(&self) {
        raise(&self.has_worked);
    }

    /// Sends calls through the home node, which checks the instance if they fail there too, until a probe succeeds.
    pub(super) fn record_failure(&self) {
        self.update(|state| state.is_reachable = false);
    }

    /// Returns whether the home node has granted all that this node asked for.
    pub(super) fn may_grow(&self) -> bool {
        let state = self.state.lock();
        state.granted >= state.wanted
    }

    fn update(&self, change: impl FnOnce(&mut PathState)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.is_open.store(state.is_reachable && state.granted > 0, Ordering::Relaxed);
    }

    /// Opens and closes a connection, so that no call has to find out that a firewall drops this node's packets.
    pub(super) async fn probe(&self, context: &PoolContext) {
        let endpoint = InstanceEndpoint::of(&self.instance);
        let connecting = async {
            let mut addresses = context.dialer.look_up(&endpoint).await;
            addresses.extend(endpoint.address.parse::<std::net::SocketAddr>());
            let is_same_server = !addresses.is_empty() && !addresses.iter().any(is_host_scoped);
            let protocol =
                if self.instance.service.starts_with(names::HTTP) { AppProtocol::Http1 } else { AppProtocol::Http2 };
            is_same_server && context.dialer.open(&endpoint, protocol).await.is_ok()
        };
        // On one host, the home node's health check has taken the same path.
        let is_reachable = self.shares_host || timeout(context.config.connect_timeout, connecting).await == Ok(true);
        self.update(|state| (state.is_probing, state.is_reachable) = (false, is_reachable));
        if !is_reachable {
            tracing::debug!(%endpoint, "there is no direct path, so calls go through the home node");
            self.is_settled.send_replace(true);
        }
    }

    /// Returns whether a probe must start. Calls that all time out or are cancelled report no failure, so they also cause one.
    pub(super) fn sweep(&self, is_healthy: bool) -> bool {
        let is_wanted = self.is_wanted.swap(false, Ordering::Relaxed);
        let has_worked = self.has_worked.swap(false, Ordering::Relaxed);
        let mut state = self.state.lock();
        self.pool.sweep(is_healthy);
        state.unused_sweeps = if is_wanted { 0 } else { state.unused_sweeps.saturating_add(1) };
        state.failing_sweeps = if has_worked { 0 } else { state.failing_sweeps.wrapping_add(is_wanted.into()) };
        let is_due = state.failing_sweeps.is_power_of_two() || state.failing_sweeps.is_multiple_of(PROBE_SWEEPS_MAX);
        let must_probe = is_wanted && !has_worked && is_due && !state.is_probing;
        state.is_probing |= must_probe;
        must_probe
    }

    pub(super) fn is_unused(&self) -> bool {
        self.state.lock().unused_sweeps >= UNUSED_SWEEPS_MAX
    }

    /// Returns the request that renews the loan, unless the path has never worked.
    pub(super) fn demand(&self) -> Option<LoanDemand> {
        let limit = self.limit();
        let mut state = self.state.lock();
        state.wanted = if state.is_reachable { limit.demand() as u32 } else { 0 };
        let held = limit.resize(state.granted as usize) as u32;
        (state.is_reachable || state.requested.is_some()).then(|| LoanDemand {
            instance: self.instance.id,
            wanted: state.wanted,
            held,
            seems_serial: limit.seems_serial(),
        })
    }

    /// Applies the home node's response, if any, to a request that was sent at `requested`. Returns whether the loan was recalled.
    pub(super) fn settle(&self, requested: Instant, granted: Option<u32>) -> bool {
        let mut is_recalled = false;
        self.update(|state| {
            if let Some(granted) = granted {
                is_recalled = granted < state.granted.min(state.wanted);
                (state.granted, state.requested) = (granted, Some(requested));
            }
            if state.requested.is_some_and(|requested| requested.elapsed() >= LOAN_TERM) {
                state.granted = 0;
            }
            self.limit().resize(state.granted as usize);
        });
        self.is_settled.send_replace(true);
        is_recalled
    }
}

/// Sets a flag without taking its cache line from other threads for every call.
fn raise(flag: &AtomicBool) {
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}
