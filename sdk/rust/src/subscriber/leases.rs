//! Tracks a consumer's unsettled deliveries: which are still its own, and when to extend their ack deadlines.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::group::DeliveryId;

/// Two extensions can be late or lost before a deadline expires.
const EXTENSIONS_PER_DEADLINE: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The application has not taken the delivery.
    Waiting,
    Started,
    /// The application has dropped it, or has held it for too long. The node counts it until its ack deadline.
    Abandoned,
}

/// Distinguishes a delivery from other deliveries of its event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseId {
    pub(super) delivery: DeliveryId,
    serial: u64,
}

struct Lease {
    id: LeaseId,
    phase: Phase,
    /// When its phase began.
    since: Instant,
}

/// The consumer's window bounds the number of leases.
pub(super) struct Leases {
    /// How long one delivery is extended. Zero disables extension.
    extension_max: Duration,
    ack_deadline: Duration,
    /// By partition and offset.
    held: BTreeMap<(u32, u64), Lease>,
    serial: u64,
    check_at: Option<Instant>,
}

/// The result of [`Leases::take_due`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DueLeases {
    pub(super) extended: Vec<DeliveryId>,
    /// Whether a delivery's handling has lasted for `extension_max`.
    pub(super) has_expired: bool,
}

impl Leases {
    pub(super) fn new(extension_max: Duration) -> Leases {
        let ack_deadline = Duration::from_secs(30);
        Leases { extension_max, ack_deadline, held: BTreeMap::new(), serial: 0, check_at: None }
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    /// Sets the group's ack deadline. It may already apply to the held deliveries, so they are extended at once.
    pub(super) fn set_deadline(&mut self, deadline: Duration, now: Instant) {
        self.ack_deadline = deadline;
        self.check_at = self.check_at.map(|_| now);
    }

    pub(super) fn ack_deadline(&self) -> Duration {
        self.ack_deadline
    }

    fn interval(&self) -> Duration {
        (self.ack_deadline / EXTENSIONS_PER_DEADLINE).max(Duration::from_millis(1))
    }

    /// Adds a waiting delivery. Also returns whether it replaces an earlier one of its event.
    pub(super) fn insert(&mut self, delivery: DeliveryId, now: Instant) -> (LeaseId, bool) {
        self.serial += 1;
        let id = LeaseId { delivery, serial: self.serial };
        let earlier = self.held.insert(delivery.position(), Lease { id, phase: Phase::Waiting, since: now });
        if self.check_at.is_none() {
            self.check_at = Some(now + self.interval());
        }
        (id, earlier.is_some())
    }

    /// Whether the consumer may still process a delivery.
    pub(super) fn holds(&self, id: LeaseId) -> bool {
        self.held.get(&id.delivery.position()).is_some_and(|lease| lease.id == id && lease.phase != Phase::Abandoned)
    }

    /// Moves a delivery to its next phase, unless it is stale.
    pub(super) fn advance(&mut self, id: LeaseId, phase: Phase, now: Instant) {
        if let Some(lease) = self.held.get_mut(&id.delivery.position())
            && lease.id == id
            && lease.phase != phase
        {
            lease.phase = phase;
            lease.since = now;
        }
    }

    /// Forgets a delivery. Returns `false` if it was forgotten before.
    pub(super) fn remove(&mut self, id: LeaseId) -> bool {
        let position = id.delivery.position();
        self.held.get(&position).is_some_and(|lease| lease.id == id) && self.held.remove(&position).is_some()
    }

    /// Forgets and returns the deliveries that `is_selected` accepts.
    pub(super) fn remove_if(&mut self, is_selected: impl Fn(DeliveryId, Phase) -> bool) -> Vec<DeliveryId> {
        let removed = self.held.extract_if(.., |_, lease| is_selected(lease.id.delivery, lease.phase));
        removed.map(|(_, lease)| lease.id.delivery).collect()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = DeliveryId> {
        self.held.values().map(|lease| lease.id.delivery)
    }

    /// Returns when to call `take_due` next.
    pub(super) fn check_at(&self) -> Option<Instant> {
        self.check_at
    }

    /// If a check is due, returns the deliveries to extend, and gives up those that have been held for too long.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<DueLeases> {
        self.check_at.filter(|due| *due <= now)?;
        self.held.retain(|_, lease| lease.phase != Phase::Abandoned || now - lease.since < self.ack_deadline);
        let mut due = DueLeases::default();
        self.check_at = (!self.held.is_empty()).then(|| now + self.interval());
        if self.extension_max.is_zero() {
            return Some(due);
        }

        for lease in self.held.values_mut() {
            match lease.phase {
                Phase::Started if now - lease.since >= self.extension_max => {
                    lease.phase = Phase::Abandoned;
                    lease.since = now;
                    due.has_expired = true;
                }
                Phase::Waiting | Phase::Started => due.extended.push(lease.id.delivery),
                Phase::Abandoned => {}
            }
        }
        Some(due)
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
    fn a_redelivery_makes_the_earlier_delivery_stale() {
        let now = Instant::now();
        let mut leases = Leases::new(SECOND);
        let (earlier, _) = leases.insert(FIRST, now);
        let (later, has_replaced) = leases.insert(FIRST, now);
        assert!(has_replaced && !leases.holds(earlier) && !leases.remove(earlier));
        assert!(leases.holds(later), "removing the earlier delivery leaves the later one");
    }

    #[test]
    fn deliveries_are_extended_at_a_third_of_the_deadline_until_the_limit() {
        let start = Instant::now();
        let mut leases = Leases::new(25 * SECOND);
        leases.set_deadline(30 * SECOND, start);
        let (id, _) = leases.insert(FIRST, start);
        leases.advance(id, Phase::Started, start);
        assert_eq!(leases.take_due(start + 9 * SECOND), None);
        assert_eq!(leases.take_due(start + 10 * SECOND), extended(FIRST));

        leases.set_deadline(3 * SECOND, start + 11 * SECOND);
        assert_eq!(leases.take_due(start + 11 * SECOND), extended(FIRST));
        assert_eq!(leases.check_at(), Some(start + 12 * SECOND));

        assert_eq!(leases.take_due(start + 25 * SECOND), Some(DueLeases { has_expired: true, ..DueLeases::default() }));
        assert!(!leases.holds(id));
        assert_eq!(leases.take_due(start + 28 * SECOND), Some(DueLeases::default()));
        assert_eq!(leases.len(), 0);
        assert_eq!(leases.check_at(), None);
    }
}
