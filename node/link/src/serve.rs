//! Runs one link: accepts its streams and datagrams, monitors its liveness, and handles its end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{ConnectionError, ConnectionStats, RecvStream, SendStream};
use tokio::time::{Instant, sleep_until};
use weft_cluster_membership::clock::ReadBacklog;
use weft_cluster_membership::link::{CloseReason, Effect, Input, LinkEnd, LinkSample, Liveness};
use weft_host::instants::{SHARED_EVERY, shared};
use weft_host::{BoxFuture, Stage};

use super::clock::CLOCK_SEND_INTERVAL;
use super::detour::{self, Detour};
use super::frame::{FrameReader, FrameReceiver, FrameSender};
use super::lane::FrameWriter;
use super::mtu::MtuWatch;
use super::peers::{Link, PeerSlot, code, log_dead};
use super::stripe::Stripe;
use super::transport::StreamHalves;
use super::{
    GOSSIP_BYTES_MAX, Inner, KIND_DETOUR, KIND_MULTIPLEXER_CONTROL, KIND_RELAY, KIND_REQUESTS, KIND_SINGLE_REQUEST,
    KIND_STREAM, KIND_TCP_CONTROL, Lane, LinkStream, Verdict, lane, multiplex, pieces, tcp,
};

/// A ping that QUIC's own acknowledgement answers.
const DATAGRAM_PING: u8 = 1;
/// A ping that must be answered; u64 number follows.
const DATAGRAM_PROBE: u8 = 2;
/// The answer to a probe; its number follows.
const DATAGRAM_ANSWER: u8 = 3;
/// A SWIM packet follows.
pub(super) const DATAGRAM_GOSSIP: u8 = 4;
/// The sender's wall clock follows, in milliseconds since 1970.
const DATAGRAM_CLOCK: u8 = 5;
/// The sender starts nothing new on this link, and closes it once it is idle.
const DATAGRAM_DRAIN: u8 = 6;

/// How often the counters of a link are read.
const METRICS_EVERY: Duration = Duration::from_secs(5);
/// An on-demand link counts as used if it carries this many bytes between two checks. Pings and similar traffic are a
/// few hundred bytes.
const USED_BYTES: u64 = 4 << 10;

/// Runs a link to its end.
///
/// The future is boxed, because its type would contain itself: a link serves detours, in which further links begin.
pub(super) fn run(inner: Arc<Inner>, slot: Arc<PeerSlot>, link: Arc<Link>) -> BoxFuture<'static, ()> {
    Box::pin(run_to_end(inner, slot, link))
}

async fn run_to_end(inner: Arc<Inner>, slot: Arc<PeerSlot>, link: Arc<Link>) {
    let mut watch = LinkMonitor::new(&inner, &link);
    inner.metrics.open.inc();
    let ended = loop {
        let connection = &link.connection;
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, receive)) => {
                    let serving = serve_stream(inner.clone(), link.clone(), send, receive);
                    inner.tasks.spawn("link stream", serving);
                }
                Err(error) => break error,
            },
            stream = connection.accept_uni() => match stream {
                Ok(stream) => inner.tasks.spawn("link gossip", read_gossip(inner.clone(), link.clone(), stream)),
                Err(error) => break error,
            },
            datagram = connection.read_datagram() => match datagram {
                Ok(datagram) => watch.on_datagram(&inner, &slot, &link, datagram),
                Err(error) => break error,
            },
            () = link.probe.notified() => {
                watch.handle(Input::Probe);
                watch.check(&inner, &slot, &link);
            }
            () = sleep_until(watch.due()) => watch.check(&inner, &slot, &link),
        }
    };
    inner.metrics.open.dec();
    watch.count(&inner, &link);
    let alone = inner.unlink(&slot, &link);
    if let ConnectionError::ApplicationClosed(close) = &ended
        && close.error_code == code::DUPLICATE
    {
        inner.record_duplicate_rejection(&String::from_utf8_lossy(&close.reason));
    }
    if let ConnectionError::ApplicationClosed(close) = &ended
        && close.error_code == code::OLD
    {
        inner.ledger.mark_outdated(&format!("{}: {}", link.peer.name, String::from_utf8_lossy(&close.reason)));
    }
    tracing::info!(peer = link.peer.name, reason = %ended, in_use = alone, "link ended");
    // A node that is shutting down closed the link itself, which implies nothing about the peer.
    if !alone || slot.forgotten.is_cancelled() || inner.closing.is_cancelled() {
        return;
    }
    let end = end_of(&ended);
    let because = match end {
        LinkEnd::Stopped => "it announced its shutdown",
        LinkEnd::Reset => "its process exited, and a new process responds at its address",
        LinkEnd::Lost => "the connection to it was lost",
    };
    match Verdict::after(end, slot.dead.load(Ordering::Acquire)) {
        Verdict::Dead if end == LinkEnd::Stopped => {
            if inner.set_verdict_unlinked(&slot, &link.peer, Verdict::Dead, because) {
                tracing::info!(peer = link.peer.name, generation = %link.peer.generation, "has stopped");
            }
        }
        Verdict::Dead => {
            if inner.set_verdict_unlinked(&slot, &link.peer, Verdict::Dead, because) {
                log_dead(&link.peer);
            }
        }
        verdict => drop(inner.set_verdict_unlinked(&slot, &link.peer, verdict, because)),
    }
    // Redial an on-demand peer too, so that a live peer does not stay suspect.
    slot.want();
}

fn end_of(ended: &ConnectionError) -> LinkEnd {
    match ended {
        ConnectionError::Reset => LinkEnd::Reset,
        ConnectionError::ApplicationClosed(close) if close.error_code == code::STOPPING => LinkEnd::Stopped,
        _ => LinkEnd::Lost,
    }
}

/// The link's liveness monitor, and the state that it keeps between checks.
struct LinkMonitor {
    liveness: Liveness,
    effects: Vec<Effect>,
    counted_at: Instant,
    counted: ReportedStats,
    /// The bytes sent and received as of the last check.
    traffic_bytes: u64,
    clock_at: Instant,
    backlog: ReadBacklog,
    mtu: MtuWatch,
}

#[derive(Default)]
struct ReportedStats {
    sent_bytes: u64,
    received_bytes: u64,
    lost_packets: u64,
}

impl LinkMonitor {
    fn new(inner: &Inner, link: &Link) -> Self {
        let now = Instant::now();
        inner.metrics.rtt_seconds.get_or_create(&link.label()).set(link.connection.rtt().as_secs_f64());
        let ping_after = inner.config.ping_after;
        let suspect_after = inner.config.suspect_after;
        let retired = link.retired.load(Ordering::Acquire);
        let liveness = Liveness::new(now.into_std(), ping_after, suspect_after, retired);
        let mut backlog = ReadBacklog::default();
        backlog.served(now.into_std(), link.opened_at.into_std());
        LinkMonitor {
            liveness: match link.on_demand {
                true => liveness.on_demand(inner.config.unused_after, inner.config.calm_pace()),
                false => liveness,
            },
            effects: Vec::new(),
            counted_at: now,
            counted: ReportedStats::default(),
            traffic_bytes: 0,
            clock_at: now,
            backlog,
            mtu: MtuWatch::default(),
        }
    }

    /// The time of the next check. It is aligned with the checks of the node's other links, unless the deadline comes
    /// sooner.
    fn due(&self) -> Instant {
        let latest = Instant::from_std(self.liveness.next_deadline());
        let together = shared(latest, SHARED_EVERY);
        if together > Instant::now() { together } else { latest }
    }

    fn check(&mut self, inner: &Inner, slot: &PeerSlot, link: &Link) {
        // A closed link says nothing about the peer, and closing it again would replace the reason.
        if link.is_closed() {
            return;
        }
        let now = Instant::now();
        let stats = link.connection.stats();
        let retired = link.retired.load(Ordering::Acquire);
        let datagrams = stats.udp_rx.datagrams;
        let rtt = stats.path.rtt;
        let traffic_bytes = stats.udp_rx.bytes + stats.udp_tx.bytes;
        let fresh = traffic_bytes - std::mem::replace(&mut self.traffic_bytes, traffic_bytes);
        // A large request counts as active only once it has fully arrived, and a response is still in transit after its
        // request has finished. Closing would lose them, so recent traffic counts as use.
        let idle = link.is_idle() && !(link.on_demand && fresh >= USED_BYTES);
        let status = inner.verdicts.borrow().get(&link.peer.id).map_or(Verdict::Up, |(_, status)| *status);
        self.handle(Input::Check(LinkSample { datagrams, rtt, status, retired, idle, calm: link.is_calm() }));
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Ping => drop(link.connection.send_datagram(Bytes::from_static(&[DATAGRAM_PING]))),
                Effect::Probe(number) => drop(link.connection.send_datagram(numbered(DATAGRAM_PROBE, number))),
                Effect::SetVerdict(verdict) => {
                    let reason = match verdict {
                        Verdict::Up => "it is responding again",
                        Verdict::Suspect => "it is silent",
                        Verdict::Dead => "it did not respond to pings",
                    };
                    if inner.set_verdict_from(slot, link, verdict, reason) && verdict == Verdict::Dead {
                        log_dead(&link.peer);
                    }
                }
                Effect::Retire => slot.drain(link),
                Effect::Close(CloseReason::Dead) => link.connection.close(code::DEAD, b"it did not respond to pings"),
                Effect::Close(CloseReason::Retired) => link.connection.close(code::RETIRED, b"the link is idle"),
            }
        }
        if link.draining.load(Ordering::Acquire) {
            // Repeat on every check until the link closes, because a peer that missed it would lose requests sent at
            // that moment.
            drop(link.connection.send_datagram(Bytes::from_static(&[DATAGRAM_DRAIN])));
        }
        if now - self.clock_at >= CLOCK_SEND_INTERVAL && !retired {
            self.clock_at = now;
            drop(link.connection.send_datagram(numbered(DATAGRAM_CLOCK, inner.wall_ms())));
        }
        if now - self.counted_at >= METRICS_EVERY {
            self.counted_at = now;
            self.count_stats(inner, link, &stats);
            self.mtu.report(inner, link, &stats.path);
        }
    }

    fn handle(&mut self, input: Input) {
        let now = Instant::now().into_std();
        self.backlog.served(now, self.liveness.next_deadline());
        self.liveness.handle(now, input, &mut self.effects);
    }

    /// Datagrams of unknown kinds are ignored, because a newer node may send them.
    fn on_datagram(&mut self, inner: &Inner, slot: &PeerSlot, link: &Link, mut datagram: Bytes) {
        let Some(kind) = datagram.try_get_u8().ok() else { return };
        match kind {
            DATAGRAM_PROBE if datagram.len() == 8 => {
                drop(link.connection.send_datagram(numbered(DATAGRAM_ANSWER, datagram.get_u64())));
            }
            DATAGRAM_ANSWER if datagram.len() == 8 => self.handle(Input::Answered(datagram.get_u64())),
            DATAGRAM_CLOCK if datagram.len() == 8 => {
                let now = Instant::now().into_std();
                self.backlog.served(now, self.liveness.next_deadline());
                if !self.backlog.is_draining(now) {
                    inner.record_clock(link, datagram.get_u64());
                }
            }
            DATAGRAM_GOSSIP => inner.gossip_in(link, datagram),
            DATAGRAM_DRAIN if link.on_demand => slot.drain(link),
            _ => {}
        }
    }

    fn count(&mut self, inner: &Inner, link: &Link) {
        self.count_stats(inner, link, &link.connection.stats());
    }

    fn count_stats(&mut self, inner: &Inner, link: &Link, stats: &ConnectionStats) {
        let label = link.label();
        let metrics = &inner.metrics;
        let now = ReportedStats {
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
            lost_packets: stats.path.lost_packets,
        };
        metrics.rtt_seconds.get_or_create(&label).set(stats.path.rtt.as_secs_f64());
        metrics.sent_bytes.get_or_create(&label).inc_by(now.sent_bytes.saturating_sub(self.counted.sent_bytes));
        let received = now.received_bytes.saturating_sub(self.counted.received_bytes);
        metrics.received_bytes.get_or_create(&label).inc_by(received);
        metrics.lost_packets.get_or_create(&label).inc_by(now.lost_packets.saturating_sub(self.counted.lost_packets));
        self.counted = now;
    }
}

fn numbered(kind: u8, number: u64) -> Bytes {
    let mut datagram = BytesMut::with_capacity(9);
    datagram.put_u8(kind);
    datagram.put_u64(number);
    datagram.freeze()
}

async fn read_gossip(inner: Arc<Inner>, link: Arc<Link>, mut stream: RecvStream) {
    let timeout = inner.config.handshake_timeout;
    match tokio::time::timeout(timeout, stream.read_to_end(GOSSIP_BYTES_MAX)).await {
        Ok(Ok(packet)) => inner.gossip_in(&link, packet.into()),
        _ => drop(inner.metrics.gossip_dropped.inc()),
    }
}

async fn serve_stream(inner: Arc<Inner>, link: Arc<Link>, send: SendStream, mut receive: RecvStream) {
    let mut head = [0; 3];
    // A peer sends the header when it opens the stream. The timeout keeps one that withholds it from holding this task
    // forever.
    let read = receive.read_exact(&mut head);
    let read = tokio::time::timeout(inner.config.handshake_timeout, read).await;
    if !matches!(read, Ok(Ok(()))) {
        return;
    }
    let from = link.peer.id;
    let Some(lane) = Lane::from_byte(head[1]) else {
        return inner.broken_stream(
            from,
            Lane::Control,
            &format!("it opened a stream of unknown traffic class {}", head[1]),
        );
    };
    let _ = send.set_priority(lane.priority());
    let stripe = Stripe { lane, index: head[2] };
    inner.clone().tasks.spawn_on(stripe.server_workers(), "link lane served", async move {
        match head[0] {
            KIND_REQUESTS => {
                let reader = FrameReader::new(receive, lane.frame_bytes_max() + lane::HEAD_BYTES);
                Stage::LinkIn.of(lane::serve(inner, link, stripe, FrameWriter::Quic(send), reader)).await;
            }
            KIND_STREAM => serve_dedicated_stream(inner, link, lane, (send, receive).into()).await,
            KIND_SINGLE_REQUEST if lane.has_pieces() => {
                let stream = dedicated_stream(&inner, &link, lane, (send, receive).into());
                pieces::serve_request(&inner, from, lane, stream).await;
            }
            KIND_TCP_CONTROL => tcp::serve(inner, link, stripe, (send, receive), lane::serve).await,
            KIND_MULTIPLEXER_CONTROL if link.has_stripes() => {
                tcp::serve(inner, link, stripe, (send, receive), multiplex::serve).await;
            }
            // The dialler sees the end of a failed detour, and logs it.
            KIND_RELAY => drop(detour::relay(&inner, Detour::on_link(&link, (send, receive))).await),
            KIND_DETOUR => drop(detour::accept(&inner, Detour::on_link(&link, (send, receive))).await),
            kind => inner.broken_stream(from, lane, &format!("it opened a stream of unknown kind {kind}")),
        }
    });
}

/// Passes a stream that the peer has opened to the handler.
pub(super) async fn serve_dedicated_stream(inner: Arc<Inner>, link: Arc<Link>, lane: Lane, halves: StreamHalves) {
    let Some(handler) = inner.handler().await else { return };
    let stream = dedicated_stream(&inner, &link, lane, halves);
    handler.stream(link.peer.id, lane, stream).await;
}

pub(super) fn dedicated_stream(inner: &Arc<Inner>, link: &Link, lane: Lane, halves: StreamHalves) -> LinkStream {
    let node = link.peer.id;
    let frame_bytes_max = lane.frame_bytes_max();
    let piece_bytes = inner.piece_bytes(lane);
    LinkStream {
        send: FrameSender {
            to: node,
            frame_bytes_max,
            piece_bytes,
            sink: halves.sink,
            _activity: link.stream_token(lane),
        },
        receive: FrameReceiver {
            from: node,
            lane,
            reader: FrameReader::of(halves.source, frame_bytes_max).joining_pieces(piece_bytes.is_some()),
            inner: inner.clone(),
            _activity: link.stream_token(lane),
        },
    }
}
