//! Makes a backup without a cut include the outputs and dead letters of all acks that it includes.
//!
//! The groups' cursors are read first. The end offsets are read once the outputs that were pending then have reached their topics. An
//! event whose dead letter stays in the outbox is saved as unacked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::{GroupCursor, PartitionDescription, Topic};
use weft_sdk::{Client, ErrorCode};

use crate::concurrent::try_all;
use crate::error::Error;
use crate::source::cursors::unack;
use crate::source::reader::describe_fully;

/// How long to wait for a topic's pending outputs.
const OUTPUTS_TIMEOUT: Duration = Duration::from_secs(60);
const DEAD_LETTERS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// The cursors of consumer groups, by group ID.
pub(crate) type SettledCursors = BTreeMap<u32, Vec<GroupCursor>>;

/// Returns the cursors of the topics' groups. All outputs of the acks in them are stored by then.
///
/// # Errors
/// A shard leader does not respond, or outputs stay pending.
pub(crate) async fn settled_cursors(client: &Client, topics: Vec<&Topic>) -> Result<SettledCursors, Error> {
    let of_topic = async |topic: &Topic| match settle(&client.in_namespace(&topic.namespace), &topic.name).await {
        Err(Error::Cluster(error)) if error.code() == ErrorCode::UnknownTopic => Ok(SettledCursors::new()),
        cursors => cursors,
    };
    Ok(try_all(topics.into_iter().map(&of_topic)).await?.into_iter().flatten().collect())
}

async fn settle(client: &Client, topic: &str) -> Result<SettledCursors, Error> {
    let first = describe_fully(client, topic).await?;
    let until = Instant::now() + OUTPUTS_TIMEOUT;
    let mut current = first.partitions.clone();
    while let Some(partition) = first.partitions.iter().zip(&current).position(|(then, now)| is_pending(then, now)) {
        if Instant::now() >= until {
            return Err(Error::Refused(format!(
                "outputs of acks of partition {partition} of topic {topic} are not stored after {OUTPUTS_TIMEOUT:?}, so the backup \
                 would lose them; see `weft check`"
            )));
        }
        sleep(POLL_PAUSE).await;
        current = describe_fully(client, topic).await?.partitions;
    }

    let mut cursors: SettledCursors =
        first.groups.into_iter().filter_map(|described| Some((described.group?.id, described.cursors))).collect();
    let until = Instant::now() + DEAD_LETTERS_TIMEOUT;
    for partition in first.partitions.iter().filter(|it| it.end_offset() > 0).map(|it| it.partition) {
        let mut unsent = unsent_dead_letters(client, topic, partition).await?;
        while !unsent.is_empty() && Instant::now() < until {
            sleep(POLL_PAUSE).await;
            unsent = &unsent & &unsent_dead_letters(client, topic, partition).await?;
        }
        for (group, cursors) in &mut cursors {
            let offsets: Vec<u64> = unsent.range((*group, 0)..=(*group, u64::MAX)).map(|(_, offset)| *offset).collect();
            cursors
                .iter_mut()
                .filter(|cursor| cursor.partition == partition)
                .for_each(|cursor| unack(cursor, &offsets));
        }
    }
    Ok(cursors)
}

/// Returns the group ID and offset of each event in the outbox.
async fn unsent_dead_letters(client: &Client, topic: &str, partition: u32) -> Result<BTreeSet<(u32, u64)>, Error> {
    let groups = client.backups().export_partition(topic, partition, u64::MAX).await?.unsent_dead_letters;
    Ok(groups.iter().flat_map(|unsent| unsent.offsets.iter().map(|offset| (unsent.group, *offset))).collect())
}

/// Whether outputs that were pending `then` may still be pending `now`.
fn is_pending(then: &PartitionDescription, now: &PartitionDescription) -> bool {
    then.pending_outputs.zip(now.pending_outputs).is_some_and(|(then, now)| now.oldest_ms <= then.newest_ms)
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::PendingOutputs;

    use super::*;

    #[test]
    fn later_outputs_are_not_waited_for() {
        let partition = |times: Option<(i64, i64)>| PartitionDescription {
            pending_outputs: times.map(|(oldest_ms, newest_ms)| PendingOutputs { events: 1, oldest_ms, newest_ms }),
            ..PartitionDescription::default()
        };
        for (then, now, expected) in [
            (None, Some((1, 2)), false),
            (Some((1, 5)), None, false),
            (Some((1, 5)), Some((5, 9)), true),
            (Some((1, 5)), Some((6, 9)), false),
        ] {
            assert_eq!(is_pending(&partition(then), &partition(now)), expected, "{then:?} {now:?}");
        }
    }
}
