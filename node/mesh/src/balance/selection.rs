//! Selects the instance for an attempt, among those that traffic policies allow.

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::{HttpKey, Service, names};
use weft_cluster_routing::route::{self, Availability};
use weft_common::rng;
use weft_proto::v1::{Balance, Error, ErrorCode};

use super::balancer::{BalancerPool, Member};
use crate::CallRouter;
use crate::call::CallSpec;
use crate::call::protocol::Head;

/// The instance for an attempt.
#[derive(Clone, Copy)]
pub(crate) struct Choice {
    /// The index in `BalancerPool::members`.
    pub(crate) index: usize,
    /// Whether the instance is ejected, and the attempt decides on its readmission.
    pub(crate) is_probe: bool,
}

/// The instances that are left for another attempt, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Alternatives {
    /// The call has tried every instance.
    None,
    /// The instances that it has not tried are ejected or unreachable.
    Impaired,
    Available,
}

/// The conditions for being chosen, from the strictest. The first that some instance meets applies, so ejection and slow
/// start never leave a call without an instance.
#[derive(Clone, Copy)]
enum Requirement {
    Warm,
    Available,
    AvailableOrTried,
    Untried,
}

/// One call's view of a load-balancing pool.
pub(crate) struct Selection<'a, H> {
    pub(crate) router: &'a CallRouter,
    pub(crate) rotation: &'a BalancerPool,
    pub(crate) call: &'a CallSpec<'a>,
    pub(crate) head: &'a H,
    /// The call's number among those of its service. It is the same for all attempts, so they select the same subset.
    pub(crate) turn: u64,
    pub(crate) tried: &'a [InstanceId],
    pub(crate) now_us: u64,
}

impl<'a, H: Head> Selection<'a, H> {
    /// Chooses an instance. `roll` is random.
    ///
    /// # Errors
    /// `NO_INSTANCE`, or the error of the network's rules if they exclude all eligible instances.
    pub(crate) fn choose(&self, roll: u64) -> Result<Choice, Error> {
        let Selection { router, rotation, call, now_us, .. } = *self;
        let pool = self.eligible()?;
        let key = call.key.filter(|_| rotation.service.record().balance() == Balance::Keyed);
        let ejections = &rotation.state.ejections;
        // A retry is never a probe: the call has been delayed enough.
        let may_probe = self.tried.is_empty() && ejections.is_any_ejected();
        // Scores must not keep an instance from being probed, but a keyed call probes only the instance of its key.
        if may_probe && key.is_none() {
            for index in pool.indexes() {
                let member = &rotation.members[index];
                if member.stats.is_probe_due(now_us) && self.may_reach(member) && ejections.start_probe(member, now_us)
                {
                    return Ok(Choice { index, is_probe: true });
                }
            }
        }

        let chosen = self.balance(pool, key, may_probe, roll);
        let mut index = chosen.ok_or_else(|| route::no_instance(&rotation.view, &rotation.service))?;
        // The rules usually treat all instances alike, so the others are checked only if the first choice is excluded.
        if !self.may_reach(&rotation.members[index]) {
            let reachable: Vec<usize> = pool.indexes().filter(|it| self.may_reach(&rotation.members[*it])).collect();
            match self.balance(EligibleMembers::Subset(&reachable), key, may_probe, roll) {
                Some(other) => index = other,
                None => router.check_reach(call, rotation.service.record(), Some(&rotation.members[index].instance))?,
            }
        }
        Ok(Choice { index, is_probe: may_probe && ejections.start_probe(&rotation.members[index], now_us) })
    }

    /// Applies the service's load-balancing policy. Returns `None` if `pool` is empty.
    fn balance(&self, pool: EligibleMembers<'_>, key: Option<u64>, may_probe: bool, roll: u64) -> Option<usize> {
        let Selection { rotation, now_us, .. } = *self;
        let balance = rotation.service.record().balance();
        // A session's state is at its instance, so it must not overflow to another.
        let is_session = key.is_some() && has_sessions(&rotation.service);
        let mut chosen = None;
        for requirement in
            [Requirement::Warm, Requirement::Available, Requirement::AvailableOrTried, Requirement::Untried]
        {
            let is_open = |member: &Member| {
                self.meets(member, requirement, key.unwrap_or(roll)) || (may_probe && member.stats.is_probe_due(now_us))
            };
            let candidate_at = |position: usize| {
                let member = &rotation.members[pool.index(position)];
                let candidate = member.stats.candidate(is_open(member), member.instance.weight, member.hash, now_us);
                if is_session { route::Candidate { in_flight: 0, ..candidate } } else { candidate }
            };
            chosen =
                route::choose(balance, key, pool.len(), candidate_at, self.turn + 1, roll).map(|it| pool.index(it));
            if chosen.is_none_or(|index| is_open(&rotation.members[index])) {
                break;
            }
        }
        chosen
    }

    fn may_reach(&self, member: &Member) -> bool {
        self.router.may_reach(self.call, self.rotation.service.record(), &member.instance)
    }

    pub(crate) fn alternatives(&self) -> Alternatives {
        let Ok(pool) = self.eligible() else { return Alternatives::None };
        let members = pool.indexes().map(|index| &self.rotation.members[index]);
        let rank = |member| match self.meets(member, Requirement::Available, 0) {
            true => Alternatives::Available,
            false => Alternatives::Impaired,
        };
        let untried = members.filter(|member| !self.tried.contains(&member.id()) && self.may_reach(member));
        untried.map(rank).max().unwrap_or(Alternatives::None)
    }

    fn meets(&self, member: &Member, requirement: Requirement, roll: u64) -> bool {
        let is_untried = !self.tried.contains(&member.id());
        let is_available = !member.stats.is_ejected() && !member.stats.is_unreachable(self.now_us);
        match requirement {
            Requirement::Warm => {
                // Mixed twice, because `mix(key ^ hash)` is already the instance's rank for the key.
                let roll = || rng::mix(rng::mix(roll ^ member.hash));
                is_untried && is_available && member.stats.is_warm_for(self.now_us, roll)
            }
            Requirement::Available => is_untried && is_available,
            Requirement::AvailableOrTried => is_available,
            Requirement::Untried => is_untried,
        }
    }

    fn dialled_member(&self, address: &str) -> Result<usize, Error> {
        self.rotation.members.iter().position(|member| member.instance.address == address).ok_or_else(|| {
            let record = self.rotation.service.record();
            let message = format!(
                "the dialled instance {address} of service {}/{} is not available: see `weft service describe`",
                record.namespace, record.name
            );
            error(ErrorCode::NoInstance, message)
        })
    }

    /// Returns the busy member that has the call's session. One that hangs loses it by being ejected.
    fn busy_member_of_session(&self) -> Option<usize> {
        let rotation = self.rotation;
        let key = self.call.key?;
        let index = (rotation.active()..rotation.ready).find(|index| {
            let member = &rotation.members[*index];
            member.instance.is_busy
                && route::affinity::is_pinned(key, &member.instance)
                && self.meets(member, Requirement::Available, 0)
        })?;
        (rotation.subsets.is_unrestricted() && has_sessions(&rotation.service)).then_some(index)
    }

    fn eligible(&self) -> Result<EligibleMembers<'a>, Error> {
        if let Some(address) = &self.call.caller.dialled_instance {
            return self.dialled_member(address).map(EligibleMembers::One);
        }

        if let Some(index) = self.busy_member_of_session() {
            return Ok(EligibleMembers::One(index));
        }

        let availability = |index: usize| {
            let member = &self.rotation.members[index];
            let is_avoided = match self.tried {
                [] => member.stats.is_ejected() && !member.stats.is_probe_due(self.now_us),
                // A retry is never a probe, and should not be spent on a subset that is about to be ejected.
                tried => member.stats.is_ejected() || member.stats.is_failing() || tried.contains(&member.id()),
            };
            if member.stats.is_unreachable(self.now_us) {
                Availability::Unreachable
            } else if is_avoided {
                Availability::Avoided
            } else {
                Availability::Available
            }
        };
        let subset = self.rotation.eligible(self.call, self.head, self.turn, &availability)?;
        Ok(subset.map_or(EligibleMembers::All(self.rotation.active()), EligibleMembers::Subset))
    }
}

/// Returns whether the service's keys stand for clients, whose state is at one instance.
fn has_sessions(service: &Service) -> bool {
    service.record().name.starts_with(names::TCP) || service.http_keys().any(|key| matches!(key, HttpKey::Cookie(_)))
}

/// The members that a call may go to.
#[derive(Clone, Copy)]
enum EligibleMembers<'a> {
    All(usize),
    Subset(&'a [usize]),
    One(usize),
}

impl EligibleMembers<'_> {
    fn len(self) -> usize {
        match self {
            EligibleMembers::All(count) => count,
            EligibleMembers::Subset(indexes) => indexes.len(),
            EligibleMembers::One(_) => 1,
        }
    }

    fn indexes(self) -> impl Iterator<Item = usize> {
        (0..self.len()).map(move |position| self.index(position))
    }

    /// Returns the index in `BalancerPool::members`.
    fn index(self, position: usize) -> usize {
        match self {
            EligibleMembers::All(_) => position,
            EligibleMembers::Subset(indexes) => indexes[position],
            EligibleMembers::One(index) => index,
        }
    }
}
