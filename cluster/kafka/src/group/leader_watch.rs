//! Watches the topics of a classic group in place of its leader.
//!
//! Before version 9 of JoinGroup, a static leader that restarts is not named as leader, so it never requests a rebalance. New
//! topics and partitions would stay unassigned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_kafka_wire::consumer::Subscription;
use weft_proto::v1::KafkaGroupState;

use super::active::ActiveGroup;
use super::consumer::GroupTopics;
use super::membership::Membership;
use super::{CONSUMER_PROTOCOL_TYPE, CoordinatorEffects};

/// The partition counts of the members' topics, from the leader's restart until the next rebalance.
#[derive(Debug)]
pub(super) struct LeaderWatch {
    names: Vec<String>,
    /// By topic ID. `None` until the first lookup.
    counts: Option<BTreeMap<u32, u32>>,
}

impl LeaderWatch {
    /// Returns a watch if the leader of a stable group of consumers has restarted.
    pub(super) fn of(membership: &Membership) -> Option<LeaderWatch> {
        let has_restarted = !membership.member(&membership.leader)?.previous_id.is_empty();
        if !has_restarted
            || membership.state != KafkaGroupState::Stable
            || membership.protocol_type != CONSUMER_PROTOCOL_TYPE
        {
            return None;
        }
        let protocols = membership.members().filter_map(|member| member.protocols.first());
        let subscriptions = protocols.filter_map(|protocol| Subscription::decode(protocol.metadata.clone()).ok());
        let names: BTreeSet<String> = subscriptions.flat_map(|subscription| subscription.topics).collect();
        Some(LeaderWatch { names: names.into_iter().collect(), counts: None })
    }
}

impl ActiveGroup {
    /// Starts a rebalance if the watched topics have changed.
    pub(super) fn check_watched_topics(
        &mut self,
        now: Instant,
        topics: GroupTopics<'_>,
        effects: &mut CoordinatorEffects,
    ) {
        let Some(watch) = &mut self.leader_watch else { return };
        let counts = topics.partition_counts(&watch.names);
        match &watch.counts {
            None => watch.counts = Some(counts),
            Some(known) if *known != counts => self.start_rebalance(now, effects),
            Some(_) => {}
        }
    }
}
