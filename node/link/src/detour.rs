//! Links through detours, for peers that UDP does not reach (ADR 053).
//!
//! A detour is a byte stream to the peer: a TCP connection, or a stream that a third node relays. An ordinary QUIC connection runs
//! inside it, so a relay can neither read nor forge its traffic, and nothing above the link depends on the path.
//!
//! A relay uses only the links that it already has. Those can be detours too, but they cannot form a cycle, because each is older
//! than the detours that it carries.

mod socket;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::future::select_ok;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy, join, split};
use tokio::time::{Instant, sleep_until, timeout};
use weft_cluster_base::Feature;
use weft_cluster_base::ids::NodeId;
use weft_host::Io;

use self::socket::{ADDRESS, DetourEndpoint};
use super::peers::{Link, Path, PeerSlot, code};
use super::stripe::Stripe;
use super::{Inner, KIND_DETOUR, KIND_RELAY, Lane, dial};

/// A detour's TCP connection starts with this text, the ID of the wanted node in 16 hex digits, and a newline.
pub(super) const LINE_START: &str = "weft datagram ";
/// The byte with which the wanted node accepts a detour.
const ACCEPTED: u8 = 1;
/// The number of nodes that are asked to relay in one attempt. In a cluster of seven, that is all of them.
const RELAYS_MAX: usize = 5;

/// A byte stream between two nodes.
pub(super) struct Detour {
    io: BufReader<Box<dyn Io>>,
    /// Keeps the link that carries the stream from being closed as idle.
    _activity: Option<Arc<()>>,
}

impl Detour {
    pub(super) fn on_tcp(io: Box<dyn Io>) -> Detour {
        Detour { io: BufReader::new(io), _activity: None }
    }

    pub(super) fn on_link(link: &Link, (send, receive): (quinn::SendStream, quinn::RecvStream)) -> Detour {
        // A detour carries every lane, so it takes turns with replication instead of starving it.
        let _ = send.set_priority(Lane::Raft.priority());
        Detour { io: BufReader::new(Box::new(join(receive, send))), _activity: Some(link.activity.clone()) }
    }

    async fn open_on(link: &Link, kind: u8) -> Result<Detour> {
        let stream = link.open_stream(kind, Stripe::first(Lane::Control)).await;
        Ok(Detour::on_link(link, stream.context("the link is closed")?))
    }

    async fn wait_until_accepted(mut self) -> Result<Detour> {
        self.io.read_u8().await.context("no detour reaches the peer")?;
        Ok(self)
    }
}

/// Opens a link through a detour whenever the peer has no working link. Never returns.
pub(super) async fn maintain(inner: &Arc<Inner>, slot: &PeerSlot) {
    let mut links = slot.link.subscribe();
    loop {
        links.wait_for(|link| is_needed(slot, link.as_ref())).await.expect("the slot holds the sender");
        let next_attempt = Instant::now() + inner.config.backoff_max;
        if let Err(error) = attempt(inner, slot).await {
            tracing::debug!(node = %slot.id, ?error, "cannot open a link through a detour");
        }
        sleep_until(next_attempt).await;
    }
}

fn is_needed(slot: &PeerSlot, link: Option<&Arc<Link>>) -> bool {
    match link {
        Some(_) => !slot.is_up.load(Ordering::Acquire),
        None if slot.is_on_demand() => slot.dial_failed.load(Ordering::Acquire) && slot.wanted.load(Ordering::Acquire),
        None => true,
    }
}

async fn recovers_within(slot: &PeerSlot, limit: Duration) -> bool {
    let mut links = slot.link.subscribe();
    timeout(limit, links.wait_for(|link| !is_needed(slot, link.as_ref()))).await.is_ok()
}

/// The first detour only proves that the peer is running. A peer that has just restarted or resumed is about to respond directly,
/// and streams that began in a detour would stay there, so the direct path gets its chance after that proof.
async fn attempt(inner: &Arc<Inner>, slot: &PeerSlot) -> Result<()> {
    let pause = inner.config.handshake_timeout / 4;
    if recovers_within(slot, pause).await {
        return Ok(());
    }
    drop(open(inner, slot).await?);
    slot.wake.notify_one();
    if recovers_within(slot, 3 * pause).await {
        return Ok(());
    }

    let detour = open(inner, slot).await?;
    match slot.current() {
        Some(_) if slot.is_up.load(Ordering::Acquire) => return Ok(()),
        Some(silent) => silent.connection.close(code::SILENT, b"it responds only on another path"),
        None => slot.wake.notify_one(),
    }
    if recovers_within(slot, pause).await {
        return Ok(());
    }

    let endpoint = DetourEndpoint::start(inner, detour, None)?;
    let connecting = endpoint.quic.connect_with(inner.client.lock().clone(), ADDRESS, "weft")?;
    let address = *slot.address.lock();
    dial::establish(inner, connecting, Path::Detour).await.inspect_err(|error| inner.record_failure(address, error))?;
    Ok(())
}

/// Returns the detour that the peer accepts first.
async fn open(inner: &Inner, slot: &PeerSlot) -> Result<Detour> {
    let mut candidates = vec![open_on_tcp(inner, slot).boxed()];
    candidates.extend(choose_relays(inner, slot.id).into_iter().map(|relay| open_through(relay, slot.id).boxed()));
    let (detour, _) = timeout(inner.config.handshake_timeout, select_ok(candidates)).await??;
    Ok(detour)
}

async fn open_on_tcp(inner: &Inner, slot: &PeerSlot) -> Result<Detour> {
    let address = *slot.address.lock();
    let mut detour = Detour::on_tcp(inner.host.connect(address).await?.io);
    detour.io.write_all(format!("{LINE_START}{}\n", slot.id).as_bytes()).await?;
    detour.wait_until_accepted().await
}

async fn open_through(relay: Arc<Link>, target: NodeId) -> Result<Detour> {
    let mut detour = Detour::open_on(&relay, KIND_RELAY).await?;
    detour.io.write_u64(target.0).await?;
    detour.wait_until_accepted().await
}

/// Draws the links to nodes that may relay. Edge nodes do not, because their links exist only on demand.
fn choose_relays(inner: &Inner, target: NodeId) -> Vec<Arc<Link>> {
    let slots: Vec<_> = inner.table().slots.values().filter(|slot| slot.id != target).cloned().collect();
    let mut relays: Vec<_> = slots.iter().filter_map(|slot| carrier(slot)).filter(|link| !link.peer.edge).collect();
    let mut rng = inner.rng.lock();
    while relays.len() > RELAYS_MAX {
        relays.swap_remove(rng.draw() as usize % relays.len());
    }
    relays
}

/// Returns the peer's link if it can carry a detour.
fn carrier(slot: &PeerSlot) -> Option<Arc<Link>> {
    let link = slot.current()?;
    (slot.is_up.load(Ordering::Acquire) && link.peer.level_max >= Feature::Detours.level()).then_some(link)
}

/// Connects a peer's detour to the node that it names, until either end closes it.
pub(super) async fn relay(inner: &Arc<Inner>, mut inbound: Detour) -> Result<()> {
    let target = NodeId(timeout(inner.config.handshake_timeout, inbound.io.read_u64()).await??);
    if let Some(address) = inner.located(target) {
        dial::dial(inner, address).await?;
    }
    let link = inner.slot(target).and_then(|slot| carrier(&slot)).context("this node has no link to the target")?;
    let mut outbound = Detour::open_on(&link, KIND_DETOUR).await?;

    let (mut from_dialler, mut to_dialler) = split(&mut inbound.io);
    let (mut from_target, mut to_target) = split(&mut outbound.io);
    tokio::select! {
        copied = copy(&mut from_dialler, &mut to_target) => copied?,
        copied = copy(&mut from_target, &mut to_dialler) => copied?,
    };
    Ok(())
}

/// Accepts a detour, and the link that the peer may open in it.
pub(super) async fn accept(inner: &Arc<Inner>, mut detour: Detour) -> Result<()> {
    if inner.closing.is_cancelled() {
        return Ok(());
    }
    let wait = inner.config.handshake_timeout;
    detour.io.write_u8(ACCEPTED).await?;
    // Most detours end here: they were a proof, or another was faster.
    if timeout(wait, detour.io.fill_buf()).await??.is_empty() {
        return Ok(());
    }

    let server = inner.server.lock().clone();
    let endpoint = DetourEndpoint::start(inner, detour, Some(server))?;
    let incoming = timeout(wait, endpoint.quic.accept()).await?.context("the detour has ended")?;
    dial::accept_link(inner, incoming, Path::Detour).await;
    Ok(())
}
