//! Narrows the instances that a call may go to: header routes, then the split, then zone preference.
//!
//! The choice depends only on the call and on its number, so every attempt of a call gets the same subset, unless a split
//! falls back to its other subsets.

use std::cmp::Reverse;
use std::sync::Arc;

use weft_cluster_base::errors::error;
use weft_cluster_registry::policy::{CallPolicy, in_subset, subset_name, subsets};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_common::rng;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Balance, Error, ErrorCode, HeaderRoute, Policy, SplitTarget, Subset, ZonePreference};

use super::key_hash;
use super::share::{Sequence, scaled};

/// The default of `ZonePreference::available_percent_min`.
pub(super) const ZONE_AVAILABLE_PERCENT_DEFAULT: u32 = 70;

/// The state of an instance as one call sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// The instance can take the call.
    Available,
    /// The instance is ejected, or the call has already tried it.
    Avoided,
    /// A connection to the instance has just failed.
    Unreachable,
}

/// The properties of a call that select its subset.
#[derive(Clone, Copy)]
pub struct RoutedCall<'a> {
    /// The policies that match the call.
    pub policy: CallPolicy<'a>,
    /// The number of the call among those of its service at this node.
    pub turn: u64,
    /// The hash of the call's key.
    pub key: Option<u64>,
    /// Returns whether the request's headers select a route.
    pub matches: &'a dyn Fn(&HeaderRoute) -> bool,
    /// Returns the state of the instance with an index.
    pub availability: &'a dyn Fn(usize) -> Availability,
}

/// The callable instances of one subset, as indexes into those of the service.
#[derive(Debug, Default)]
struct SubsetMembers {
    /// The hash of the subset's name, or 0 for the instances that no subset selects.
    hash: u64,
    all: Vec<usize>,
    in_zone: Vec<usize>,
    other_zones: Vec<usize>,
    /// The number of instances in this node's zone, including those that are not callable.
    registered_in_zone: usize,
}

/// The instances of a service by subset and zone, as of one view.
#[derive(Debug, Default)]
pub struct Subsets {
    /// Absent if no policy restricts the instances.
    table: Option<Box<SubsetTable>>,
}

#[derive(Debug)]
struct SubsetTable {
    /// The service as `namespace/name`.
    service: String,
    is_keyed: bool,
    /// The instances for calls that no header route or split applies to.
    unrouted: SubsetMembers,
    named: Vec<(Subset, SubsetMembers)>,
}

impl Subsets {
    /// Groups the `callable` instances of a service. Results are indexes into that sequence.
    pub fn new<'a>(
        view: &ClusterView,
        service: &Service,
        callable: impl Iterator<Item = &'a InstanceRecord>,
    ) -> Subsets {
        let record = service.record();
        let named = subsets(&record.policies);
        if named.is_empty() && record.policies.iter().all(|policy| policy.zone_preference.is_none()) {
            return Subsets::default();
        }
        let callable: Vec<&InstanceRecord> = callable.collect();
        let registered: Vec<&InstanceRecord> = view.registry.instances_of(service).map(Arc::as_ref).collect();
        let zone = view.registry.node(view.me).map_or("", |node| &node.zone);
        let members = |selects: &dyn Fn(&InstanceRecord) -> bool| {
            let all: Vec<usize> = (0..callable.len()).filter(|index| selects(callable[*index])).collect();
            let (in_zone, other_zones) = all.iter().partition(|index| callable[**index].zone == zone);
            let registered_in_zone = registered.iter().filter(|it| it.zone == zone && selects(it)).count();
            SubsetMembers { hash: 0, all, in_zone, other_zones, registered_in_zone }
        };

        // Mirror instances often have no production data, so they only get real calls that are meant for them.
        let mirrors: Vec<&Subset> = record.policies.iter().filter_map(mirror_subset).collect();
        let is_mirror = |instance: &InstanceRecord| mirrors.iter().any(|subset| in_subset(subset, instance));
        let subset_members = |subset: &Subset| {
            let has_only_mirrors = registered.iter().all(|it| !in_subset(subset, it) || is_mirror(it));
            let members = members(&|it| in_subset(subset, it) && (has_only_mirrors || !is_mirror(it)));
            (subset.clone(), SubsetMembers { hash: key_hash(subset_name(subset).as_bytes()), ..members })
        };
        // A header route's subset is a canary, unless the service has no other instances.
        let routes = record.policies.iter().flat_map(|policy| &policy.header_routes);
        let routed: Vec<&Subset> = routes.flat_map(|route| &route.subset).collect();
        let is_routed = |instance: &InstanceRecord| routed.iter().any(|subset| in_subset(subset, instance));
        let has_only_routed = registered.iter().all(|it| is_routed(it) || is_mirror(it));
        let table = SubsetTable {
            service: format!("{}/{}", record.namespace, record.name),
            is_keyed: record.balance() == Balance::Keyed,
            unrouted: members(&|instance| !is_mirror(instance) && (has_only_routed || !is_routed(instance))),
            named: named.into_iter().map(subset_members).collect(),
        };
        Subsets { table: Some(Box::new(table)) }
    }

    /// Returns whether every call may go to every instance.
    #[inline]
    pub fn is_unrestricted(&self) -> bool {
        self.table.is_none()
    }

    /// Returns the instances that a call may go to, or `None` for all of them. The list is never empty.
    ///
    /// # Errors
    /// `NO_INSTANCE` if the call's subset has no callable instance.
    pub fn eligible(&self, call: &RoutedCall<'_>) -> Result<Option<&[usize]>, Error> {
        let Some(table) = &self.table else { return Ok(None) };
        let members = table.select(call)?;
        // A key must reach the same instance from every zone.
        let follows_key = table.is_keyed && call.key.is_some();
        Ok(Some(match call.policy.section(|policy| policy.zone_preference) {
            Some(preference) if !follows_key => members.by_zone(preference, call),
            _ => &members.all,
        }))
    }

    /// Returns the hash of the subset that all attempts of a call must use, or 0 if there is none.
    pub fn confinement(&self, call: &RoutedCall<'_>) -> u64 {
        let can_fall_back = split_of(call).is_some_and(|(_, falls_back)| falls_back) && header_route(call).is_none();
        let table = self.table.as_ref().filter(|_| !can_fall_back);
        table.and_then(|table| table.select(call).ok()).map_or(0, |members| members.hash)
    }

    /// Returns the instances for a copy of call number `turn`, or `None` if that call is not mirrored.
    pub fn mirror(&self, policy: &CallPolicy<'_>, turn: u64) -> Option<&[usize]> {
        let table = self.table.as_ref()?;
        let mirror = policy.section(|policy| policy.mirror.as_ref())?;
        Sequence::Mirror
            .selects(turn, mirror.percent)
            .then(|| table.callable(&mirror.subset).map_or(&[][..], |it| &it.all))
    }
}

/// Returns how many of a service's callable instances its splits can do without, because their calls can fall back to the subset with
/// the largest share.
pub fn fallback_instances(view: &ClusterView, service: &Service) -> usize {
    let count = |target: &SplitTarget| {
        let is_member = |instance: &InstanceRecord| target.subset.iter().any(|subset| in_subset(subset, instance));
        super::callable(view, service).filter(|instance| is_member(instance)).count()
    };
    let expendable = |policy: &Policy| {
        let counts = || policy.split.iter().filter(|target| target.percent > 0).map(|it| (it.percent, count(it)));
        let largest = counts().max_by_key(|(percent, count)| (*percent, Reverse(*count)));
        counts().map(|(_, count)| count).sum::<usize>() - largest.map_or(0, |(_, count)| count)
    };
    service.record().policies.iter().filter(|policy| policy.split_fallback()).map(expendable).max().unwrap_or(0)
}

fn header_route<'a>(call: &RoutedCall<'a>) -> Option<&'a HeaderRoute> {
    let routes = call.policy.section(|policy| Some(&policy.header_routes).filter(|routes| !routes.is_empty()));
    routes?.iter().find(|route| (call.matches)(route))
}

/// Returns the call's split, and whether it has a fallback.
fn split_of<'a>(call: &RoutedCall<'a>) -> Option<(&'a [SplitTarget], bool)> {
    call.policy.section(|policy| (!policy.split.is_empty()).then(|| (&policy.split[..], policy.split_fallback())))
}

fn mirror_subset(policy: &Policy) -> Option<&Subset> {
    policy.mirror.as_ref()?.subset.as_ref()
}

impl SubsetTable {
    fn select(&self, call: &RoutedCall<'_>) -> Result<&SubsetMembers, Error> {
        if let Some(route) = header_route(call) {
            let subset = || route.subset.as_ref().map(subset_name).unwrap_or_default();
            let reason =
                || format!("header {} selects subset {}, which has no healthy instance", route.header, subset());
            return self.callable(&route.subset).ok_or_else(|| self.no_instance(&reason()));
        }
        if let Some((split, falls_back)) = split_of(call) {
            let reason = "no subset of its split has a healthy instance; change the split with `weft service split`";
            return self.split(split, falls_back, call).ok_or_else(|| self.no_instance(reason));
        }
        if self.unrouted.all.is_empty() {
            let has_others = self.named.iter().any(|(_, members)| !members.all.is_empty());
            return Err(self.no_instance(if has_others {
                "only mirror instances and those of header routes are healthy; name them in `weft service split`"
            } else {
                "none is healthy"
            }));
        }
        Ok(&self.unrouted)
    }

    /// Selects a subset by percentage. The share of a subset without a reachable instance goes to the others. If the split
    /// `falls_back`, so does the share of one whose instances are all avoided.
    fn split(&self, split: &[SplitTarget], falls_back: bool, call: &RoutedCall<'_>) -> Option<&SubsetMembers> {
        // Every node maps a key to the same position. Raising the last subset's share moves no key out of it.
        let position = call.key.map_or_else(|| Sequence::Split.position(call.turn), rng::mix);
        let first = by_percent(split, position, &|_| true)?;
        // Returns the selected subset, or else another one, if it has an instance in an accepted state.
        let select = |accepts: &dyn Fn(Availability) -> bool| {
            let usable = |target: &SplitTarget| {
                let is_usable = |index: &usize| accepts((call.availability)(*index));
                self.callable(&target.subset).filter(|members| members.all.iter().any(is_usable))
            };
            usable(first).or_else(|| usable(by_percent(split, rng::mix(position), &|it| usable(it).is_some())?))
        };
        let available = if falls_back { select(&|state| state == Availability::Available) } else { None };
        available.or_else(|| select(&|state| state != Availability::Unreachable)).or_else(|| select(&|_| true))
    }

    /// Returns the members of a subset, if it has any.
    fn callable(&self, subset: &Option<Subset>) -> Option<&SubsetMembers> {
        let (_, members) = self.named.iter().find(|(named, _)| Some(named) == subset.as_ref())?;
        Some(members).filter(|members| !members.all.is_empty())
    }

    fn no_instance(&self, reason: &str) -> Error {
        error(ErrorCode::NoInstance, format!("service {} has no instance to call: {reason}", self.service))
    }
}

/// Returns the included target at a position. Each target covers a range in proportion to its percentage.
fn by_percent<'a>(
    split: &'a [SplitTarget],
    position: u64,
    is_included: &dyn Fn(&SplitTarget) -> bool,
) -> Option<&'a SplitTarget> {
    let included = || split.iter().filter(|target| is_included(target));
    let point = scaled(position, included().map(|target| u64::from(target.percent)).sum());
    let mut end = 0;
    included().find(|target| {
        end += u64::from(target.percent);
        point < end
    })
}

impl SubsetMembers {
    /// Keeps calls in this node's zone. Below the threshold, the zone's share shrinks with its available instances.
    fn by_zone(&self, preference: ZonePreference, call: &RoutedCall<'_>) -> &[usize] {
        let is_available = |index: &&usize| (call.availability)(**index) == Availability::Available;
        let percent_min = match preference.available_percent_min {
            0 => ZONE_AVAILABLE_PERCENT_DEFAULT,
            percent => percent,
        };
        let available = self.in_zone.iter().filter(is_available).count() as u64;
        let needed = self.registered_in_zone as u64 * u64::from(percent_min);
        if scaled(Sequence::Zone.position(call.turn), needed) < available * 100 {
            &self.in_zone
        } else if self.other_zones.iter().any(|index| is_available(&index)) {
            &self.other_zones
        } else {
            &self.all
        }
    }
}

#[cfg(test)]
mod tests;
