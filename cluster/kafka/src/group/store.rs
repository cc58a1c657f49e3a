//! The replicated state of a shard's Kafka groups.

mod transactional;

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::errors::Refusal;
use weft_cluster_base::ids::{Epoch, Millis, TopicId};
use weft_proto::internal::v1::kafka_group_command::Command;
use weft_proto::internal::v1::{
    KafkaCommit, KafkaDescribe, KafkaExpire, KafkaGroupCommand, KafkaGroupDescription, KafkaGroupError,
    KafkaGroupListing, KafkaGroupRecord, KafkaGroupResponse, KafkaOffset, KafkaStamp,
};
use weft_proto::v1::ErrorCode;

use super::limits::{
    GROUP_ID_BYTES_MAX, GROUP_OVERHEAD_BYTES, OFFSETS_BYTES_MAX, OFFSETS_RETENTION_MS, PRINCIPALS_MAX, ShardLimits,
    UNUSED_RETENTION_MS,
};
use super::membership::Membership;
use super::offsets::CommittedOffsets;
use super::{CONSUMER_PROTOCOL_TYPE, GroupKey, response_with};

/// The membership and committed offsets of all groups of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupStore {
    groups: BTreeMap<GroupKey, StoredGroup>,
    members: usize,
    members_bytes: usize,
    /// Includes the groups' names.
    offsets_bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StoredGroup {
    membership: Membership,
    offsets: CommittedOffsets,
    /// The log time of the last commit or change of membership.
    active: Millis,
    /// The last few principals that have committed offsets, the most recent one last.
    principals: Vec<String>,
    commits_in_transactions: bool,
}

impl StoredGroup {
    /// Returns whether nothing but its retention time keeps the group.
    fn is_idle(&self) -> bool {
        self.membership.is_empty()
    }

    fn has_been_idle(&self, duration_ms: i64, now: Millis) -> bool {
        self.is_idle() && now.0.saturating_sub(self.active.0) >= duration_ms
    }

    fn has_expired(&self, now: Millis, keeps_offsets: bool) -> bool {
        if self.offsets.is_empty() {
            return self.has_been_idle(UNUSED_RETENTION_MS, now);
        }
        !keeps_offsets && self.has_been_idle(OFFSETS_RETENTION_MS, now)
    }

    fn remember(&mut self, principal: String) {
        if !principal.is_empty() {
            self.principals.retain(|other| *other != principal);
            self.principals.push(principal);
            self.principals.drain(..self.principals.len().saturating_sub(PRINCIPALS_MAX));
        }
    }

    /// Returns the size without the members.
    fn offsets_bytes(&self, key: &GroupKey) -> usize {
        key_bytes(key) + self.offsets.bytes() + self.principals.iter().map(String::len).sum::<usize>()
    }

    fn listing(&self, key: &GroupKey) -> KafkaGroupListing {
        KafkaGroupListing {
            namespace: key.namespace.clone(),
            group: key.group.clone(),
            state: self.membership.state.into(),
            protocol_type: self.membership.protocol_type.clone(),
            members: u32::try_from(self.membership.len()).unwrap_or(u32::MAX),
            topics: self.offsets.topics().map(|topic| topic.0).collect(),
            offsets: Vec::new(),
            uses_consumer_protocol: self.membership.consumer.is_some(),
            commits_in_transactions: self.commits_in_transactions,
        }
    }
}

impl GroupStore {
    /// Returns the number of groups.
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Returns whether there are no groups.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the number of members of all groups.
    pub fn members(&self) -> usize {
        self.members
    }

    /// Returns the size of all groups that counts against the limits.
    pub fn bytes(&self) -> usize {
        self.members_bytes + self.offsets_bytes
    }

    /// Returns the response to a `describe` request.
    pub fn describe(&self, namespace: &str, group: &str, parts: KafkaDescribe) -> KafkaGroupResponse {
        let key = GroupKey { namespace: namespace.to_owned(), group: group.to_owned() };
        let Some(StoredGroup { membership, offsets, principals, .. }) = self.groups.get(&key) else {
            return response_with(KafkaGroupError::GroupIdNotFound);
        };
        let description = KafkaGroupDescription {
            state: membership.state.into(),
            protocol_type: membership.protocol_type.clone(),
            protocol: membership.protocol.clone(),
            generation: membership.generation,
            members: if parts.members { membership.describe() } else { Vec::new() },
            offsets: if parts.offsets { offsets.list() } else { Vec::new() },
            consumer: membership.consumer_record(|_| parts.members),
            principals: principals.clone(),
        };
        KafkaGroupResponse { description: Some(description), ..KafkaGroupResponse::default() }
    }

    /// Lists the groups of one namespace, or of all.
    pub fn list(&self, namespace: Option<&str>) -> Vec<KafkaGroupListing> {
        let groups = self.groups.iter().filter(|(key, _)| namespace.is_none_or(|name| name == key.namespace));
        groups.map(|(key, group)| group.listing(key)).collect()
    }

    /// Lists all groups with their committed offsets.
    pub fn list_with_offsets(&self) -> Vec<(KafkaGroupListing, Vec<KafkaOffset>)> {
        self.groups.iter().map(|(key, group)| (group.listing(key), group.offsets.list())).collect()
    }

    /// Returns whether a group has had neither a member nor a commit for [`OFFSETS_RETENTION_MS`].
    pub fn is_abandoned(&self, namespace: &str, group: &str, now: Millis) -> bool {
        let key = GroupKey { namespace: namespace.to_owned(), group: group.to_owned() };
        self.groups.get(&key).is_some_and(|group| group.has_been_idle(OFFSETS_RETENTION_MS, now))
    }

    /// Returns the command that removes expired groups and the offsets of deleted topics, if there are any. With `keeps_offsets`,
    /// only groups without offsets expire.
    pub fn expiry(
        &self,
        epoch: Epoch,
        now: Millis,
        keeps_offsets: bool,
        is_deleted: &dyn Fn(TopicId) -> bool,
    ) -> Option<KafkaGroupCommand> {
        let topics = self.groups.values().flat_map(|group| group.offsets.topics());
        let deleted: BTreeSet<u32> = topics.filter(|topic| is_deleted(*topic)).map(|topic| topic.0).collect();
        if deleted.is_empty() && !self.groups.values().any(|group| group.has_expired(now, keeps_offsets)) {
            return None;
        }
        let command = Some(Command::Expire(KafkaExpire {
            deleted_topics: deleted.into_iter().collect(),
            evicted: Vec::new(),
            keeps_offsets,
        }));
        Some(KafkaGroupCommand { epoch: epoch.0, command, ..KafkaGroupCommand::default() })
    }

    /// Applies a command of an entry with the given term and log time, and returns the result for the client.
    pub fn apply(&mut self, term: Epoch, now: Millis, command: KafkaGroupCommand) -> Result<KafkaGroupError, Refusal> {
        // A node that loses and regains leadership may propose what its earlier coordinator decided, which lacks the changes in between.
        if command.epoch != term.0 {
            return Err(Refusal::new(ErrorCode::NotOwner, "the group's coordinator has changed".to_owned()));
        }
        let key = GroupKey { namespace: command.namespace, group: command.group };
        let stamp = command.stamp.unwrap_or_default();
        let limits = ShardLimits::new(command.has_raised_limits);
        match command.command {
            Some(Command::Update(record)) => self.change(key, |group| {
                group.membership.update(record);
                group.active = now;
            }),
            Some(Command::Commit(commit)) => return self.commit(key, commit, stamp, now, limits),
            Some(Command::Delete(_)) => return self.delete(key, None, stamp),
            Some(Command::DeleteOffsets(delete)) => return self.delete(key, Some(delete.offsets), stamp),
            Some(Command::Expire(expire)) => self.expire(&expire, now),
            None => {}
        }
        Ok(KafkaGroupError::None)
    }

    /// Removes all members, and the offsets of all topics except `kept`. The coordinator must be replaced afterwards.
    pub fn reset(&mut self, kept: &BTreeSet<TopicId>) {
        for (key, mut group) in std::mem::take(self).groups {
            let removed = group.offsets.topics().filter(|topic| !kept.contains(topic)).collect();
            group.offsets.delete_topics(&removed);
            if !group.offsets.is_empty() {
                self.insert(key, StoredGroup { membership: Membership::default(), ..group });
            }
        }
    }

    /// Returns the groups for a checkpoint or snapshot.
    pub fn to_proto(&self) -> Vec<KafkaGroupRecord> {
        let record = |(key, group): (&GroupKey, &StoredGroup)| KafkaGroupRecord {
            namespace: key.namespace.clone(),
            group: key.group.clone(),
            membership: Some(group.membership.record(
                group.membership.members().cloned().collect(),
                Vec::new(),
                |_| true,
            )),
            offsets: group.offsets.to_proto(),
            active_ms: group.active.0,
            principals: group.principals.clone(),
            commits_in_transactions: group.commits_in_transactions,
        };
        self.groups.iter().map(record).collect()
    }

    /// Restores the groups of a checkpoint or snapshot.
    pub fn from_proto(records: Vec<KafkaGroupRecord>) -> GroupStore {
        let mut store = GroupStore::default();
        for record in records {
            store.change(GroupKey { namespace: record.namespace, group: record.group }, |group| {
                group.membership.update(record.membership.unwrap_or_default());
                group.offsets = CommittedOffsets::from_proto(record.offsets);
                group.active = Millis(record.active_ms);
                group.principals = record.principals;
                group.commits_in_transactions = record.commits_in_transactions;
            });
        }
        store
    }

    pub(super) fn membership(&self, key: &GroupKey) -> Option<&Membership> {
        self.groups.get(key).map(|group| &group.membership)
    }

    pub(super) fn memberships(&self) -> impl Iterator<Item = (&GroupKey, &Membership)> {
        self.groups.iter().map(|(key, group)| (key, &group.membership))
    }

    /// Returns the size of all groups without their members.
    pub(super) fn offsets_bytes(&self) -> usize {
        self.offsets_bytes
    }

    /// Returns the groups that can be evicted, each with the log time of its last activity and its size.
    pub(super) fn idle_groups(&self) -> impl Iterator<Item = (&GroupKey, Millis, usize)> {
        let idle = self.groups.iter().filter(|(_, group)| group.is_idle());
        idle.map(|(key, group)| (key, group.active, group.offsets_bytes(key)))
    }

    /// Returns whether a group exists, or can be created in addition to `unapplied` others.
    pub(super) fn has_capacity_for(&self, key: &GroupKey, unapplied: usize, limits: ShardLimits) -> bool {
        let fits = key.group.len() <= GROUP_ID_BYTES_MAX
            && self.groups.len() + unapplied < limits.groups
            && self.offsets_bytes + key_bytes(key) <= limits.offsets_bytes;
        fits || self.groups.contains_key(key)
    }

    fn commit(
        &mut self,
        key: GroupKey,
        commit: KafkaCommit,
        stamp: KafkaStamp,
        now: Millis,
        limits: ShardLimits,
    ) -> Result<KafkaGroupError, Refusal> {
        let absent = StoredGroup::default();
        let group = self.groups.get(&key).unwrap_or(&absent);
        if let Err(error) = group.membership.check_commit(&commit.member.unwrap_or_default()) {
            return Ok(error);
        }
        group.offsets.check_epoch(&commit.offsets, stamp)?;
        // A full shard still accepts commits that only replace offsets.
        let growth = group.offsets.growth(&commit.offsets);
        let overflows =
            group.offsets.bytes() + growth > OFFSETS_BYTES_MAX || self.offsets_bytes + growth > limits.offsets_bytes;
        if !self.has_capacity_for(&key, 0, limits) || (growth > 0 && overflows) {
            return Ok(KafkaGroupError::InvalidCommitOffsetSize);
        }

        self.change(key, |group| {
            commit.offsets.into_iter().for_each(|offset| group.offsets.commit(offset, stamp));
            group.remember(commit.principal);
            group.commits_in_transactions = false;
            group.active = now;
        });
        Ok(KafkaGroupError::None)
    }

    /// Deletes some offsets or, without `offsets`, the group.
    fn delete(
        &mut self,
        key: GroupKey,
        offsets: Option<Vec<KafkaOffset>>,
        stamp: KafkaStamp,
    ) -> Result<KafkaGroupError, Refusal> {
        let Some(group) = self.groups.get(&key) else { return Ok(KafkaGroupError::GroupIdNotFound) };
        let deletes_group = offsets.is_none();
        // The client's node checks which topics consumers subscribe to. The subscriptions of other members are opaque.
        if !group.membership.is_empty() && (deletes_group || group.membership.protocol_type != CONSUMER_PROTOCOL_TYPE) {
            return Ok(KafkaGroupError::NonEmptyGroup);
        }
        let offsets = offsets.unwrap_or_else(|| group.offsets.list());
        group.offsets.check_epoch(&offsets, stamp)?;

        let mut group = self.take(&key);
        offsets.iter().for_each(|offset| group.offsets.delete(offset, stamp));
        // Offsets that remain were committed after the deletion began.
        if !deletes_group || !group.offsets.is_empty() {
            self.insert(key, group);
        }
        Ok(KafkaGroupError::None)
    }

    fn expire(&mut self, expire: &KafkaExpire, now: Millis) {
        for evicted in &expire.evicted {
            let key = GroupKey { namespace: evicted.namespace.clone(), group: evicted.group.clone() };
            if self.groups.get(&key).is_some_and(|group| group.is_idle() && group.active.0 == evicted.active_ms) {
                self.take(&key);
            }
        }
        let deleted: BTreeSet<TopicId> = expire.deleted_topics.iter().copied().map(TopicId).collect();
        for (key, mut group) in std::mem::take(self).groups {
            group.offsets.delete_topics(&deleted);
            if !group.has_expired(now, expire.keeps_offsets) {
                self.insert(key, group);
            }
        }
    }

    /// Changes a group, which is created if necessary, and keeps the totals correct.
    fn change(&mut self, key: GroupKey, change: impl FnOnce(&mut StoredGroup)) {
        let mut group = self.take(&key);
        change(&mut group);
        self.insert(key, group);
    }

    fn take(&mut self, key: &GroupKey) -> StoredGroup {
        let Some(group) = self.groups.remove(key) else { return StoredGroup::default() };
        self.members -= group.membership.len();
        self.members_bytes -= group.membership.bytes();
        self.offsets_bytes -= group.offsets_bytes(key);
        group
    }

    fn insert(&mut self, key: GroupKey, group: StoredGroup) {
        self.members += group.membership.len();
        self.members_bytes += group.membership.bytes();
        self.offsets_bytes += group.offsets_bytes(&key);
        self.groups.insert(key, group);
    }
}

/// Returns the size of a group without its members and offsets.
pub(super) fn key_bytes(key: &GroupKey) -> usize {
    GROUP_OVERHEAD_BYTES + key.namespace.len() + key.group.len()
}
