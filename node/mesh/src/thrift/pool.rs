//! Pools Thrift connections to one instance: opened on demand and closed when idle.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use weft_cluster::ids::InstanceId;
use weft_net::budget::MemoryBudget;
use weft_net::endpoint::{AppProtocol, InstanceEndpoint, thrift};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::ThriftInstance;
use weft_thrift_wire::{Limits, Messages, Transport};

use super::connection::Connection;
use super::exchange;
use super::head::{NoTrailers, ThriftAnswer, ThriftRequest};
use crate::body::{BodySource, CallClient, ReplayableRequest};
use crate::concurrency::ConcurrencyLimit;
use crate::failure::CallError;
use crate::idle::{Age, Probe};
use crate::{PoolContext, Protocol};

/// HTTP servers close idle connections after 5 s or less, which would fail the next call.
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Nobody says when a oneway call has ended, and most servers take the next call of a connection only then.
const ONEWAY_PAUSE: Duration = Duration::from_secs(1);

/// The Thrift connections to one instance.
pub struct ThriftPool {
    id: InstanceId,
    pub(super) endpoint: InstanceEndpoint,
    pub(super) speaks: ThriftInstance,
    shared: Arc<PoolContext>,
    /// Those without a call, the last one used at the end.
    idle: Mutex<Vec<Connection>>,
    room: ConcurrencyLimit,
}

/// A call's connection. Dropped, it is closed: an answer may still come on it.
pub(super) struct Lease {
    pub(super) connection: Connection,
    pool: Arc<ThriftPool>,
    _place: OwnedSemaphorePermit,
}

impl Protocol for ThriftPool {
    type Request = ThriftRequest;
    type Response = ThriftAnswer;
    type Trailers = NoTrailers;

    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<ThriftPool> {
        Arc::new(ThriftPool {
            id: InstanceId(instance.id),
            endpoint: InstanceEndpoint::of(instance),
            speaks: instance.thrift.clone().unwrap_or_default(),
            room: ConcurrencyLimit::new("calls.thrift_connections_max", shared.config.thrift_connections_max),
            shared,
            idle: Mutex::default(),
        })
    }

    fn fits(&self, instance: &InstanceRecord) -> bool {
        self.endpoint.is_of(instance) && instance.thrift.as_ref().is_none_or(|speaks| *speaks == self.speaks)
    }

    fn carry(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, ThriftPool, impl BodySource<ThriftPool>>,
        client: &mut impl CallClient<ThriftPool>,
        on_head: &mut (impl FnMut() + Send),
    ) -> impl Future<Output = Result<(), CallError>> + Send {
        exchange::carry(self, request, client, on_head)
    }

    fn sweep(self: &Arc<Self>, healthy: bool) {
        let (now, timeout) = (Instant::now(), self.idle_timeout());
        self.idle
            .lock()
            .retain_mut(|connection| healthy && !connection.age.is_over(now, timeout) && connection.is_quiet());
    }
}

impl ThriftPool {
    /// A connection without a call: one that is there, or a new one.
    ///
    /// # Errors
    /// `UNREACHABLE` if none can be opened, `OVERLOADED` if too many calls wait, or this one has for `calls.room_timeout`.
    /// Not a byte was sent.
    pub(super) async fn lease(self: &Arc<Self>) -> Result<Lease, CallError> {
        let place = self.room.enter(&self.shared, &self.endpoint).await?;
        let connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.open().await?,
        };
        Ok(Lease { connection, pool: self.clone(), _place: place })
    }

    /// One on which a oneway call may still be served is taken only if no other may be opened.
    fn take_idle(&self) -> Option<Connection> {
        let (mut idle, now) = (self.idle.lock(), Instant::now());
        let max = self.shared.config.thrift_connections_max;
        loop {
            // The call that asks has its place already.
            let open = idle.len() + self.room.taken();
            let longest_ago = (open > max && !idle.is_empty()).then_some(0);
            let place = idle.iter().rposition(|connection| connection.is_free(now)).or(longest_ago)?;
            let mut connection = idle.remove(place);
            if !connection.age.is_over(now, self.idle_timeout()) && connection.is_quiet() {
                return Some(connection);
            }
        }
    }

    async fn open(&self) -> Result<Connection, CallError> {
        let (shared, within) = (&self.shared, self.shared.config.connect_timeout);
        let opened = timeout(within, shared.dialer.open(&self.endpoint, AppProtocol::Other)).await;
        let opened = opened.unwrap_or_else(|_| Err(format!("no connection within {within:?}")));
        match opened {
            Ok(opened) => {
                shared.metrics.connects.inc();
                let messages = Messages::new(thrift::transport(&self.speaks), self.limits());
                let age = Age::new(&self.endpoint, &shared.config);
                Ok(Connection::new(opened.io, messages, age, shared.metrics.connections_open.clone()))
            }
            Err(reason) => {
                shared.metrics.connect_failures.inc();
                let reason = format!("{}: {reason}", self.endpoint);
                self.failed(&reason);
                Err(CallError::unreachable(reason))
            }
        }
    }

    /// The instance is in doubt: it is checked at once.
    pub(super) fn failed(&self, reason: &str) {
        tracing::debug!(instance = %self.id, reason, "an instance cannot be reached");
        (self.shared.failed)(self.id, reason);
    }

    /// Of a call that is sent now.
    pub(super) fn probe(&self) -> Probe<'_, Connection> {
        Probe::new(&self.idle)
    }

    /// What a message may have.
    pub(super) fn limits(&self) -> Limits {
        let message_bytes_max = usize::try_from(self.shared.thrift_bytes_max).unwrap_or(usize::MAX);
        Limits { message_bytes_max, ..Limits::default() }
    }

    /// What calls may hold of what is not whole, or not read.
    pub(super) fn unread(&self) -> &MemoryBudget {
        &self.shared.unread
    }

    /// Waits for what an HTTP server says to a oneway call, so that it is not cut off; some say nothing.
    pub(super) fn hear_out(self: &Arc<Self>, mut lease: Lease) {
        let pool = self.clone();
        self.shared.tasks.spawn("thrift oneway", async move {
            let heard = timeout(HTTP_IDLE_TIMEOUT, lease.connection.receive(pool.unread())).await;
            drop(heard);
        });
    }

    fn idle_timeout(&self) -> Duration {
        match thrift::transport(&self.speaks) {
            Transport::Http => HTTP_IDLE_TIMEOUT,
            _ => self.shared.config.idle_timeout,
        }
    }
}

impl Lease {
    /// The call is over, and nothing more will come: the connection is there for the next.
    pub(super) fn keep(self) {
        self.keep_after(Duration::ZERO);
    }

    /// The same for a oneway call, which is sent, and may go on.
    pub(super) fn keep_after_oneway(self) {
        self.keep_after(ONEWAY_PAUSE);
    }

    fn keep_after(mut self, pause: Duration) {
        self.connection.rest(pause);
        self.pool.idle.lock().push(self.connection);
    }
}
