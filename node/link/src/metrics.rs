//! Link metrics.

use std::sync::atomic::{AtomicI64, AtomicU64};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_cluster_base::ids::Millis;
use weft_tls::{Certificate, CertificateMetrics};

/// The peer's node name, so the label has one value per node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct PeerLabel {
    pub(super) peer: String,
}

/// A CA's ID. The label has one value, or two during a CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct AuthorityLabel {
    authority: String,
}

pub(super) type PerPeer = Family<PeerLabel, Counter>;

/// Counters of all links.
#[derive(Clone, Default)]
pub(super) struct Metrics {
    pub(super) rtt_seconds: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    /// How far the peer's wall clock is ahead of this node's.
    pub(super) clock_ahead_seconds: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    pub(super) sent_bytes: PerPeer,
    pub(super) received_bytes: PerPeer,
    pub(super) lost_packets: PerPeer,
    pub(super) open: Gauge,
    pub(super) tcp_open: Gauge,
    pub(super) tcp_failures: PerPeer,
    pub(super) connects: PerPeer,
    pub(super) verdict: Family<PeerLabel, Gauge<i64, AtomicI64>>,
    pub(super) deaths: PerPeer,
    pub(super) suspicions: PerPeer,
    pub(super) requests: PerPeer,
    pub(super) queue_bytes: Family<PeerLabel, Gauge>,
    pub(super) requests_not_sent: PerPeer,
    pub(super) requests_lost: PerPeer,
    pub(super) requests_late: PerPeer,
    pub(super) streams_broken: PerPeer,
    pub(super) calls_held: Counter,
    /// Log times for which the voters' median replaced this node's wall clock.
    pub(super) clock_refused: Counter,
    pub(super) refused: Counter,
    pub(super) handshakes_over_limit: Counter,
    pub(super) handshakes_failed: Counter,
    pub(super) dials_failed: Counter,
    pub(super) gossip_dropped: Counter,
    pub(super) tripwires_refused: Counter,
    pub(super) certificate: CertificateMetrics,
    authority: Family<AuthorityLabel, Gauge>,
    pub(super) socket_receive_bytes: Gauge,
    pub(super) socket_send_bytes: Gauge,
    pub(super) mtu_bytes: Gauge,
    pub(super) packet_bytes: Family<PeerLabel, Gauge>,
}

impl Metrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("weft_link_rtt_seconds", "Round-trip time to the peer in seconds", self.rtt_seconds.clone());
        let ahead = &self.clock_ahead_seconds;
        registry.register(
            "weft_link_clock_ahead_seconds",
            "Seconds by which the peer's wall clock is ahead of this node's",
            ahead.clone(),
        );
        let far = &self.clock_refused;
        registry.register(
            "weft_link_clock_refused",
            "Number of log timestamps taken from the voters' median because this node's clock was off",
            far.clone(),
        );
        let CertificateMetrics { days_left, refused } = self.certificate.clone();
        registry.register(
            "weft_link_certificate_days_left",
            "Days until this node's peer certificate expires",
            days_left,
        );
        registry.register(
            "weft_link_certificate_refused",
            "1 while new peer certificate files are rejected, otherwise 0",
            refused,
        );
        let authority = self.authority.clone();
        registry.register(
            "weft_link_authority",
            "Status of each cluster CA: 1 if trusted, 2 if it also signed this node's certificate",
            authority,
        );
        registry.register(
            "weft_link_sent_bytes",
            "Bytes of UDP and TCP payload sent to peers",
            self.sent_bytes.clone(),
        );
        registry.register(
            "weft_link_received_bytes",
            "Bytes of UDP and TCP payload received from peers",
            self.received_bytes.clone(),
        );
        registry.register(
            "weft_link_lost_packets",
            "Number of QUIC packets lost on peer connections",
            self.lost_packets.clone(),
        );
        registry.register("weft_link_open", "Number of open peer connections", self.open.clone());
        registry.register(
            "weft_link_tcp_open",
            "Number of TCP connections on which this node sends events and calls to peers",
            self.tcp_open.clone(),
        );
        registry.register(
            "weft_link_tcp_failures",
            "Number of TCP connections to a peer that failed or stalled, so that QUIC was used instead",
            self.tcp_failures.clone(),
        );
        registry.register("weft_link_connects", "Number of peer connections established", self.connects.clone());
        registry.register("weft_link_verdict", "Peer status: 0 if up, 1 if suspect, 2 if dead", self.verdict.clone());
        registry.register("weft_link_deaths", "Number of times a peer was declared dead", self.deaths.clone());
        registry.register(
            "weft_link_suspicions",
            "Number of times a peer was declared suspect",
            self.suspicions.clone(),
        );
        registry.register("weft_link_requests", "Number of requests sent to peers", self.requests.clone());
        registry.register(
            "weft_link_calls_held",
            "Number of small calls that waited for capacity at their peer",
            self.calls_held.clone(),
        );
        let queued = self.queue_bytes.clone();
        registry.register("weft_link_queue_bytes", "Bytes of requests queued for peers", queued);
        let not_sent = &self.requests_not_sent;
        let lost = &self.requests_lost;
        let late = &self.requests_late;
        registry.register(
            "weft_link_requests_not_sent",
            "Number of peer requests that failed before any byte was sent",
            not_sent.clone(),
        );
        registry.register("weft_link_requests_lost", "Number of peer requests whose connection was lost", lost.clone());
        registry.register("weft_link_requests_late", "Number of peer requests that timed out", late.clone());
        let broken = &self.streams_broken;
        registry.register(
            "weft_link_streams_broken",
            "Number of streams closed because the peer violated the protocol",
            broken.clone(),
        );
        registry.register(
            "weft_link_refused",
            "Number of peer connections rejected by this node or by the peer",
            self.refused.clone(),
        );
        let over = &self.handshakes_over_limit;
        registry.register(
            "weft_link_handshakes_over_limit",
            "Number of peer handshakes rejected at link.handshakes_max",
            over.clone(),
        );
        let failed = &self.handshakes_failed;
        registry.register(
            "weft_link_handshakes_failed",
            "Number of inbound peer handshakes that failed",
            failed.clone(),
        );
        registry.register(
            "weft_link_dials_failed",
            "Number of failed attempts to connect to a peer",
            self.dials_failed.clone(),
        );
        registry.register(
            "weft_link_gossip_dropped",
            "Number of gossip (SWIM) packets dropped by peer connections",
            self.gossip_dropped.clone(),
        );
        registry.register(
            "weft_link_tripwires_refused",
            "Number of TCP connections to the peer port that were rejected",
            self.tripwires_refused.clone(),
        );
        let receive = &self.socket_receive_bytes;
        let send = &self.socket_send_bytes;
        registry.register(
            "weft_link_socket_receive_bytes",
            "Bytes of UDP receive buffer granted by the kernel",
            receive.clone(),
        );
        registry.register(
            "weft_link_socket_send_bytes",
            "Bytes of UDP send buffer granted by the kernel",
            send.clone(),
        );
        registry.register(
            "weft_link_mtu_bytes",
            "Configured limit on the peer packet size in bytes (link.mtu), or 0 if there is none",
            self.mtu_bytes.clone(),
        );
        registry.register(
            "weft_link_packet_bytes",
            "Largest UDP payload in bytes that path MTU discovery currently allows to the peer",
            self.packet_bytes.clone(),
        );
    }

    /// Reports which CAs are trusted, and which of them signed this node's certificate.
    pub(super) fn set_authorities(&self, certificate: &Certificate, now: Millis) {
        self.authority.clear();
        for (authority, is_own) in certificate.authorities(now) {
            self.authority.get_or_create(&AuthorityLabel { authority }).set(if is_own { 2 } else { 1 });
        }
    }

    /// Forgets a peer that will not come back.
    pub(super) fn forget(&self, peer: &str) {
        let label = PeerLabel { peer: peer.to_owned() };
        self.rtt_seconds.remove(&label);
        self.clock_ahead_seconds.remove(&label);
        self.verdict.remove(&label);
        self.queue_bytes.remove(&label);
        self.packet_bytes.remove(&label);
        for family in [
            &self.sent_bytes,
            &self.received_bytes,
            &self.lost_packets,
            &self.connects,
            &self.tcp_failures,
            &self.deaths,
            &self.suspicions,
            &self.requests,
            &self.requests_not_sent,
            &self.requests_lost,
            &self.requests_late,
            &self.streams_broken,
        ] {
            family.remove(&label);
        }
    }
}
