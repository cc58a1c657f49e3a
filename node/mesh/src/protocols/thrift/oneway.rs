//! Keeps a client's next call from overtaking its oneway call.
//!
//! A oneway call has no response, but a server closes a half-closed connection only after it has handled the calls on it. The
//! call is therefore reported as finished once its connection is drained, which orders it before the client's next call to any
//! instance. That costs a connection per call, so above a rate limit the connection is reserved for the client's next call
//! instead, which keeps the order at this instance.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use weft_net::endpoint::thrift;
use weft_thrift_wire::Transport;

use super::connection::ConnectionUser;
use super::pool::{Lease, ThriftPool};
use crate::call::failure::CallError;

/// The longest wait for a server to finish its oneway calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the next call waits for an HTTP server's response to a oneway call. Node.js servers never send one.
const HTTP_WAIT: Duration = Duration::from_secs(1);
/// How long the connection stays open for that response.
const HTTP_TIMEOUT: Duration = Duration::from_secs(3);

/// A drained connection holds its port in TIME_WAIT for a minute. 100 per second stay well below the ephemeral port range.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);
/// Allows bursts of 1,000 drains.
const DRAIN_BURST: Duration = Duration::from_secs(10);

/// Requests a reserved connection. The receiver drops the request if it drains the connection instead.
type Claim = oneshot::Sender<Lease>;

/// The state of oneway calls to one instance.
pub(super) struct OnewayCalls {
    /// The reserved connections, by client connection. Each holds a slot of `calls.thrift_connections_max`.
    reserved: Mutex<BTreeMap<ConnectionUser, oneshot::Sender<Claim>>>,
    /// The virtual time of the rate limit: each drain advances it by `DRAIN_INTERVAL`.
    drained_until: Mutex<Instant>,
    /// Whether the HTTP server failed to respond to the last oneway call.
    is_silent: AtomicBool,
}

impl OnewayCalls {
    pub(super) fn new() -> OnewayCalls {
        OnewayCalls {
            reserved: Mutex::default(),
            drained_until: Mutex::new(Instant::now()),
            is_silent: AtomicBool::new(false),
        }
    }

    /// Returns whether another drain is within the rate limit, and counts it if so.
    fn try_drain(&self) -> bool {
        let now = Instant::now();
        let mut drained_until = self.drained_until.lock();
        let is_allowed = *drained_until < now + DRAIN_BURST;
        if is_allowed {
            *drained_until = now.max(*drained_until) + DRAIN_INTERVAL;
        }
        is_allowed
    }

    /// Takes the connection on which this client's oneway calls may still be running, or waits until it is drained.
    pub(super) async fn claim(&self, client: &ConnectionUser) -> Option<Lease> {
        let holder = self.reserved.lock().remove(client)?;
        let (claim, lease) = oneshot::channel();
        holder.send(claim).ok()?;
        lease.await.ok()
    }
}

/// Returns when the client's next call can be sent after the oneway call on `lease`, and in any case before `deadline`.
pub(super) async fn finish(
    pool: &Arc<ThriftPool>,
    mut lease: Lease,
    client: ConnectionUser,
    deadline: Option<Instant>,
) {
    // The call was delivered, so it must not be reported as having timed out.
    let wait_max =
        deadline.map_or(DRAIN_TIMEOUT, |deadline| deadline.saturating_duration_since(Instant::now()) * 9 / 10);
    if thrift::transport(&lease.connection.format) == Transport::Http {
        await_http_response(pool, lease, wait_max).await;
    } else if pool.oneway.try_drain() {
        let _ = timeout(wait_max, lease.connection.drain()).await;
    } else {
        reserve(pool, lease, client);
    }
}

/// Returns when the server has handled the serial oneway call on `lease`. Returning lets the key's next call start in the same
/// epoch, so this has no time limit. As with any serial call, the home node cancels it some time after its client has left.
///
/// # Errors
/// Fails if an HTTP server's connection ends without a response.
pub(super) async fn finish_serial(pool: &ThriftPool, mut lease: Lease) -> Result<(), CallError> {
    if thrift::transport(&lease.connection.format) == Transport::Http {
        let (message, _) = lease.connection.receive(pool.unread()).await?;
        lease.release(&message.envelope);
    } else {
        lease.connection.drain().await;
    }
    Ok(())
}

/// Holds a connection until its client claims it, and drains it if it is idle for too long.
fn reserve(pool: &Arc<ThriftPool>, mut lease: Lease, client: ConnectionUser) {
    let (holder, mut claims) = oneshot::channel::<Claim>();
    pool.oneway.reserved.lock().insert(client, holder);
    let owner = pool.clone();
    pool.shared.tasks.spawn("thrift oneway", async move {
        // A claim that is not served stays alive until the connection is drained, which makes its call wait.
        let mut unserved_claim = None;
        if let Ok(Ok(claim)) = timeout(owner.idle.timeout(), &mut claims).await {
            if lease.connection.is_quiet() {
                drop(claim.send(lease));
                return;
            }
            unserved_claim = Some(claim);
        }
        let _ = timeout(DRAIN_TIMEOUT, lease.connection.drain()).await;
        drop((claims, unserved_claim));
        owner.oneway.reserved.lock().retain(|_, holder| !holder.is_closed());
    });
}

/// HTTP servers may cancel a request on a half-close, so the end of the response marks the end of the call.
async fn await_http_response(pool: &Arc<ThriftPool>, mut lease: Lease, wait_max: Duration) {
    let (responded, response) = oneshot::channel();
    let owner = pool.clone();
    pool.shared.tasks.spawn("thrift oneway", async move {
        if let Ok(Ok((message, _))) = timeout(HTTP_TIMEOUT, lease.connection.receive(owner.unread())).await {
            owner.oneway.is_silent.store(false, Ordering::Relaxed);
            lease.release(&message.envelope);
            let _ = responded.send(());
        }
    });
    let is_silent = &pool.oneway.is_silent;
    if !is_silent.load(Ordering::Relaxed) && timeout(wait_max.min(HTTP_WAIT), response).await.is_err() {
        is_silent.store(true, Ordering::Relaxed);
    }
}
