//! Resolves the position at which an observer starts in a partition.

use std::collections::BTreeMap;

use weft_cluster_base::errors::error;
use weft_cluster_base::history;
use weft_proto::internal::v1::PartitionStat;
use weft_proto::v1::{Error, ErrorCode, StartAt, SubscribeOpen, Watch};

/// Returns the first offset that an observer reads. From an offset in a gap, it continues with the first event after the gap.
///
/// # Errors
/// `OFFSET_TRIMMED` if the offset was deleted or a watch has seen lost events, or `INVALID_ARGUMENT` if it is past the end.
pub fn start_offset(open: &SubscribeOpen, stat: &PartitionStat) -> Result<u64, Error> {
    let PartitionStat { partition, start_offset, end_offset, gaps, .. } = stat;
    // An observer must not start within an open transaction, or it would see only a part of it.
    let stable_offset = stat.stable_offset.unwrap_or(*end_offset);
    let offset = match open.start() {
        StartAt::Unspecified | StartAt::Now => stable_offset,
        StartAt::Earliest => *start_offset,
        StartAt::Offset => open.offsets.get(partition).copied().unwrap_or(open.offset),
        StartAt::Last => history::step_back(stable_offset, open.offset, gaps).max(*start_offset),
        StartAt::Time => stat.since_offset,
    };
    if open.watch.is_some() && gaps.iter().any(|gap| gap.start < offset && offset < gap.end) {
        let message = format!(
            "the watch has received events of partition {partition} that were lost in a restore, a promotion or a recovery; \
             discard what it has received, and watch again from the start"
        );
        return Err(error(ErrorCode::OffsetTrimmed, message));
    }
    if (*start_offset..=*end_offset).contains(&offset) || history::is_in_gap(offset, gaps) {
        return Ok(offset);
    }
    if offset < *start_offset {
        let message =
            format!("offset {offset} was deleted by retention or truncation; the earliest offset is {start_offset}");
        return Err(error(ErrorCode::OffsetTrimmed, message));
    }
    let message = format!(
        "offset {offset} is past the end of partition {partition}, whose next offset is {end_offset}; the topic may have been \
         recreated, so start from earliest or latest"
    );
    Err(error(ErrorCode::InvalidArgument, message))
}

/// Returns the state of a watch that starts at `offsets`. `given` is its state on an earlier stream, or empty.
///
/// A watch from the earliest event needs no tombstone whose values compaction has already removed. Any other may have seen every value
/// before its start.
pub fn watch_of(given: &Watch, start: StartAt, stats: &[PartitionStat], offsets: &BTreeMap<u32, u64>) -> Watch {
    let deletions_from = |stat: &PartitionStat| {
        let new = match start {
            StartAt::Earliest => stat.rewritten_below,
            _ => offsets.get(&stat.partition).copied().unwrap_or_default(),
        };
        (stat.partition, given.deletions_from.get(&stat.partition).copied().unwrap_or(new))
    };
    Watch { deletions_from: stats.iter().map(deletions_from).collect(), key: given.key.clone() }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::OffsetGap;

    use super::*;

    #[test]
    fn a_watch_does_not_continue_from_lost_events() {
        let stat = PartitionStat { end_offset: 5, gaps: vec![OffsetGap { start: 5, end: 100 }], ..Default::default() };
        for (offset, expected) in [(4, Ok(4)), (5, Ok(5)), (6, Err(ErrorCode::OffsetTrimmed)), (100, Ok(100))] {
            let watch = Some(Watch::default());
            let open = SubscribeOpen { start: StartAt::Offset.into(), offset, watch, ..SubscribeOpen::default() };
            assert_eq!(start_offset(&open, &stat).map_err(|error| error.code()), expected, "{offset}");
        }
    }

    #[test]
    fn accepts_offsets_in_gaps_and_rejects_others_outside_the_partition() {
        let gaps = [(5, 100), (103, 200), (202, 300)].map(|(start, end)| OffsetGap { start, end }).to_vec();
        let stat = PartitionStat { start_offset: 100, end_offset: 202, gaps, ..PartitionStat::default() };
        let cases = [
            (StartAt::Offset, 4, Err(ErrorCode::OffsetTrimmed)),
            (StartAt::Offset, 5, Ok(5)),
            (StartAt::Offset, 150, Ok(150)),
            (StartAt::Offset, 250, Ok(250)),
            (StartAt::Offset, 301, Err(ErrorCode::InvalidArgument)),
            (StartAt::Last, 3, Ok(102)),
            (StartAt::Last, 9, Ok(100)),
        ];
        for (start, offset, expected) in cases {
            let open = SubscribeOpen { start: start.into(), offset, ..SubscribeOpen::default() };
            assert_eq!(start_offset(&open, &stat).map_err(|error| error.code()), expected, "{start:?} {offset}");
        }
    }
}
