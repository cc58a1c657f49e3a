//! Health checks and leases of service instances at their home node, and the choice of a new home node.
//!
//! [`Home`] takes registrations, lease renewals, connection failures and check results. It emits the checks to run, the
//! health changes to write and the expired instances to remove. Callers see only the registry, so a decision is
//! repeated until the registry has it.

mod holders;
mod leases;
mod listeners;
mod loans;
mod owners;
mod rehoming;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{InstanceId, Millis};
use weft_cluster_registry::registry::claimed_addresses;
use weft_common::Backoff;
use weft_proto::internal::v1::{InstanceFlip, InstanceRecord};
use xxhash_rust::xxh3::xxh3_64;

use holders::Holders;
pub use holders::{HOLDERS_MAX, Holder};
use leases::Leases;
pub use listeners::node_listener_at;
pub use loans::{LOAN_TERM, Loans};
pub use owners::{may_outlast_lease, owner_of, revocation};
pub use rehoming::{Homes, displaced, home_anywhere, home_of, rehome};

/// Maximum number of health changes in one registry command.
pub const HEALTH_CHANGES_MAX: usize = 1_000;
/// Maximum number of concurrent removals of expired instances.
pub const REMOVALS_MAX: usize = 32;
/// The pause between two writes of health changes, so that they are batched.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// The delay before a failed write or removal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The minimum time between the starts of two checks of an instance, however many calls fail.
const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// How long a member of the mesh outlasts its lease. Its callers would dial its addresses in plaintext afterwards.
const ABSENCE_MAX: Duration = Duration::from_secs(3_600);
/// The extension of such a lease. It covers a few checks, after which an agent that responds again has renewed it.
const ABSENCE_STEP: Duration = Duration::from_secs(10);

/// Why a health check failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckFailure {
    /// One sentence for operators.
    pub reason: String,
    /// The instance accepted the connection but did not respond in time, as a server does whose workers are all occupied.
    pub is_unanswered: bool,
}

impl From<String> for CheckFailure {
    fn from(reason: String) -> CheckFailure {
        CheckFailure { reason, is_unanswered: false }
    }
}

/// An input to [`Home::handle`].
#[derive(Clone, Debug)]
pub enum Input {
    /// The current registry record of an instance whose home is this node.
    Put(Arc<InstanceRecord>),
    /// The instance was removed, or has another home node.
    Gone(InstanceId),
    /// A call could not reach the instance, so it should be checked early.
    CheckNow(InstanceId),
    /// A check has ended. Each `Effect::Check` must be completed exactly once.
    Checked {
        id: InstanceId,
        /// As in `Effect::Check`.
        number: u64,
        result: Result<(), CheckFailure>,
    },
    /// The last `Effect::Write` has ended. If true, the registry applied it, and the new records have already been
    /// passed to `Put`.
    Written(bool),
    /// An `Effect::Remove` has ended. True if the registry responded, even with a rejection.
    Removed(InstanceId, bool),
    /// An overdue instance must be removed.
    Revoked(InstanceId),
    /// Time has passed.
    Tick,
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Run the health check that the instance's record specifies.
    Check {
        id: InstanceId,
        /// Returned in `Input::Checked`.
        number: u64,
    },
    /// Write these health changes to the registry. No further write is emitted before `Input::Written`.
    Write(Vec<InstanceFlip>),
    /// A member of the mesh has outlasted its lease. Pass [`Input::Revoked`] unless it [`may_outlast_lease`].
    Overdue(InstanceId),
    /// The lease has expired: remove the instance, if its registration time is still this one.
    Remove(InstanceId, Millis),
}

/// Instance counts, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Instances whose home this node is.
    pub instances: usize,
    /// Instances that are healthy.
    pub healthy: usize,
    /// Checks in flight.
    pub checking: usize,
    /// Health changes that the registry does not have yet.
    pub unwritten: usize,
}

/// The instances of one home node.
#[derive(Debug)]
pub struct Home {
    checks_max: usize,
    watched: BTreeMap<InstanceId, Watched>,
    due: BTreeSet<(Instant, InstanceId)>,
    running: usize,
    numbers: u64,
    healthy: usize,
    /// Instances whose health in the registry is outdated.
    unwritten: BTreeSet<InstanceId>,
    writing: bool,
    write_after: Option<Instant>,
    leases: Leases,
    /// These outlast a repeated registration, which is how another holder joins.
    holders: BTreeMap<InstanceId, Holders>,
    /// Expired instances that await removal.
    expired: BTreeSet<InstanceId>,
    removals: usize,
}

#[derive(Debug)]
struct Watched {
    record: Arc<InstanceRecord>,
    healthy: bool,
    /// It was healthy, and its checks have since failed only by going unanswered.
    is_busy: bool,
    reason: String,
    /// Consecutive results that contradict `healthy`.
    against: u32,
    /// A call has failed to connect, so a single failed check marks the instance unhealthy.
    call_failed: bool,
    /// The number of failed checks since registration, until the first passes. These checks start fast and back off.
    unproven: Option<u32>,
    stage: Stage,
    began: Option<Instant>,
    /// The time by which its lease has been extended since its last renewal.
    overdue: Duration,
    /// Whether its lease has expired.
    ended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Due(Instant),
    /// The check's number, and whether a call has failed while it ran.
    Running(u64, bool),
}

impl Home {
    /// Creates a home without instances. `checks_max` limits concurrent checks, and is at least 1.
    pub fn new(now: Instant, checks_max: usize) -> Home {
        Home {
            checks_max: checks_max.max(1),
            watched: BTreeMap::new(),
            due: BTreeSet::new(),
            running: 0,
            numbers: 0,
            healthy: 0,
            unwritten: BTreeSet::new(),
            writing: false,
            write_after: None,
            leases: Leases::new(now),
            holders: BTreeMap::new(),
            expired: BTreeSet::new(),
            removals: 0,
        }
    }

    /// Processes one input and appends the resulting actions to `effects`.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        self.leases.observe(now);
        match input {
            Input::Put(record) => self.put(now, record),
            Input::Gone(id) => {
                self.gone(id);
                self.holders.remove(&id);
            }
            Input::CheckNow(id) => self.check_now(now, id),
            Input::Checked { id, number, result } => self.checked(now, id, number, result),
            Input::Written(taken) => {
                self.writing = false;
                self.write_after = Some(now + if taken { WRITE_PAUSE } else { RETRY_DELAY });
            }
            Input::Removed(id, answered) => self.removed(now, id, answered),
            Input::Revoked(id) => {
                if let Some(watched) = self.watched.get_mut(&id).filter(|watched| !watched.overdue.is_zero()) {
                    watched.overdue = ABSENCE_MAX;
                    self.leases.grant_for(now, id, Duration::ZERO);
                }
            }
            Input::Tick => {}
        }
        self.end_leases(now, effects);
        self.start_checks(now, effects);
        self.write(now, effects);
    }

    /// Renews a lease. Returns false if the instance is unknown or its lease has expired.
    pub fn renew(&mut self, now: Instant, id: InstanceId) -> bool {
        self.leases.observe(now);
        let Some(watched) = self.watched.get_mut(&id).filter(|watched| !watched.ended) else { return false };
        watched.overdue = Duration::ZERO;
        self.leases.grant(now, id, watched.record.ttl_ms);
        true
    }

    /// Records that the holder with this ID has registered or renewed an instance.
    pub fn hold(&mut self, now: Instant, id: InstanceId, holder: u64) {
        if let Some(ttl) = self.ttl(id) {
            self.holders.entry(id).or_default().renew(self.leases.clock(now), holder, ttl);
        }
    }

    /// Ends a holder's share of a lease. Returns whether the instance must stay registered for other holders.
    pub fn release(&mut self, now: Instant, id: InstanceId, holder: Holder) -> bool {
        self.leases.observe(now);
        let clock = self.leases.clock(now);
        self.ttl(id).is_some() && self.holders.get_mut(&id).is_some_and(|holders| holders.release(clock, holder))
    }

    /// Returns the IDs of an instance's holders, for its next home node.
    pub fn holders(&self, now: Instant, id: InstanceId) -> Vec<u64> {
        self.holders.get(&id).into_iter().flat_map(|holders| holders.live(self.leases.clock(now))).collect()
    }

    fn ttl(&self, id: InstanceId) -> Option<Duration> {
        self.record(id).map(|record| Duration::from_millis(record.ttl_ms.into())).filter(|ttl| !ttl.is_zero())
    }

    /// When `Input::Tick` is due, at the latest.
    pub fn next_deadline(&self) -> Option<Instant> {
        let check = self.due.first().map(|(at, _)| *at).filter(|_| self.running < self.checks_max);
        let write = self.write_after.filter(|_| !self.writing && !self.unwritten.is_empty());
        [check, write, self.leases.next()].into_iter().flatten().min()
    }

    /// The record of an instance that this node is the home of.
    pub fn record(&self, id: InstanceId) -> Option<&Arc<InstanceRecord>> {
        self.watched.get(&id).map(|watched| &watched.record)
    }

    pub fn counts(&self) -> Counts {
        Counts {
            instances: self.watched.len(),
            healthy: self.healthy,
            checking: self.running,
            unwritten: self.unwritten.len(),
        }
    }

    fn put(&mut self, now: Instant, record: Arc<InstanceRecord>) {
        let id = InstanceId(record.id);
        if let Some(known) =
            self.watched.get_mut(&id).filter(|known| known.record.registered_ms == record.registered_ms)
        {
            // The same registration, for example after a health change was written. The local health state is newer.
            known.record = record;
            return self.compare(id);
        }
        self.gone(id);
        self.leases.grant(now, id, record.ttl_ms);
        self.healthy += usize::from(record.healthy);
        self.due.insert((now, id));
        let watched = Watched {
            healthy: record.healthy,
            is_busy: record.is_busy,
            reason: record.reason.clone(),
            against: 0,
            call_failed: false,
            unproven: (!record.healthy && !record.is_busy).then_some(0),
            stage: Stage::Due(now),
            began: None,
            overdue: Duration::ZERO,
            ended: false,
            record,
        };
        self.watched.insert(id, watched);
    }

    fn gone(&mut self, id: InstanceId) {
        let Some(watched) = self.watched.remove(&id) else { return };
        if let Stage::Due(at) = watched.stage {
            self.due.remove(&(at, id));
        }
        self.healthy -= usize::from(watched.healthy);
        self.unwritten.remove(&id);
        self.leases.end(id);
        self.expired.remove(&id);
    }

    fn check_now(&mut self, now: Instant, id: InstanceId) {
        let Some(watched) = self.watched.get_mut(&id).filter(|watched| watched.healthy) else { return };
        watched.call_failed = true;
        match &mut watched.stage {
            Stage::Running(_, since) => *since = true,
            Stage::Due(at) => {
                let soon = watched.began.map_or(now, |began| now.max(began + CHECK_PAUSE)).min(*at);
                self.due.remove(&(*at, id));
                self.due.insert((soon, id));
                *at = soon;
            }
        }
    }

    fn checked(&mut self, now: Instant, id: InstanceId, number: u64, result: Result<(), CheckFailure>) {
        self.running -= 1;
        let Some(watched) = self.watched.get_mut(&id) else { return };
        let Stage::Running(_, call_failed_since) = watched.stage else { return };
        // The instance registered again during the check, so this result is stale.
        if watched.stage != Stage::Running(number, call_failed_since) {
            return;
        }
        let was = watched.healthy;
        watched.judge(result, call_failed_since);
        let at = now.max(watched.next_check(call_failed_since));
        watched.stage = Stage::Due(at);
        self.due.insert((at, id));
        self.healthy = self.healthy + usize::from(watched.healthy) - usize::from(was);
        self.compare(id);
    }

    /// Updates whether the registry's health differs from the local one.
    fn compare(&mut self, id: InstanceId) {
        let differs = self.watched.get(&id).is_some_and(|watched| {
            watched.healthy != watched.record.healthy || watched.is_busy != watched.record.is_busy
        });
        match differs {
            true => self.unwritten.insert(id),
            false => self.unwritten.remove(&id),
        };
    }

    fn start_checks(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        while self.running < self.checks_max && self.due.first().is_some_and(|(at, _)| *at <= now) {
            let (_, id) = self.due.pop_first().expect("it was looked at");
            let watched = self.watched.get_mut(&id).expect("every due instance is watched");
            self.numbers += 1;
            self.running += 1;
            watched.stage = Stage::Running(self.numbers, false);
            watched.began = Some(now);
            effects.push(Effect::Check { id, number: self.numbers });
        }
    }

    fn write(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        if self.writing || self.unwritten.is_empty() || self.write_after.is_some_and(|after| after > now) {
            return;
        }
        let flip = |id: &InstanceId| {
            let watched = &self.watched[id];
            InstanceFlip {
                id: id.0,
                healthy: watched.healthy,
                reason: watched.reason.clone(),
                is_busy: watched.is_busy,
            }
        };
        effects.push(Effect::Write(self.unwritten.iter().take(HEALTH_CHANGES_MAX).map(flip).collect()));
        self.writing = true;
    }

    fn end_leases(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        while let Some(id) = self.leases.pop(now) {
            let Some(watched) = self.watched.get_mut(&id) else { continue };
            let is_member = claimed_addresses(&watched.record).next().is_some();
            if is_member && !watched.ended && watched.overdue < ABSENCE_MAX {
                watched.overdue += ABSENCE_STEP;
                self.leases.grant_for(now, id, ABSENCE_STEP);
                effects.push(Effect::Overdue(id));
            } else {
                watched.ended = true;
                self.expired.insert(id);
            }
        }
        while self.removals < REMOVALS_MAX
            && let Some(id) = self.expired.pop_first()
        {
            self.removals += 1;
            effects.push(Effect::Remove(id, Millis(self.watched[&id].record.registered_ms)));
        }
    }

    fn removed(&mut self, now: Instant, id: InstanceId, answered: bool) {
        self.removals -= 1;
        // A removal or a new registration arrives through `Gone` or `Put`.
        if !answered && self.watched.get(&id).is_some_and(|watched| watched.ended) {
            self.leases.grant_for(now, id, RETRY_DELAY);
        }
    }
}

impl Watched {
    fn judge(&mut self, result: Result<(), CheckFailure>, call_failed_since: bool) {
        let was_alive = self.healthy || self.is_busy;
        let check = self.record.check.as_ref();
        let (passed, needed) = match &result {
            Ok(()) => (true, check.map_or(1, |check| check.healthy_after)),
            // A failed call followed by a failed check needs no confirmation.
            Err(_) if self.call_failed => (false, 1),
            Err(_) => (false, check.map_or(1, |check| check.unhealthy_after)),
        };
        self.unproven = self.unproven.filter(|_| !passed).map(|failed| failed + 1);
        self.call_failed = self.call_failed && passed && call_failed_since;
        self.against = if passed == self.healthy { 0 } else { self.against + 1 };
        if self.against >= needed.max(1) {
            self.healthy = passed;
            self.against = 0;
            self.call_failed = false;
        }
        let is_down = result.as_ref().is_err_and(|failure| !failure.is_unanswered);
        self.is_busy = was_alive && !self.healthy && !is_down;
        self.reason = match result {
            Ok(()) if self.healthy => String::new(),
            Ok(()) => format!("passes again, {} of {needed} times", self.against),
            Err(failure) => failure.reason,
        };
    }

    /// Returns when the next check starts: one interval after the last one started, minus some jitter, so that
    /// instances that registered together drift apart.
    fn next_check(&self, call_failed_since: bool) -> Instant {
        let began = self.began.expect("a check that ended had begun");
        let interval = u64::from(self.record.check.as_ref().map_or(1_000, |check| check.interval_ms));
        let interval = Duration::from_millis(interval);
        if call_failed_since && self.call_failed {
            return began + CHECK_PAUSE.min(interval);
        }
        if let Some(failed) = self.unproven {
            return began + Backoff::doubling(CHECK_PAUSE, interval).with_jitter(0.0).pause(failed, 0.0);
        }
        let Stage::Running(number, _) = self.stage else { return began + interval };
        let mut seed = [0; 16];
        seed[..8].copy_from_slice(&self.record.id.to_le_bytes());
        seed[8..].copy_from_slice(&number.to_le_bytes());
        let less = u32::try_from(xxh3_64(&seed) % 128).expect("below 128");
        began + interval - interval * less / 1_024
    }
}

#[cfg(test)]
mod tests;
