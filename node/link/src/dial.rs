//! Link establishment: dialling, accepting, the Hello exchange, and redialling after a loss.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use weft_cluster_base::ids::NodeId;
use weft_common::Backoff;
use weft_proto::internal::v1::Hello;

use super::frame::FrameReader;
use super::hello::{self, HELLO_BYTES_MAX};
use super::peers::{Link, Path, PeerSlot, Refusal, code};
use super::{Inner, KIND_HELLO, Lane, LinkError, Peer, detour, open_stream};

/// The node with the higher ID delays its first dial by this long, so that usually only one link is created.
const FIRST_DIAL_DELAY: Duration = Duration::from_millis(200);
/// The minimum pause after a rejection, before jitter.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// An on-demand peer is dialled at most this many times in a row, and then only when it is needed again.
const DIALS_MAX: u32 = 3;
/// An on-demand peer without a link is forgotten after being unneeded for this long. Until then its last status
/// applies.
const UNWANTED_MAX: Duration = Duration::from_secs(5);
/// QUIC's codes from here on are TLS alerts (RFC 9001, section 4.8).
const TLS_ALERT: u64 = 0x100;
/// The certificate's issuer is not known (RFC 8446, section 6.2).
const UNKNOWN_CA: u64 = 48;
/// A signature is invalid, which happens with a CA that has the same name but another key.
const DECRYPT_ERROR: u64 = 51;
/// Reasons remembered so that each is logged once.
const REASONS_MAX: usize = 1_024;

/// Why a dial gave no link.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    /// The dial timed out, or the connection failed.
    #[error("{0}")]
    Failed(String),
    /// Either node rejected the other.
    #[error("{1}")]
    Refused(NodeId, String),
    /// The nodes belong to different clusters.
    #[error("{0}")]
    Foreign(String),
    /// The peer rejected this node, because a running node has the same name or ID.
    #[error("{0}")]
    Duplicate(String),
    /// The peer rejected this node as an old copy of its data directory.
    #[error("{0}")]
    Outdated(String),
}

/// Maintains the link to a peer until the peer is forgotten. An on-demand link is dialled only when a request needs it.
pub(super) async fn maintain(inner: Arc<Inner>, slot: Arc<PeerSlot>) {
    tokio::select! {
        biased;
        () = maintain_direct(&inner, &slot) => {}
        () = detour::maintain(&inner, &slot) => {}
    }
}

/// Dials until the peer has a direct link, also while a detour serves.
async fn maintain_direct(inner: &Arc<Inner>, slot: &Arc<PeerSlot>) {
    let mut links = slot.link.subscribe();
    if inner.me.id > slot.id && !slot.is_on_demand() {
        pause(slot, FIRST_DIAL_DELAY).await;
    }
    let mut failures = 0;
    let mut name = None;
    while !slot.forgotten.is_cancelled() {
        // Clear the flag before checking the link, so that a request that sets it later either finds a link or is seen
        // in the next iteration.
        let is_wanted = slot.wanted.swap(false, Ordering::AcqRel);
        let linked = links.borrow_and_update().as_ref().map(|link| (link.peer.name.clone(), link.path));
        let path = linked.as_ref().map(|(_, path)| *path);
        name = linked.map(|(name, _)| name).or(name);
        if path == Some(Path::Udp) {
            failures = 0;
            *slot.failing_since.lock() = None;
            // A dial may have failed while the peer was connecting to this node.
            slot.dial_failed.store(false, Ordering::Release);
            tokio::select! {
                changed = links.changed() => if changed.is_err() { return },
                () = slot.forgotten.cancelled() => return,
            }
            continue;
        }
        if slot.is_on_demand() && !is_wanted && path.is_none() {
            let since = Instant::now();
            pause(slot, UNWANTED_MAX).await;
            if since.elapsed() >= UNWANTED_MAX {
                if inner.evict_if_unused(slot, name.as_deref()) {
                    return;
                }
                failures = 0;
                slot.dial_failed.store(false, Ordering::Release);
            }
            continue;
        }
        // Keep the flag set while dialling, so that new requests do not cut the backoff short.
        slot.wanted.store(true, Ordering::Release);
        if let Some(address) = inner.located(slot.id) {
            *slot.address.lock() = address;
        }
        let address = *slot.address.lock();
        // After a restart with an empty data directory, a different node has this address. Dialling it would create a
        // second link to it.
        let taken = inner.link_at(address).is_some_and(|link| link.peer.id != slot.id);
        let result = if taken {
            Err(DialError::Failed("a different node is at this address".into()))
        } else {
            dial(inner, address).await
        };
        if let Err(error) = &result {
            let since = slot.failing_since.lock().take().map_or_else(Instant::now, |(since, _)| since);
            *slot.failing_since.lock() = slot.current().is_none().then(|| (since, error.to_string()));
        }
        let least = match result {
            Ok(peer) if peer.id == slot.id => continue,
            Ok(_) => REFUSED_PAUSE,
            Err(DialError::Refused(..) | DialError::Foreign(_) | DialError::Duplicate(_) | DialError::Outdated(_)) => {
                REFUSED_PAUSE
            }
            Err(DialError::Failed(reason)) => {
                tracing::debug!(node = %slot.id, %address, reason, "dial failed");
                Duration::ZERO
            }
        };
        if slot.is_on_demand() {
            // Fail the waiting requests, whose callers can try other nodes.
            slot.dial_failed.store(true, Ordering::Release);
            slot.link.send_modify(|_| {});
        }
        let backoff = Backoff::doubling(inner.config.backoff_min, inner.config.backoff_max);
        let roll = inner.rng.lock().roll();
        pause(slot, backoff.pause(failures, roll).max(Backoff::doubling(least, least).pause(0, roll))).await;
        failures = failures.saturating_add(1);
        if failures >= DIALS_MAX {
            slot.wanted.store(false, Ordering::Release);
        }
    }
}

async fn pause(slot: &PeerSlot, pause: Duration) {
    let mut links = slot.link.subscribe();
    tokio::select! {
        () = sleep(pause) => {}
        () = slot.wake.notified() => {}
        () = slot.forgotten.cancelled() => {}
        _ = links.wait_for(|link| link.as_ref().is_some_and(|link| link.path == Path::Udp)) => {}
    }
}

/// Dials an address and returns the peer. An existing direct link to that address is reused.
pub(super) async fn dial(inner: &Arc<Inner>, address: SocketAddr) -> Result<Peer, DialError> {
    let turn = inner.table().dials.entry(address).or_insert_with(|| Arc::new(Semaphore::new(1))).clone();
    let result = {
        let _turn = turn.acquire().await.map_err(|_| DialError::Failed("the node is shutting down".into()))?;
        match inner.link_at(address) {
            Some(link) if link.path == Path::Udp => Ok(link.peer.clone()),
            _ => dial_now(inner, address).await,
        }
    };
    // Only the table and this call hold the semaphore, so no other dial is waiting.
    if Arc::strong_count(&turn) == 2 {
        inner.table().dials.remove(&address);
    }
    // A seed address may differ from the address that the node advertises.
    if let Ok(peer) = &result {
        inner.table().at.insert(address, peer.id);
    }
    if let Err(error) = &result {
        inner.record_failure(address, error);
    }
    result
}

async fn dial_now(inner: &Arc<Inner>, address: SocketAddr) -> Result<Peer, DialError> {
    let connecting = inner
        .endpoint
        .connect_with(inner.client.lock().clone(), address, "weft")
        .map_err(|error| DialError::Failed(error.to_string()))?;
    establish(inner, connecting, Path::Udp).await
}

/// Completes a connection that this node has begun, and registers it as a link.
pub(super) async fn establish(
    inner: &Arc<Inner>,
    connecting: quinn::Connecting,
    path: Path,
) -> Result<Peer, DialError> {
    let deadline = Instant::now() + inner.config.handshake_timeout;
    let shake = async {
        let connection = connecting.await.map_err(dial_error)?;
        inner.announce().await;
        let exchange = async {
            let (mut send, receive) = open_stream(&connection, Lane::Control, &[KIND_HELLO, Lane::Control as u8])
                .await
                .ok_or_else(|| close_without_hello(&connection))?;
            let member = inner.members.lock().get(&connection.remote_address()).cloned().unwrap_or_default();
            write_hello(inner, &mut send, member).await.ok_or_else(|| close_without_hello(&connection))?;
            let hello = read_hello(receive).await;
            match hello {
                Ok(hello) => Ok((hello, send)),
                Err(None) => Err(close_without_hello(&connection)),
                Err(Some(reason)) => Err(DialError::Refused(NodeId(0), reason)),
            }
        };
        let exchange = exchange.await?;
        Ok((connection, exchange))
    };
    let (connection, (hello, mut send)) = timeout_at(deadline, shake)
        .await
        .map_err(|_| DialError::Failed("the connection attempt timed out".into()))??;
    let _ = send.finish();
    let refuse = |refusal: Refusal| {
        connection.close(refusal.code(), refusal.reason().as_bytes());
        match refusal {
            Refusal::Foreign(reason) => DialError::Foreign(reason),
            refusal => DialError::Refused(NodeId(hello.node), refusal.reason().to_owned()),
        }
    };
    let peer = check(inner, &connection, &hello).map_err(refuse)?;
    let link = Arc::new(Link::new(connection.clone(), peer.clone(), hello.cluster_id, true, path, inner));
    record_hello_clock(inner, &link, &hello, deadline);
    inner.register(link).await.map_err(refuse)?;
    Ok(peer)
}

/// Accepts connections until the endpoint closes.
pub(super) async fn accept(inner: Arc<Inner>) {
    let permits = Arc::new(Semaphore::new(inner.config.handshakes_max));
    while let Some(incoming) = inner.endpoint.accept().await {
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            inner.metrics.handshakes_over_limit.inc();
            weft_host::capacity::reached("link.handshakes_max", "new peer connections are rejected");
            incoming.refuse();
            continue;
        };
        // Under a flood, the sender must first show that it can receive at its address.
        if permits.available_permits() < inner.config.handshakes_max / 2 && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        let accepting = inner.clone();
        inner.tasks.spawn("link handshake", async move {
            accept_link(&accepting, incoming, Path::Udp).await;
            drop(permit);
        });
    }
    // A vital task that returns is treated as a failure. That is correct only if the socket failed, not after `close`.
    if inner.closing.is_cancelled() {
        std::future::pending().await
    }
}

/// Completes a connection that a peer has begun, and registers it as a link.
pub(super) async fn accept_link(inner: &Arc<Inner>, incoming: quinn::Incoming, path: Path) {
    let from = match path {
        Path::Udp => incoming.remote_address().ip().to_string(),
        Path::Detour => "a detour".to_owned(),
    };
    if let Err(reason) = shake_hands(inner, incoming, path).await {
        inner.metrics.handshakes_failed.inc();
        inner.refuse(&format!("{from}: {reason}"));
    }
}

async fn shake_hands(inner: &Arc<Inner>, incoming: quinn::Incoming, path: Path) -> Result<(), String> {
    let shake = async {
        let connection =
            incoming.await.map_err(|error| certificate_error(&error).unwrap_or_else(|| error.to_string()))?;
        let (send, mut receive) = connection.accept_bi().await.map_err(|error| error.to_string())?;
        let mut head = [0; 2];
        receive.read_exact(&mut head).await.map_err(|_| "it sent no Hello".to_owned())?;
        if head != [KIND_HELLO, Lane::Control as u8] {
            return Err("its first stream is not a Hello".to_owned());
        }
        let hello = read_hello(receive).await.map_err(|reason| reason.unwrap_or("it sent no Hello".into()))?;
        Ok((connection, hello, send))
    };
    let deadline = Instant::now() + inner.config.handshake_timeout;
    let shaken = timeout_at(deadline, shake).await;
    let (connection, hello, mut send) = shaken.map_err(|_| "its handshake timed out".to_owned())??;
    let refuse = |refusal: Refusal| {
        connection.close(refusal.code(), refusal.reason().as_bytes());
        refusal.reason().to_owned()
    };
    if hello::is_foreign(inner.cluster(), &hello) && hello.dialled_member == inner.me.name {
        inner.claimant.send_replace(hello.cluster_id);
    }
    let peer = check(inner, &connection, &hello).map_err(refuse)?;
    let link = Arc::new(Link::new(connection.clone(), peer, hello.cluster_id, false, path, inner));
    record_hello_clock(inner, &link, &hello, deadline);
    inner.announce().await;
    inner.register(link).await.map_err(refuse)?;
    let _ = timeout(inner.config.handshake_timeout, write_hello(inner, &mut send, String::new())).await;
    let _ = send.finish();
    Ok(())
}

/// A handshake completes after its deadline only if this process was paused, and then the clock reading is stale.
fn record_hello_clock(inner: &Inner, link: &Link, hello: &Hello, deadline: Instant) {
    if Instant::now() <= deadline {
        inner.record_clock(link, hello.wall_ms);
    }
}

fn check(inner: &Inner, connection: &Connection, hello: &Hello) -> Result<Peer, Refusal> {
    let certified = hello::certified_name(connection);
    hello::check(&inner.me, inner.cluster(), certified.as_deref(), connection.remote_address(), hello).map_err(
        |reason| match hello.node == inner.me.id.0 && !hello::is_itself(&inner.me, hello) {
            true => Refusal::Duplicate(reason),
            false if hello::is_foreign(inner.cluster(), hello) => Refusal::Foreign(reason),
            false => Refusal::Other(reason),
        },
    )
}

async fn write_hello(inner: &Inner, send: &mut SendStream, dialled_member: String) -> Option<()> {
    let lineage = Some(inner.ledger.lineage.to_wire());
    let hello =
        Hello { wall_ms: inner.wall_ms(), lineage, dialled_member, ..hello::local_hello(&inner.me, inner.cluster()) }
            .encode_to_vec();
    let length = u32::try_from(hello.len()).ok()?.to_be_bytes();
    send.write_all_chunks(&mut [length.to_vec().into(), hello.into()]).await.ok()
}

/// Returns `Err(None)` if the connection ended before the Hello arrived.
async fn read_hello(receive: RecvStream) -> Result<Hello, Option<String>> {
    let mut reader = FrameReader::new(receive, HELLO_BYTES_MAX);
    match reader.next().await {
        Ok(Some(frame)) => Hello::decode(frame).map_err(|_| Some("its Hello cannot be decoded".into())),
        Ok(None) => Err(Some("it sent no Hello".into())),
        Err(super::frame::StreamError::Protocol(reason)) => Err(Some(reason)),
        Err(super::frame::StreamError::Lost) => Err(None),
    }
}

fn close_without_hello(connection: &Connection) -> DialError {
    let reason = connection.close_reason();
    connection.close(0u32.into(), b"no Hello");
    reason.map_or_else(|| DialError::Failed("the stream of its Hello ended".into()), dial_error)
}

/// Classifies a connection error. A rejection by the peer or by either certificate check arrives as a closed
/// connection.
fn dial_error(error: ConnectionError) -> DialError {
    match error {
        ConnectionError::ApplicationClosed(close) if close.error_code == code::REFUSED => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            DialError::Refused(NodeId(0), format!("it rejects this node: {reason}"))
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == code::FOREIGN => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            DialError::Foreign(format!("it rejects this node: {reason}"))
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == code::DUPLICATE => {
            DialError::Duplicate(String::from_utf8_lossy(&close.reason).into_owned())
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == code::OLD => {
            DialError::Outdated(String::from_utf8_lossy(&close.reason).into_owned())
        }
        error => match certificate_error(&error) {
            Some(reason) => DialError::Refused(NodeId(0), reason),
            None => DialError::Failed(error.to_string()),
        },
    }
}

/// Describes which side rejected the other's certificate, why, and the remedy. Returns `None` for other errors.
fn certificate_error(error: &ConnectionError) -> Option<String> {
    let (side, code, reason) = match error {
        ConnectionError::TransportError(error) => {
            ("this node rejects its certificate", u64::from(error.code), error.reason.clone())
        }
        ConnectionError::ConnectionClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            ("it rejects this node's certificate", u64::from(close.error_code), reason)
        }
        _ => return None,
    };
    // Strip the timestamp, so that a persistent cause is logged only once.
    let reason = reason.split(": verification time").next().unwrap_or_default();
    let advice = match code.checked_sub(TLS_ALERT)? {
        UNKNOWN_CA | DECRYPT_ERROR => {
            "; the two certificates have different CAs: issue both from one CA (`weft ca issue`), and set tls.ca to its ca.pem on both \
             nodes"
        }
        alert if alert <= u64::from(u8::MAX) => "",
        _ => return None,
    };
    Some(format!("{side} ({reason}){advice}"))
}

impl Inner {
    /// Counts a failed dial, and acts on what a rejection says about this node.
    pub(super) fn record_failure(&self, address: SocketAddr, error: &DialError) {
        self.metrics.dials_failed.inc();
        let description = format!("{address}: {error}");
        match error {
            DialError::Failed(_) => return,
            DialError::Refused(..) => {}
            DialError::Duplicate(reason) => self.record_duplicate_rejection(reason),
            DialError::Outdated(_) => self.ledger.mark_outdated(&description),
            DialError::Foreign(_) => *self.foreign.lock() = Some(description.clone()),
        }
        self.refuse(&description);
    }

    /// Counts a rejection and logs each distinct reason once.
    pub(super) fn refuse(&self, reason: &str) {
        self.metrics.refused.inc();
        let mut reasons = self.reasons.lock();
        if reasons.len() >= REASONS_MAX {
            reasons.clear();
        }
        if reasons.insert(reason.to_owned()) {
            tracing::warn!(reason, "cannot connect to a peer (logged once)");
        }
    }
}

impl From<DialError> for LinkError {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Failed(_) => LinkError::NotSent(NodeId(0)),
            DialError::Refused(node, reason) => LinkError::Refused(node, reason),
            DialError::Foreign(reason) | DialError::Duplicate(reason) | DialError::Outdated(reason) => {
                LinkError::Refused(NodeId(0), reason)
            }
        }
    }
}
