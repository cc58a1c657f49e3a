//! Builds the flow report of a group for clients.

use std::time::Duration;

use weft_proto::internal::v1::FlowCounts;
use weft_proto::v1::{EventsWay, FlowPrediction, GroupFlow};

use super::{Counts, Lifecycle, Queue};

/// The percentile of `consumers_needed` and `response_p99_ms`.
const SHARE: f64 = 0.99;

/// Builds a group's report from its partitions' counts, grouped by shard. `lag` is the number of unacked events, and
/// `response_ms` the requested target response time.
pub fn report(group: &str, shards: &[Vec<FlowCounts>], lag: u64, consumers: u32, response_ms: u32) -> GroupFlow {
    let partitions = || shards.iter().flatten();
    let per_s =
        |events: fn(&FlowCounts) -> f64| partitions().map(|counts| events(counts) * 1e3 / over_ms(counts)).sum();
    let arrivals_per_s: f64 = per_s(wanted);
    let consumed_per_s: f64 = per_s(|counts| counts.consumed as f64);
    let service_s = service_s(shards, consumers, consumed_per_s);
    let mut counts = Counts::default();
    partitions().for_each(|partition| counts += Counts::from(partition));
    counts.worked = Duration::from_secs_f64(service_s * counts.timed as f64);
    let in_flight = partitions().map(|partition| partition.in_flight).sum();
    let mean_ms = |time: Duration| if counts.timed == 0 { 0.0 } else { time.as_secs_f64() * 1e3 / counts.timed as f64 };
    let queue = Queue::new(arrivals_per_s, service_s, consumers);
    let needed = (response_ms > 0 && service_s > 0.0)
        .then(|| Queue::servers_for(arrivals_per_s, service_s, SHARE, f64::from(response_ms) / 1e3));
    GroupFlow {
        group: group.to_owned(),
        over_ms: partitions().map(|counts| counts.over_ms).max().unwrap_or(0).try_into().unwrap_or(u32::MAX),
        arrivals_per_s,
        consumed_per_s,
        consumers,
        service_ms: service_s * 1e3,
        utilisation: if consumers == 0 { 0.0 } else { arrivals_per_s * service_s / f64::from(consumers) },
        in_flight,
        waiting: lag.saturating_sub(in_flight),
        wait_ms: mean_ms(counts.waited()),
        response_ms: mean_ms(counts.response),
        predicted: queue.as_ref().map(prediction),
        consumers_needed: needed.flatten(),
        way: Lifecycle::of(&counts).as_ref().and_then(lifecycle_report),
    }
}

fn over_ms(counts: &FlowCounts) -> f64 {
    counts.over_ms.max(1) as f64
}

/// Returns the mean processing time per event: the consumers' busy time divided by their throughput.
///
/// A shard sees a consumer as busy while it holds one of that shard's events, even if it is working on another shard's.
/// The shares therefore do not add up. A consumer is idle only if it is idle for every shard, and the shards are
/// assumed to be independent.
fn service_s(shards: &[Vec<FlowCounts>], consumers: u32, consumed_per_s: f64) -> f64 {
    if consumed_per_s == 0.0 {
        return 0.0;
    }
    let consumers = f64::from(consumers.max(1));
    let worked_ms = |counts: &FlowCounts| match counts.timed {
        0 => 0.0,
        timed => counts.worked_us as f64 / 1e3 * counts.consumed as f64 / timed as f64,
    };
    let busy = |shard: &Vec<FlowCounts>| {
        let share: f64 = shard.iter().map(|counts| worked_ms(counts) / over_ms(counts)).sum();
        (share / consumers).min(1.0)
    };
    let idle: f64 = shards.iter().map(|shard| 1.0 - busy(shard)).product();
    (1.0 - idle) * consumers / consumed_per_s
}

/// Estimates the stored events that pass the group's filter, from the share of the processed events that did.
fn wanted(counts: &FlowCounts) -> f64 {
    let taken = counts.consumed + counts.parked + counts.expired;
    let looked_at = taken + counts.skipped;
    let share = if looked_at == 0 { 1.0 } else { taken as f64 / looked_at as f64 };
    counts.stored as f64 * share
}

fn prediction(queue: &Queue) -> FlowPrediction {
    FlowPrediction {
        waiting_probability: queue.waiting_probability(),
        waiting: queue.waiting(),
        wait_ms: queue.wait_s() * 1e3,
        response_ms: queue.response_s() * 1e3,
        response_p99_ms: queue.response_within_s(SHARE) * 1e3,
    }
}

fn lifecycle_report(journey: &Lifecycle) -> Option<EventsWay> {
    let way = journey.outcome()?;
    Some(EventsWay {
        transport_ms: journey.transport_s * 1e3,
        consumed: way.consumed,
        parked: way.parked,
        expired: way.expired,
        deliveries: way.deliveries,
        time_ms: way.time_s * 1e3,
    })
}

impl From<&FlowCounts> for Counts {
    fn from(counts: &FlowCounts) -> Counts {
        Counts {
            stored: counts.stored,
            arrived: counts.arrived,
            transport: Duration::from_micros(counts.transport_us),
            consumed: counts.consumed,
            timed: counts.timed,
            response: Duration::from_micros(counts.response_us),
            worked: Duration::from_micros(counts.worked_us),
            returned: counts.returned,
            parked: counts.parked,
            expired: counts.expired,
            skipped: counts.skipped,
        }
    }
}

impl Counts {
    /// Converts the counts for other nodes. They cover the duration `over`.
    pub fn to_proto(&self, over: Duration, in_flight: usize) -> FlowCounts {
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        FlowCounts {
            over_ms: us(over) / 1_000,
            in_flight: in_flight as u64,
            stored: self.stored,
            arrived: self.arrived,
            transport_us: us(self.transport),
            consumed: self.consumed,
            timed: self.timed,
            response_us: us(self.response),
            worked_us: us(self.worked),
            returned: self.returned,
            parked: self.parked,
            expired: self.expired,
            skipped: self.skipped,
        }
    }
}
