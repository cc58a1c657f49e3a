//! Restores the offsets that Kafka groups had committed for a topic.

use weft_sdk::ErrorCode;
use weft_sdk::kafka_groups::KafkaGroupOffset;

use super::RestoreReport;
use super::plan::TopicRestore;
use super::positions::Positions;
use crate::format::manifest::KafkaOffset;

/// Offsets in one request. Each can have 4 KiB of metadata, and a request is limited to 1 MiB.
const OFFSETS_PER_REQUEST: usize = 128;

/// How a restore treats an offset that the target already has beyond the saved one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LaterOffsets {
    /// The group has continued since an earlier attempt.
    Keep,
    /// The topic is a read-only copy, so only the source's commits stand for processed records.
    Rewind,
}

/// Restores a topic's Kafka groups, and records failures in `restored`. `is_copy`: the topic has a new name or namespace.
pub(crate) async fn restore(
    target: &TopicRestore,
    positions: &[Positions],
    is_copy: bool,
    later: LaterOffsets,
    restored: &mut RestoreReport,
) {
    let topic = target.full_name();
    for (group, saved) in &target.source.kafka_groups {
        let Err(error) = restore_group(target, positions, group, saved, later).await else { continue };
        match error.code() {
            // The group is still consuming the original topic.
            ErrorCode::FailedPrecondition if is_copy => {
                restored
                    .warnings
                    .push(format!("Kafka group {group:?} has members, so it got no offsets for topic {topic}"));
            }
            _ => restored.refused.push(format!("Kafka group {group:?} of topic {topic}: {error}")),
        }
    }
}

async fn restore_group(
    target: &TopicRestore,
    positions: &[Positions],
    group: &str,
    saved: &[KafkaOffset],
    later: LaterOffsets,
) -> Result<(), weft_sdk::Error> {
    let groups = target.client.kafka_groups();
    let current = match groups.describe(group).await {
        Err(error) if error.code() == ErrorCode::UnknownGroup => Vec::new(),
        description => description?.offsets,
    };
    let offsets = offsets_to_commit(&target.name, positions, saved, &current, later);
    for chunk in offsets.chunks(OFFSETS_PER_REQUEST) {
        groups.set_offsets(group, chunk.to_vec()).await?;
    }
    Ok(())
}

/// Translates saved offsets to the restored topic. Omits those that need no commit. `current` is ordered by topic and partition.
fn offsets_to_commit(
    topic: &str,
    positions: &[Positions],
    saved: &[KafkaOffset],
    current: &[KafkaGroupOffset],
    later: LaterOffsets,
) -> Vec<KafkaGroupOffset> {
    let translate = |saved: &KafkaOffset| {
        let offset = positions.get(saved.partition as usize)?.numbering.offset(saved.offset);
        let offset = i64::try_from(offset).ok()?;
        let existing = current.binary_search_by(|it| (&*it.topic, it.partition).cmp(&(topic, saved.partition)));
        let is_kept = existing.is_ok_and(|index| match later {
            LaterOffsets::Keep => current[index].offset >= offset,
            LaterOffsets::Rewind => current[index].offset == offset,
        });
        (!is_kept).then(|| KafkaGroupOffset {
            topic: topic.to_owned(),
            partition: saved.partition,
            offset,
            metadata: saved.metadata.clone(),
            ..KafkaGroupOffset::default()
        })
    };
    saved.iter().filter_map(translate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::cursors::Numbering;
    use crate::source::cursors::tests::consecutive;

    fn committed(topic: &str, offset: i64) -> KafkaGroupOffset {
        KafkaGroupOffset { topic: topic.into(), offset, metadata: "m".into(), ..KafkaGroupOffset::default() }
    }

    /// Restores offset 104 under the name `copy`.
    fn restored(numbering: Numbering, current: &[KafkaGroupOffset]) -> Vec<KafkaGroupOffset> {
        let positions = [Positions { numbering, redeliveries: Default::default() }];
        let saved = [KafkaOffset { partition: 0, offset: 104, metadata: "m".into() }];
        offsets_to_commit("copy", &positions, &saved, current, LaterOffsets::Keep)
    }

    #[test]
    fn offsets_follow_their_events() {
        assert_eq!(restored(Numbering::Kept { end: 110 }, &[]), [committed("copy", 104)]);
        assert_eq!(restored(consecutive(0, &[(100, 110)]), &[]), [committed("copy", 4)]);
    }

    #[test]
    fn never_rewinds_a_group() {
        assert_eq!(restored(Numbering::Kept { end: 110 }, &[committed("copy", 104)]), []);
        assert_eq!(restored(Numbering::Kept { end: 110 }, &[committed("a", 0), committed("copy", 109)]), []);
        assert_eq!(
            restored(Numbering::Kept { end: 110 }, &[committed("copy", 0), committed("orders", 109)]),
            [committed("copy", 104)]
        );
    }
}
