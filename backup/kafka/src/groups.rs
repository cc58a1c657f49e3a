//! Reads the offsets that groups have committed for the selected topics.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use weft_kafka_wire::messages::describe_groups::DescribeGroupsRequest;
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;
use weft_kafka_wire::messages::list_groups::ListGroupsRequest;
use weft_kafka_wire::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use weft_kafka_wire::{ApiKey, ErrorCode};

use crate::brokers::{BrokerPool, broker_address};
use crate::error::{SourceError, check, omitted};
use crate::topics::{ClusterLayout, TopicPartition};

/// The first version of OffsetFetch that takes several groups.
const BATCHED_VERSION: i16 = 8;
const GROUPS_PER_REQUEST: usize = 50;
/// A group that does not exist, so that only a rule for all groups permits describing it.
const PROBE_GROUP: &str = "~weft-mirror-probe";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommittedOffset {
    pub(crate) offset: u64,
    pub(crate) metadata: String,
}

/// By group ID.
pub(crate) type GroupOffsets = BTreeMap<String, BTreeMap<TopicPartition, CommittedOffset>>;

#[derive(Clone)]
struct FoundGroup {
    coordinator: String,
    /// Empty if the coordinator has not listed it.
    state: String,
}

#[derive(Default)]
pub(crate) struct GroupReader {
    /// The groups that had offsets at the last read.
    known: BTreeMap<String, FoundGroup>,
}

impl GroupReader {
    /// With `require_stable`, fails if an open transaction has offsets.
    pub(crate) async fn read(
        &mut self,
        pool: &BrokerPool,
        layout: &ClusterLayout,
        require_stable: bool,
    ) -> Result<GroupOffsets, SourceError> {
        let mut found = self.find(pool, layout).await?;
        let mut coordinated: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, group) in &found {
            coordinated.entry(&group.coordinator).or_default().push(name);
        }

        let reads = coordinated.iter().map(|(address, groups)| read_at(pool, address, groups, layout, require_stable));
        let offsets: GroupOffsets = try_join_all(reads).await?.into_iter().flatten().collect();
        found.retain(|name, _| offsets.contains_key(name));
        self.known = found;
        Ok(offsets)
    }

    async fn find(
        &self,
        pool: &BrokerPool,
        layout: &ClusterLayout,
    ) -> Result<BTreeMap<String, FoundGroup>, SourceError> {
        let request = ListGroupsRequest::default();
        let lists = try_join_all(layout.leaders.keys().map(|address| pool.call(address, 0..=4, &request))).await?;
        let mut found = BTreeMap::new();
        for (address, list) in layout.leaders.keys().zip(lists) {
            check(list.error_code, "the list of groups")?;
            for group in list.groups {
                found.insert(group.group_id, FoundGroup { coordinator: address.clone(), state: group.group_state });
            }
        }

        // A group that is moving between coordinators can be in no list.
        let any_broker = layout.leaders.keys().next().ok_or_else(|| omitted("the brokers"))?;
        for name in self.known.keys() {
            if !found.contains_key(name) {
                let request = FindCoordinatorRequest { key: name.clone(), ..Default::default() };
                let response = pool.call(any_broker, 1..=3, &request).await?;
                check(response.error_code, format_args!("group {name:?}"))?;
                let coordinator = broker_address(&response.host, response.port);
                found.insert(name.clone(), FoundGroup { coordinator, state: String::new() });
            }
        }
        Ok(found)
    }

    /// Fails if a group of the last read has members, which may have processed more than they have committed.
    pub(crate) async fn check_empty(&self, pool: &BrokerPool) -> Result<(), SourceError> {
        for (name, group) in &self.known {
            let mut state = group.state.clone();
            if state.is_empty() {
                let request = DescribeGroupsRequest { groups: vec![name.clone()], ..Default::default() };
                let described = pool.call(&group.coordinator, 0..=5, &request).await?.groups.pop();
                let described = described.ok_or_else(|| omitted(name))?;
                check(described.error_code, format_args!("group {name:?}"))?;
                state = described.group_state;
            }
            if !state.eq_ignore_ascii_case("Empty") {
                return Err(SourceError::Blocked(format!(
                    "Kafka group {name:?} still has members; stop its consumers, and wait for their session timeout"
                )));
            }
        }
        Ok(())
    }
}

/// Fails unless the user may describe all groups. Kafka omits the others from its lists, without an error.
pub(crate) async fn check_all_visible(pool: &BrokerPool, layout: &ClusterLayout) -> Result<(), SourceError> {
    // A broker checks the permission before it checks whether it is the coordinator.
    let any_broker = layout.leaders.keys().next().ok_or_else(|| omitted("the brokers"))?;
    let request = DescribeGroupsRequest { groups: vec![PROBE_GROUP.to_owned()], ..Default::default() };
    let described = pool.call(any_broker, 0..=5, &request).await?.groups;
    if described.iter().any(|group| group.error_code == ErrorCode::GROUP_AUTHORIZATION_FAILED) {
        return Err(SourceError::Blocked(
            "Kafka can hide groups from this user, and those would get no offsets; allow Describe on all groups, or pass \
             --allow-hidden-groups"
                .to_owned(),
        ));
    }
    Ok(())
}

async fn read_at(
    pool: &BrokerPool,
    address: &str,
    groups: &[&str],
    layout: &ClusterLayout,
    require_stable: bool,
) -> Result<GroupOffsets, SourceError> {
    let is_batched = pool.supports(address, ApiKey::OffsetFetch, BATCHED_VERSION).await?;
    let mut offsets = GroupOffsets::new();
    for chunk in groups.chunks(if is_batched { GROUPS_PER_REQUEST } else { 1 }) {
        let groups =
            chunk.iter().map(|name| OffsetFetchRequestGroup { group_id: (*name).to_owned(), ..Default::default() });
        let request = OffsetFetchRequest {
            group_id: chunk[0].to_owned(),
            topics: None,
            groups: groups.collect(),
            require_stable,
        };
        let results = if is_batched {
            pool.call(address, BATCHED_VERSION..=BATCHED_VERSION, &request).await?.groups
        } else {
            let response = pool.call(address, 2..=7, &request).await?;
            vec![OffsetFetchResponseGroup {
                group_id: request.group_id,
                topics: response.topics,
                error_code: response.error_code,
            }]
        };
        for result in results {
            collect(result, layout, &mut offsets)?;
        }
    }
    Ok(offsets)
}

fn collect(
    group: OffsetFetchResponseGroup,
    layout: &ClusterLayout,
    offsets: &mut GroupOffsets,
) -> Result<(), SourceError> {
    let name = group.group_id;
    // A share group has no offsets of this kind.
    if group.error_code != ErrorCode::GROUP_ID_NOT_FOUND {
        check(group.error_code, format_args!("group {name:?}"))?;
    }
    for topic in group.topics {
        let Some(selected) = layout.topics.get(&topic.name) else { continue };
        for partition in topic.partitions {
            check(partition.error_code, format_args!("group {name:?}"))?;
            if let Ok(offset) = u64::try_from(partition.committed_offset)
                && (0..selected.partitions).contains(&partition.partition_index)
            {
                let id = TopicPartition { topic: topic.name.clone(), index: partition.partition_index };
                let committed = CommittedOffset { offset, metadata: partition.metadata.unwrap_or_default() };
                offsets.entry(name.clone()).or_default().insert(id, committed);
            }
        }
    }
    Ok(())
}
