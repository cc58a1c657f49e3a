//! The deliveries of one partition that have outlived their stream or their epoch.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_cluster_base::ids::Epoch;

use super::window::Phase;
use super::{ConsumerId, HeldDelivery, Holder, REDRIVE_OFFSETS_FROM};

/// The consumer of a reserved event. No stream has this ID.
pub(super) const UNCLAIMED: ConsumerId = ConsumerId(u64::MAX);

/// An event in flight that waits for its holder's claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reservation {
    pub(super) holder: Holder,
    /// The reason with which the delivery fails if it is not claimed. With `None`, no failure is counted.
    pub(super) failure: Option<&'static str>,
}

/// Kept apart from the window's slots, because these maps are almost always empty.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The previous leader's deliveries that have not entered the window yet, each with the deadline for its claim.
    pub(super) inherited: BTreeMap<u64, (HeldDelivery, Instant)>,
    /// The epoch and dispatch number of the events that an earlier leader delivered.
    pub(super) origins: BTreeMap<u64, (Epoch, u32)>,
    /// The events in flight for [`UNCLAIMED`].
    pub(super) unclaimed: BTreeMap<u64, Reservation>,
}

impl Reservations {
    /// Reserves an inherited event as it enters the window. Returns its phase and its attempt number.
    pub(super) fn enter(&mut self, now: Instant, offset: u64) -> Option<(Phase, u32)> {
        let (delivery, until) = self.inherited.remove(&offset).filter(|(_, until)| now < *until)?;
        self.origins.insert(offset, (delivery.epoch, delivery.dispatch));
        self.unclaimed.insert(offset, Reservation { holder: delivery.holder, failure: None });
        Some((Phase::InFlight(UNCLAIMED, until), delivery.attempt))
    }

    /// Whether the window must read beyond `next_offset` before every claim can be decided.
    pub(super) fn awaits_events(&self, next_offset: u64) -> bool {
        self.inherited.range(next_offset..).next().is_some_and(|(offset, _)| *offset < REDRIVE_OFFSETS_FROM)
    }

    /// Forgets what does not apply to an event's new phase.
    pub(super) fn record_phase(&mut self, offset: u64, phase: Phase) {
        if self.origins.is_empty() && self.unclaimed.is_empty() {
            return;
        }
        if !matches!(phase, Phase::InFlight(UNCLAIMED, _)) {
            self.unclaimed.remove(&offset);
        }
        // A repeated ack still names the origin.
        if !matches!(phase, Phase::InFlight(..) | Phase::Acked) {
            self.origins.remove(&offset);
        }
    }
}
