//! Measures a group's events on a shard leader, with the monotonic clock.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::{Duration, Instant};

use crate::delivery::{ConsumerId, ProposedRange};

/// The counts cover between one and two of these periods.
pub const PERIOD: Duration = Duration::from_secs(30);
/// The number of events per partition and period that are all timed. Beyond it only one in [`STRIDE`] is, because
/// timing costs as much as dispatching.
const TIMED_MAX: u64 = 1_000;
const STRIDE: u64 = 16;

/// The outcomes of a group's events within a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Stored in the partition, for all groups.
    pub stored: u64,
    /// Timed events that were delivered for the first time.
    pub arrived: u64,
    /// The total time of the `arrived` events from their own timestamps until they were stored.
    pub transport: Duration,
    /// Acked by consumers.
    pub consumed: u64,
    /// The number of acked events that were timed. At low rates, all are.
    pub timed: u64,
    /// The total time of the `timed` events from being stored until their ack.
    pub response: Duration,
    /// The part of `response` in which consumers processed these events, rather than earlier ones.
    pub worked: Duration,
    /// Failed deliveries that are retried.
    pub returned: u64,
    pub parked: u64,
    pub expired: u64,
    /// Excluded by the group's filter.
    pub skipped: u64,
}

impl Counts {
    /// The part of `response` in which no consumer worked on the events.
    pub fn waited(&self) -> Duration {
        self.response.saturating_sub(self.worked)
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, more: Counts) {
        self.stored += more.stored;
        self.arrived += more.arrived;
        self.transport += more.transport;
        self.consumed += more.consumed;
        self.timed += more.timed;
        self.response += more.response;
        self.worked += more.worked;
        self.returned += more.returned;
        self.parked += more.parked;
        self.expired += more.expired;
        self.skipped += more.skipped;
    }
}

/// How long an event took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed {
    /// From when it was stored until its ack.
    pub response: Duration,
    /// Of that, while its consumer worked on it.
    pub work: Duration,
}

/// A timed event in flight.
#[derive(Clone, Copy, Debug)]
struct TimedDelivery {
    stored: Instant,
    given: Instant,
}

#[derive(Debug, Default)]
struct Partition {
    out: BTreeMap<u64, TimedDelivery>,
    /// Events with consumers, timed or not.
    in_flight: usize,
    /// The partition's end offset at the last observation.
    end: Option<u64>,
    /// The previous period, then the current one.
    counts: [Counts; 2],
}

/// Measures one group on one shard.
#[derive(Debug)]
pub struct Meter {
    /// The starts of the previous period and of the current one.
    began: [Instant; 2],
    partitions: BTreeMap<u32, Partition>,
    /// The time of each consumer's last ack, since when it can work on later events.
    free: BTreeMap<ConsumerId, Instant>,
}

impl Meter {
    pub fn new(now: Instant) -> Meter {
        Meter { began: [now; 2], partitions: BTreeMap::new(), free: BTreeMap::new() }
    }

    /// Returns a partition's counts, the time that they cover, and the number of events in flight.
    pub fn read(&mut self, now: Instant, partition: u32) -> (Counts, Duration, usize) {
        self.turn(now);
        let over = now.saturating_duration_since(self.began[0]);
        let Some(partition) = self.partitions.get(&partition) else { return (Counts::default(), over, 0) };
        let mut counts = partition.counts[0];
        counts += partition.counts[1];
        (counts, over, partition.in_flight)
    }

    /// Records a partition's end offset and its number of events in flight.
    pub fn seen(&mut self, now: Instant, partition: u32, end: u64, in_flight: usize) {
        let partition = self.partition(now, partition);
        let before = partition.end.replace(end).unwrap_or(end);
        partition.counts[1].stored += end.saturating_sub(before);
        partition.in_flight = in_flight;
    }

    /// Records a delivery, `since_stored` after the event was stored. For a first delivery, `transport` is the time
    /// from the event's own timestamp until it was stored.
    pub fn delivered(
        &mut self,
        now: Instant,
        partition: u32,
        offset: u64,
        since_stored: Duration,
        transport: Option<Duration>,
    ) {
        let partition = self.partition(now, partition);
        let counts = &mut partition.counts[1];
        if counts.arrived >= TIMED_MAX && !offset.is_multiple_of(STRIDE) {
            return;
        }
        let stored = now.checked_sub(since_stored).unwrap_or(now);
        partition.out.insert(offset, TimedDelivery { stored, given: now });
        if let Some(transport) = transport {
            counts.arrived += 1;
            counts.transport += transport;
        }
    }

    /// Records events that a consumer acked together, and returns the timed ones. Its work on them began at its
    /// previous ack or at their first delivery, whichever is later: time queued at the consumer is not work.
    pub fn acked(&mut self, now: Instant, consumer: ConsumerId, ranges: &[ProposedRange]) -> Vec<Timed> {
        let mut timed = Vec::new();
        let mut events = 0;
        for ProposedRange { partition: index, first, last } in ranges.iter().copied() {
            let partition = self.partition(now, index);
            timed.extend(take(&mut partition.out, first, last).into_iter().map(|event| (index, event)));
            partition.counts[1].consumed += last - first + 1;
            events += last - first + 1;
        }
        let free = self.free.insert(consumer, now);
        let Some(given) = timed.iter().map(|(_, event)| event.given).min() else { return Vec::new() };
        let begun = free.map_or(given, |free| free.max(given));
        let work = now.saturating_duration_since(begun) / u32::try_from(events).unwrap_or(u32::MAX);
        let time = |(partition, event): (u32, TimedDelivery)| {
            let response = now.saturating_duration_since(event.stored);
            let counts = self.count(now, partition);
            counts.timed += 1;
            counts.response += response;
            counts.worked += work;
            Timed { response, work }
        };
        timed.into_iter().map(time).collect()
    }

    /// A delivery has failed.
    pub fn returned(&mut self, now: Instant, partition: u32, offset: u64) {
        self.partition(now, partition).out.remove(&offset);
        self.count(now, partition).returned += 1;
    }

    /// Records a parked event.
    pub fn parked(&mut self, now: Instant, partition: u32, offset: u64) {
        self.partition(now, partition).out.remove(&offset);
        self.count(now, partition).parked += 1;
    }

    /// Records an expired event.
    pub fn expired(&mut self, now: Instant, partition: u32) {
        self.count(now, partition).expired += 1;
    }

    /// Records events that the filter excluded.
    pub fn skipped(&mut self, now: Instant, partition: u32, events: u64) {
        self.count(now, partition).skipped += events;
    }

    /// Stops timing events that were settled in any way.
    pub fn settled(&mut self, partition: u32, first: u64, last: u64) {
        if let Some(partition) = self.partitions.get_mut(&partition) {
            take(&mut partition.out, first, last);
        }
    }

    /// A consumer has gone.
    pub fn left(&mut self, consumer: ConsumerId) {
        self.free.remove(&consumer);
    }

    fn count(&mut self, now: Instant, partition: u32) -> &mut Counts {
        &mut self.partition(now, partition).counts[1]
    }

    fn partition(&mut self, now: Instant, partition: u32) -> &mut Partition {
        self.turn(now);
        self.partitions.entry(partition).or_default()
    }

    /// Starts a new period if the current one has ended, and drops the previous one.
    fn turn(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.began[1]);
        if age < PERIOD {
            return;
        }
        let is_recent = age < PERIOD * 2;
        self.began = [if is_recent { self.began[1] } else { now }, now];
        for partition in self.partitions.values_mut() {
            let before = if is_recent { partition.counts[1] } else { Counts::default() };
            partition.counts = [before, Counts::default()];
        }
    }
}

/// Removes and returns the events within first..=last.
fn take(out: &mut BTreeMap<u64, TimedDelivery>, first: u64, last: u64) -> Vec<TimedDelivery> {
    let offsets: Vec<u64> = out.range(first..=last).map(|(offset, _)| *offset).collect();
    offsets.iter().filter_map(|offset| out.remove(offset)).collect()
}
