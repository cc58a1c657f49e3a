//! Outlier detection: ejects the failing instances of a service, probes them, and readmits them with slow start.
//!
//! Successful calls do not enter the detector one by one. The caller counts them, and passes the count with the next
//! failure or evaluation. All times are microseconds of the caller's monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy::Outcome;
use weft_proto::v1::OutlierDetection;

use super::CallOrigin;

const SECOND_US: u64 = 1_000_000;
/// Minimum time between two comparisons of failure rates.
const EVALUATION_INTERVAL_US: u64 = 900_000;
/// Time in which a readmitted instance's share of calls grows from `SLOW_START_PERCENT_MIN` to all of it.
const SLOW_START_US: u64 = 10 * SECOND_US;
const SLOW_START_PERCENT_MIN: u64 = 10;
/// A probe without a result after this long no longer prevents another one.
const PROBE_TIMEOUT_US: u64 = 10 * SECOND_US;
/// A probe whose response has streamed for this long without an error has succeeded.
const PROBE_STREAMING_US: u64 = SECOND_US;
/// Each such period without an ejection halves the duration of the next one.
const FORGIVENESS_US: u64 = 30 * SECOND_US;
/// A client whose calls failed at several instances counts again after this long without such a failure.
const SUSPECT_US: u64 = 10 * SECOND_US;

/// Each evaluation halves an instance's counts, but not below this many calls, so that low traffic still adds up.
const WINDOW_CALLS_MIN: f64 = 30.0;
/// Minimum number of failures for an ejection by failure rate.
const RATE_FAILURES_MIN: f64 = 5.0;
/// Minimum difference between an outlier's failure rate and that of its peers.
const RATE_MARGIN: f64 = 0.2;
/// The same difference in standard errors (a two-proportion z-test), so that chance does not eject an instance of a
/// service whose instances all fail some calls.
const RATE_STANDARD_ERRORS: f64 = 3.5;

/// A service's `OutlierDetection` with its defaults applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutlierSettings {
    enabled: bool,
    consecutive_failures: u32,
    ejection_us: u64,
    ejection_us_max: u64,
    ejected_percent_max: usize,
    /// So many instances may be ejected whatever the percentage.
    expendable: usize,
}

impl OutlierSettings {
    /// Applies the defaults. Nothing is ejected unless `applicable`, which is false if keys have fixed owners.
    pub fn new(policy: Option<&OutlierDetection>, applicable: bool) -> OutlierSettings {
        let policy = policy.copied().unwrap_or_default();
        let or = |value: u32, default: u32| if value == 0 { default } else { value };
        let ejection_ms = or(policy.ejection_ms, 1_000);
        OutlierSettings {
            enabled: applicable && !policy.disabled,
            consecutive_failures: or(policy.consecutive_failures, 5),
            ejection_us: u64::from(ejection_ms) * 1_000,
            ejection_us_max: u64::from(or(policy.ejection_ms_max, ejection_ms.max(60_000))) * 1_000,
            ejected_percent_max: or(policy.ejected_percent_max, 50) as usize,
            expendable: 0,
        }
    }

    /// Allows `instances` ejections unless the policy sets a percentage, so that a split's fallback can replace whole subsets.
    #[must_use]
    pub fn with_expendable(self, policy: Option<&OutlierDetection>, instances: usize) -> OutlierSettings {
        let has_percent = policy.is_some_and(|policy| policy.ejected_percent_max > 0);
        OutlierSettings { expendable: if has_percent { 0 } else { instances }, ..self }
    }

    /// Returns how many of `instances` may be ejected at once.
    fn ejected_max(&self, instances: usize) -> usize {
        let share = (instances * self.ejected_percent_max / 100).max(self.expendable);
        if self.enabled { share.min(instances.saturating_sub(1)) } else { 0 }
    }

    fn duration_us(&self, ejections: u32) -> u64 {
        let factor = 1u64 << ejections.saturating_sub(1).min(40);
        self.ejection_us.saturating_mul(factor).min(self.ejection_us_max)
    }
}

/// Why an instance was ejected or readmitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EjectionReason {
    /// This many calls failed in a row.
    ConsecutiveFailures(u32),
    /// Its failure rate is well above that of its peers.
    FailureRate {
        /// The instance's rate.
        percent: u8,
        /// The rate of the other instances that are not ejected.
        peers_percent: u8,
    },
    /// Its probe failed.
    ProbeFailed,
    /// Its probe succeeded.
    ProbeSucceeded,
    /// The settings or the number of instances no longer allow so many ejections.
    OverLimit,
    /// It failed its health check, lost its home node or was deregistered.
    LeftPool,
}

impl fmt::Display for EjectionReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ConsecutiveFailures(count) => write!(formatter, "{count} consecutive failures"),
            Self::FailureRate { percent, peers_percent } => {
                write!(
                    formatter,
                    "{percent}% of its calls failed or timed out, against {peers_percent}% at the other instances"
                )
            }
            Self::ProbeFailed => formatter.write_str("its probe call failed"),
            Self::ProbeSucceeded => formatter.write_str("its probe call succeeded"),
            Self::OverLimit => formatter.write_str("the service's settings or size no longer allow the ejection"),
            Self::LeftPool => formatter.write_str("it is unhealthy or gone, and gets no calls anyway"),
        }
    }
}

/// An ejection or a readmission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EjectionChange {
    /// The instance.
    pub instance: InstanceId,
    /// The duration of the ejection, or `None` for a readmission.
    pub ejected_for_us: Option<u64>,
    /// The cause.
    pub reason: EjectionReason,
}

/// Returns whether an instance that was readmitted at `readmitted_us` takes a call. `roll` is random, or the hash of
/// the call's key: a key that has returned to the instance then stays there.
pub fn slow_start_admits(readmitted_us: u64, now_us: u64, roll: u64) -> bool {
    let elapsed_us = now_us.saturating_sub(readmitted_us).min(SLOW_START_US);
    roll % 100 < SLOW_START_PERCENT_MIN + (100 - SLOW_START_PERCENT_MIN) * elapsed_us / SLOW_START_US
}

/// Decaying counts of recent calls.
#[derive(Clone, Copy, Debug, Default)]
struct CallWindow {
    calls: f64,
    failures: f64,
}

impl CallWindow {
    fn rate(self) -> f64 {
        self.failures / self.calls
    }

    fn is_well_above(self, peers: CallWindow) -> bool {
        if self.failures < RATE_FAILURES_MIN || peers.calls < 1.0 {
            return false;
        }
        let pooled = (self.failures + peers.failures) / (self.calls + peers.calls);
        let standard_error = (pooled * (1.0 - pooled) * (1.0 / self.calls + 1.0 / peers.calls)).sqrt();
        self.rate() - peers.rate() >= RATE_MARGIN.max(RATE_STANDARD_ERRORS * standard_error)
    }

    fn decay(&mut self) {
        let factor = (WINDOW_CALLS_MIN / self.calls).clamp(0.5, 1.0);
        self.calls *= factor;
        self.failures *= factor;
    }
}

#[derive(Clone, Copy, Debug)]
struct Ejection {
    probe_at_us: u64,
    /// When the response to the current probe began.
    probe_responded_us: Option<u64>,
}

#[derive(Clone, Debug, Default)]
struct InstanceHealth {
    window: CallWindow,
    consecutive_failures: u32,
    /// The number of recent ejections, which determines the duration of the next one.
    ejections: u32,
    ejection: Option<Ejection>,
    readmitted_us: u64,
}

impl InstanceHealth {
    fn add_successes(&mut self, successes: u64) {
        if successes > 0 && self.ejection.is_none() {
            self.window.calls += successes as f64;
            self.consecutive_failures = 0;
        }
    }

    /// Ejects the instance or extends its ejection, and returns the duration.
    fn eject(&mut self, settings: &OutlierSettings, now_us: u64) -> u64 {
        if self.ejection.is_none() {
            let forgiven = now_us.saturating_sub(self.readmitted_us) / FORGIVENESS_US;
            self.ejections = self.ejections.saturating_sub(u32::try_from(forgiven).unwrap_or(u32::MAX));
        }
        if self.ejections == 0 || settings.duration_us(self.ejections) < settings.ejection_us_max {
            self.ejections += 1;
        }
        let duration_us = settings.duration_us(self.ejections);
        self.ejection = Some(Ejection { probe_at_us: now_us + duration_us, probe_responded_us: None });
        duration_us
    }

    fn readmit(&mut self, instance: InstanceId, reason: EjectionReason, now_us: u64) -> EjectionChange {
        *self = InstanceHealth { ejections: self.ejections, readmitted_us: now_us, ..InstanceHealth::default() };
        EjectionChange { instance, ejected_for_us: None, reason }
    }
}

/// The outlier detection of one service on one node. It holds one entry per instance in the pool.
#[derive(Clone, Debug, Default)]
pub struct OutlierDetector {
    instances: BTreeMap<InstanceId, InstanceHealth>,
    next_evaluation_us: u64,
    suspect: Option<Suspect>,
}

/// The client of the latest failed call, which has not had a successful one since.
#[derive(Clone, Debug)]
struct Suspect {
    origin: CallOrigin,
    /// Whether all its failed calls had the key of `origin`.
    has_one_key: bool,
    failed_at: BTreeSet<InstanceId>,
    /// Whether one of those instances has since served another client or key.
    do_others_succeed: bool,
    failed_us: u64,
}

impl Suspect {
    fn covers(&self, origin: CallOrigin) -> bool {
        self.origin.is_same_client(origin) && (!self.has_one_key || self.origin.key == origin.key)
    }

    /// Returns whether the evidence points to its requests rather than to the instances.
    fn is_confirmed(&self) -> bool {
        self.failed_at.len() > 1 && self.do_others_succeed
    }
}

/// A failed call that was not a probe.
#[derive(Clone, Copy, Debug)]
pub struct InstanceFailure {
    /// The instance.
    pub instance: InstanceId,
    /// The instance's successes that the detector has not been given yet.
    pub earlier_successes: u64,
    /// Whether the call only ran into its deadline or was throttled. Any instance might have done the same, so such a failure
    /// counts towards the comparison with peers but not towards consecutive failures.
    pub is_inconclusive: bool,
    /// Who made the call.
    pub origin: CallOrigin,
}

impl OutlierDetector {
    /// Records a failure in a pool of `pool_size` instances.
    pub fn record_failure(
        &mut self,
        settings: &OutlierSettings,
        pool_size: usize,
        failure: InstanceFailure,
        now_us: u64,
    ) -> Option<EjectionChange> {
        let is_excused = self.blames_client(failure, now_us);
        let health = self.instances.entry(failure.instance).or_default();
        health.add_successes(failure.earlier_successes);
        if health.ejection.is_some() || is_excused {
            return None;
        }
        health.window.calls += 1.0;
        health.window.failures += 1.0;
        if failure.is_inconclusive {
            return None;
        }
        health.consecutive_failures = health.consecutive_failures.saturating_add(1);
        let count = health.consecutive_failures;
        if count < settings.consecutive_failures || self.ejected().count() >= settings.ejected_max(pool_size) {
            return None;
        }
        self.eject(settings, failure.instance, EjectionReason::ConsecutiveFailures(count), now_us)
    }

    /// Updates the suspect, and returns whether a failure is its client's own.
    fn blames_client(&mut self, failure: InstanceFailure, now_us: u64) -> bool {
        let InstanceFailure { instance, origin, .. } = failure;
        self.suspect.take_if(|suspect| !suspect.origin.is_same_client(origin));
        let suspect = self.suspect.get_or_insert_with(|| Suspect {
            origin,
            has_one_key: true,
            failed_at: BTreeSet::new(),
            do_others_succeed: false,
            failed_us: now_us,
        });
        suspect.has_one_key &= suspect.origin.key == origin.key;
        suspect.failed_at.insert(instance);
        suspect.failed_us = now_us;
        suspect.is_confirmed()
    }

    /// Returns whether [`record_success`](Self::record_success) can have any effect.
    pub fn has_suspect(&self) -> bool {
        self.suspect.is_some()
    }

    /// Records who made a successful call. This is separate from counting it.
    pub fn record_success(&mut self, instance: InstanceId, origin: CallOrigin) {
        self.suspect.take_if(|suspect| suspect.covers(origin));
        if let Some(suspect) = &mut self.suspect {
            suspect.do_others_succeed |= suspect.failed_at.contains(&instance);
        }
    }

    /// Returns whether a client's calls only fail, at several instances, while those of others succeed.
    pub fn fails_alone(&self, origin: CallOrigin) -> bool {
        self.suspect.as_ref().is_some_and(|suspect| suspect.is_confirmed() && suspect.covers(origin))
    }

    /// Returns when an ejected instance may get its next probe, or `None` if it is not ejected.
    pub fn probe_at_us(&self, instance: InstanceId) -> Option<u64> {
        Some(self.instances.get(&instance)?.ejection?.probe_at_us)
    }

    /// Makes a call the instance's only probe, if one is due.
    pub fn start_probe(&mut self, instance: InstanceId, now_us: u64) -> bool {
        let due = self.ejection_mut(instance).filter(|ejection| ejection.probe_at_us <= now_us);
        due.map(|ejection| ejection.probe_at_us = now_us + PROBE_TIMEOUT_US).is_some()
    }

    /// Records that the response to a probe has begun without an error. A stream can last too long to await its end.
    pub fn probe_responded(&mut self, instance: InstanceId, now_us: u64) {
        if let Some(ejection) = self.ejection_mut(instance) {
            ejection.probe_responded_us = Some(now_us);
        }
    }

    /// Records the result of a probe. After a neutral one, the next probe is due after the same duration again.
    pub fn finish_probe(
        &mut self,
        settings: &OutlierSettings,
        instance: InstanceId,
        outcome: Outcome,
        now_us: u64,
    ) -> Option<EjectionChange> {
        let health = self.instances.get_mut(&instance)?;
        let ejection = health.ejection.as_mut()?;
        match outcome {
            Outcome::Failure => self.eject(settings, instance, EjectionReason::ProbeFailed, now_us),
            Outcome::Neutral if ejection.probe_responded_us.is_none() => {
                ejection.probe_at_us = now_us + settings.duration_us(health.ejections);
                None
            }
            Outcome::Success | Outcome::Neutral => {
                Some(health.readmit(instance, EjectionReason::ProbeSucceeded, now_us))
            }
        }
    }

    /// Returns whether `evaluate` should be called.
    pub fn is_evaluation_due(&self, now_us: u64) -> bool {
        self.next_evaluation_us <= now_us
    }

    /// Compares failure rates, and enforces the limit on ejections. `pool` lists the instances that can be called, each
    /// with its successes that the detector has not been given yet. All others are forgotten.
    pub fn evaluate(
        &mut self,
        settings: &OutlierSettings,
        pool: &[(InstanceId, u64)],
        now_us: u64,
    ) -> Vec<EjectionChange> {
        self.next_evaluation_us = now_us + EVALUATION_INTERVAL_US;
        let mut changes = Vec::new();
        let mut previous = std::mem::take(&mut self.instances);
        for &(instance, successes) in pool {
            let mut health = previous.remove(&instance).unwrap_or_default();
            health.add_successes(successes);
            let responded_us = health.ejection.and_then(|ejection| ejection.probe_responded_us);
            if responded_us.is_some_and(|since_us| since_us + PROBE_STREAMING_US <= now_us) {
                changes.push(health.readmit(instance, EjectionReason::ProbeSucceeded, now_us));
            }
            self.instances.insert(instance, health);
        }
        for (instance, mut health) in previous.into_iter().filter(|(_, health)| health.ejection.is_some()) {
            changes.push(health.readmit(instance, EjectionReason::LeftPool, now_us));
        }

        self.suspect.take_if(|suspect| suspect.failed_us + SUSPECT_US <= now_us);
        if let Some(suspect) = &mut self.suspect {
            suspect.failed_at.retain(|instance| self.instances.contains_key(instance));
        }

        let ejected_max = settings.ejected_max(pool.len());
        let ejected = self.instances.iter_mut().filter(|(_, health)| health.ejection.is_some());
        for (instance, health) in ejected.skip(ejected_max) {
            changes.push(health.readmit(*instance, EjectionReason::OverLimit, now_us));
        }
        while self.ejected().count() < ejected_max
            && let Some((instance, reason)) = self.worst_outlier()
        {
            changes.extend(self.eject(settings, instance, reason, now_us));
        }

        self.instances.values_mut().for_each(|health| health.window.decay());
        changes
    }

    /// Returns the instance with the highest failure rate among those that are well above their peers.
    fn worst_outlier(&self) -> Option<(InstanceId, EjectionReason)> {
        let admitted = || self.instances.iter().filter(|(_, health)| health.ejection.is_none());
        let calls: f64 = admitted().map(|(_, health)| health.window.calls).sum();
        let failures: f64 = admitted().map(|(_, health)| health.window.failures).sum();
        let peers = |own: CallWindow| CallWindow { calls: calls - own.calls, failures: failures - own.failures };
        let windows = admitted().map(|(instance, health)| (*instance, health.window));
        let outliers = windows.filter(|(_, own)| own.is_well_above(peers(*own)));
        let (instance, own) = outliers.max_by(|first, second| first.1.rate().total_cmp(&second.1.rate()))?;
        let percent = |window: CallWindow| (window.rate() * 100.0).round() as u8;
        Some((instance, EjectionReason::FailureRate { percent: percent(own), peers_percent: percent(peers(own)) }))
    }

    fn eject(
        &mut self,
        settings: &OutlierSettings,
        instance: InstanceId,
        reason: EjectionReason,
        now_us: u64,
    ) -> Option<EjectionChange> {
        let duration_us = self.instances.get_mut(&instance)?.eject(settings, now_us);
        Some(EjectionChange { instance, ejected_for_us: Some(duration_us), reason })
    }

    /// Returns the ejected instances.
    pub fn ejected(&self) -> impl Iterator<Item = InstanceId> {
        self.instances.iter().filter(|(_, health)| health.ejection.is_some()).map(|(instance, _)| *instance)
    }

    fn ejection_mut(&mut self, instance: InstanceId) -> Option<&mut Ejection> {
        self.instances.get_mut(&instance)?.ejection.as_mut()
    }
}

#[cfg(test)]
mod tests;
