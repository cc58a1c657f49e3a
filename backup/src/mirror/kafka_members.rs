//! The positions of running Kafka consumers, which join their groups again after a switch.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1::PartitionDescription;
use weft_sdk::kafka_groups::{KafkaGroup, KafkaGroupSummary};
use weft_sdk::{Client, ErrorCode};

use super::described_cut::TopicAtCut;
use crate::callbacks::WaitNotice;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::KafkaOffset;
use crate::source::reader::describe_fully;

/// Returns whether no consumer has an event left to commit.
pub(super) async fn have_committed(client: &Client) -> Result<bool, Error> {
    // A group that commits in transactions cannot advance any more, and repeats nothing.
    for group in running_groups(client, |group| !group.commits_in_transactions).await? {
        if group.offsets.iter().any(|offset| offset.lag != Some(0)) {
            return Ok(false);
        }
        for (topic, uncommitted) in uncommitted_partitions(&group) {
            let described = describe_fully(&client.in_namespace(&group.namespace), topic).await?;
            if described.partitions.iter().any(|it| uncommitted.contains(&it.partition) && !is_empty(it)) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Gives each running group an offset for the empty partitions that it has not committed. Its consumers could otherwise start at the
/// standby's end, after the first new events.
///
/// In a partition with events, only the consumer knows whether it began at the start or at the end, so that causes a notice.
pub(super) async fn add_missing_offsets(
    client: &Client,
    topics: &mut [TopicAtCut],
    on_notice: &WaitNotice,
) -> Result<(), Error> {
    for group in running_groups(client, |_| true).await? {
        for (name, uncommitted) in uncommitted_partitions(&group) {
            let mut snapshots = topics.iter_mut().map(|topic| &mut topic.snapshot);
            let Some(snapshot) = snapshots.find(|it| it.topic.namespace == group.namespace && it.topic.name == name)
            else {
                continue;
            };
            let partitions = snapshot.partitions.iter().filter(|it| uncommitted.contains(&it.partition));
            let (empty, others): (Vec<_>, Vec<_>) = partitions.partition(|it| is_empty(it));
            for partition in empty {
                let offset = KafkaOffset {
                    partition: partition.partition,
                    offset: partition.end_offset(),
                    metadata: String::new(),
                };
                snapshot.topic.kafka_groups.entry(group.name.clone()).or_default().push(offset);
            }
            if !others.is_empty() {
                on_notice(&format!(
                    "Kafka group {:?} has no commit for {} of the partitions of topic {}; with auto.offset.reset=latest, it skips \
                     the events that arrive there before it joins again",
                    group.name,
                    others.len(),
                    snapshot.topic.full_name()
                ));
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
