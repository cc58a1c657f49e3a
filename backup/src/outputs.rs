//! Makes a backup include the outputs of all acks that it includes.
//!
//! The groups' cursors are read first. The end offsets are read once the outputs that were pending then have reached their topics.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::{GroupCursor, PartitionDescription, Topic};
use weft_sdk::{Client, ErrorCode};

use crate::concurrent::try_all;
use crate::definitions::describe_fully;
use crate::error::Error;

/// How long to wait for a topic's pending outputs.
const OUTPUTS_TIMEOUT: Duration = Duration::from_secs(60);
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
    Ok(first.groups.into_iter().filter_map(|described| Some((described.group?.id, described.cursors))).collect())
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
