//! Metrics of the Kafka listener.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_host::AcceptMetrics;
use weft_kafka_wire::{ApiKey, ErrorCode};
use weft_tls::CertificateMetrics;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KafkaApiLabels {
    api: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KafkaErrorLabels {
    api: &'static str,
    code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KafkaCloseLabels {
    reason: &'static str,
}

/// Metrics of the Kafka listener.
#[derive(Default)]
pub(crate) struct KafkaMetrics {
    requests: Family<KafkaApiLabels, Counter>,
    errors: Family<KafkaErrorLabels, Counter>,
    closed: Family<KafkaCloseLabels, Counter>,
    pub(crate) requests_in_flight: Gauge,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) fetches_waiting: Gauge,
    pub(crate) fetch_memory_shortages: Counter,
    pub(crate) conversions_shared: Counter,
    pub(crate) conversion_cache_bytes: Gauge,
    pub(crate) accept: AcceptMetrics,
    pub(crate) certificate: CertificateMetrics,
    pub(crate) load_balancer_certificate: CertificateMetrics,
}

impl KafkaMetrics {
    pub(crate) fn count_request(&self, api: ApiKey) {
        self.requests.get_or_create(&KafkaApiLabels { api: api.name() }).inc();
    }

    pub(crate) fn count_error(&self, api: ApiKey, code: ErrorCode) {
        self.errors.get_or_create(&KafkaErrorLabels { api: api.name(), code: code.name() }).inc();
    }

    /// Returns the counter of the connections that the node has closed for `reason`.
    pub(crate) fn closed_connections(&self, reason: &'static str) -> Counter {
        self.closed.get_or_create(&KafkaCloseLabels { reason }).clone()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.accept.register(registry, "kafka");
        registry.register("weft_kafka_requests", "Number of Kafka requests, by API", self.requests.clone());
        registry.register(
            "weft_kafka_errors",
            "Number of Kafka responses that contain an error, by API and first error code",
            self.errors.clone(),
        );
        registry.register(
            "weft_kafka_connections_closed",
            "Number of Kafka connections closed by the node, by reason",
            self.closed.clone(),
        );
        registry.register(
            "weft_kafka_requests_in_flight",
            "Number of Kafka requests that await their response",
            self.requests_in_flight.clone(),
        );
        registry.register("weft_kafka_received_bytes", "Bytes of Kafka requests", self.received_bytes.clone());
        registry.register("weft_kafka_sent_bytes", "Bytes of Kafka responses", self.sent_bytes.clone());
        registry.register(
            "weft_kafka_fetches_waiting",
            "Number of Kafka Fetch requests that are waiting for records",
            self.fetches_waiting.clone(),
        );
        registry.register(
            "weft_kafka_fetch_memory_shortages",
            "Number of times that a Kafka Fetch request was limited by api.memory_max",
            self.fetch_memory_shortages.clone(),
        );
        registry.register(
            "weft_kafka_conversions_shared",
            "Number of fetched batches that were already converted for another Fetch request",
            self.conversions_shared.clone(),
        );
        registry.register(
            "weft_kafka_conversion_cache_bytes",
            "Bytes of converted batches that are kept for other Kafka consumers, at most 16 MiB",
            self.conversion_cache_bytes.clone(),
        );
    }
}
