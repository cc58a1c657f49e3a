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
use super::events::Known;

/// The meter of a group's task, which others may read. Cheap to clone.
#[derive(Clone)]
pub(super) struct Flow(Arc<Mutex<Meter>>);

/// An event that goes to a consumer.
pub(super) struct Given {
    partition: u32,
    offset: u64,
    since_stored: Duration,
    /// How long it took to be stored, if nobody was given it before.
    transport: Option<Duration>,
}

impl Given {
    /// `log_time`: now.
    pub(super) fn of(delivery: &Delivery, event: &Known, log_time: Millis) -> Given {
        Given {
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

    /// What was measured lately on a partition.
    pub(super) fn read(&self, partition: u32) -> FlowCounts {
        let (counts, over, in_flight) = self.0.lock().read(now(), partition);
        counts.to_proto(over, in_flight)
    }

    /// Looks where the partitions end, and how much of them is with consumers.
    pub(super) fn look(&self, replica: &ShardReplica, topic: TopicId, core: &Dispatcher) {
        let now = now();
        let mut meter = self.0.lock();
        for (index, in_flight) in core.in_flight_by_partition() {
            meter.seen(now, index, replica.end(PartitionId { topic, index }), in_flight);
        }
    }

    /// Events go to a consumer together.
    pub(super) fn given(&self, given: &[Given]) {
        let now = now();
        let mut meter = self.0.lock();
        for Given { partition, offset, since_stored, transport } in given {
            meter.given(now, *partition, *offset, *since_stored, *transport);
        }
    }

    /// A consumer has acked events; returns those that were timed.
    pub(super) fn acked(&self, consumer: ConsumerId, acked: &[ProposedRange]) -> Vec<Timed> {
        self.0.lock().acked(now(), consumer, acked)
    }

    /// What the core wants done now with events that nobody has acked.
    pub(super) fn note(&self, now: std::time::Instant, effect: &Effect) {
        let meter = || self.0.lock();
        match effect {
            Effect::Skip { propose } => {
                propose.iter().for_each(|it| meter().skipped(now, it.partition, it.last - it.first + 1));
            }
            Effect::Failed { partition, offset, .. } => meter().returned(now, *partition, *offset),
            Effect::Park { partition, offset, .. } => meter().parked(now, *partition, *offset),
            Effect::Expire { partition, .. } => meter().expired(now, *partition),
            Effect::Deliver { .. } | Effect::Ack { .. } | Effect::Pass { .. } | Effect::WantMore { .. } => {}
        }
    }

    /// Events count as handled, whoever said so.
    pub(super) fn settled(&self, partition: u32, ranges: &[(u64, u64)]) {
        let mut meter = self.0.lock();
        ranges.iter().for_each(|(first, last)| meter.settled(partition, *first, *last));
    }

    /// A consumer has gone.
    pub(super) fn left(&self, consumer: ConsumerId) {
        self.0.lock().left(consumer);
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Clocks of producers may be ahead: then it took no time.
fn between(from: Millis, to: Millis) -> Duration {
    Duration::from_millis(u64::try_from(to.0.saturating_sub(from.0)).unwrap_or(0))
}
