//! Counts the unhandled events that a change would discard, so that a command can ask first.

use std::time::Duration;

use weft_cli_base::args::Since;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cluster_base::filter::Filter;
use weft_cluster_base::{history, retention};
use weft_sdk::{Client, ErrorCode, GroupCursor, PartitionDescription, Retention, StartAt, TopicDescription};

use crate::prompt;

/// The position of a consumer group or a Kafka group in a topic.
struct Backlog {
    /// Such as "group billing".
    reader: String,
    cursors: Vec<GroupCursor>,
}

/// The events that a changed retention policy deletes, and the current one keeps.
#[derive(Debug, Default, PartialEq, Eq)]
struct TighterLimits {
    /// The age from which events can be deleted or compacted, in milliseconds.
    age_ms: Option<u64>,
    partition_bytes: Option<u64>,
}

impl TighterLimits {
    fn between(old: Retention, new: Retention) -> TighterLimits {
        let compaction_age = |policy: Retention| policy.compacted().then(|| policy.compact_after_ms());
        let ages = [tighter(old.age_ms, new.age_ms), tighter(compaction_age(old), compaction_age(new))];
        TighterLimits {
            age_ms: ages.into_iter().flatten().min(),
            partition_bytes: tighter(old.partition_bytes, new.partition_bytes),
        }
    }
}

fn tighter(old: Option<u64>, new: Option<u64>) -> Option<u64> {
    new.filter(|new| old.is_none_or(|old| *new < old))
}

/// Returns a sentence for each group that would lose unhandled events if `change` were applied to the topic's retention.
pub(crate) async fn of_retention(client: &Client, topic: &str, change: Retention) -> Result<Vec<String>, Failure> {
    let description = client.topics().describe(topic).await?;
    let old = description.topic.as_ref().and_then(|topic| topic.retention);
    let new = retention::changed(old, Some(change));
    let limits = TighterLimits::between(old.unwrap_or_default(), new.unwrap_or_default());
    if limits == TighterLimits::default() {
        return Ok(Vec::new());
    }

    let end_of = async |partition: &PartitionDescription| first_kept(client, topic, partition, &limits).await;
    of_oldest(client, &description, &format!("the retention of topic {topic} would delete up to"), end_of).await
}

/// Returns a sentence for each group that would lose unhandled events if a topic, or `only` one partition, lost those `before` a
/// position.
pub(crate) async fn of_deletion(
    client: &Client,
    topic: &str,
    only: Option<u32>,
    before: StartAt,
) -> Result<Vec<String>, Failure> {
    let mut description = client.topics().describe(topic).await?;
    description.partitions.retain(|partition| only.is_none_or(|only| only == partition.partition));
    let end_of = async |partition: &PartitionDescription| match before {
        StartAt::Offset(offset) => offset.min(partition.end_offset()),
        StartAt::Time(ms) => first_since(client, topic, partition, ms).await,
        _ => partition.end_offset(),
    };
    of_oldest(client, &description, &format!("topic {topic} would lose"), end_of).await
}

/// Returns a sentence that begins with `effect` for each group with unhandled events below the offsets that `end_of` returns.
async fn of_oldest(
    client: &Client,
    description: &TopicDescription,
    effect: &str,
    end_of: impl AsyncFn(&PartitionDescription) -> u64,
) -> Result<Vec<String>, Failure> {
    let topic = description.topic.as_ref().map_or("", |topic| &topic.name);
    let backlogs = backlogs(client, topic, description).await?;
    let mut counts = vec![0_u64; backlogs.len()];
    for partition in &description.partitions {
        let below = |end: u64| backlogs.iter().map(move |backlog| unhandled_below(backlog, partition, end));
        if below(partition.end_offset()).any(|count| count > 0) {
            let end = end_of(partition).await;
            counts.iter_mut().zip(below(end)).for_each(|(total, count)| *total += count);
        }
    }

    let mut discards = Vec::new();
    for (Backlog { reader, .. }, count) in backlogs.iter().zip(counts).filter(|(_, count)| *count > 0) {
        discards.push(format!("{effect} {} that {reader} has not handled", plural(count, "event")));
    }
    Ok(discards)
}

/// Returns a sentence if a group that is about to be deleted has unhandled events.
pub(crate) async fn of_group(client: &Client, topic: &str, group: &str) -> Result<Option<String>, Failure> {
    let lag: u64 = client.groups().describe(topic, group).await?.cursors.iter().map(|cursor| cursor.lag).sum();
    Ok((lag > 0)
        .then(|| format!("group {group} of topic {topic} would be deleted with {}", plural(lag, "unhandled event"))))
}

/// Like [`of_group`] for a Kafka group.
pub(crate) async fn of_kafka_group(client: &Client, group: &str) -> Result<Option<String>, Failure> {
    let lag: u64 = client.kafka_groups().describe(group).await?.offsets.iter().map(|offset| offset.lag()).sum();
    Ok((lag > 0).then(|| format!("Kafka group {group} would be deleted with {}", plural(lag, "unhandled event"))))
}

/// Returns a sentence if a group has unhandled events, and `filter` may skip some that its current filter matches.
pub(crate) async fn of_filter(
    client: &Client,
    topic: &str,
    group: &str,
    filter: &str,
) -> Result<Option<String>, Failure> {
    // A node rejects an invalid filter.
    let (Ok(Some(new)), Ok(_)) = (Filter::parse_any(filter), Filter::check(filter)) else { return Ok(None) };
    let description = match client.groups().describe(topic, group).await {
        // The change creates the group.
        Err(error) if error.code() == ErrorCode::UnknownGroup => return Ok(None),
        described => described?,
    };
    let lag: u64 = description.cursors.iter().map(|cursor| cursor.lag).sum();
    let old = Filter::of(&description.group.and_then(|group| group.settings).unwrap_or_default()).unwrap_or_default();
    if lag == 0 || old.is_some_and(|old| new.covers(&old)) {
        return Ok(None);
    }
    Ok(Some(format!(
        "the new filter of group {group} of topic {topic} would skip up to {}",
        plural(lag, "unhandled event")
    )))
}

/// Asks whether to go on if anything would be discarded or exposed. Fails if the user declines, or cannot be asked.
pub(crate) async fn confirm(discards: &[String], output: &Output) -> Result<(), Failure> {
    if discards.is_empty() {
        return Ok(());
    }
    let discards = discards.join("; ");
    if !prompt::can_prompt(output) {
        return Err(Failure::failed(format!("{discards}; nothing was changed; to accept that, add --yes")));
    }
    prompt::confirm(&format!("{discards}; continue?"), "nothing was changed").await
}

async fn backlogs(client: &Client, topic: &str, description: &TopicDescription) -> Result<Vec<Backlog>, Failure> {
    let mut backlogs = Vec::new();
    for group in &description.groups {
        backlogs.push(Backlog { reader: format!("group {}", group.name), cursors: group.cursors.clone() });
    }
    let kafka_groups = client.kafka_groups();
    for group in kafka_groups.list().await?.iter().filter(|group| group.topics.iter().any(|name| name == topic)) {
        let mut cursors = Vec::new();
        for committed in kafka_groups.describe(&group.name).await?.offsets.iter().filter(|it| it.topic == topic) {
            let acked_below = u64::try_from(committed.offset).unwrap_or(0);
            cursors.push(GroupCursor { partition: committed.partition, acked_below, ..GroupCursor::default() });
        }
        backlogs.push(Backlog { reader: format!("Kafka group {}", group.name), cursors });
    }

    if !backlogs.is_empty() && description.partitions.iter().any(|partition| partition.end_offset.is_none()) {
        return Err(Failure::no_owner(format!(
            "topic {topic} may have unhandled events, but a partition leader is not responding; nothing was changed; retry, or add --yes"
        )));
    }
    Ok(backlogs)
}

/// Returns the offset from which the limits certainly delete nothing at once.
async fn first_kept(client: &Client, topic: &str, partition: &PartitionDescription, limits: &TighterLimits) -> u64 {
    // Only whole segments are deleted, and those that were written before can have any size.
    if limits.age_ms == Some(0) || limits.partition_bytes.is_some_and(|limit| partition.bytes() > limit) {
        return partition.end_offset();
    }
    let Some(age_ms) = limits.age_ms else { return partition.start_offset() };
    first_since(client, topic, partition, Since::Ago(Duration::from_millis(age_ms)).ms()).await
}

/// Returns the offset of the first event that was stored at or after a time.
async fn first_since(client: &Client, topic: &str, partition: &PartitionDescription, ms: i64) -> u64 {
    let subscriber = client.subscriber(topic).partition(partition.partition).start(StartAt::Time(ms)).until_end();
    // A caller who cannot read the topic is told of all unhandled events.
    let Ok(mut observer) = Box::pin(subscriber.observe()).await else { return partition.end_offset() };
    match observer.next().await {
        Ok(Some(event)) => event.offset.min(partition.end_offset()),
        Ok(None) | Err(_) => partition.end_offset(),
    }
}

/// Returns the number of a partition's events below `end` that a reader has not handled.
fn unhandled_below(backlog: &Backlog, partition: &PartitionDescription, end: u64) -> u64 {
    let cursor = backlog.cursors.iter().find(|cursor| cursor.partition == partition.partition);
    let start = cursor.map_or(0, |cursor| cursor.acked_below).max(partition.start_offset());
    let count = |first: u64, stop: u64| history::count(first.max(start)..stop.min(end), &partition.gaps);
    let acked = cursor.iter().flat_map(|cursor| &cursor.acked).map(|range| count(range.first, range.last + 1));
    count(start, end).saturating_sub(acked.sum())
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::AckedRange;

    use super::*;

    #[test]
    fn only_a_lower_limit_or_earlier_compaction_discards_events() {
        let none = Retention::default();
        let age = |ms| Retention { age_ms: Some(ms), ..none };
        let compacted = |ms| Retention { compacted: Some(true), compact_after_ms: ms, ..none };
        for (old, new, age_ms, partition_bytes) in [
            (none, age(5), Some(5), None),
            (age(5), age(4), Some(4), None),
            (age(5), age(6), None, None),
            (age(5), Retention { acked: Some(true), ..none }, None, None),
            (age(5), Retention { partition_bytes: Some(9), ..age(5) }, None, Some(9)),
            (age(5), compacted(None), Some(0), None),
            (compacted(Some(7)), compacted(Some(3)), Some(3), None),
            (compacted(None), compacted(Some(3)), None, None),
        ] {
            assert_eq!(
                TighterLimits::between(old, new),
                TighterLimits { age_ms, partition_bytes },
                "{old:?} to {new:?}"
            );
        }
    }

    #[test]
    fn acked_and_deleted_events_are_not_counted() {
        let acked = vec![AckedRange { first: 6, last: 8 }];
        let cursors = vec![GroupCursor { acked_below: 4, acked, ..GroupCursor::default() }];
        let backlog = Backlog { reader: String::new(), cursors };
        let partition = |partition| PartitionDescription { partition, start_offset: Some(2), ..Default::default() };
        assert_eq!([3, 6, 7, 12].map(|end| unhandled_below(&backlog, &partition(0), end)), [0, 2, 2, 5]);
        assert_eq!(unhandled_below(&backlog, &partition(1), 12), 10, "a partition without a position is unread");
    }
}
