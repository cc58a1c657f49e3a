//! TLS over TCP for events and calls. It costs less CPU time than QUIC (ADR 028), and each connection can run on another thread (ADR 050).
//!
//! A stripe uses QUIC until its TCP connection is ready. Each connection has a QUIC stream as its control
//! stream, which ties it to the link: the server issues a ticket on it, both ends report their progress on it (`stall`), and
//! the end of either ends the other.

mod stall;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use weft_common::Backoff;
use weft_host::{Io, Stage};

pub(super) use self::stream::TcpStream;
use super::frame::FrameReader;
use super::lane::{self, FrameWriter};
use super::peers::Link;
use super::stripe::Stripe;
use super::transport::Source;
use super::{Inner, Lane};

/// A connection starts with this text, its ticket in 16 hex digits, and a newline.
pub(super) const LINE_START: &str = "weft requests ";
/// The pause before a link uses TCP again after a failure.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// A connection that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The minimum time between two log lines about the connections of one link.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Without a buffer, rustls reads 4 KiB per system call.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The connections that peers have announced but not yet opened, by ticket.
#[derive(Default)]
pub(super) struct Tickets(Mutex<BTreeMap<u64, oneshot::Sender<Box<dyn Io>>>>);

impl Tickets {
    /// Passes a connection to the task that issued its ticket. Returns whether there is one.
    pub(super) fn redeem(&self, ticket: u64, io: Box<dyn Io>) -> bool {
        let waiting = self.0.lock().remove(&ticket);
        waiting.is_some_and(|waiting| waiting.send(io).is_ok())
    }
}

/// The recent failures of a link's connections.
#[derive(Default)]
pub(super) struct Failures {
    /// The connections and failed handshakes of each stream kind and stripe, which determine the pause before the next.
    attempts: Mutex<BTreeMap<(u8, Stripe), u32>>,
    logged_at: Mutex<Option<Instant>>,
    siblings: stall::Siblings,
}

impl Failures {
    pub(super) fn attempts(&self, kind: u8, stripe: Stripe) -> u32 {
        self.attempts.lock().get(&(kind, stripe)).copied().unwrap_or(0)
    }

    fn set_attempts(&self, kind: u8, stripe: Stripe, attempts: u32) {
        self.attempts.lock().insert((kind, stripe), attempts);
    }

    /// Counts an attempt, and returns the number of earlier ones.
    fn add_attempt(&self, kind: u8, stripe: Stripe) -> u32 {
        let mut all = self.attempts.lock();
        let attempts = all.entry((kind, stripe)).or_default();
        std::mem::replace(attempts, attempts.saturating_add(1))
    }

    /// Whether a failure may be logged. All connections of a link tend to fail together.
    fn take_log_turn(&self) -> bool {
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return false;
        }
        *logged_at = Some(Instant::now());
        true
    }
}

/// An authenticated connection with its control stream.
struct TcpConnection {
    stream: Arc<TcpStream>,
    reports_out: SendStream,
    reports_in: RecvStream,
}

impl TcpConnection {
    /// Returns the two sides of the connection. Dropping the writer closes it.
    fn split(&self, lane: Lane) -> (FrameWriter, FrameReader) {
        let reader = FrameReader::of(Source::Tcp(self.stream.clone()), lane.frame_bytes_max() + lane::HEAD_BYTES);
        (FrameWriter::Tcp(self.stream.clone()), reader)
    }

    /// Closes the connection and its control stream once either has ended, or the connection has stalled.
    async fn supervise(mut self, inner: &Inner, link: &Link, lane: Lane) {
        let interval = inner.config.ping_after;
        tokio::select! {
            biased;
            () = self.stream.closed.cancelled() => {}
            () = stall::report(&self.stream, &mut self.reports_out, interval) => {}
            () = stall::detect(&self.stream, &mut self.reports_in, link, lane, interval) => {}
        }
        self.stream.close();
    }
}

/// Whether a lane of this link may use TCP. Edge nodes do not, because a node can have thousands of links with them.
pub(super) fn is_allowed(inner: &Inner, link: &Link, lane: Lane) -> bool {
    inner.config.tcp && !link.on_demand && !matches!(lane, Lane::Control | Lane::Gossip)
}

/// Starts a task that opens a connection with a control stream of this `kind`, passes it to `connected`, and supervises it.
pub(super) fn start_client(
    inner: &Arc<Inner>,
    link: &Arc<Link>,
    kind: u8,
    stripe: Stripe,
    connected: oneshot::Sender<(FrameWriter, FrameReader)>,
) {
    let run = run_client(inner.clone(), link.clone(), kind, stripe, connected);
    inner.tasks.spawn_on(stripe.client_workers(), "link tcp", run);
}

async fn run_client(
    inner: Arc<Inner>,
    link: Arc<Link>,
    kind: u8,
    stripe: Stripe,
    mut connected: oneshot::Sender<(FrameWriter, FrameReader)>,
) {
    let connection = tokio::select! {
        biased;
        () = connected.closed() => None,
        connection = connect(&inner, &link, kind, stripe) => connection,
    };
    let Some(connection) = connection else { return };
    if connected.send(connection.split(stripe.lane)).is_err() {
        return;
    }
    let opened = Instant::now();
    // Counted in advance, because the lane's successor may start before this task learns of the failure.
    let earlier_failures = link.tcp_failures.add_attempt(kind, stripe);
    inner.metrics.tcp_open.inc();
    connection.supervise(&inner, &link, stripe.lane).await;
    inner.metrics.tcp_open.dec();
    let is_stable = opened.elapsed() >= STABLE_AFTER;
    if is_stable {
        link.tcp_failures.set_attempts(kind, stripe, 1);
    }
    record_failure(&inner, &link, is_stable || earlier_failures == 0, "it was closed or has stalled");
}

/// Retries until a connection is open. Returns `None` if the peer declines or the link has ended.
async fn connect(inner: &Inner, link: &Link, kind: u8, stripe: Stripe) -> Option<TcpConnection> {
    while !link.is_closed() {
        if let Some(earlier_failures) = link.tcp_failures.attempts(kind, stripe).checked_sub(1) {
            let roll = inner.rng.lock().roll();
            sleep(BACKOFF.pause(earlier_failures, roll)).await;
        }
        let attempt = timeout(inner.config.handshake_timeout, connect_once(inner, link, kind, stripe)).await;
        match attempt.context("the handshake timed out").and_then(|result| result) {
            Ok(connection) => return connection,
            Err(error) => {
                let is_first = link.tcp_failures.add_attempt(kind, stripe) == 0;
                record_failure(inner, link, is_first, &format!("{error:#}"));
            }
        }
    }
    None
}

fn record_failure(inner: &Inner, link: &Link, is_first: bool, reason: &str) {
    if link.is_closed() {
        return;
    }
    inner.metrics.tcp_failures.get_or_create(&link.label()).inc();
    if is_first && link.tcp_failures.take_log_turn() {
        tracing::info!(peer = link.peer.name, reason, "a TCP connection to a peer failed; using QUIC meanwhile");
    }
}

async fn connect_once(inner: &Inner, link: &Link, kind: u8, stripe: Stripe) -> Result<Option<TcpConnection>> {
    let control = link.open_stream(kind, stripe).await;
    let (reports_out, mut reports_in) = control.context("the link is closed")?;
    let _ = reports_out.set_priority(Lane::Control.priority());
    let ticket = reports_in.read_u64().await.context("read the ticket")?;
    if ticket == 0 {
        return Ok(None);
    }
    let mut io = inner.host.connect(link.peer.peer_address).await.context("connect")?.io;
    io.write_all(format!("{LINE_START}{ticket:016x}\n").as_bytes()).await.context("send the ticket")?;
    let connector = TlsConnector::from(inner.tcp_tls.lock().client.clone());
    let tls = connector.connect(ServerName::try_from("weft")?, buffered(io)).await.context("TLS handshake")?;
    let stream = authenticate(inner, link, tls.into())?;
    // In TLS 1.3, the client finishes before the server has checked its certificate. The first report confirms that.
    reports_in.read_u64().await.context("the peer rejected the connection")?;
    Ok(Some(TcpConnection { stream, reports_out, reports_in }))
}

/// Serves a control stream, and runs `serve_frames` on its connection.
pub(super) async fn serve<F: Future<Output = ()> + Send + 'static>(
    inner: Arc<Inner>,
    link: Arc<Link>,
    stripe: Stripe,
    (mut send, receive): (SendStream, RecvStream),
    serve_frames: fn(Arc<Inner>, Arc<Link>, Stripe, FrameWriter, FrameReader) -> F,
) {
    if !is_allowed(&inner, &link, stripe.lane) {
        // Ticket 0 declines. If the write fails, the link has ended.
        let _ = send.write_u64(0).await;
        return;
    }
    let _ = send.set_priority(Lane::Control.priority());
    let ticket = inner.host.random_id();
    let (issued, redeemed) = oneshot::channel();
    inner.tickets.0.lock().insert(ticket, issued);
    let accepted = timeout(inner.config.handshake_timeout, accept(&inner, &link, &mut send, ticket, redeemed)).await;
    inner.tickets.0.lock().remove(&ticket);
    let stream = match accepted.context("the handshake timed out").and_then(|result| result) {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(peer = link.peer.name, ?error, "no TCP connection was established"),
    };
    let connection = TcpConnection { stream, reports_out: send, reports_in: receive };
    let (writer, reader) = connection.split(stripe.lane);
    // On a task of its own, because requests that have begun must complete after the connection has ended.
    let serving = serve_frames(inner.clone(), link.clone(), stripe, writer, reader);
    inner.tasks.spawn_on(stripe.server_workers(), "link lane served", Stage::LinkIn.of(serving));
    connection.supervise(&inner, &link, stripe.lane).await;
}

async fn accept(
    inner: &Inner,
    link: &Link,
    control: &mut SendStream,
    ticket: u64,
    redeemed: oneshot::Receiver<Box<dyn Io>>,
) -> Result<Arc<TcpStream>> {
    control.write_u64(ticket).await?;
    let io = weft_host::move_to_this_runtime(redeemed.await?)?;
    let acceptor = TlsAcceptor::from(inner.tcp_tls.lock().server.clone());
    let tls = acceptor.accept(buffered(io)).await.context("TLS handshake")?;
    let stream = authenticate(inner, link, tls.into())?;
    control.write_u64(0).await?;
    Ok(stream)
}

fn buffered(io: Box<dyn Io>) -> BufReader<Box<dyn Io>> {
    BufReader::with_capacity(READ_BUFFER_BYTES, io)
}

/// Checks that the other end has the certificate of the link's peer. The ticket proves nothing, because it is sent in plain text.
fn authenticate(inner: &Inner, link: &Link, tls: TlsStream<BufReader<Box<dyn Io>>>) -> Result<Arc<TcpStream>> {
    let certificate = tls.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let name = certificate.and_then(weft_tls::name_of).unwrap_or_default();
    ensure!(name == link.peer.name, "the certificate names `{name}` instead of `{}`", link.peer.name);
    let sent = inner.metrics.sent_bytes.get_or_create_owned(&link.label());
    let received = inner.metrics.received_bytes.get_or_create_owned(&link.label());
    Ok(Arc::new(TcpStream::new(tls, sent, received)))
}
