//! Metrics of the Thrift listener.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_thrift_wire::{Protocol, Transport};
use weft_tls::CertificateMetrics;

/// The reason why the node closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub(super) enum CloseReason {
    /// `thrift.idle_timeout`.
    Idle,
    /// `thrift.handshake_timeout` or `thrift.handshakes_max`.
    Handshake,
    /// `thrift.read_timeout`.
    Slow,
    /// `thrift.write_timeout`.
    Stalled,
    /// `thrift.memory_max`.
    Memory,
    /// The TLS handshake failed or was unexpected.
    Tls,
    /// The client sent invalid Thrift.
    Protocol,
    /// The server connection of its session ended.
    Instance,
}

impl CloseReason {
    /// Returns the text to log if no more specific error is known.
    pub(super) fn reason(self) -> &'static str {
        match self {
            CloseReason::Idle => "it had no call for thrift.idle_timeout",
            CloseReason::Handshake => {
                "its TLS handshake took too long (thrift.handshake_timeout, thrift.handshakes_max)"
            }
            CloseReason::Slow => "the client paused within a message for thrift.read_timeout",
            CloseReason::Stalled => "the client read none of a response for thrift.write_timeout",
            CloseReason::Memory => "there is no memory for it (thrift.memory_max)",
            CloseReason::Tls => {
                "the client started a TLS handshake, but TLS is disabled (thrift.tls) or already established"
            }
            CloseReason::Protocol => "the client sent invalid Thrift",
            CloseReason::Instance => "the instance closed the connection of its session",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CloseLabels {
    reason: CloseReason,
}

/// The protocol and transport of a call.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    protocol: &'static str,
    transport: &'static str,
}

/// Metrics of the Thrift listener. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Metrics {
    ended: Family<CloseLabels, Counter>,
    calls: Family<CallLabels, Counter>,
    /// The number of calls in flight.
    pub(super) open: Gauge,
    /// The number of failed oneway calls, which are not reported to the client.
    pub(super) oneway_failures: Counter,
    /// Bytes in use out of `thrift.memory_max`.
    pub(super) memory_bytes: Gauge,
    /// The metrics of the ports' certificate.
    pub(super) certificate: CertificateMetrics,
}

impl Metrics {
    pub(super) fn ended(&self, reason: CloseReason) {
        self.ended.get_or_create(&CloseLabels { reason }).inc();
    }

    #[cfg(test)]
    pub(super) fn ended_count(&self, reason: CloseReason) -> u64 {
        self.ended.get_or_create(&CloseLabels { reason }).get()
    }

    pub(super) fn called(&self, protocol: Protocol, transport: Transport) {
        let transport = match transport {
            Transport::Unframed => "unframed",
            Transport::Framed => "framed",
            Transport::Header => "header",
            Transport::Http => "http",
        };
        self.calls.get_or_create(&CallLabels { protocol: protocol.name(), transport }).inc();
    }

    /// Registers the metrics as `weft_thrift_*`.
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_thrift_ended",
            "Number of Thrift connections closed by the node, by reason",
            self.ended.clone(),
        );
        registry.register(
            "weft_thrift_calls",
            "Number of Thrift calls, by the client's protocol and transport",
            self.calls.clone(),
        );
        registry.register("weft_thrift_open", "Number of Thrift calls in flight", self.open.clone());
        registry.register(
            "weft_thrift_oneway_failures",
            "Number of failed oneway Thrift calls, which are not reported to the client",
            self.oneway_failures.clone(),
        );
        registry.register(
            "weft_thrift_memory_bytes",
            "Bytes in use out of thrift.memory_max",
            self.memory_bytes.clone(),
        );
    }
}
