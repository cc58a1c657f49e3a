//! Selects a percentage of a service's calls: for splits, zone spill-over, mirroring and fault injection.
//!
//! Random numbers would miss a 10 % share by more than a point in one of three runs of 1,000 calls. Multiples of an irrational
//! number modulo 1 spread evenly instead, so the share is nearly exact over any run of calls.

use weft_cluster_base::ids::Millis;
use weft_cluster_registry::policy::CallPolicy;
use weft_proto::v1::FaultInjection;

/// The purposes of a selection. Each has its own irrational step, so that they select independently of each other.
#[derive(Clone, Copy)]
#[repr(u64)]
pub(super) enum Sequence {
    /// The fraction of the golden ratio.
    Split = 0x9e37_79b9_7f4a_7c15,
    /// The fraction of the square root of 2.
    Zone = 0x6a09_e667_f3bc_c909,
    /// The fraction of the square root of 3.
    Mirror = 0xbb67_ae85_84ca_a73b,
    /// The fraction of the square root of 7.
    Delay = 0xa54f_f53a_5f1d_36f1,
    /// The fraction of the square root of 11.
    Abort = 0x510e_527f_ade6_82d1,
}

impl Sequence {
    /// Returns the position of a service's call number `turn`, as a fraction of 2^64.
    pub(super) fn position(self, turn: u64) -> u64 {
        turn.wrapping_mul(self as u64)
    }

    /// Returns whether call number `turn` is among `percent` of the calls.
    pub(super) fn selects(self, turn: u64, percent: u32) -> bool {
        scaled(self.position(turn), 100) < u64::from(percent)
    }
}

/// Maps a position to a number below `total`.
pub(super) fn scaled(position: u64, total: u64) -> u64 {
    ((u128::from(position) * u128::from(total)) >> 64) as u64
}

/// The fault to inject into one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The delay in milliseconds, or 0.
    pub delay_ms: u32,
    /// Whether the call fails after the delay.
    pub abort: bool,
}

impl Fault {
    /// Returns the fault to inject into call number `turn`. `now` is only called if fault injection is configured.
    pub fn select(policy: &CallPolicy<'_>, turn: u64, now: impl Fn() -> Millis) -> Option<Fault> {
        let is_active = |fault: &FaultInjection| now().0 < fault.expires_ms;
        let injection = policy.section(|policy| policy.fault.filter(is_active))?;
        let is_delayed = Sequence::Delay.selects(turn, injection.delay_percent);
        let abort = Sequence::Abort.selects(turn, injection.abort_percent);
        (is_delayed || abort).then_some(Fault { delay_ms: if is_delayed { injection.delay_ms } else { 0 }, abort })
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::policy::CallTarget;
    use weft_proto::v1::Policy;

    use super::*;

    #[test]
    fn faults_hit_their_shares_independently_until_they_expire() {
        let injection = FaultInjection { delay_ms: 7, delay_percent: 50, abort_percent: 20, expires_ms: 1_000 };
        let policies = [Policy { fault: Some(injection), ..Policy::default() }];
        let policy = CallPolicy::new(&policies, &CallTarget { service: "shop.Cart", method: "Get", path: "" });
        let count = |now: i64, wanted: Fault| {
            (0..1_000).filter(|turn| Fault::select(&policy, *turn, || Millis(now)) == Some(wanted)).count()
        };
        for (delay_ms, abort, expected) in [(7, false, 400), (7, true, 100), (0, true, 100)] {
            let fault = Fault { delay_ms, abort };
            assert!(count(999, fault).abs_diff(expected) <= 10, "{fault:?}: {}", count(999, fault));
            assert_eq!(count(1_000, fault), 0);
        }
    }
}
