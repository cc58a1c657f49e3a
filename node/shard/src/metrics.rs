//! Shard metrics.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge, histogram::Histogram};
use prometheus_client::registry::Registry;
use weft_cluster_events::flow::Timed;
use weft_cluster_events::shard::TrimmedPartition;

use super::kafka_groups::KafkaGroupMetrics;
use super::state_gauges::StateGauges;
use super::topic_metrics::TopicMetrics;
use super::transactions::TransactionMetrics;

/// Metrics of shard leaders. Cheap to clone.
#[derive(Clone)]
pub struct ShardMetrics {
    /// Batches committed by this node as an owner.
    pub batches: Counter,
    /// Events committed.
    pub events: Counter,
    /// Bytes committed.
    pub bytes: Counter,
    /// Uncompressed bytes committed.
    pub plain_bytes: Counter,
    /// Proposals made.
    pub proposals: Counter,
    /// Bytes of each proposal.
    pub proposal_bytes: Histogram,
    /// Batches rejected because a queue limit was reached.
    pub overloaded: Counter,
    /// Batches rejected because the disk is nearly full.
    pub disk_full: Counter,
    /// Batches whose outcome is unknown because leadership was lost.
    pub unknown: Counter,
    /// Reads for which no quorum confirmed this node's leadership.
    pub unconfirmed: Counter,
    /// Bytes queued or being committed.
    pub queued_bytes: Gauge,
    /// Bytes in the tail cache.
    pub tail_bytes: Gauge,
    /// Bytes in key indexes.
    pub key_index_bytes: Gauge,
    /// Key indexes that were dropped because they alone exceeded the memory limit.
    pub key_index_oversized: Counter,
    /// Reads that the tail cache answered.
    pub tail_hits: Counter,
    /// Reads that went to the segments.
    pub tail_misses: Counter,
    /// Deliver streams that are open.
    pub deliver_streams: Gauge,
    /// Events delivered to consumers in groups.
    pub deliveries: Counter,
    /// Ack commands committed.
    pub acks: Counter,
    /// Events dead-lettered by groups.
    pub parked: Counter,
    /// Results too large to return to waiting publishers.
    pub results_left_out: Counter,
    /// Partitions on which a group has reached `aside_events_max`, counted per group.
    pub stalled: Gauge,
    /// Sizes of the limited parts of the state of the shards that this node leads.
    pub(super) state_gauges: StateGauges,
    /// Delayed events published when due.
    pub delayed_delivered: Counter,
    /// Ticks of schedules published.
    pub schedule_ticks: Counter,
    /// Events that groups skipped because their TTL had expired.
    pub expired: Counter,
    /// Keys that were deleted because their TTL had ended, or by retention.
    pub(super) expired_keys: Counter,
    /// Events skipped by group filters.
    pub skipped: Counter,
    /// Producer sessions that expired.
    pub(super) expired_producers: Counter,
    /// Events deleted by retention.
    trimmed: Counter,
    /// Events deleted by retention before a group processed them, counted per group.
    missed: Counter,
    /// Seconds from storing an event to its ack. Sampled for busy groups.
    response_seconds: Histogram,
    /// Seconds that a consumer spent processing an event.
    work_seconds: Histogram,
    /// Observed partitions, counted per observer.
    pub observers: Gauge,
    /// Metrics by topic and group.
    pub(super) by_topic: TopicMetrics,
    pub(super) kafka_groups: KafkaGroupMetrics,
    pub(super) transactions: TransactionMetrics,
}

impl ShardMetrics {
    /// `label_sets_max` limits the number of topics, and separately of groups, that get their own labels.
    pub(super) fn new(label_sets_max: usize) -> Self {
        let proposal_sizes = (0..10).map(|power| 1024.0 * 4f64.powi(power));
        let times = || Histogram::new((0..10).map(|power| 0.001 * 4f64.powi(power)));
        ShardMetrics {
            batches: Counter::default(),
            events: Counter::default(),
            bytes: Counter::default(),
            plain_bytes: Counter::default(),
            proposals: Counter::default(),
            proposal_bytes: Histogram::new(proposal_sizes),
            overloaded: Counter::default(),
            disk_full: Counter::default(),
            unknown: Counter::default(),
            unconfirmed: Counter::default(),
            queued_bytes: Gauge::default(),
            tail_bytes: Gauge::default(),
            key_index_bytes: Gauge::default(),
            key_index_oversized: Counter::default(),
            tail_hits: Counter::default(),
            tail_misses: Counter::default(),
            deliver_streams: Gauge::default(),
            deliveries: Counter::default(),
            acks: Counter::default(),
            parked: Counter::default(),
            results_left_out: Counter::default(),
            stalled: Gauge::default(),
            state_gauges: StateGauges::default(),
            delayed_delivered: Counter::default(),
            schedule_ticks: Counter::default(),
            expired: Counter::default(),
            expired_keys: Counter::default(),
            skipped: Counter::default(),
            expired_producers: Counter::default(),
            trimmed: Counter::default(),
            missed: Counter::default(),
            response_seconds: times(),
            work_seconds: times(),
            observers: Gauge::default(),
            by_topic: TopicMetrics::new(label_sets_max),
            kafka_groups: KafkaGroupMetrics::default(),
            transactions: TransactionMetrics::default(),
        }
    }

    /// Records the timing of an acked event.
    pub(super) fn timed(&self, timed: &Timed) {
        self.response_seconds.observe(timed.response.as_secs_f64());
        self.work_seconds.observe(timed.work.as_secs_f64());
    }

    /// Records events deleted by retention.
    pub(super) fn trimmed(&self, trimmed: &TrimmedPartition) {
        self.trimmed.inc_by(trimmed.events);
        self.missed.inc_by(trimmed.missed);
    }

    /// Registers the metrics as `weft_shard_*`.
    pub fn register(&self, registry: &mut Registry) {
        let mut add = |name: &str, help: &str, counter: &Counter| {
            registry.register(name, help, counter.clone());
        };
        add("weft_shard_committed_batches", "Number of batches committed by this node as shard leader", &self.batches);
        add(
            "weft_shard_expired_producers",
            "Number of idle producer sessions that this node expired as shard leader",
            &self.expired_producers,
        );
        add("weft_shard_committed_events", "Number of events committed by this node as shard leader", &self.events);
        add("weft_shard_committed_bytes", "Bytes committed by this node as shard leader", &self.bytes);
        add(
            "weft_shard_committed_plain_bytes",
            "Uncompressed bytes committed by this node as shard leader",
            &self.plain_bytes,
        );
        add("weft_shard_proposals", "Number of Raft proposals by this node's shard leaders", &self.proposals);
        add("weft_shard_overloaded", "Number of batches rejected because a shard queue was full", &self.overloaded);
        add("weft_shard_disk_full", "Number of batches rejected because the disk was nearly full", &self.disk_full);
        add("weft_shard_outcome_unknown", "Number of batches in flight when shard leadership was lost", &self.unknown);
        add(
            "weft_shard_unconfirmed_reads",
            "Number of reads for which no quorum confirmed this node's shard leadership",
            &self.unconfirmed,
        );
        add("weft_shard_tail_hits", "Number of reads served from the in-memory tail cache", &self.tail_hits);
        add(
            "weft_shard_tail_misses",
            "Number of reads that missed the tail cache and used segments",
            &self.tail_misses,
        );
        add(
            "weft_shard_key_index_oversized",
            "Number of key indexes that exceeded shards.key_index_bytes_max",
            &self.key_index_oversized,
        );
        add("weft_shard_deliveries", "Number of events delivered to consumers in groups", &self.deliveries);
        add("weft_shard_acks", "Number of ack commands committed", &self.acks);
        add("weft_shard_parked", "Number of events dead-lettered by consumer groups", &self.parked);
        add(
            "weft_shard_results_left_out",
            "Number of consumer results too large to return to waiting publishers",
            &self.results_left_out,
        );
        add("weft_shard_delayed_delivered", "Number of delayed events published when due", &self.delayed_delivered);
        add("weft_shard_schedule_ticks", "Number of schedule ticks published", &self.schedule_ticks);
        add("weft_shard_expired", "Number of events that groups skipped because their TTL had expired", &self.expired);
        add("weft_shard_expired_keys", "Number of keys deleted because of their TTL or retention", &self.expired_keys);
        add("weft_shard_skipped", "Number of events skipped by consumer group filters", &self.skipped);
        add("weft_shard_trimmed_events", "Number of events deleted by retention", &self.trimmed);
        add(
            "weft_shard_missed_events",
            "Number of events deleted by retention before a group processed them, counted per group",
            &self.missed,
        );
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| {
            registry.register(name, help, gauge.clone());
        };
        gauge("weft_shard_queued_bytes", "Bytes of batches queued or being committed", &self.queued_bytes);
        gauge("weft_shard_key_index_bytes", "Bytes in key indexes", &self.key_index_bytes);
        gauge("weft_shard_tail_bytes", "Bytes in the tail cache", &self.tail_bytes);
        gauge(
            "weft_shard_deliver_streams",
            "Number of open delivery streams at this node's shard leaders",
            &self.deliver_streams,
        );
        gauge("weft_shard_observers", "Number of observed partitions, counted per observer", &self.observers);
        gauge(
            "weft_shard_stalled_partitions",
            "Number of partitions on which a group has reached aside_events_max, counted per group",
            &self.stalled,
        );
        self.state_gauges.register(registry);
        self.by_topic.register(registry);
        self.kafka_groups.register(registry);
        self.transactions.register(registry);
        let mut histogram = |name: &str, help: &str, histogram: &Histogram| {
            registry.register(name, help, histogram.clone());
        };
        histogram("weft_shard_proposal_bytes", "Size of each shard proposal in bytes", &self.proposal_bytes);
        histogram(
            "weft_shard_response_seconds",
            "Seconds from storing an event to its ack; sampled for busy groups",
            &self.response_seconds,
        );
        histogram("weft_shard_work_seconds", "Seconds that a consumer spent processing an event", &self.work_seconds);
    }
}
