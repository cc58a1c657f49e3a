//! Stores the parts of checkpoints in the topic `_weft.mirror.NAME`. Consecutive checkpoints share the parts that have not changed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_batch::{Batch, Compression, Limits, Packer};
use weft_common::call_topics::CHECKPOINTS_PREFIX;
use weft_proto::v1::{CutTickets, Event, MirrorBounds, Retention, Topic};
use weft_sdk::StartAt;

use super::{SourceTopic, Standby, StandbyTopic};
use crate::error::Error;
use crate::format::object::sha256;
use crate::source::export::numbered;

const NAMESPACE: &str = "default";
/// The data of one event. Reaching this many unsent bytes also sends them.
const PIECE_BYTES: usize = 512 << 10;
/// Once this many bytes are obsolete, and more than are in use, all parts are written again so that the log can be truncated.
const GARBAGE_BYTES_MIN: usize = 16 << 20;

/// The offsets of the events that hold one part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) first: u64,
    pub(super) end: u64,
}

#[derive(Default)]
pub(super) struct CheckpointLog {
    unsent: Vec<Batch>,
    unsent_bytes: usize,
    /// The reusable parts and their sizes, by SHA-256.
    parts: BTreeMap<String, (Extent, usize)>,
    /// The reusable exports of delayed events, by topic ID and partition.
    pub(super) delayed: BTreeMap<(u32, u32), (CutTickets, Vec<Extent>)>,
    garbage_bytes: usize,
    /// The last committed checkpoint needs no earlier offset.
    needed_from: u64,
}

impl CheckpointLog {
    /// Adds a part, unless the log has it.
    pub(super) async fn put(&mut self, standby: &Standby, part: Bytes) -> Result<Extent, Error> {
        let hash = sha256(&part);
        if let Some((extent, _)) = self.parts.get(&hash) {
            return Ok(*extent);
        }
        let first = match self.unsent.last() {
            Some(last) => last.header().end_offset(),
            None => standby.writer(&topic(standby).await?, 0).await?.end(),
        };

        let mut extent = Extent { first, end: first };
        for piece in part.chunks(PIECE_BYTES) {
            self.unsent.push(pack(part.slice_ref(piece), extent.end));
            self.unsent_bytes += piece.len();
            extent.end += 1;
            if self.unsent_bytes >= PIECE_BYTES {
                self.flush(standby).await?;
            }
        }
        self.parts.insert(hash, (extent, part.len()));
        Ok(extent)
    }

    /// Makes all parts durable and readable.
    pub(super) async fn flush(&mut self, standby: &Standby) -> Result<(), Error> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        let topic = topic(standby).await?;
        let mut writer = standby.writer(&topic, 0).await?;
        self.unsent_bytes = 0;
        for batch in std::mem::take(&mut self.unsent) {
            writer.push(&batch).await?;
        }
        let bounds =
            MirrorBounds { start_offset: self.needed_from, end_offset: writer.end(), ..MirrorBounds::default() };
        writer.finish(bounds.end_offset).await?;
        standby.reveal(topic.id, 0, bounds, false).await
    }

    /// Releases the parts that a committed checkpoint does not use.
    pub(super) fn keep_only(&mut self, used: &BTreeSet<Extent>) {
        self.needed_from = used.first().map_or(self.needed_from, |extent| extent.first);
        let unused = self.parts.extract_if(.., |_, (extent, _)| !used.contains(extent));
        self.garbage_bytes += unused.map(|(_, (_, bytes))| bytes).sum::<usize>();
        self.delayed.retain(|_, (_, extents)| extents.iter().all(|extent| used.contains(extent)));

        if self.garbage_bytes > GARBAGE_BYTES_MIN.max(self.parts.values().map(|(_, bytes)| bytes).sum()) {
            *self = CheckpointLog { needed_from: self.needed_from, ..CheckpointLog::default() };
        }
    }
}

/// Reads one part.
pub(super) async fn get(standby: &Standby, extent: Extent) -> Result<Bytes, Error> {
    let name = topic_name(standby);
    let subscriber = standby.client().in_namespace(NAMESPACE).subscriber(&name).partition(0);
    let credit = if extent.end > extent.first + 1 { PIECE_BYTES as u64 } else { 1 };
    let mut observer = subscriber.start(StartAt::Offset(extent.first)).credit(credit).until_end().observe().await?;
    let mut part = Vec::new();
    for offset in extent.first..extent.end {
        let Some(piece) = observer.next().await?.filter(|piece| piece.offset == offset) else {
            return Err(Error::Damaged(format!("topic {name} lacks offset {offset}, which the last checkpoint needs")));
        };
        part.extend_from_slice(&piece.event()?.data);
    }
    Ok(part.into())
}

fn topic_name(standby: &Standby) -> String {
    format!("{CHECKPOINTS_PREFIX}{}", standby.mirror.name)
}

/// Creates the topic at its first use, so that the source's topics get their own IDs before it.
async fn topic(standby: &Standby) -> Result<StandbyTopic, Error> {
    let settings = Topic {
        name: topic_name(standby),
        namespace: NAMESPACE.into(),
        partitions: 1,
        event_bytes_max: 2 * PIECE_BYTES as u32,
        // In a mirrored topic, this only limits the size of segments.
        retention: Some(Retention { partition_bytes: Some(GARBAGE_BYTES_MIN as u64), ..Retention::default() }),
        ..Topic::default()
    };
    standby.topic(&SourceTopic { settings, ..SourceTopic::default() }).await
}

fn pack(data: Bytes, offset: u64) -> Batch {
    let mut packer = Packer::new(Limits { compression: Compression::Lz4, ..Limits::default() });
    let packed = packer.push(&Event { data, ..Event::default() }, 0).and_then(|()| packer.finish(None, None));
    packed.and_then(|packed| numbered(packed, offset)).expect("a piece is within the default limits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_part_does_not_prevent_truncation_for_ever() {
        let extent = |first| Extent { first, end: first + 1 };
        let mut log = CheckpointLog::default();
        log.parts.insert("unchanged".into(), (extent(3), 10));
        log.delayed.insert((1, 0), (CutTickets::default(), vec![extent(3)]));
        for (offset, is_reusable) in [(4, true), (5, true), (6, false)] {
            log.parts.insert(offset.to_string(), (extent(offset), GARBAGE_BYTES_MIN));
            log.keep_only(&[extent(3), extent(offset)].into());
            assert_eq!((log.parts.contains_key("unchanged"), !log.delayed.is_empty()), (is_reusable, is_reusable));
            assert_eq!(log.needed_from, 3);
        }
    }
}
