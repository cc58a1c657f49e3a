//! Dedicated streams on TCP connections. A lane has a pool of connections per link, which grows with its concurrent streams.
//!
//! A stream stays where it was opened. It uses QUIC if no connection is available.

mod connection;
mod halves;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_host::Stage;

use self::connection::{Connection, Windows};
pub(super) use self::halves::{ReceiveHalf, SendHalf};
use super::frame::FrameReader;
use super::lane::FrameWriter;
use super::peers::Link;
use super::stripe::Stripe;
use super::tls::STREAMS_MAX;
use super::{Inner, KIND_MULTIPLEXER_CONTROL, Lane, LinkConfig, serve, tcp};

/// How long streams wait for a new connection, in addition to [`HANDSHAKE_ROUND_TRIPS`]. Without a wait, the long-lived streams that
/// follow a restart would all stay on QUIC.
const HANDSHAKE_WAIT: Duration = Duration::from_millis(100);
/// The ticket, TCP, TLS and the confirmation take one each.
const HANDSHAKE_ROUND_TRIPS: u32 = 5;

/// The connections that this node has opened for the streams of one link.
pub(super) struct Multiplexers {
    pools: Mutex<BTreeMap<Lane, Vec<Arc<PooledConnection>>>>,
    windows: Windows,
}

struct PooledConnection {
    connection: Arc<Connection>,
    is_connected: CancellationToken,
    /// The time until which streams wait for the handshake.
    connected_by: Instant,
}

impl PooledConnection {
    fn is_usable(&self) -> bool {
        self.is_connected.is_cancelled() || Instant::now() < self.connected_by
    }

    /// The streams that use this connection or wait for it.
    fn load(self: &Arc<Self>) -> usize {
        self.connection.streams() + Arc::strong_count(self) - 1
    }
}

impl Multiplexers {
    pub(super) fn new(config: &LinkConfig) -> Multiplexers {
        let link_bytes = (config.connection_window.as_u64() as usize).min(Semaphore::MAX_PERMITS);
        Multiplexers { pools: Mutex::default(), windows: Windows::new(config.stream_window.as_u64(), link_bytes) }
    }
}

/// Opens a stream on a TCP connection. Returns `None` if the stream must use QUIC.
pub(super) async fn open(inner: &Arc<Inner>, link: &Arc<Link>, lane: Lane) -> Option<(SendHalf, ReceiveHalf)> {
    if !link.has_stripes() || !tcp::is_allowed(inner, link, lane) {
        return None;
    }
    let pooled = choose(inner, link, lane)?;
    if !pooled.is_connected.is_cancelled() {
        timeout_at(pooled.connected_by, pooled.is_connected.cancelled()).await.ok()?;
    }
    pooled.connection.open()
}

/// Returns the connection with the fewest streams, or a new one if all have some.
fn choose(inner: &Arc<Inner>, link: &Arc<Link>, lane: Lane) -> Option<Arc<PooledConnection>> {
    let mut pools = link.multiplexers.pools.lock();
    let pool = pools.entry(lane).or_default();
    for (pooled, index) in pool.iter_mut().zip(0..) {
        if pooled.connection.is_closed() {
            *pooled = connect(inner, link, Stripe { lane, index });
        }
    }
    if pool.iter().map(PooledConnection::load).sum::<usize>() >= STREAMS_MAX as usize {
        return None;
    }
    // While one handshake is overdue, TCP may be blocked, and another would delay more streams.
    let are_all_busy = pool.iter().all(|pooled| pooled.is_usable() && pooled.load() > 0);
    if are_all_busy && pool.len() < inner.stripes.of_streams() {
        pool.push(connect(inner, link, Stripe { lane, index: pool.len() as u8 }));
    }
    pool.iter().filter(|pooled| pooled.is_usable()).min_by_key(|pooled| pooled.load()).cloned()
}

/// Starts a connection, which is retried until the link ends. If the peer declines, it never becomes usable.
fn connect(inner: &Arc<Inner>, link: &Arc<Link>, stripe: Stripe) -> Arc<PooledConnection> {
    let wait = match link.tcp_failures.attempts(KIND_MULTIPLEXER_CONTROL, stripe) {
        0 => HANDSHAKE_WAIT + HANDSHAKE_ROUND_TRIPS * link.connection.rtt(),
        // The handshake follows a backoff.
        _ => Duration::ZERO,
    };
    let (connection, driver) = Connection::new(link.multiplexers.windows.clone());
    let is_connected = CancellationToken::new();
    let pooled =
        PooledConnection { connection, is_connected: is_connected.clone(), connected_by: Instant::now() + wait };

    let (connected, halves) = oneshot::channel();
    tcp::start_client(inner, link, KIND_MULTIPLEXER_CONTROL, stripe, connected);
    let peer = link.peer.id;
    let shared = inner.clone();
    let run = async move {
        let Ok((writer, reader)) = halves.await else { return };
        is_connected.cancel();
        if let Err(reason) = driver.run(writer, reader, None).await {
            shared.broken_stream(peer, stripe.lane, &reason);
        }
    };
    inner.tasks.spawn_on(stripe.client_workers(), "link streams", Stage::LinkOut.of(run));
    Arc::new(pooled)
}

/// Serves the streams of a connection that the peer has opened.
pub(super) async fn serve(
    inner: Arc<Inner>,
    link: Arc<Link>,
    stripe: Stripe,
    writer: FrameWriter,
    reader: FrameReader,
) {
    let (_, driver) = Connection::new(link.multiplexers.windows.clone());
    let accept = |halves: (SendHalf, ReceiveHalf)| {
        let serving = serve::serve_dedicated_stream(inner.clone(), link.clone(), stripe.lane, halves.into());
        inner.tasks.spawn_on(stripe.server_workers(), "link stream served", serving);
    };
    if let Err(reason) = driver.run(writer, reader, Some(&accept)).await {
        inner.broken_stream(link.peer.id, stripe.lane, &reason);
    }
}
