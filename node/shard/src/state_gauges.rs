//! Gauges of the size-limited parts of shard state, summed over the shards that this node leads.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_cluster_events::shard::State;

/// One gauge for each limit. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct StateGauges {
    delayed: Gauge,
    awaited: Gauge,
    ids: Gauge,
    outbox: Gauge,
    outputs: Gauge,
    output_bytes: Gauge,
    /// Set by the stall tracker.
    pub(super) stalls: Gauge,
}

impl StateGauges {
    pub(super) fn register(&self, registry: &mut Registry) {
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge("weft_shard_delayed_events", "Number of delayed events that are not yet due", &self.delayed);
        gauge(
            "weft_shard_awaited_events",
            "Number of events whose publishers wait for consumer groups, counted per group",
            &self.awaited,
        );
        gauge("weft_shard_event_ids", "Number of event IDs held for deduplication", &self.ids);
        gauge(
            "weft_shard_outbox_events",
            "Number of events waiting to be published to dead-letter topics",
            &self.outbox,
        );
        gauge(
            "weft_shard_output_events",
            "Number of outputs of acks that are not stored in their topics yet",
            &self.outputs,
        );
        gauge(
            "weft_shard_output_bytes",
            "Bytes of outputs of acks that are not stored in their topics yet",
            &self.output_bytes,
        );
        gauge(
            "weft_shard_blocked_queues",
            "Number of queues of dead letters, outputs, delayed events or deliveries that keep failing, as listed in the cluster status",
            &self.stalls,
        );
    }

    fn all(&self) -> [&Gauge; 6] {
        [&self.delayed, &self.awaited, &self.ids, &self.outbox, &self.outputs, &self.output_bytes]
    }
}

/// One shard's contribution to the gauges while this node leads it. Dropping it subtracts the contribution.
pub(super) struct ShardGaugeShare {
    gauges: StateGauges,
    counts: [i64; 6],
}

impl ShardGaugeShare {
    pub(super) fn new(gauges: StateGauges) -> ShardGaugeShare {
        ShardGaugeShare { gauges, counts: [0; 6] }
    }

    /// Updates the contribution from the shard's state.
    pub(super) fn update(&mut self, shard: &State) {
        let counts = [
            shard.delayed().len(),
            shard.awaited().count(),
            shard.known_ids(),
            shard.outbox().records().len(),
            shard.outputs().events(),
            shard.outputs().bytes(),
        ];
        self.set(counts.map(|count| i64::try_from(count).unwrap_or(i64::MAX)));
        if shard.forgets_ids_early() {
            let detail = "a shard forgets event IDs before their deduplication window ends, so it can store duplicates";
            weft_host::capacity::reached("dedup_ids_max", detail);
        }
    }

    /// Removes the contribution, because this node does not lead the shard.
    pub(super) fn clear(&mut self) {
        self.set([0; 6]);
    }

    fn set(&mut self, counts: [i64; 6]) {
        for ((gauge, new), old) in self.gauges.all().into_iter().zip(counts).zip(self.counts) {
            gauge.inc_by(new - old);
        }
        self.counts = counts;
    }
}

impl Drop for ShardGaugeShare {
    fn drop(&mut self) {
        self.clear();
    }
}
