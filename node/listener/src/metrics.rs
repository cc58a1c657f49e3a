//! Metrics of the client listener.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::EncodeLabelValue;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_net::budget::MemoryBudget;
use weft_tls::CertificateMetrics;

/// The reason why a connection was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub(super) enum RejectReason {
    /// `api.connections_max`.
    Connections,
    /// `api.memory_max`.
    Memory,
    /// `api.handshake_timeout` or `api.handshakes_max`.
    Handshake,
    /// The TLS handshake failed, or the port has no TLS.
    Tls,
    /// The client sent plaintext to a TLS port.
    Plain,
    /// Neither HTTP/2 nor HTTP/1.1.
    Protocol,
}

/// The reason why the node closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub(super) enum CloseReason {
    /// `api.idle_timeout`.
    Idle,
    /// `api.keepalive_timeout`.
    Silent,
    /// `api.write_timeout`.
    Stalled,
    /// `api.resets_burst` and `api.resets_per_second`.
    Resets,
    /// The client violated HTTP/2.
    Protocol,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectLabels {
    reason: RejectReason,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CloseLabels {
    reason: CloseReason,
}

/// Metrics of the client listener. Cheap to clone.
#[derive(Clone, Default)]
pub struct ListenerMetrics {
    refused: Family<RejectLabels, Counter>,
    ended: Family<CloseLabels, Counter>,
    /// Whether any client of the public listener can set forwarding headers.
    pub(super) trusts_visitors: Gauge,
    /// Requests to Weft's own services.
    pub requests: Counter,
    /// Calls to users' services.
    pub calls: Counter,
    /// Requests and calls in flight.
    pub open: Gauge,
    /// Requests and calls rejected for lack of memory.
    pub requests_refused: Counter,
    /// Requests and calls rejected for the size of their headers.
    pub headers_refused: Counter,
    /// Messages to Weft's own services rejected for their size, their entry count or lack of memory.
    pub messages_refused: Counter,
    /// Responses aborted because the client stopped reading.
    pub stalled: Counter,
    /// Subscriptions that were closed because their client did not read.
    pub slow_consumers: Counter,
    /// HTTP/1.1 connections.
    pub http1_connections: Counter,
    /// Non-gRPC requests.
    pub http_requests: Counter,
    /// Flow-control windows that could not grow for lack of memory.
    pub windows_short: Counter,
    /// Bytes in use out of `api.memory_max`.
    pub memory_bytes: Gauge,
    /// Metrics of the port's certificate.
    pub certificate: CertificateMetrics,
}

impl ListenerMetrics {
    /// Metrics that report the use of `budget`.
    pub(super) fn with_budget(budget: &MemoryBudget) -> ListenerMetrics {
        ListenerMetrics { memory_bytes: budget.gauge(), ..ListenerMetrics::default() }
    }

    pub(super) fn refused(&self, reason: RejectReason) {
        self.refused.get_or_create(&RejectLabels { reason }).inc();
    }

    pub(super) fn ended(&self, reason: CloseReason) {
        self.ended.get_or_create(&CloseLabels { reason }).inc();
    }

    #[cfg(test)]
    pub(super) fn refused_count(&self, reason: RejectReason) -> u64 {
        self.refused.get_or_create(&RejectLabels { reason }).get()
    }

    #[cfg(test)]
    pub(super) fn ended_count(&self, reason: CloseReason) -> u64 {
        self.ended.get_or_create(&CloseLabels { reason }).get()
    }

    /// Registers the `weft_api_*` metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("weft_api_trusts_visitors", "1 if the public listener accepts forwarding headers from any client, because api.trusted_proxies has a range such as 0.0.0.0/0", self.trusts_visitors.clone());
        registry.register("weft_api_refused", "Number of client connections rejected, by reason", self.refused.clone());
        registry.register(
            "weft_api_ended",
            "Number of client connections closed by the node, by reason",
            self.ended.clone(),
        );
        registry.register("weft_api_requests", "Number of requests to Weft's own gRPC services", self.requests.clone());
        registry.register("weft_api_calls", "Number of gRPC calls received for users' services", self.calls.clone());
        registry.register(
            "weft_api_open",
            "Number of requests and calls in flight on the client port",
            self.open.clone(),
        );
        registry.register(
            "weft_api_requests_refused",
            "Number of requests and calls rejected for lack of memory (api.memory_max)",
            self.requests_refused.clone(),
        );
        registry.register(
            "weft_api_headers_refused",
            "Number of requests and calls rejected because their headers exceed api.header_bytes_max",
            self.headers_refused.clone(),
        );
        registry.register(
            "weft_api_messages_refused",
            "Number of request messages rejected for their size, their entry count or lack of memory",
            self.messages_refused.clone(),
        );
        registry.register(
            "weft_api_stalled",
            "Number of responses aborted because the client read nothing for api.stream_write_timeout",
            self.stalled.clone(),
        );
        registry.register(
            "weft_api_http1_connections",
            "Number of HTTP/1.1 client connections accepted",
            self.http1_connections.clone(),
        );
        registry.register(
            "weft_shard_slow_consumers",
            "Number of gRPC subscriptions closed because the client read nothing for api.stream_write_timeout",
            self.slow_consumers.clone(),
        );
        registry.register(
            "weft_api_http_requests",
            "Number of non-gRPC requests on the client port",
            self.http_requests.clone(),
        );
        registry.register(
            "weft_api_windows_short",
            "Number of times a flow-control window could not grow for lack of memory (api.memory_max)",
            self.windows_short.clone(),
        );
        registry.register("weft_api_memory_bytes", "Bytes in use out of api.memory_max", self.memory_bytes.clone());
    }
}
