//! A group's generation and members. The coordinator changes its own copy, and replicates the changes to the shard's state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use weft_proto::internal::v1::{
    KafkaConsumerGroupRecord, KafkaGroupError, KafkaMemberDescription, KafkaMemberRecord, KafkaMemberRef,
    KafkaMembershipRecord, KafkaProtocol,
};
use weft_proto::v1::KafkaGroupState;

use super::consumer::subscription_bytes;
use super::limits::MEMBER_OVERHEAD_BYTES;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Membership {
    /// `Empty` exactly if there are no members.
    pub(super) state: KafkaGroupState,
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    /// Selected for the current generation.
    pub(super) protocol: String,
    /// The member that assigns partitions in the current generation. It may have left since.
    pub(super) leader: String,
    /// Set if the group uses the consumer protocol, or used it last.
    pub(super) consumer: Option<KafkaConsumerGroupRecord>,
    members: BTreeMap<String, KafkaMemberRecord>,
    /// The member IDs of static members, by instance ID.
    instances: BTreeMap<String, String>,
    bytes: usize,
    subscriptions_bytes: usize,
}

impl Default for Membership {
    fn default() -> Self {
        Membership {
            state: KafkaGroupState::Empty,
            generation: 0,
            protocol_type: String::new(),
            protocol: String::new(),
            leader: String::new(),
            consumer: None,
            members: BTreeMap::new(),
            instances: BTreeMap::new(),
            bytes: 0,
            subscriptions_bytes: 0,
        }
    }
}

impl Membership {
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns whether the group has members and uses the consumer protocol.
    pub(super) fn is_assigned_by_coordinator(&self) -> bool {
        self.consumer.is_some() && !self.is_empty()
    }

    /// Returns the size that counts against the limits.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.subscriptions_bytes
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &KafkaMemberRecord> {
        self.members.values()
    }

    pub(super) fn member(&self, member_id: &str) -> Option<&KafkaMemberRecord> {
        self.members.get(member_id)
    }

    pub(super) fn static_member(&self, instance_id: &str) -> Option<&KafkaMemberRecord> {
        self.members.get(self.instances.get(instance_id)?)
    }

    /// Adds or replaces a member.
    pub(super) fn put(&mut self, mut member: KafkaMemberRecord) {
        self.remove(&member.member_id);
        // Slices would keep a whole request or log entry in memory.
        member.assignment = Bytes::copy_from_slice(&member.assignment);
        for protocol in &mut member.protocols {
            protocol.metadata = Bytes::copy_from_slice(&protocol.metadata);
        }
        if !member.instance_id.is_empty() {
            self.instances.insert(member.instance_id.clone(), member.member_id.clone());
        }
        self.bytes += member_bytes(&member);
        self.members.insert(member.member_id.clone(), member);
    }

    pub(super) fn remove(&mut self, member_id: &str) {
        if let Some(member) = self.members.remove(member_id) {
            self.instances.remove(&member.instance_id);
            self.bytes -= member_bytes(&member);
        }
    }

    /// Removes the subscriptions that have no member, and recounts the size of the others.
    pub(super) fn prune_subscriptions(&mut self) {
        self.subscriptions_bytes = 0;
        if let Some(group) = &mut self.consumer {
            let used: BTreeSet<u32> =
                self.members.values().filter_map(|it| Some(it.consumer.as_ref()?.subscription)).collect();
            group.subscriptions.retain(|id, _| used.contains(id));
            self.subscriptions_bytes = group.subscriptions.values().map(subscription_bytes).sum();
        }
    }

    /// Returns the member that sent a request, in any generation.
    pub(super) fn identify(&self, sender: &KafkaMemberRef) -> Result<&KafkaMemberRecord, KafkaGroupError> {
        if sender.instance_id.is_empty() {
            return self.member(&sender.member_id).ok_or(KafkaGroupError::UnknownMemberId);
        }
        match self.static_member(&sender.instance_id) {
            Some(member) if member.member_id == sender.member_id => Ok(member),
            Some(_) => Err(KafkaGroupError::FencedInstanceId),
            None => Err(KafkaGroupError::UnknownMemberId),
        }
    }

    /// Checks that a request comes from a member of the classic protocol in its current generation.
    pub(super) fn check_generation(&self, sender: &KafkaMemberRef) -> Result<(), KafkaGroupError> {
        let member = self.identify(sender)?;
        if !is_classic(member) {
            return Err(KafkaGroupError::UnknownMemberId);
        }
        let generation = member.consumer.as_ref().map_or(self.generation, |state| state.epoch);
        if sender.generation == generation { Ok(()) } else { Err(KafkaGroupError::IllegalGeneration) }
    }

    /// Checks that a client may commit offsets. Members may commit while others rejoin, because they still own their partitions.
    pub(super) fn check_commit(&self, sender: &KafkaMemberRef) -> Result<(), KafkaGroupError> {
        if self.is_empty() && sender.generation < 0 && sender.member_id.is_empty() {
            return Ok(());
        }
        let member = self.identify(sender)?;
        if let Some(state) = &member.consumer {
            // A commit may overlap a heartbeat that raises the epoch. That is harmless unless the member has released partitions.
            let is_current = (state.commit_epoch_min..=state.epoch).contains(&sender.generation);
            let stale =
                if is_classic(member) { KafkaGroupError::IllegalGeneration } else { KafkaGroupError::StaleMemberEpoch };
            return if is_current { Ok(()) } else { Err(stale) };
        }
        self.check_generation(sender)?;
        match self.state {
            KafkaGroupState::CompletingRebalance => Err(KafkaGroupError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Returns whether all classic members other than `except` support one of these protocols.
    pub(super) fn supports(&self, protocols: &[KafkaProtocol], except: Option<&str>) -> bool {
        let others = || self.members().filter(|member| is_classic(member) && Some(member.member_id.as_str()) != except);
        protocols.iter().any(|protocol| others().all(|member| offer(member, &protocol.name).is_some()))
    }

    /// Returns the protocol with the most votes. Each member votes for its favourite among those that all members support. A tie
    /// keeps the current protocol.
    pub(super) fn select_protocol(&self) -> String {
        let offered = self.members().take(1).flat_map(|member| &member.protocols);
        let common = offered.filter(|protocol| self.members().all(|member| offer(member, &protocol.name).is_some()));
        let mut votes: BTreeMap<&str, usize> = common.map(|protocol| (protocol.name.as_str(), 0)).collect();
        for member in self.members() {
            let favourite = member.protocols.iter().find(|protocol| votes.contains_key(protocol.name.as_str()));
            if let Some(count) = favourite.and_then(|protocol| votes.get_mut(protocol.name.as_str())) {
                *count += 1;
            }
        }
        let winner = votes.into_iter().max_by_key(|(name, count)| (*count, *name == self.protocol));
        winner.map(|(name, _)| name.to_owned()).unwrap_or_default()
    }

    /// Describes the members. In the classic protocol, assignments are included only while the group is stable.
    pub(super) fn describe(&self) -> Vec<KafkaMemberDescription> {
        let describe = |member: &KafkaMemberRecord| {
            let protocol = offer(member, &self.protocol).or(member.protocols.first());
            KafkaMemberDescription {
                member_id: member.member_id.clone(),
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                metadata: protocol.map(|protocol| protocol.metadata.clone()).unwrap_or_default(),
                assignment: match self.state {
                    KafkaGroupState::Stable => member.assignment.clone(),
                    _ => Bytes::new(),
                },
                consumer: member.consumer.clone(),
            }
        };
        self.members().map(describe).collect()
    }

    /// Returns the state of the consumer protocol with the selected subscriptions.
    pub(super) fn consumer_record(&self, is_selected: impl Fn(u32) -> bool) -> Option<KafkaConsumerGroupRecord> {
        let group = self.consumer.as_ref()?;
        let selected = group.subscriptions.iter().filter(|(id, _)| is_selected(**id));
        let subscriptions = selected.map(|(id, subscription)| (*id, subscription.clone())).collect();
        Some(KafkaConsumerGroupRecord { assignment_epoch: group.assignment_epoch, subscriptions })
    }

    /// Returns a record with the given members and the selected subscriptions.
    pub(super) fn record(
        &self,
        members: Vec<KafkaMemberRecord>,
        removed: Vec<String>,
        is_selected: impl Fn(u32) -> bool,
    ) -> KafkaMembershipRecord {
        KafkaMembershipRecord {
            state: self.state.into(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            members,
            removed,
            consumer: self.consumer_record(is_selected),
        }
    }

    /// Applies a record that `record` returned.
    pub(super) fn update(&mut self, record: KafkaMembershipRecord) {
        let state = record.state();
        record.removed.iter().for_each(|member_id| self.remove(member_id));
        record.members.into_iter().for_each(|member| self.put(member));
        self.state = match state {
            _ if self.is_empty() => KafkaGroupState::Empty,
            KafkaGroupState::Stable | KafkaGroupState::CompletingRebalance => state,
            _ => KafkaGroupState::PreparingRebalance,
        };
        self.generation = record.generation;
        self.protocol_type = record.protocol_type;
        self.protocol = record.protocol;
        self.leader = record.leader;
        let mut subscriptions = self.consumer.take().unwrap_or_default().subscriptions;
        self.consumer = record.consumer.map(|changes| {
            subscriptions.extend(changes.subscriptions);
            KafkaConsumerGroupRecord { assignment_epoch: changes.assignment_epoch, subscriptions }
        });
        self.prune_subscriptions();
    }
}

/// Returns whether a member uses the classic protocol, whichever its group uses.
pub(super) fn is_classic(member: &KafkaMemberRecord) -> bool {
    member.consumer.is_none() || !member.protocols.is_empty()
}

/// Returns the size of a member that counts against the limits.
pub(super) fn member_bytes(member: &KafkaMemberRecord) -> usize {
    MEMBER_OVERHEAD_BYTES + member.encoded_len()
}

fn offer<'a>(member: &'a KafkaMemberRecord, protocol: &str) -> Option<&'a KafkaProtocol> {
    member.protocols.iter().find(|offered| offered.name == protocol)
}

/// Removes the member ID from a commit without a generation, if the group has no members. With the consumer protocol, clients choose
/// their IDs, and send them even after `assign()`. The leader does this, so that replicas of every release accept the commit.
pub(super) fn clear_unused_id(membership: Option<&Membership>, sender: &mut Option<KafkaMemberRef>) {
    if let Some(sender) = sender
        && sender.generation < 0
        && membership.is_none_or(Membership::is_empty)
    {
        sender.member_id.clear();
    }
}
