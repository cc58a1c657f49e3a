//! Runs one link: streams and datagrams that come in, the watch over it, and its end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{ConnectionError, ConnectionStats, RecvStream, SendStream};
use tokio::time::{Instant, sleep_until};
use weft_cluster_membership::clock::ReadBacklog;
use weft_cluster_membership::link::{Because, Effect, End, Input, Liveness, Sight};
use weft_host::Stage;
use weft_host::instants::{SHARED_EVERY, shared};

use super::clock::TELL_EVERY;
use super::frame::{FrameReader, FrameReceiver, FrameSender};
use super::mtu::MtuWatch;
use super::peers::{Link, Slot, code, told_dead};
use super::{GOSSIP_BYTES_MAX, Inner, KIND_REQUESTS, KIND_STREAM, Lane, LinkStream, Verdict, lane};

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
/// The sender begins nothing new on this link, and closes it when nothing is left on it.
const DATAGRAM_ASIDE: u8 = 6;

/// How often the counters of a link are read.
const METRICS_EVERY: Duration = Duration::from_secs(5);
/// A link on demand that carries so much between two looks is used: pings and the like are a few hundred bytes.
const USED_BYTES: u64 = 4 << 10;

/// Runs a link to its end.
pub(super) async fn run(inner: Arc<Inner>, slot: Arc<Slot>, link: Arc<Link>) {
    let mut watch = Watch::new(&inner, &link);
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
                watch.tell(Input::Probe);
                watch.look(&inner, &slot, &link);
            }
            () = sleep_until(watch.due()) => watch.look(&inner, &slot, &link),
        }
    };
    inner.metrics.open.dec();
    watch.count(&inner, &link);
    let alone = inner.unlink(&slot, &link);
    if let ConnectionError::ApplicationClosed(close) = &ended
        && close.error_code == code::NAMESAKE
    {
        inner.refused_for_name(&String::from_utf8_lossy(&close.reason));
    }
    if let ConnectionError::ApplicationClosed(close) = &ended
        && close.error_code == code::OLD
    {
        inner.ledger.over(&format!("{}: {}", link.peer.name, String::from_utf8_lossy(&close.reason)));
    }
    tracing::info!(peer = link.peer.name, reason = %ended, in_use = alone, "link ended");
    // A node that stops has nothing to say of others.
    if !alone || slot.forgotten.is_cancelled() || inner.closing.is_cancelled() {
        return;
    }
    let end = end_of(&ended);
    let because = match end {
        End::Stopped => "it announced its shutdown",
        End::Reset => "its process exited, and a new process responds at its address",
        End::Lost => "the connection to it was lost",
    };
    match Verdict::after(end, slot.dead.load(Ordering::Acquire)) {
        Verdict::Dead if end == End::Stopped => {
            if inner.set_verdict_unlinked(&slot, &link.peer, Verdict::Dead, because) {
                tracing::info!(peer = link.peer.name, generation = %link.peer.generation, "has stopped");
            }
        }
        Verdict::Dead => {
            if inner.set_verdict_unlinked(&slot, &link.peer, Verdict::Dead, because) {
                told_dead(&link.peer);
            }
        }
        verdict => drop(inner.set_verdict_unlinked(&slot, &link.peer, verdict, because)),
    }
    // One on demand is dialled, too, so that nobody holds a peer for lost that is there.
    slot.want();
}

fn end_of(ended: &ConnectionError) -> End {
    match ended {
        ConnectionError::Reset => End::Reset,
        ConnectionError::ApplicationClosed(close) if close.error_code == code::STOPPING => End::Stopped,
        _ => End::Lost,
    }
}

/// The watch over the link and what it needs between two looks.
struct Watch {
    liveness: Liveness,
    effects: Vec<Effect>,
    counted_at: Instant,
    counted: Counted,
    /// Bytes that the link had carried at the last look, both ways.
    carried: u64,
    clock_at: Instant,
    backlog: ReadBacklog,
    mtu: MtuWatch,
}

#[derive(Default)]
struct Counted {
    sent_bytes: u64,
    received_bytes: u64,
    lost_packets: u64,
}

impl Watch {
    fn new(inner: &Inner, link: &Link) -> Self {
        let now = Instant::now();
        inner.metrics.rtt_seconds.get_or_create(&link.label()).set(link.connection.rtt().as_secs_f64());
        let ping_after = inner.config.ping_after;
        let suspect_after = inner.config.suspect_after;
        let retired = link.retired.load(Ordering::Acquire);
        let liveness = Liveness::new(now.into_std(), ping_after, suspect_after, retired);
        let mut backlog = ReadBacklog::default();
        backlog.served(now.into_std(), link.opened_at.into_std());
        Watch {
            liveness: match link.on_demand {
                true => liveness.on_demand(inner.config.unused_after, inner.config.calm_pace()),
                false => liveness,
            },
            effects: Vec::new(),
            counted_at: now,
            counted: Counted::default(),
            carried: 0,
            clock_at: now,
            backlog,
            mtu: MtuWatch::default(),
        }
    }

    /// When to look at the link, at the latest. All links of a node are looked at together, unless one is doubted.
    fn due(&self) -> Instant {
        let latest = Instant::from_std(self.liveness.next_deadline());
        let together = shared(latest, SHARED_EVERY);
        if together > Instant::now() { together } else { latest }
    }

    fn look(&mut self, inner: &Inner, slot: &Slot, link: &Link) {
        let now = Instant::now();
        let stats = link.connection.stats();
        let retired = link.retired.load(Ordering::Acquire);
        let datagrams = stats.udp_rx.datagrams;
        let rtt = stats.path.rtt;
        let carried = stats.udp_rx.bytes + stats.udp_tx.bytes;
        let fresh = carried - std::mem::replace(&mut self.carried, carried);
        // A large request runs here once all of it has come, and an answer is under way when it has run: closing would lose them.
        let idle = link.is_idle() && !(link.on_demand && fresh >= USED_BYTES);
        self.tell(Input::Look(Sight { datagrams, rtt, retired, idle, calm: link.is_calm() }));
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Ping => drop(link.connection.send_datagram(Bytes::from_static(&[DATAGRAM_PING]))),
                Effect::Probe(number) => drop(link.connection.send_datagram(numbered(DATAGRAM_PROBE, number))),
                Effect::SetVerdict(Verdict::Dead) => inner.mark_dead(slot, &link.peer),
                Effect::SetVerdict(verdict) => {
                    let heard = if verdict == Verdict::Up { "it is responding again" } else { "it is silent" };
                    inner.set_verdict(slot, &link.peer, verdict, heard);
                }
                Effect::Retire => slot.set_aside(link),
                Effect::Close(Because::Dead) => link.connection.close(code::DEAD, b"it did not respond to pings"),
                Effect::Close(Because::Retired) => link.connection.close(code::RETIRED, b"the link is idle"),
            }
        }
        if link.aside.load(Ordering::Acquire) {
            // Again with each look until it is closed: a peer that missed it would lose what it sends at that moment.
            drop(link.connection.send_datagram(Bytes::from_static(&[DATAGRAM_ASIDE])));
        }
        if now - self.clock_at >= TELL_EVERY && !retired {
            self.clock_at = now;
            drop(link.connection.send_datagram(numbered(DATAGRAM_CLOCK, inner.wall_ms())));
        }
        if now - self.counted_at >= METRICS_EVERY {
            self.counted_at = now;
            self.count_stats(inner, link, &stats);
            self.mtu.report(inner, link, &stats.path);
        }
    }

    fn tell(&mut self, input: Input) {
        let now = Instant::now().into_std();
        self.backlog.served(now, self.liveness.next_deadline());
        self.liveness.handle(now, input, &mut self.effects);
    }

    /// Datagrams of unknown kinds are left alone: a newer node may send them.
    fn on_datagram(&mut self, inner: &Inner, slot: &Slot, link: &Link, mut datagram: Bytes) {
        let Some(kind) = datagram.try_get_u8().ok() else { return };
        match kind {
            DATAGRAM_PROBE if datagram.len() == 8 => {
                drop(link.connection.send_datagram(numbered(DATAGRAM_ANSWER, datagram.get_u64())));
            }
            DATAGRAM_ANSWER if datagram.len() == 8 => self.tell(Input::Answered(datagram.get_u64())),
            DATAGRAM_CLOCK if datagram.len() == 8 => {
                let now = Instant::now().into_std();
                self.backlog.served(now, self.liveness.next_deadline());
                if !self.backlog.is_draining(now) {
                    inner.clock_heard(link, datagram.get_u64());
                }
            }
            DATAGRAM_GOSSIP => inner.gossip_in(link, datagram),
            DATAGRAM_ASIDE if link.on_demand => slot.set_aside(link),
            _ => {}
        }
    }

    fn count(&mut self, inner: &Inner, link: &Link) {
        self.count_stats(inner, link, &link.connection.stats());
    }

    fn count_stats(&mut self, inner: &Inner, link: &Link, stats: &ConnectionStats) {
        let label = link.label();
        let metrics = &inner.metrics;
        let now = Counted {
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
    let mut head = [0; 2];
    // A stream is opened together with its head; a peer that holds it back gets no place here for ever.
    let read = tokio::time::timeout(inner.config.handshake_timeout, receive.read_exact(&mut head)).await;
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
    inner.clone().tasks.spawn_on(lane.workers(), "link lane served", async move {
        match head[0] {
            KIND_REQUESTS => Stage::LinkIn.of(lane::serve(inner, link, lane, send, receive)).await,
            KIND_STREAM => {
                let Some(door) = inner.door().await else { return };
                let stream = own_stream(&inner, &link, lane, send, receive);
                door.stream(from, lane, stream).await;
            }
            kind => inner.broken_stream(from, lane, &format!("it opened a stream of unknown kind {kind}")),
        }
    });
}

pub(super) fn own_stream(
    inner: &Arc<Inner>,
    link: &Link,
    lane: Lane,
    send: SendStream,
    receive: RecvStream,
) -> LinkStream {
    let node = link.peer.id;
    let frame_bytes_max = lane.frame_bytes_max();
    LinkStream {
        send: FrameSender {
            to: node,
            frame_bytes_max,
            stream: send,
            finished: false,
            _activity: link.stream_runs(lane),
        },
        receive: FrameReceiver {
            from: node,
            lane,
            reader: FrameReader::new(receive, frame_bytes_max),
            inner: inner.clone(),
            _activity: link.stream_runs(lane),
        },
    }
}
