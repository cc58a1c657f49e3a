//! Pools HTTP/2 connections to one instance: opened on demand, shared by many calls and closed when idle.

use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use weft_cluster_base::errors::over;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_routing::keepalive::Keepalive;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Request, Response};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::sync::{Notify, OwnedSemaphorePermit, watch};
use tokio::time::Instant;
use weft_net::budget::MemoryBudget;
use weft_net::endpoint::InstanceEndpoint;
use weft_net::http2::headers::sent_bytes;
use weft_net::http2::{SendBody, SendWindow};
use weft_proto::internal::v1::{CallProtocol, InstanceRecord};
use weft_proto::v1::ErrorCode;
use weft_telemetry::GaugeGuard;

use super::connection::{self, Connection};
use super::connections::Connections;
use super::{connect, exchange};
use crate::PoolContext;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{DivisibleLimit, Protocol};
use crate::call::trusted::TrustedHeaders;

/// A call that waits for capacity checks again at this interval, even without a notification.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The HTTP/2 connections to one gRPC instance.
pub struct Http2Pool {
    id: InstanceId,
    endpoint: InstanceEndpoint,
    shared: Arc<PoolContext>,
    state: Mutex<State>,
    /// Notified when a call ends, or a connection opens or closes.
    freed: Notify,
    waiting: AtomicUsize,
}

struct State {
    connections: Connections,
    /// Set while a connection is being opened. It receives the result.
    opening: Option<watch::Receiver<Option<Result<(), String>>>>,
    /// When the instance's host name was last resolved.
    looked_up: Instant,
    /// This node's part of `calls.connections_max`.
    part: usize,
    /// The connections that recent calls needed.
    demand: usize,
}

/// A call's slot on a connection.
pub(super) struct Lease {
    pool: Arc<Http2Pool>,
    connection: Arc<Connection>,
    written: u64,
    /// The call's stream, until the call completes.
    stream: Option<SendBody>,
}

/// The result of trying to get a slot.
enum SlotAttempt {
    Use(Arc<Connection>),
    Opening(watch::Receiver<Option<Result<(), String>>>),
    Full,
}

impl Protocol for Http2Pool {
    type Request = Request<()>;
    type Response = Response<()>;
    type Trailers = HeaderMap;

    const DIRECT: Option<CallProtocol> = Some(CallProtocol::Unspecified);

    fn limit(&self) -> Option<&dyn DivisibleLimit> {
        Some(self)
    }

    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<Http2Pool> {
        let endpoint = InstanceEndpoint::of(instance);
        let part = shared.config.connections_max_for(&endpoint);
        Arc::new(Http2Pool {
            id: InstanceId(instance.id),
            endpoint,
            shared,
            state: Mutex::new(State {
                connections: Connections::default(),
                opening: None,
                looked_up: Instant::now(),
                part,
                demand: 1,
            }),
            freed: Notify::new(),
            waiting: AtomicUsize::new(0),
        })
    }

    fn matches_record(&self, instance: &InstanceRecord) -> bool {
        self.endpoint.matches(instance)
    }

    fn send(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, Http2Pool, impl BodySource<Http2Pool>>,
        trusted: TrustedHeaders<'_>,
        client: &mut impl CallClient<Http2Pool>,
    ) -> impl Future<Output = Result<(), CallError>> + Send {
        exchange::send(self, request, trusted, client)
    }

    fn sweep(self: &Arc<Self>, healthy: bool) {
        self.close_idle(Instant::now());
        match healthy {
            true => self.refresh_dns(Instant::now()),
            false => self.state().connections.close(),
        }
    }
}

impl DivisibleLimit for Http2Pool {
    fn total(&self) -> usize {
        self.shared.config.connections_max_for(&self.endpoint)
    }

    fn demand(&self) -> usize {
        let state = self.state();
        let is_full = state.opening.is_none() && self.waiting.load(Ordering::Relaxed) > 0;
        if is_full { self.total() } else { state.demand }
    }

    fn resize(&self, part: usize) -> usize {
        let mut state = self.state();
        state.part = part;
        state.connections.trim(part);
        part.max(state.connections.len() + usize::from(state.opening.is_some()))
    }
}

impl Http2Pool {
    /// Returns a slot on the connection with the fewest calls. Opens a connection if there is none or all are busy.
    ///
    /// # Errors
    /// `UNREACHABLE` if none can be opened. `OVERLOADED` if too many calls are waiting, or after `calls.room_timeout`.
    /// Nothing has been sent then.
    pub(super) async fn lease(self: &Arc<Self>) -> Result<Lease, CallError> {
        // The fast path needs no timer.
        if let SlotAttempt::Use(connection) = self.try_acquire_slot() {
            return Ok(Lease::new(self, connection));
        }
        let _waiting = self.wait()?;
        let timeout = self.shared.config.connect_timeout + self.shared.config.room_timeout;
        tokio::time::timeout(timeout, self.wait_for_slot()).await.unwrap_or_else(|_| Err(self.capacity_timeout()))
    }

    /// Waits for a slot.
    async fn wait_for_slot(self: &Arc<Self>) -> Result<Lease, CallError> {
        loop {
            // Subscribe before checking, so that no notification is missed in between.
            let freed = self.freed.notified();
            match self.try_acquire_slot() {
                SlotAttempt::Use(connection) => return Ok(Lease::new(self, connection)),
                SlotAttempt::Opening(mut opening) => match opening.wait_for(Option::is_some).await.as_deref() {
                    Ok(Some(Err(reason))) => return Err(CallError::unreachable(reason.clone())),
                    Ok(_) => {}
                    // The task that opens the connection was cancelled.
                    Err(_) => return Err(CallError::refused(ErrorCode::NotReady, "the node is stopping")),
                },
                SlotAttempt::Full if self.shared.is_borrower => return Err(CallError::over_loan()),
                // An instance that has stopped reading causes no notification, so check again periodically.
                SlotAttempt::Full => drop(tokio::time::timeout(RECHECK_INTERVAL, freed).await),
            }
        }
    }

    fn try_acquire_slot(self: &Arc<Self>) -> SlotAttempt {
        let config = &self.shared.config;
        let mut state = self.state();
        let least = state.connections.least_loaded();
        let busy = least.as_ref().is_none_or(|least| least.calls() >= config.connection_calls);
        if busy {
            state.demand = state.demand.max(state.connections.len() + 1);
        }
        let part = state.part;
        if self.shared.is_borrower && state.connections.len() > part {
            // Shared connections become idle only if they get no more calls.
            return SlotAttempt::Full;
        }
        if busy
            && state.opening.is_none()
            && (!self.shared.is_borrower || state.connections.len() < part)
            && self.shared.may_connect()
            && state.connections.may_grow(part, config, &self.shared.metrics)
            && let Ok(permit) = self.shared.connection_permits.clone().try_acquire_owned()
        {
            state.opening = Some(self.open(permit));
        }
        match (least, &state.opening) {
            (Some(least), _) => {
                // Count the call under the lock, so that two calls cannot take the same slot.
                least.enter();
                SlotAttempt::Use(least)
            }
            (None, Some(opening)) => SlotAttempt::Opening(opening.clone()),
            (None, None) => SlotAttempt::Full,
        }
    }

    fn wait(&self) -> Result<Waiting<'_>, CallError> {
        let most = self.shared.config.waiting_max;
        let waiting = Waiting { pool: self, _queued: GaugeGuard::new(&self.shared.metrics.queued) };
        if self.waiting.fetch_add(1, Ordering::Relaxed) < most {
            return Ok(waiting);
        }
        let message = format!("the queue of calls waiting for {} is full (calls.waiting_max is {most})", self.endpoint);
        Err(self.overloaded("calls.waiting_max", most, message))
    }

    fn capacity_timeout(&self) -> CallError {
        let config = &self.shared.config;
        let open = self.state().connections.len();
        let timeout = config.room_timeout;
        let endpoint = &self.endpoint;
        if open < self.total() && self.shared.connection_permits.available_permits() == 0 {
            let limit = "calls.connections_total_max";
            let max = config.connections_total_max;
            let message = format!(
                "no connection to {endpoint} became available within {timeout:?}: this node is at its limit of connections \
                 to instances ({limit} is {max})"
            );
            return self.overloaded(limit, max as usize, message);
        }
        let message = format!(
            "{endpoint} had no capacity for another call within {timeout:?} (open connections: {open}); see \
             calls.connections_max and calls.room_timeout"
        );
        self.overloaded("calls.connections_max", self.total(), message)
    }

    fn overloaded(&self, limit: &str, max: usize, message: String) -> CallError {
        self.shared.metrics.overloaded.inc();
        weft_host::capacity::overloaded(limit, max as u64, message).into()
    }

    /// Opens a connection on its own task, because the calls that wait for it can be cancelled.
    fn open(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> watch::Receiver<Option<Result<(), String>>> {
        let (done, opening) = watch::channel(None);
        let pool = self.clone();
        self.shared.tasks.spawn("call connection", async move {
            let opened = connect::open(&pool.endpoint, &pool.shared).await;
            match opened {
                Ok(opened) => pool.run(opened, permit, done).await,
                Err(reason) => {
                    drop(permit);
                    pool.shared.metrics.connect_failures.inc();
                    pool.state().opening = None;
                    let reason = format!("{}: {reason}", pool.endpoint);
                    tracing::debug!(instance = %pool.id, reason, "an instance cannot be reached");
                    (pool.shared.failed)(pool.id, &reason);
                    done.send_replace(Some(Err(reason)));
                    pool.freed.notify_waiters();
                }
            }
        });
        opening
    }

    /// Drives a connection until it ends, holding its `permit` under `calls.connections_total_max`.
    async fn run(
        self: Arc<Self>,
        opened: connect::Opened,
        permit: OwnedSemaphorePermit,
        done: watch::Sender<Option<Result<(), String>>>,
    ) {
        let metrics = self.shared.metrics.clone();
        let connection =
            Connection::new(opened.sender, opened.stats, opened.remote, metrics.connections_stalled.clone());
        metrics.connects.inc();
        let _open = GaugeGuard::new(&metrics.connections_open);
        {
            let mut state = self.state();
            state.opening = None;
            state.connections.add(connection.clone());
        }
        done.send_replace(Some(Ok(())));
        self.freed.notify_waiters();
        // The pool may be dropped while the connection's last calls finish.
        let pool = Arc::downgrade(&self);
        let id = self.id;
        let config = &self.shared.config;
        let now = Instant::now().into_std();
        let keepalive = match self.endpoint.is_agent() {
            // A server whose event loop is blocked answers no ping, and a client without an agent would wait for it.
            true => Keepalive::pings_only(now, config.keepalive_interval),
            false => Keepalive::new(now, config.keepalive_interval, config.keepalive_timeout),
        };
        drop(self);
        let closing = connection_closing(&pool, &connection);
        let freed = || pool.upgrade().iter().for_each(|pool| pool.freed.notify_waiters());
        let ended = connection::run(
            opened.connection,
            opened.outbox,
            opened.stream_window,
            keepalive,
            Arc::downgrade(&connection),
            freed,
        );
        drop(connection);
        let ended = ended.await;
        drop(permit);
        closing.closed();
        match &ended {
            Ok(()) => tracing::debug!(instance = %id, "a connection to an instance ended"),
            Err(error) => {
                tracing::debug!(instance = %id, %error, "a connection to an instance broke");
                if let Some(pool) = pool.upgrade() {
                    (pool.shared.failed)(id, &format!("{}: the connection failed: {error}", pool.endpoint));
                }
            }
        }
    }

    /// Closes idle connections. If the node is at `calls.connections_total_max`, closes all without a call immediately,
    /// and sheds one stalled connection.
    fn close_idle(&self, now: Instant) {
        let mut state = self.state();
        state.demand = state.connections.in_use().max(state.demand - 1).max(1);
        let shared = &self.shared;
        if shared.connection_permits.available_permits() > 0 {
            return state.connections.close_idle(now, shared.config.idle_timeout);
        }
        state.connections.close_idle(now, Duration::ZERO);
        state.connections.shed_longest(now, &shared.metrics);
    }

    /// Resolves the instance's host name again if that is due. Connections to outdated addresses get no new calls.
    fn refresh_dns(self: &Arc<Self>, now: Instant) {
        {
            let mut state = self.state();
            let is_due = now.saturating_duration_since(state.looked_up) >= self.shared.config.resolve_interval;
            if state.connections.is_empty() || !is_due {
                return;
            }
            state.looked_up = now;
        }
        let pool = self.clone();
        self.shared.tasks.spawn("call name", async move {
            let found = pool.shared.dialer.look_up(&pool.endpoint).await;
            if !found.is_empty() {
                pool.state().connections.retain_addresses(&found);
            }
        });
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Marks a connection as closed when its task ends, without keeping it open.
struct Closing {
    pool: Weak<Http2Pool>,
    connection: Weak<Connection>,
}

fn connection_closing(pool: &Weak<Http2Pool>, connection: &Arc<Connection>) -> Closing {
    Closing { pool: pool.clone(), connection: Arc::downgrade(connection) }
}

impl Closing {
    fn closed(&self) {
        if let Some(connection) = self.connection.upgrade() {
            connection.close();
        }
        if let Some(pool) = self.pool.upgrade() {
            pool.freed.notify_waiters();
        }
    }
}

/// Counts a call as waiting until it is dropped.
struct Waiting<'a> {
    pool: &'a Http2Pool,
    _queued: GaugeGuard<&'a Gauge>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.pool.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Lease {
    /// Wraps a slot that `try_acquire_slot` has already counted.
    fn new(pool: &Arc<Http2Pool>, connection: Arc<Connection>) -> Lease {
        let written = connection.stats.written_bytes();
        Lease { pool: pool.clone(), connection, written, stream: None }
    }

    /// Rejects a request whose metadata exceeds the instance's limit. The instance might otherwise close the
    /// connection, failing all other calls on it.
    pub(super) fn check_headers(&self, request: &Request<()>) -> Result<(), CallError> {
        const LIMIT: &str = "SETTINGS_MAX_HEADER_LIST_SIZE";
        let bytes = sent_bytes(request);
        let max = self.connection.stats.header_bytes_max();
        if bytes <= max as usize {
            return Ok(());
        }
        let endpoint = &self.pool.endpoint;
        let message = format!("the call's metadata has {bytes} bytes, but {endpoint} accepts at most {max} ({LIMIT})");
        Err(over(ErrorCode::TooLarge, LIMIT, max.into(), message).into())
    }

    /// Keeps the call's stream until `complete` is called. If the lease is dropped first, the stream is reset.
    pub(super) fn hold(&mut self, stream: SendBody) -> &mut SendBody {
        self.stream.insert(stream)
    }

    /// Records that the call has ended, so that no reset is needed.
    pub(super) fn complete(&mut self) {
        self.stream = None;
    }

    /// Returns a sender for one request on the connection.
    pub(super) fn sender(&self) -> SendRequest<Bytes> {
        self.connection.sender.clone()
    }

    /// Returns the memory budget for unread call data.
    pub(super) fn unread(&self) -> &MemoryBudget {
        &self.pool.shared.unread
    }

    /// Returns the size limit for response headers, and separately for trailers.
    pub(super) fn header_bytes_max(&self) -> u64 {
        self.pool.shared.config.header_bytes_max.as_u64()
    }

    /// Returns the counter of responses that failed after part of their body.
    pub(super) fn broken(&self) -> Counter {
        self.pool.shared.metrics.broken.clone()
    }

    /// Returns the send window that the connection's calls share.
    pub(super) fn window(&self) -> Arc<SendWindow> {
        self.connection.window.clone()
    }

    pub(super) fn endpoint(&self) -> &InstanceEndpoint {
        &self.pool.endpoint
    }

    /// Closes the connection to new calls.
    pub(super) fn close(&self) {
        self.connection.close();
    }

    /// Whether no byte has been written to the connection since the lease was taken.
    pub(super) fn is_unwritten(&self) -> bool {
        self.connection.stats.written_bytes() == self.written
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(mut stream) = self.stream.take()
            && !stream.is_gone()
        {
            // The slot is freed once the reset has been sent.
            return self.connection.queue_reset(stream);
        }
        self.connection.leave();
        if self.pool.waiting.load(Ordering::Relaxed) > 0 {
            self.pool.freed.notify_one();
        }
    }
}
