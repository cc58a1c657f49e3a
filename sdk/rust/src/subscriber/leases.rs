//! Tracks the deliveries whose ack deadlines a consumer extends automatically, and notices when they become stale.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::group::DeliveryId;

/// Two extensions can be late or lost before a deadline expires.
const EXTENSIONS_PER_DEADLINE: u32 = 3;

struct Lease {
    id: DeliveryId,
    attempt: u32,
    /// When the delivery arrived or, once it is taken, when the application got it.
    since: Instant,
    is_taken: bool,
}

/// The unsettled deliveries of one stream. The consumer's credit bounds their number.
pub(super) struct Leases {
    /// How long one delivery is extended.
    extension_max: Duration,
    interval: Duration,
    /// By partition and offset.
    held: BTreeMap<(u32, u64), Lease>,
    /// The latest epoch and dispatch of each partition.
    latest: BTreeMap<u32, (u64, u32)>,
    next_extension: Option<Instant>,
    /// When the application last took or settled a delivery.
    progress_at: Option<Instant>,
}

/// The result of [`Leases::take_due`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DueLeases {
    pub(super) extended: Vec<DeliveryId>,
    /// Deliveries whose handling has lasted for `extension_max`.
    pub(super) expired: Vec<DeliveryId>,
    /// Deliveries that have waited for `extension_max` while the application made no progress.
    pub(super) neglected: Vec<DeliveryId>,
}

impl Leases {
    pub(super) fn new(extension_max: Duration) -> Leases {
        Leases {
            extension_max,
            interval: Duration::from_secs(10),
            held: BTreeMap::new(),
            latest: BTreeMap::new(),
            next_extension: None,
            progress_at: None,
        }
    }

    /// Forgets the deliveries of a stream that has ended.
    pub(super) fn clear(&mut self) {
        *self = Leases::new(self.extension_max);
    }

    /// Sets the group's ack deadline. It may already apply to the held deliveries, so they are extended at once.
    pub(super) fn set_deadline(&mut self, deadline: Duration, now: Instant) {
        self.interval = (deadline / EXTENSIONS_PER_DEADLINE).max(Duration::from_millis(1));
        self.next_extension = self.next_extension.map(|_| now);
    }

    /// Adds a delivery, and returns those that it makes stale.
    pub(super) fn insert(&mut self, id: DeliveryId, attempt: u32, now: Instant) -> Vec<DeliveryId> {
        let mut stale = self.advance(id.partition, id.epoch, id.dispatch);
        let lease = Lease { id, attempt, since: now, is_taken: false };
        stale.extend(self.held.insert((id.partition, id.offset), lease).map(|older| older.id));
        self.next_extension.get_or_insert(now + self.interval);
        stale
    }

    /// Records a partition's epoch and dispatch, and returns the deliveries of earlier ones.
    pub(super) fn advance(&mut self, partition: u32, epoch: u64, dispatch: u32) -> Vec<DeliveryId> {
        let latest = self.latest.entry(partition).or_default();
        if (epoch, dispatch) <= *latest {
            return Vec::new();
        }
        *latest = (epoch, dispatch);
        self.remove_if(|lease| lease.id.partition == partition)
    }

    pub(super) fn holds(&self, id: DeliveryId, attempt: u32) -> bool {
        let lease = self.held.get(&(id.partition, id.offset));
        lease.is_some_and(|lease| lease.id == id && lease.attempt == attempt)
    }

    /// Records that the application gets a delivery, which starts its `extension_max`.
    pub(super) fn take(&mut self, id: DeliveryId, now: Instant) {
        self.progress_at = Some(now);
        if let Some(lease) = self.held.get_mut(&(id.partition, id.offset)) {
            lease.since = now;
            lease.is_taken = true;
        }
    }

    /// Stops extending a delivery. Returns `false` if it was stale.
    pub(super) fn release(&mut self, id: DeliveryId, attempt: u32, now: Instant) -> bool {
        self.progress_at = Some(now);
        self.holds(id, attempt) && self.held.remove(&(id.partition, id.offset)).is_some()
    }

    pub(super) fn next_extension(&self) -> Option<Instant> {
        self.next_extension
    }

    /// If an extension is due, returns the deliveries to extend, and those that have lost their leases.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<DueLeases> {
        self.next_extension.filter(|due| *due <= now)?;
        let extension_max = self.extension_max;
        let is_over = |since: Instant| now - since >= extension_max;
        let is_stuck = self.progress_at.is_none_or(is_over);
        let expired = self.remove_if(|lease| lease.is_taken && is_over(lease.since));
        let neglected = self.remove_if(|lease| is_stuck && is_over(lease.since));
        self.next_extension = (!self.held.is_empty()).then(|| now + self.interval);
        Some(DueLeases { extended: self.held.values().map(|lease| lease.id).collect(), expired, neglected })
    }

    fn remove_if(&mut self, is_stale: impl Fn(&Lease) -> bool) -> Vec<DeliveryId> {
        let stale = self.held.values().filter(|lease| is_stale(lease)).map(|lease| lease.id).collect();
        self.held.retain(|_, lease| !is_stale(lease));
        stale
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const FIRST: DeliveryId = DeliveryId { partition: 0, epoch: 2, dispatch: 2, offset: 7 };

    fn extended(id: DeliveryId) -> Option<DueLeases> {
        Some(DueLeases { extended: vec![id], ..DueLeases::default() })
    }

    #[test]
    fn waiting_does_not_count_while_the_application_makes_progress() {
        let start = Instant::now();
        let [second, third] = [8, 9].map(|offset| DeliveryId { offset, ..FIRST });
        let mut leases = Leases::new(25 * SECOND);
        for id in [FIRST, second, third] {
            leases.insert(id, 1, start);
        }
        leases.take(FIRST, start);
        leases.release(FIRST, 1, start + 20 * SECOND);
        leases.take(second, start + 20 * SECOND);
        let due = leases.take_due(start + 30 * SECOND);
        assert_eq!(due, Some(DueLeases { extended: vec![second, third], ..DueLeases::default() }));
        let due = leases.take_due(start + 45 * SECOND);
        assert_eq!(due, Some(DueLeases { extended: vec![], expired: vec![second], neglected: vec![third] }));
    }

    #[test]
    fn later_deliveries_make_earlier_ones_stale() {
        for (later, is_stale) in [
            (FIRST, true),
            (DeliveryId { offset: 8, ..FIRST }, false),
            (DeliveryId { offset: 8, dispatch: 3, ..FIRST }, true),
            (DeliveryId { offset: 8, epoch: 3, dispatch: 1, ..FIRST }, true),
            (DeliveryId { partition: 1, epoch: 3, ..FIRST }, false),
        ] {
            let now = Instant::now();
            let mut leases = Leases::new(SECOND);
            leases.insert(FIRST, 1, now);
            assert_eq!(leases.insert(later, 2, now), Vec::from_iter(is_stale.then_some(FIRST)), "{later:?}");
            assert_eq!(leases.release(FIRST, 1, now), !is_stale);
            assert!(leases.holds(later, 2), "releasing the earlier delivery leaves the later one");
        }
    }

    #[test]
    fn deliveries_are_extended_at_a_third_of_the_deadline_until_the_limit() {
        let start = Instant::now();
        let mut leases = Leases::new(25 * SECOND);
        leases.set_deadline(30 * SECOND, start);
        leases.insert(FIRST, 1, start);
        leases.take(FIRST, start);
        assert_eq!(leases.take_due(start + 9 * SECOND), None);
        assert_eq!(leases.take_due(start + 10 * SECOND), extended(FIRST));

        leases.set_deadline(3 * SECOND, start + 11 * SECOND);
        assert_eq!(leases.take_due(start + 11 * SECOND), extended(FIRST));
        assert_eq!(leases.next_extension(), Some(start + 12 * SECOND));

        assert_eq!(
            leases.take_due(start + 25 * SECOND),
            Some(DueLeases { expired: vec![FIRST], ..DueLeases::default() })
        );
        assert_eq!(leases.next_extension(), None);
    }
}
