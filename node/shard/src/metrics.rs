//! What the shards of this node count.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge, histogram::Histogram};
use prometheus_client::registry::Registry;
use weft_cluster::flow::Timed;
use weft_cluster::shard::Trimmed;

use super::state_gauges::Gauges;
use super::topic_metrics::TopicMetrics;

/// Metrics of the owner's side. Cheap to clone.
#[derive(Clone)]
pub struct ShardMetrics {
    /// Batches committed by this node as an owner.
    pub batches: Counter,
    /// Events in them.
    pub events: Counter,
    /// Bytes in them.
    pub bytes: Counter,
    /// What these have without compression.
    pub plain_bytes: Counter,
    /// Proposals made.
    pub proposals: Counter,
    /// Bytes of each proposal.
    pub proposal_bytes: Histogram,
    /// Batches refused because a queue limit was reached.
    pub overloaded: Counter,
    /// Batches refused because the disk is nearly full.
    pub disk_full: Counter,
    /// Batches whose outcome is unknown because leadership was lost.
    pub unknown: Counter,
    /// Questions for the end of a partition that no majority confirmed this node for.
    pub unconfirmed: Counter,
    /// Bytes that wait or are being committed.
    pub queued_bytes: Gauge,
    /// Bytes in the tail cache.
    pub tail_bytes: Gauge,
    /// Reads that the tail cache answered.
    pub tail_hits: Counter,
    /// Reads that went to the segments.
    pub tail_misses: Counter,
    /// Deliver streams that are open.
    pub deliver_streams: Gauge,
    /// Events given out to consumers of groups.
    pub deliveries: Counter,
    /// Ack commands committed.
    pub acks: Counter,
    /// Events given up by groups.
    pub parked: Counter,
    /// Results that publishers were not told, for their length.
    pub results_left_out: Counter,
    /// Partitions on which a group has as many events aside as it may, once for each group.
    pub stalled: Gauge,
    /// What the shards that this node owns hold of what has a limit.
    pub(super) held: Gauges,
    /// Delayed events whose time came.
    pub delayed_delivered: Counter,
    /// Ticks of schedules published.
    pub schedule_ticks: Counter,
    /// Events that groups have skipped because their time to live was over.
    pub expired: Counter,
    /// Events that filters of groups have passed over.
    pub skipped: Counter,
    /// Events that retention has let go.
    trimmed: Counter,
    /// Of those, what groups had not handled, once for each group.
    missed: Counter,
    /// From when an event was stored until its ack; of busy groups, a part of the events.
    response_seconds: Histogram,
    /// Of that, while its consumer worked on it.
    work_seconds: Histogram,
    /// Observers of partitions, each partition counted.
    pub observers: Gauge,
    /// By topic and group.
    pub(super) named: TopicMetrics,
}

impl ShardMetrics {
    /// Nothing counted yet. `label_sets_max`: topics that are counted by name, and groups.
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
            tail_hits: Counter::default(),
            tail_misses: Counter::default(),
            deliver_streams: Gauge::default(),
            deliveries: Counter::default(),
            acks: Counter::default(),
            parked: Counter::default(),
            results_left_out: Counter::default(),
            stalled: Gauge::default(),
            held: Gauges::default(),
            delayed_delivered: Counter::default(),
            schedule_ticks: Counter::default(),
            expired: Counter::default(),
            skipped: Counter::default(),
            trimmed: Counter::default(),
            missed: Counter::default(),
            response_seconds: times(),
            work_seconds: times(),
            observers: Gauge::default(),
            named: TopicMetrics::new(label_sets_max),
        }
    }

    /// Notes how long an event took.
    pub(super) fn timed(&self, timed: &Timed) {
        self.response_seconds.observe(timed.response.as_secs_f64());
        self.work_seconds.observe(timed.work.as_secs_f64());
    }

    /// Notes what a partition has let go.
    pub(super) fn trimmed(&self, trimmed: &Trimmed) {
        self.trimmed.inc_by(trimmed.events);
        self.missed.inc_by(trimmed.missed);
    }

    /// Makes them visible under `weft_shard_*`.
    pub fn register(&self, registry: &mut Registry) {
        let mut add = |name: &str, help: &str, counter: &Counter| {
            registry.register(name, help, counter.clone());
        };
        add("weft_shard_committed_batches", "Batches committed by this node as an owner", &self.batches);
        add("weft_shard_committed_events", "Events committed by this node as an owner", &self.events);
        add("weft_shard_committed_bytes", "Bytes committed by this node as an owner", &self.bytes);
        add("weft_shard_committed_plain_bytes", "What these have without compression", &self.plain_bytes);
        add("weft_shard_proposals", "Proposals made", &self.proposals);
        add("weft_shard_overloaded", "Batches refused at a queue limit", &self.overloaded);
        add("weft_shard_disk_full", "Batches refused at the disk's watermark", &self.disk_full);
        add("weft_shard_outcome_unknown", "Batches in flight when leadership was lost", &self.unknown);
        add("weft_shard_unconfirmed_reads", "Questions that no majority confirmed this owner for", &self.unconfirmed);
        add("weft_shard_tail_hits", "Reads answered from memory", &self.tail_hits);
        add("weft_shard_tail_misses", "Reads that went to the segments", &self.tail_misses);
        add("weft_shard_deliveries", "Events given out to consumers of groups", &self.deliveries);
        add("weft_shard_acks", "Ack commands committed", &self.acks);
        add("weft_shard_parked", "Events given up by groups, for their dead-letter topics", &self.parked);
        add("weft_shard_results_left_out", "Results too long for publishers that wait", &self.results_left_out);
        add("weft_shard_delayed_delivered", "Delayed events whose time came", &self.delayed_delivered);
        add("weft_shard_schedule_ticks", "Ticks of schedules published", &self.schedule_ticks);
        add("weft_shard_expired", "Events that groups skipped: their time to live was over", &self.expired);
        add("weft_shard_skipped", "Events that filters of groups have passed over", &self.skipped);
        add("weft_shard_trimmed_events", "Events that the retention of topics has let go", &self.trimmed);
        add("weft_shard_missed_events", "Events let go before a group had handled them, for each group", &self.missed);
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| {
            registry.register(name, help, gauge.clone());
        };
        gauge("weft_shard_queued_bytes", "Bytes that wait or are being committed", &self.queued_bytes);
        gauge("weft_shard_tail_bytes", "Bytes in the tail cache", &self.tail_bytes);
        gauge("weft_shard_deliver_streams", "Deliver streams that are open", &self.deliver_streams);
        gauge("weft_shard_observers", "Partitions observed, once for each observer", &self.observers);
        gauge("weft_shard_stalled_partitions", "Partitions on which a group is at aside_events_max", &self.stalled);
        self.held.register(registry);
        self.named.register(registry);
        let mut histogram = |name: &str, help: &str, histogram: &Histogram| {
            registry.register(name, help, histogram.clone());
        };
        histogram("weft_shard_proposal_bytes", "Bytes of each proposal", &self.proposal_bytes);
        histogram("weft_shard_response_seconds", "From when an event was stored until its ack", &self.response_seconds);
        histogram("weft_shard_work_seconds", "While a consumer worked on an event", &self.work_seconds);
    }
}
