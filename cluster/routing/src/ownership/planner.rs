//! The registry leader's decisions: which slots move, which are revoked, and when a lease has certainly expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::{Service, State};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    InstanceRecord, MoveSlots, RehomeInstances, ReleaseSlots, ReleasedSlot, SlotMove, SlotPhase, SlotRecord,
};

use super::assignment::targets;
use super::{LEASE, LEASE_MARGIN, handoff_time_max};
use crate::home::rehome;

/// How long a home node may take to release a slot whose calls have ended, before it is revoked.
const RELEASE_MARGIN: Duration = Duration::from_secs(2);

/// A command to propose, with its explanation for `weft why`.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedChange {
    /// The namespace of the affected service.
    pub namespace: String,
    /// The affected service.
    pub service: String,
    /// The command. It is safe to propose late, more than once, or after losing leadership.
    pub command: Command,
    /// Phrases whose subject is this node.
    pub notes: Vec<String>,
}

impl PlannedChange {
    /// Wraps a home node's release. Only a release that the leader did not request needs an explanation.
    pub fn of_release(registry: &State, release: ReleaseSlots) -> PlannedChange {
        let records = registry.slot_table(&release.namespace, &release.service).map_or(&[][..], |table| &table.slots);
        let is_active = |released: &&ReleasedSlot| {
            let record = records.get(released.slot as usize);
            record.is_some_and(|record| record.epoch == released.epoch && record.phase() == SlotPhase::Active)
        };
        let notes = match release.slots.iter().filter(is_active).count() + release.renewed.len() {
            0 => Vec::new(),
            count => vec![format!(
                "starts a new epoch for {}: a call ended without a response and may still be running",
                counted(count)
            )],
        };
        let namespace = release.namespace.clone();
        let service = release.service.clone();
        PlannedChange { namespace, service, command: Command::ReleaseSlots(release), notes }
    }
}

/// Plans the slots of all owned services. Its only state is how long it has observed each condition.
#[derive(Default)]
pub struct SlotPlanner {
    observed: BTreeMap<Condition, Instant>,
    deadline: Option<Instant>,
    /// The last view, if it needed no change.
    settled: Option<Arc<ClusterView>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    /// An assignment, identified by epoch and slot, is in this phase.
    Phase(u64, u32, SlotPhase),
    Unreachable(NodeId),
}

/// One pass over the services.
struct Round<'a> {
    now: Instant,
    view: &'a ClusterView,
    earlier: BTreeMap<Condition, Instant>,
    observed: BTreeMap<Condition, Instant>,
    deadline: Option<Instant>,
}

impl SlotPlanner {
    /// Returns the changes that `view` calls for, and repeats them until a view reflects them.
    ///
    /// `now` must be read after `view`: the wait for a lease counts from a time at which the revocation was already committed.
    pub fn plan(&mut self, now: Instant, view: &Arc<ClusterView>) -> Vec<PlannedChange> {
        let registry = &view.registry;
        let is_unchanged = |settled: &Arc<ClusterView>| {
            registry.has_services_of(&settled.registry)
                && registry.has_slot_tables_of(&settled.registry)
                && view.members == settled.members
        };
        if self.deadline.is_none() && self.settled.as_ref().is_some_and(is_unchanged) {
            self.settled = Some(view.clone());
            return Vec::new();
        }

        let owned = registry.services_all().filter(|service| service.is_owned()).map(Service::record);
        let mut names: BTreeSet<_> = owned.map(|record| (&record.namespace, &record.name)).collect();
        names.extend(registry.slot_tables().map(|table| (&table.namespace, &table.service)));

        let earlier = std::mem::take(&mut self.observed);
        let mut round = Round { now, view, earlier, observed: BTreeMap::new(), deadline: None };
        let mut changes = Vec::new();
        for (namespace, service) in names {
            changes.extend(round.plan_service(namespace, service).into_iter().map(|(command, notes)| PlannedChange {
                namespace: namespace.clone(),
                service: service.clone(),
                command,
                notes,
            }));
        }
        self.observed = round.observed;
        self.deadline = round.deadline;
        self.settled = changes.is_empty().then(|| view.clone());
        changes
    }

    /// Returns when to plan again even if the view does not change.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

impl Round<'_> {
    /// Records that a condition holds, and returns whether it has held for `duration`.
    fn has_lasted(&mut self, condition: Condition, duration: Duration) -> bool {
        let since = self.earlier.get(&condition).copied().unwrap_or(self.now);
        self.observed.insert(condition, since);
        let due = since + duration;
        if self.now < due {
            self.deadline = Some(self.deadline.map_or(due, |deadline| deadline.min(due)));
        }
        self.now >= due
    }

    /// A node that only the leader cannot reach is never declared down, but it cannot renew its lease either.
    fn is_lost(&mut self, node: NodeId) -> bool {
        !self.view.usable(node) && (self.has_lasted(Condition::Unreachable(node), LEASE) || self.view.down(node))
    }

    fn plan_service(&mut self, namespace: &str, name: &str) -> Vec<(Command, Vec<String>)> {
        let view = self.view;
        let registry: &State = &view.registry;
        let service = registry.service(namespace, name);
        let stored = registry.slot_table(namespace, name);
        let table = stored.filter(|table| !registry.is_obsolete(table));
        let settings = service.and_then(Service::slot_settings);
        let is_current = table.map_or(settings.is_some(), |table| registry.is_current(table));

        let instances = service.filter(|_| is_current).into_iter().flat_map(|service| registry.instances_of(service));
        let instances: Vec<&InstanceRecord> = instances.map(Arc::as_ref).collect();
        let weights = instances
            .iter()
            .filter(|it| it.healthy && crate::route::can_serve(it))
            .map(|it| (it.id, it.weight))
            .collect();
        let unassigned = || vec![SlotRecord::default(); settings.map_or(0, |settings| settings.slots as usize)];
        let slots = table.map_or_else(unassigned, |table| table.slots.clone());

        let release_timeout = handoff_time_max(registry, namespace, name) + RELEASE_MARGIN;
        let mut moves = Vec::new();
        let mut expired = Vec::new();
        let mut counts: BTreeMap<(&'static str, String), usize> = BTreeMap::new();
        for ((slot, record), target) in (0..).zip(&slots).zip(targets(&slots, &weights)) {
            if let Some((change, verb, detail)) = self.plan_slot(slot, record, target, is_current, release_timeout) {
                moves.push(change);
                *counts.entry((verb, detail)).or_default() += 1;
            }
            let revoked = Condition::Phase(record.epoch, slot, SlotPhase::Revoked);
            if record.phase() == SlotPhase::Revoked && self.has_lasted(revoked, LEASE + LEASE_MARGIN) {
                expired.push(ReleasedSlot { slot, epoch: record.epoch });
            }
        }

        let mut changes = self.plan_homes(&instances);
        if !moves.is_empty() || (stored.is_some() && table.is_none()) {
            let notes = counts.iter().map(|((verb, detail), count)| format!("{verb} {} {detail}", counted(*count)));
            let command = MoveSlots { namespace: namespace.to_owned(), service: name.to_owned(), moves };
            changes.push((Command::MoveSlots(command), notes.collect()));
        }
        if !expired.is_empty() {
            let note = format!("reassigns {}: the former home node's lease has expired", counted(expired.len()));
            let command = ReleaseSlots {
                namespace: namespace.to_owned(),
                service: name.to_owned(),
                slots: expired,
                renewed: Vec::new(),
            };
            changes.push((Command::ReleaseSlots(command), vec![note]));
        }
        changes
    }

    /// Returns the move that a slot needs, with the verb and the rest of its explanation.
    fn plan_slot(
        &mut self,
        slot: u32,
        record: &SlotRecord,
        target: u64,
        is_current: bool,
        release_timeout: Duration,
    ) -> Option<(SlotMove, &'static str, String)> {
        let view = self.view;
        let change = SlotMove { slot, epoch: record.epoch, successor: target, revoke: false };
        let address = |id: u64| match view.registry.instance(InstanceId(id)) {
            Some(instance) => instance.address.clone(),
            None => format!("instance {id}"),
        };
        if record.epoch == 0 {
            let is_ready = |home: NodeId| view.usable(home) && view.registry.node(home).is_some();
            let owner = view.registry.instance(InstanceId(target)).filter(|owner| is_ready(NodeId(owner.home)))?;
            return Some((change, "assigns", format!("to {}", owner.address)));
        }
        if let Some(reason) = self.revocation(slot, record, release_timeout) {
            let home = view.name_of(NodeId(record.home));
            let detail = format!("of {}: its home node {home} {reason}", address(record.instance));
            return Some((SlotMove { revoke: true, ..change }, "revokes", detail));
        }

        let owner = view.registry.instance(InstanceId(record.instance));
        let is_rehomed = owner.is_some_and(|owner| owner.home != record.home);
        if target == record.successor && !(is_rehomed && record.phase() == SlotPhase::Active) {
            return None;
        }
        let reason = match owner {
            _ if !is_current => "the service's ownership settings have changed",
            None => "the owner was deregistered",
            Some(owner) if !owner.healthy => "the owner is unhealthy",
            Some(_) if is_rehomed && target == record.instance => "the owner has a new home node",
            Some(_) => "the healthy instances or their weights have changed",
        };
        let from = address(record.instance);
        Some(match target {
            0 => (change, "withdraws", format!("from {from}: {reason}")),
            _ if target == record.instance => (change, "starts a new epoch for", format!("of {from}: {reason}")),
            _ => (change, "moves", format!("from {from} to {}: {reason}", address(target))),
        })
    }

    /// Returns why an assignment must be revoked now, as a phrase about its home node.
    fn revocation(&mut self, slot: u32, record: &SlotRecord, release_timeout: Duration) -> Option<&'static str> {
        let home = NodeId(record.home);
        let view = self.view;
        let releasing = Condition::Phase(record.epoch, slot, SlotPhase::Releasing);
        match (record.phase(), view.registry.node(home)) {
            (SlotPhase::Revoked, _) => None,
            (_, None) => Some("was removed"),
            (_, Some(node)) if node.start != record.home_start => Some("has restarted"),
            _ if self.is_lost(home) => Some("is not responding"),
            (SlotPhase::Releasing, _) if self.has_lasted(releasing, release_timeout) => {
                Some("has not completed the handoff in time")
            }
            _ => None,
        }
    }

    /// Gives new home nodes to instances whose home is lost without being down. `crate::home` handles those that are down.
    fn plan_homes(&mut self, instances: &[&InstanceRecord]) -> Vec<(Command, Vec<String>)> {
        let view = self.view;
        let homes: BTreeSet<NodeId> = instances.iter().map(|instance| NodeId(instance.home)).collect();
        let lost = homes.into_iter().filter(|home| !view.down(*home) && self.is_lost(*home));
        let change = |from: NodeId| {
            let rehomed = rehome(view, from, instances.iter().copied().filter(|instance| instance.home == from.0));
            let note = format!("moves instances away from home node {}: it cannot renew its lease", view.name_of(from));
            let command = (!rehomed.is_empty()).then_some(RehomeInstances { from: from.0, rehomed })?;
            Some((Command::RehomeInstances(command), vec![note]))
        };
        lost.filter_map(change).collect()
    }
}

fn counted(slots: usize) -> String {
    if slots == 1 { "1 slot".to_owned() } else { format!("{slots} slots") }
}
