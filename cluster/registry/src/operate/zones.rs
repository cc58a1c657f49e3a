//! Finds the groups that depend on one zone, as they do after a lost zone's replicas were rebuilt in the other two.

use std::collections::BTreeSet;

use weft_cluster_base::ids::{NodeId, ShardId};

use super::status::{count, counted};
use crate::placement::{VOTERS_MIN, can_survive_zone_loss, survives_zone_loss};
use crate::registry::holds_replicas;
use crate::view::ClusterView;

/// The groups whose placement would not survive the loss of a zone, although the registered nodes allow one that would.
pub(super) struct ZoneTolerance<'a> {
    pub(super) dependent_shards: u32,
    is_registry_dependent: bool,
    /// The zones in which no node is alive.
    zones_down: Vec<&'a str>,
}

impl ZoneTolerance<'_> {
    /// `replicas` is the number that each shard should have.
    pub(super) fn of(view: &ClusterView, replicas: usize) -> ZoneTolerance<'_> {
        let holders = || view.registry.nodes().filter(|node| holds_replicas(node));
        let has_zones_for = |voters| can_survive_zone_loss(voters, holders().map(|node| &node.zone));

        let mut dependent_shards = 0;
        if has_zones_for(replicas) {
            let shards = (0..view.registry.shards_total()).map(ShardId);
            dependent_shards = shards.filter(|shard| depends_on_a_zone(view, view.replicas_of(*shard))).count();
        }
        let is_registry_dependent =
            has_zones_for(VOTERS_MIN) && depends_on_a_zone(view, view.registry.registry_voters());

        let mut zones_down: BTreeSet<&str> = holders().map(|node| node.zone.as_str()).collect();
        for node in holders().filter(|node| view.present(NodeId(node.id))) {
            zones_down.remove(node.zone.as_str());
        }
        let zones_down = zones_down.into_iter().collect();
        ZoneTolerance { dependent_shards: count(dependent_shards), is_registry_dependent, zones_down }
    }

    /// Describes the dependent groups, if there are any.
    pub(super) fn problem(&self) -> Option<String> {
        let groups = match (self.dependent_shards, self.is_registry_dependent) {
            (0, false) => return None,
            (0, true) => "the registry".to_owned(),
            (shards, false) => counted(shards, "shard"),
            (shards, true) => format!("{} and the registry", counted(shards, "shard")),
        };
        Some(match self.outage() {
            Some(outage) => format!("{outage}, and {groups} would not survive the loss of another zone"),
            None => format!("{groups} would not survive the loss of a zone until replicas have moved"),
        })
    }

    /// Names the zones that are down, if there are any.
    pub(super) fn outage(&self) -> Option<String> {
        match self.zones_down[..] {
            [] => None,
            [zone] => Some(format!("zone {zone} is down")),
            _ => Some(format!("zones {} are down", self.zones_down.join(", "))),
        }
    }
}

/// A group that lacks voters, or has one on a removed node, is reported for that instead.
fn depends_on_a_zone(view: &ClusterView, voters: impl Iterator<Item = NodeId>) -> bool {
    let zones: Option<Vec<&String>> = voters.map(|node| Some(&view.registry.node(node)?.zone)).collect();
    zones.is_some_and(|zones| zones.len() >= VOTERS_MIN && !survives_zone_loss(zones.len(), zones.iter()))
}
