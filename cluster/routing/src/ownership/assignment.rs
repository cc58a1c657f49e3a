//! Distributes slots over instances in proportion to their weights, moving as few as possible.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap};

use weft_proto::internal::v1::SlotRecord;

/// An instance's claim to one more slot.
#[derive(PartialEq, Eq)]
struct Claim {
    instance: u64,
    weight: u64,
    slots: u64,
}

impl Ord for Claim {
    fn cmp(&self, other: &Claim) -> Ordering {
        let mine = self.weight * (2 * other.slots + 1);
        let theirs = other.weight * (2 * self.slots + 1);
        (mine, Reverse(self.instance)).cmp(&(theirs, Reverse(other.instance)))
    }
}

impl PartialOrd for Claim {
    fn partial_cmp(&self, other: &Claim) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Returns each instance's number of slots, by the Sainte-Laguë method. Unlike rounding, it never gives an instance more slots
/// because another one joins, or fewer because another one leaves.
fn shares(slots: usize, weights: &BTreeMap<u64, u32>) -> BTreeMap<u64, usize> {
    let claim = |(&instance, &weight): (&u64, &u32)| Claim { instance, weight: weight.max(1).into(), slots: 0 };
    let mut claims: BinaryHeap<Claim> = weights.iter().map(claim).collect();
    for _ in 0..slots {
        if let Some(mut strongest) = claims.peek_mut() {
            strongest.slots += 1;
        }
    }
    claims.into_iter().map(|claim| (claim.instance, claim.slots as usize)).collect()
}

/// Returns the instance that each slot should belong to, or 0 if `weights` is empty. `weights` is keyed by instance ID.
pub(super) fn targets(slots: &[SlotRecord], weights: &BTreeMap<u64, u32>) -> Vec<u64> {
    let mut remaining = shares(slots.len(), weights);
    let mut targets = vec![0; slots.len()];

    // An instance with too many slots first loses those that are still moving to it.
    for keep_owned in [true, false] {
        for (record, target) in slots.iter().zip(&mut targets) {
            if (record.successor == record.instance) == keep_owned
                && let Some(left) = remaining.get_mut(&record.successor).filter(|left| **left > 0)
            {
                *left -= 1;
                *target = record.successor;
            }
        }
    }

    let vacancies = remaining.into_iter().flat_map(|(instance, left)| std::iter::repeat_n(instance, left));
    for (target, instance) in targets.iter_mut().filter(|target| **target == 0).zip(vacancies) {
        *target = instance;
    }
    targets
}
