//! Measures a group's event flow by reporting the dispatch task's activity to `weft_cluster_events::flow`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_events::delivery::{ConsumerId, Delivery, Dispatcher, Effect, ProposedRange};
use weft_cluster_events::flow::{Meter, Timed};
use weft_proto::internal::v1::FlowCounts;

use super::super::replica::ShardReplica;
use super::events::CachedEvent;

/// The flow meter of a group's task, shared with its readers. Cheap to clone.
#[derive(Clone)]
pub(super) struct Flow(Arc<Mutex<Meter>>);

/// The timing of one delivery.
pub(super) struct DeliveryTiming {
    partition: u32,
    offset: u64,
    since_stored: Duration,
    /// The time from the event's creation until it was stored. Set only for the first attempt.
    transport: Option<Duration>,
}

impl DeliveryTiming {
    /// `log_time` is the current log time.
    pub(super) fn of(delivery: &Delivery, event: &CachedEvent, log_time: Millis) -> DeliveryTiming {
        DeliveryTiming {
            partition: delivery.partition,
            offset: delivery.offset,
            since_stored: between(event.stored, log_time),
            transport: (delivery.attempt == 1).then(|| between(event.happened, event.stored)),
        }
    }
}

impl Flow {
    pub(super) fn new() -> Flow {
        Flow(Arc::new(Mutex::new(Meter::new(now()))))
    }

    /// Returns the recent measurements for a partition.
    pub(super) fn read(&self, partition: u32) -> FlowCounts {
        let (counts, over, in_flight) = self.0.lock().read(now(), partition);
        counts.to_proto(over, in_flight)
    }

    /// Samples each partition's end offset and number of in-flight events.
    pub(super) fn sample(&self, replica: &ShardReplica, topic: TopicId, core: &Dispatcher) {
        let now = now();
        let mut meter = self.0.lock();
        for (index, in_flight) in core.in_flight_by_partition() {
            meter.seen(now, index, replica.end(PartitionId { topic, index }), in_flight);
        }
    }

    /// Records events that are delivered to a consumer together.
    pub(super) fn record_deliveries(&self, timings: &[DeliveryTiming]) {
        let now = now();
        let mut meter = self.0.lock();
        for DeliveryTiming { partition, offset, since_stored, transport } in timings {
            meter.delivered(now, *partition, *offset, *since_stored, *transport);
        }
    }

    /// Records a consumer's acks, and returns the timings of the sampled events among them.
    pub(super) fn acked(&self, consumer: ConsumerId, acked: &[ProposedRange]) -> Vec<Timed> {
        self.0.lock().acked(now(), consumer, acked)
    }

    /// Records a dispatcher effect that skips, fails, dead-letters or expires events.
    pub(super) fn record_effect(&self, now: std::time::Instant, effect: &Effect) {
        let meter = || self.0.lock();
        match effect {
            Effect::Skip { propose } => {
                propose.iter().for_each(|it| meter().skipped(now, it.partition, it.last - it.first + 1));
            }
            Effect::Failed { partition, offset, .. } => meter().returned(now, *partition, *offset),
            Effect::Park { partition, offset, .. } => meter().parked(now, *partition, *offset),
            Effect::Expire { partition, .. } => meter().expired(now, *partition),
            Effect::Deliver { .. } | Effect::Ack { .. } | Effect::SkipDeleted { .. } | Effect::WantMore { .. } => {}
        }
    }

    /// Records that events count as processed, whether they were acked or settled otherwise.
    pub(super) fn settled(&self, partition: u32, ranges: &[(u64, u64)]) {
        let mut meter = self.0.lock();
        ranges.iter().for_each(|(first, last)| meter.settled(partition, *first, *last));
    }

    /// Records that a consumer has left.
    pub(super) fn left(&self, consumer: ConsumerId) {
        self.0.lock().left(consumer);
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Returns the time from `from` to `to`, or zero if it is negative, because a producer's clock may be ahead.
fn between(from: Millis, to: Millis) -> Duration {
    Duration::from_millis(u64::try_from(to.0.saturating_sub(from.0)).unwrap_or(0))
}
