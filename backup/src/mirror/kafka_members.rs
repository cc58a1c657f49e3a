//! The positions of running Kafka consumers, which join their groups again after a switch.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1::PartitionDescription;
use weft_sdk::kafka_groups::{KafkaGroup, KafkaGroupSummary};
use weft_sdk::{Client, ErrorCode};

use super::described_cut::TopicAtCut;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::KafkaOffset;
use crate::source::reader::describe_fully;

/// A partition that a member of a Kafka group reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Assignment {
    pub(super) namespace: String,
    pub(super) group: String,
    pub(super) topic: String,
    partition: u32,
}

impl Assignment {
    fn new(group: &KafkaGroup, topic: &str, partition: u32) -> Assignment {
        Assignment { namespace: group.namespace.clone(), group: group.name.clone(), topic: topic.to_owned(), partition }
    }
}

/// Returns the assignments of all groups.
pub(super) async fn assignments(client: &Client) -> Result<BTreeSet<Assignment>, Error> {
    let mut assignments = BTreeSet::new();
    for group in running_groups(client, |_| true).await? {
        for assigned in group.members.iter().flat_map(|member| &member.assignments) {
            assignments
                .extend(assigned.partitions.iter().map(|index| Assignment::new(&group, &assigned.topic, *index)));
        }
    }
    Ok(assignments)
}

/// Returns the assigned partitions that have events, but no committed offset.
pub(super) async fn without_position(client: &Client) -> Result<BTreeSet<Assignment>, Error> {
    let mut assignments = BTreeSet::new();
    for group in running_groups(client, |_| true).await? {
        assignments.extend(uncommitted_with_events(client, &group).await?);
    }
    Ok(assignments)
}

async fn uncommitted_with_events(client: &Client, group: &KafkaGroup) -> Result<Vec<Assignment>, Error> {
    let mut assignments = Vec::new();
    for (topic, uncommitted) in uncommitted_partitions(group) {
        let described = describe_fully(&client.in_namespace(&group.namespace), topic).await?;
        let partitions = described.partitions.iter().filter(|it| uncommitted.contains(&it.partition) && !is_empty(it));
        assignments.extend(partitions.map(|it| Assignment::new(group, topic, it.partition)));
    }
    Ok(assignments)
}

/// Returns whether no consumer has an event left to commit.
pub(super) async fn have_committed(client: &Client) -> Result<bool, Error> {
    // A group that commits in transactions cannot advance any more, and repeats nothing.
    for group in running_groups(client, |group| !group.commits_in_transactions).await? {
        if group.offsets.iter().any(|offset| offset.lag != Some(0))
            || !uncommitted_with_events(client, &group).await?.is_empty()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Gives each running group an offset for the empty partitions that it has not committed. Its consumers could otherwise start at the
/// standby's end, after the first new events.
pub(super) async fn add_missing_offsets(client: &Client, topics: &mut [TopicAtCut]) -> Result<(), Error> {
    for group in running_groups(client, |_| true).await? {
        for (name, uncommitted) in uncommitted_partitions(&group) {
            let mut snapshots = topics.iter_mut().map(|topic| &mut topic.snapshot);
            let Some(snapshot) = snapshots.find(|it| it.topic.namespace == group.namespace && it.topic.name == name)
            else {
                continue;
            };
            for partition in snapshot.partitions.iter().filter(|it| uncommitted.contains(&it.partition) && is_empty(it))
            {
                let offset = KafkaOffset {
                    partition: partition.partition,
                    offset: partition.end_offset(),
                    metadata: String::new(),
                };
                snapshot.topic.kafka_groups.entry(group.name.clone()).or_default().push(offset);
            }
        }
    }
    Ok(())
}

fn is_empty(partition: &PartitionDescription) -> bool {
    partition.start_offset() == partition.end_offset()
}

/// Describes the selected groups that have members.
async fn running_groups(
    client: &Client,
    is_selected: impl Fn(&KafkaGroupSummary) -> bool,
) -> Result<Vec<KafkaGroup>, Error> {
    let mut groups = client.in_namespace("*").kafka_groups().list().await?;
    groups.retain(|group| group.members > 0 && is_selected(group));
    let describe = async |group: &KafkaGroupSummary| {
        match client.in_namespace(&group.namespace).kafka_groups().describe(&group.name).await {
            // Its last member has left meanwhile.
            Err(error) if error.code() == ErrorCode::UnknownGroup => Ok(None),
            described => described.map(Some).map_err(Error::from),
        }
    };
    Ok(try_all(groups.iter().map(&describe)).await?.into_iter().flatten().collect())
}

/// Returns the assigned partitions without a committed offset, by topic.
fn uncommitted_partitions(group: &KafkaGroup) -> BTreeMap<&str, BTreeSet<u32>> {
    let mut topics = BTreeMap::<&str, BTreeSet<u32>>::new();
    for assignment in group.members.iter().flat_map(|member| &member.assignments) {
        topics.entry(&assignment.topic).or_default().extend(&assignment.partitions);
    }
    for committed in group.offsets.iter().filter(|committed| committed.offset >= 0) {
        topics.entry(&committed.topic).or_default().remove(&committed.partition);
    }
    topics.retain(|_, partitions| !partitions.is_empty());
    topics
}
